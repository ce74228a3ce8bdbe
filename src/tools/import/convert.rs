//! Runs one import task: the data of one source shard group that falls into one target shard group.
//!
//! 1. Scan the index for fields and their types. The server decides the final types.
//! 2. Convert each series and write it to Tidemark TSM files.
//! 3. Read the new files back and verify that they contain exactly the values that were read.
//! 4. Upload the files.
//!
//! A task that meets corruption uploads nothing. The unreadable part may overwrite or delete readable values,
//! which only `-replace` could correct later.

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_lite::future::block_on;
use smallvec::SmallVec;
use tidemark_engine::codec::Format;
use tidemark_engine::data::Column;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::store::RestoreRequest;
use tidemark_engine::tsm::{BlockCache, ColumnSelection, FieldId, TsmReader};
use tidemark_line_protocol::KeyReader;
use tidemark_meta::{ShardGroupInfo, ShardInfo, shard_group};
use tidemark_model::{FieldType, TimeRange, series_key};

use super::fields::{Checksum, Fields, Measurement};
use super::merged_input::{Diagnostics, Inputs, Series};
use super::series_reader::{self, Reader};
use super::skipped::SkippedWriter;
use super::source::SourceGroup;
use super::state::{MeasurementTotals, TaskId, TaskRecord};
use crate::common::admin_client::{AdminClient, Import, ShardReplica};
use crate::common::delivery::deliver;
use crate::common::shard_groups::subtract;
use crate::common::shard_writer::{INLINE_FIELDS, ShardFile, ShardWriters};
use crate::common::temp_dir::TempDir;
use crate::{Error, Result, failed_to};

/// Maximum number of diagnostics of one kind that are reported individually.
const MAX_REPORTED: usize = 100;

pub(super) enum TaskOutcome {
    Imported(TaskRecord),
    /// The source's files were only copied or touched since the task was done, so it did not run again.
    Unchanged(TaskRecord),
    /// Nothing was imported. Holds a message for each unreadable part of the source.
    Corrupt(Vec<String>),
}

pub(super) struct ImportTask {
    pub id: TaskId,
    pub group: SourceGroup,
    pub target: Arc<ShardGroupInfo>,
    /// The time range to import, which lies within the target shard group's range.
    pub time: TimeRange,
    /// Whether its values win over the target's.
    pub replace: bool,
    /// The newest format that the target reads.
    pub format: Format,
}

impl ImportTask {
    /// Returns the prefix for this task's files.
    fn name(&self) -> String {
        let TaskId { source_group, target_group, start, .. } = self.id;
        format!("{source_group}-{target_group}-{start:x}-{:016x}", self.group.server_id)
    }

    /// Returns the file that lists the skipped values, if there are any.
    pub(super) fn skipped_path(&self, scratch: &Path) -> PathBuf {
        scratch.join(format!("{}.skipped", self.name()))
    }
}

/// Verified files, newest first.
struct Converted {
    files: Vec<ShardFile>,
    dir: TempDir,
}

/// Runs a task. `earlier` is its result in an earlier run. Temporary files go into the directory `scratch`.
pub(super) fn convert(
    task: &ImportTask,
    earlier: Option<TaskRecord>,
    target: &AdminClient,
    scratch: &Path,
) -> Result<TaskOutcome> {
    // Source files that were only copied or touched must bring back neither deleted points nor types.
    if let Some(earlier) = earlier.as_ref().filter(|it| it.is_done) {
        let (_, record) = match write_files(task, scratch, &|_| Ok(earlier.types.clone()))? {
            Ok(converted) => converted,
            Err(messages) => return Ok(TaskOutcome::Corrupt(messages)),
        };
        let _ = std::fs::remove_file(task.skipped_path(scratch));
        if record.has_values_of(earlier) {
            return Ok(TaskOutcome::Unchanged(TaskRecord { may_differ: earlier.may_differ, ..record }));
        }
    }
    let (files, mut record) =
        match write_files(task, scratch, &|it| target.register_fields(&task.target, it))? {
            Ok(converted) => converted,
            Err(messages) => return Ok(TaskOutcome::Corrupt(messages)),
        };
    upload(task, &files, target)?;
    record.may_differ = !task.replace
        && earlier.is_some_and(|it| {
            it.may_differ || it.fingerprint != record.fingerprint && !record.has_values_of(&it)
        });
    Ok(TaskOutcome::Imported(record))
}

/// Maps the field types of the source to those to import.
type DecideTypes<'a> = dyn Fn(&[FieldDefinition]) -> Result<Vec<FieldDefinition>> + 'a;

/// Converts the task's values. The inner error has a message for each unreadable part of the source.
fn write_files(
    task: &ImportTask,
    scratch: &Path,
    decide_types: &DecideTypes<'_>,
) -> Result<Result<(Converted, TaskRecord), Vec<String>>> {
    let (fingerprint, mut diagnostics) = (task.group.fingerprint(), Diagnostics::default());
    let inputs = Inputs::open(&task.group.shards, scratch, &mut diagnostics)?;
    if !diagnostics.corruptions.is_empty() || !diagnostics.data_loss_messages.is_empty() {
        return Ok(Err(loss_messages(&diagnostics, &inputs)));
    }
    let (mut fields, has_out_of_range) = scan_fields(&inputs, task.time, task.group.time_range());
    let types = decide_types(&fields.definitions())?;
    fields.apply_types(&types);

    let dir = TempDir::new_in(scratch)?;
    let disk = BlockingDisk::new(dir.path());
    let mut writers = ShardWriters::new(disk.clone(), &task.name(), task.target.shards.len(), task.format);
    let skipped_path = task.skipped_path(scratch);
    let mut skipped = SkippedWriter::new(&skipped_path);
    block_on(write(task, &inputs, &mut fields, &mut writers, &mut skipped, &mut diagnostics))?;
    skipped.finish().map_err(failed_to("write", &skipped_path))?;
    let files = block_on(writers.finish())?;
    if !diagnostics.corruptions.is_empty() {
        return Ok(Err(loss_messages(&diagnostics, &inputs)));
    }
    block_on(verify(&disk, &files, &fields))?;

    let record = TaskRecord {
        is_done: true,
        may_differ: false,
        fingerprint,
        measurements: measurement_totals(&fields),
        field_checksum: Some(fields.checksum()),
        types,
        data_loss_messages: loss_messages(&diagnostics, &inputs),
        notes: truncate_messages(diagnostics.notes.into_iter()),
        has_out_of_range,
    };
    Ok(Ok((Converted { files, dir }, record)))
}

/// Installs the files on every owner of their shards.
fn upload(task: &ImportTask, Converted { files, dir }: &Converted, target: &AdminClient) -> Result<()> {
    let mut install = |position, shard: &ShardInfo, owner, import: &Import| {
        let (replica, mut next) = (ShardReplica::new(&task.target, shard, owner), import.position.clone());
        let files = Vec::from_iter(files.iter().filter(|file| file.shard == position));
        let send =
            |file: &ShardFile, id| target.upload(replica, id, &dir.path().join(&file.name)).map(|()| id);
        if task.replace {
            // Random IDs keep concurrent restores apart.
            let oldest_first =
                files.iter().rev().map(|file| send(file, RandomState::new().hash_one(&file.name)));
            let (uploads, import_id) = (oldest_first.collect::<Result<_>>()?, import.id);
            let request =
                RestoreRequest { uploads, import_id, position: next, replace: true, ..Default::default() };
            return Ok(target.restore(replica, &request)?.position);
        }
        for (remaining, file) in (0..files.len() as u64).rev().zip(files) {
            let id = send(file, series_key::hash(format!("{} {}", task.id.cluster, file.name).as_bytes()))?;
            // The last file has the ID that is marked as complete. The IDs are far apart, because a repeated
            // request takes the next free one.
            let import = Import { id: import.id ^ remaining << 32, position: next.take() };
            next = target.install(replica, id, &import)?;
            if next.is_none() {
                break;
            }
        }
        Ok(next)
    };
    let positions = Vec::from_iter(BTreeSet::from_iter(files.iter().map(|file| file.shard)));
    deliver(target, &task.target, &positions, &mut install).into_iter().collect()
}

fn loss_messages(diagnostics: &Diagnostics, inputs: &Inputs) -> Vec<String> {
    let corruptions = diagnostics.corruptions.iter().map(ToString::to_string);
    let messages = truncate_messages(corruptions.chain(diagnostics.data_loss_messages.iter().cloned()));
    messages.into_iter().map(|message| inputs.name_archives(message)).collect()
}

/// Truncates a list to `MAX_REPORTED` messages and appends the number omitted.
fn truncate_messages(messages: impl Iterator<Item = String>) -> Vec<String> {
    let mut messages: Vec<String> = messages.collect();
    if messages.len() > MAX_REPORTED {
        let omitted = messages.len() - MAX_REPORTED;
        messages.truncate(MAX_REPORTED);
        messages.push(format!("and {omitted} more in the same shard group"));
    }
    messages
}

fn measurement_totals(fields: &Fields) -> Vec<MeasurementTotals> {
    let totals = |measurement: &Measurement| {
        let mut checksum = Checksum::default();
        measurement.fields.values().for_each(|state| checksum.merge(state.checksum));
        MeasurementTotals {
            measurement: measurement.name.clone(),
            values: checksum.values,
            checksum: checksum.hash,
            skipped: measurement.fields.values().map(|state| state.skipped).sum(),
        }
    };
    fields.measurements.iter().map(totals).collect()
}

/// Collects the fields that have values within `time`. Also returns whether any value is outside
/// `group_range`, the time range of the source shard group.
fn scan_fields(inputs: &Inputs, time: TimeRange, group_range: TimeRange) -> (Fields, bool) {
    let (mut fields, mut keys) = (Fields::default(), KeyReader::default());
    // Discard diagnostics here, because reading the values reports them again.
    let mut diagnostics = Diagnostics::default();
    let (mut cursor, mut series) = (inputs.series_cursor(&mut diagnostics), Series::default());
    let mut has_out_of_range = false;
    // Adjacent series usually share a measurement, so cache its escaped and unescaped name.
    let (mut escaped, mut name) = (Vec::new(), Vec::new());
    while cursor.next(&mut series, &mut diagnostics) {
        let is_same_measurement = !escaped.is_empty()
            && series.key.starts_with(&escaped)
            && matches!(series.key.get(escaped.len()), None | Some(b','));
        if !is_same_measurement {
            let Some(key) = keys.canonical(&series.key) else { continue };
            name = series_key::measurement(key).into_owned();
            series_key::measurement_escaped(&series.key).clone_into(&mut escaped);
            if escaped.last() == Some(&b'\\') {
                // The name may continue after an escaped comma.
                escaped.clear();
            }
        }
        for field in &series.fields {
            has_out_of_range |= field.parts.iter().any(|part| !part.values.are_within(group_range));
            let input_and_type =
                |part: &super::merged_input::Part<'_>| Some((part.input, part.values.type_within(time)?));
            if let Some((input, field_type)) = field.parts.iter().rev().find_map(input_and_type) {
                fields.measurement(&name).record_field(&field.name, field_type, input);
            }
        }
    }
    (fields, has_out_of_range)
}

/// Converts every series in the task's time range and writes it to `writers`.
async fn write(
    task: &ImportTask,
    inputs: &Inputs,
    fields: &mut Fields,
    writers: &mut ShardWriters,
    skipped: &mut SkippedWriter,
    diagnostics: &mut Diagnostics,
) -> Result<()> {
    let (mut reader, mut keys) = (Reader::new(inputs), KeyReader::default());
    let (mut cursor, mut series, mut rejected) =
        (inputs.series_cursor(diagnostics), Series::default(), Vec::new());
    while cursor.next(&mut series, diagnostics) {
        let Some(key) = keys.canonical(&series.key) else {
            let part = series.fields.iter().flat_map(|field| &field.parts).next();
            diagnostics.data_loss_messages.push(format!(
                "{}: series key {:?} is not valid line protocol",
                part.map_or_else(|| task.group.name(), |part| inputs.describe(part.input)),
                String::from_utf8_lossy(&series.key)
            ));
            continue;
        };
        let (hash, name, mut is_series_started) =
            (series_key::hash(key), series_key::measurement(key), false);
        for span in series_reader::spans(&series, task.time) {
            let measurement = fields.measurement(&name);
            let mut span_columns = Vec::with_capacity(series.fields.len());
            for (field_index, field) in series.fields.iter().enumerate() {
                let Some(state) = measurement.fields.get_mut(&field.name) else { continue };
                let mut decoded =
                    reader.read_field(&series, field, span, state.field_type, &mut rejected, diagnostics);
                for (time, value) in rejected.drain(..) {
                    let reason = match value.field_type() == state.field_type {
                        true => "value is not a finite number".to_owned(),
                        false => format!(
                            "field type conflict: the field is {} on the target",
                            state.field_type.name()
                        ),
                    };
                    state.skipped += 1;
                    let point = (key, field.name.as_slice(), time);
                    let added = skipped.add(&task.group, point, &value, &reason);
                    added.map_err(|error| format!("failed to write the skipped values file: {error}"))?;
                }
                if decoded.times.is_empty() {
                    continue;
                }
                let column = Column { data: decoded.values, present: None };
                state.checksum.add(hash, &decoded.times, &column);
                decoded.values = column.data;
                span_columns.push((FieldId(field_index as u32), decoded));
            }
            if span_columns.is_empty() {
                continue;
            }
            if !std::mem::replace(&mut is_series_started, true) {
                writers.begin(key, hash).await?;
            }
            let rows = series_reader::rows(span_columns);
            let named_columns: SmallVec<_, INLINE_FIELDS> = rows
                .columns
                .iter()
                .map(|(field, column)| {
                    (series.fields[field.0 as usize].name.as_slice(), column.field_type(), column)
                })
                .collect();
            writers.write(&rows.times, &named_columns).await?;
        }
    }
    Ok(())
}

/// Reads the new files back and compares each field's count and checksum with the source.
async fn verify(disk: &BlockingDisk, files: &[ShardFile], fields: &Fields) -> Result<()> {
    let mut output_checksums: HashMap<(Vec<u8>, Vec<u8>), Checksum> = HashMap::new();
    for file in files {
        read_back(disk, &file.name, &mut output_checksums).await.map_err(Error::other)?;
    }
    for Measurement { name, fields } in &fields.measurements {
        for (field, state) in fields {
            if output_checksums.remove(&(name.clone(), field.clone())).unwrap_or_default() != state.checksum {
                let (field, name) = (field.escape_ascii(), name.escape_ascii());
                return Err(format!("BUG: the new files have other values of field {field} of {name}").into());
            }
        }
    }
    Ok(())
}

async fn read_back(
    disk: &BlockingDisk,
    name: &str,
    output_checksums: &mut HashMap<(Vec<u8>, Vec<u8>), Checksum>,
) -> tidemark_engine::Result<()> {
    let reader = TsmReader::open(disk, name, BlockCache::new(0)).await?;
    let schema = reader.schema().await?;
    let mut checksums = vec![Checksum::default(); schema.fields.len()];
    let (mut cursor, mut series) = (reader.uncached_cursor(), Default::default());
    while cursor.next_into(&mut series).await? {
        let hash = series_key::hash(&series.key);
        let mut blocks = series.blocks.as_slice();
        while !blocks.is_empty() {
            let read = reader.read_blocks(blocks, ColumnSelection::All).await?;
            for rows in &read {
                for (field, column) in &rows.columns {
                    checksums[field.0 as usize].add(hash, &rows.times, column);
                }
            }
            blocks = &blocks[read.len()..];
        }
    }
    for (field, sum) in schema.fields.iter().zip(checksums) {
        let measurement = schema.measurements[field.measurement as usize].name.clone();
        output_checksums.entry((measurement, field.name.clone())).or_default().merge(sum);
    }
    Ok(())
}

/// Returns the ranges of the shard groups of this `duration` that the values outside the task's source group
/// belong to.
pub(super) fn stray_ranges(task: &ImportTask, duration: i64, scratch: &Path) -> Result<Vec<TimeRange>> {
    // The tasks have reported any corruption.
    let (diagnostics, range) = (&mut Diagnostics::default(), task.group.time_range());
    let inputs = Inputs::open(&task.group.shards, scratch, diagnostics)?;
    let (mut cursor, mut series) = (inputs.series_cursor(diagnostics), Series::default());
    let (mut reader, mut rejected, mut groups) = (Reader::new(&inputs), Vec::new(), BTreeSet::new());
    let outside = subtract(TimeRange::ALL, [range]);
    while cursor.next(&mut series, diagnostics) {
        for span in outside.iter().flat_map(|time| series_reader::spans(&series, *time)) {
            for field in &series.fields {
                let read =
                    reader.read_field(&series, field, span, FieldType::Float, &mut rejected, diagnostics);
                let times = read.times.into_iter().chain(rejected.drain(..).map(|(time, _)| time));
                groups.extend(times.map(|time| shard_group::bounds(time, duration)));
            }
        }
    }
    Ok(groups.into_iter().map(|(start, end)| TimeRange::new(start, end)).collect())
}
