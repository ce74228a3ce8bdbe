//! Runs one import task: the data of one source shard group that falls into one target shard group.
//!
//! 1. Scan the index for fields and their types. The server decides the final types.
//! 2. Convert each series and write it to Tidemark TSM files.
//! 3. Read the new files back and verify that they contain exactly the values that were read.
//! 4. Upload the files and record the task as done.
//!
//! A task that meets corruption uploads nothing. The unreadable part may overwrite or delete readable values,
//! and a later run could not correct them, because imported points never replace existing ones.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use futures_lite::future::block_on;
use smallvec::SmallVec;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::model::{Column, TimeRange, series_key};
use tidemark_engine::tsm::{BlockCache, ColumnSelection, FieldId, TsmReader};
use tidemark_line_protocol::KeyReader;
use tidemark_meta::{ClusterMeta, ShardGroupInfo, ShardInfo};

use super::archives::{UnpackedShards, unpack};
use super::fields::{Checksum, Fields};
use super::merged_input::{Diagnostics, Inputs, Series, Values};
use super::series_reader::{self, Reader};
use super::skipped::SkippedWriter;
use super::source::SourceGroup;
use crate::common::admin_client::{AdminClient, Import, Installed, ShardReplica};
use crate::common::delivery::deliver;
use crate::common::shard_writer::{INLINE_FIELDS, ShardFile, ShardWriters};
use crate::common::work_dir::{Completion, MeasurementTotals, SamplePoint, TaskRecord, WorkDir, task_name};
use crate::tsm1::tsm_file::ReadAheadBuffer;
use crate::{Result, failed_to};

/// Maximum number of diagnostics of one kind that are reported individually.
const MAX_REPORTED: usize = 100;

/// The note for a task whose values differ from those that an earlier run imported. Checksums cannot tell
/// added values, which are imported, from changed ones.
const SOURCE_CHANGED: &str = "the source changed since an earlier import; new values were imported, but any \
     that were overwritten or deleted in the source since then are not updated";

/// The note for a completed task that ran again without `-reimport`.
const IMPORTED_AGAIN: &str =
    "imported again because its files changed; repeat any delete that you ran between the two imports";

pub(crate) enum TaskOutcome {
    Imported(TaskRecord),
    /// Nothing was imported or recorded. Holds a message for each unreadable part of the source.
    Corrupt(Vec<String>),
}

pub(crate) struct ImportTask {
    pub group: SourceGroup,
    pub target: Arc<ShardGroupInfo>,
    /// The time range to import, which lies within the target shard group's range.
    pub time: TimeRange,
}

impl ImportTask {
    /// Returns the prefix for this task's work files.
    pub(crate) fn name(&self) -> String {
        task_name(&self.legacy_name(), self.group.server_id)
    }

    /// Returns the name under which to look for an earlier result. Under the legacy name, it may be that of
    /// another source.
    pub(crate) fn recorded_name(&self, work: &WorkDir) -> String {
        if work.has_record(&self.name()) { self.name() } else { self.legacy_name() }
    }

    /// Returns the prefix that earlier releases used.
    fn legacy_name(&self) -> String {
        format!("{}-{}-{:x}", self.group.id, self.target.id.0, self.time.start as u64)
    }
}

/// The verified files of a task, before they are uploaded.
struct Converted {
    files: Vec<ShardFile>,
    record: TaskRecord,
    completion: Completion,
}

impl Converted {
    /// Returns whether an earlier run imported the same values.
    fn matches(&self, record: &TaskRecord, completion: &Completion) -> bool {
        // The checksums do not cover field names, but the samples do.
        self.record.measurements == record.measurements
            && (completion.samples.is_empty() || self.completion.samples == completion.samples)
    }
}

/// Runs a task and records its result in the work directory.
pub(crate) fn convert(
    task: &ImportTask,
    target: &AdminClient,
    meta: &ClusterMeta,
    work: &WorkDir,
) -> Result<TaskOutcome> {
    let earlier = work.load_record(&task.recorded_name(work))?;
    // A record that still has its legacy name is already known not to match.
    if let Some((record, Some(completion))) = &earlier
        && work.has_record(&task.name())
    {
        // The comparison rewrites the list of skipped values, so an interrupted one must run again.
        let outdated = TaskRecord { fingerprint: 0, ..record.clone() };
        work.save_record(&task.name(), &outdated, Some(completion.clone()))?;
        // Source files that were only copied or touched must bring back neither deleted points nor types.
        let converted =
            match write_files(task, work, SkippedList::Replace, &|_| Ok(completion.types.clone()))? {
                Ok(converted) => converted,
                Err(messages) => return Ok(TaskOutcome::Corrupt(messages)),
            };
        remove_files(&converted.files, work);
        if converted.matches(record, completion) {
            let record = TaskRecord { notes: record.notes.clone(), ..converted.record };
            work.save_record(&task.name(), &record, Some(converted.completion))?;
            return Ok(TaskOutcome::Imported(record));
        }
    }
    let mut notes = Vec::from_iter(matches!(earlier, Some((_, Some(_)))).then_some(IMPORTED_AGAIN));
    let register = |fields: &[FieldDefinition]| target.register_fields(&task.target, fields);
    let Converted { files, mut record, completion } =
        match write_files(task, work, SkippedList::Replace, &register)? {
            Ok(converted) => converted,
            Err(messages) => return Ok(TaskOutcome::Corrupt(messages)),
        };
    upload(task, &files, target, meta, work)?;
    if earlier.is_some_and(|(it, _)| has_stale_values(&it, record.fingerprint, &record.measurements)) {
        notes.push(SOURCE_CHANGED);
    }
    record.notes.extend(notes.iter().map(|note| format!("{}: {note}", task.group.name())));
    work.save_record(&task.name(), &record, Some(completion))?;
    remove_files(&files, work);
    Ok(TaskOutcome::Imported(record))
}

/// Converts a completed task again, without changing the target. Returns `None` unless that yields the values
/// that `record` describes.
pub(super) fn recover_completion(
    task: &ImportTask,
    work: &WorkDir,
    record: &TaskRecord,
    completion: &Completion,
    decide_types: &DecideTypes<'_>,
) -> Result<Option<Completion>> {
    let Ok(converted) = write_files(task, work, SkippedList::Keep, decide_types)? else { return Ok(None) };
    remove_files(&converted.files, work);
    Ok(converted.matches(record, completion).then_some(converted.completion))
}

/// What a conversion does with the task's list of skipped values.
enum SkippedList {
    Replace,
    Keep,
}

/// Maps the field types of the source to those to import.
type DecideTypes<'a> = dyn Fn(&[FieldDefinition]) -> Result<Vec<FieldDefinition>> + 'a;

/// Converts the task's values. The inner error has a message for each unreadable part of the source.
fn write_files(
    task: &ImportTask,
    work: &WorkDir,
    skipped_list: SkippedList,
    decide_types: &DecideTypes<'_>,
) -> Result<std::result::Result<Converted, Vec<String>>> {
    let (name, fingerprint) = (task.name(), task.group.fingerprint());
    let mut diagnostics = Diagnostics::default();
    let scratch = work.path().join(&name);
    let unpacked = unpack(&task.group.shards, work, &name, &mut diagnostics)?;
    let inputs = Inputs::open(&unpacked.shards, &scratch, &mut diagnostics)?;
    if !diagnostics.corruptions.is_empty() || !diagnostics.data_loss_messages.is_empty() {
        return Ok(Err(loss_messages(&diagnostics, &unpacked)));
    }
    let (mut fields, has_out_of_range) = scan_fields(&inputs, task.time, task.group.time_range());
    let types = decide_types(&fields.definitions())?;
    fields.apply_types(&types);

    let disk = BlockingDisk::new(work.path());
    let mut writers = ShardWriters::new(disk.clone(), &name, task.target.shards.len());
    let skipped_path = work.path().join(format!("{name}.txt"));
    let mut skipped = SkippedWriter::new(match skipped_list {
        SkippedList::Replace => work.remove_skipped(&name).map(|()| Some(skipped_path.as_path()))?,
        SkippedList::Keep => None,
    });
    let samples = block_on(write(task, &inputs, &mut fields, &mut writers, &mut skipped, &mut diagnostics))?;
    skipped.finish().map_err(failed_to("write", &skipped_path))?;
    let files = block_on(writers.finish())?;
    if !diagnostics.corruptions.is_empty() {
        remove_files(&files, work);
        return Ok(Err(loss_messages(&diagnostics, &unpacked)));
    }
    block_on(verify(&disk, &files, &fields))?;

    let mut bytes = 0;
    for file in &files {
        let path = work.path().join(&file.name);
        bytes += std::fs::metadata(&path).map_err(failed_to("stat", &path))?.len();
    }
    let (measurements, data_loss_messages) =
        (measurement_totals(&fields), loss_messages(&diagnostics, &unpacked));
    let notes = truncate_messages(diagnostics.notes.into_iter());
    let record = TaskRecord { fingerprint, measurements, data_loss_messages, notes, bytes, has_out_of_range };
    Ok(Ok(Converted { files, record, completion: Completion { samples, types } }))
}

fn remove_files(files: &[ShardFile], work: &WorkDir) {
    files.iter().for_each(|file| _ = std::fs::remove_file(work.path().join(&file.name)));
}

/// Installs the files on every owner of their shards.
fn upload(
    task: &ImportTask,
    files: &[ShardFile],
    target: &AdminClient,
    meta: &ClusterMeta,
    work: &WorkDir,
) -> Result<()> {
    let mut install = |position, shard: &ShardInfo, owner, import: &Import| {
        let (replica, mut next) = (ShardReplica::new(&task.target, shard, owner), import.position.clone());
        let files = Vec::from_iter(files.iter().filter(|file| file.shard == position));
        for (remaining, file) in (0..files.len() as u64).rev().zip(files) {
            let id = series_key::hash(format!("{} {}", meta.cluster_id, file.name).as_bytes());
            target.upload(replica, id, &work.path().join(&file.name))?;
            // The last file has the ID that is marked as complete. The IDs are far apart, because a repeated
            // request takes the next free one.
            let import = Import { id: import.id ^ remaining << 32, position: next.take() };
            match target.install(replica, id, &import)? {
                Installed::At(position) => next = Some(position),
                Installed::Refused => return Ok(Installed::Refused),
                Installed::Unrecorded => {}
            }
        }
        Ok(next.map_or(Installed::Unrecorded, Installed::At))
    };
    let positions = Vec::from_iter(BTreeSet::from_iter(files.iter().map(|file| file.shard)));
    deliver(target, &task.target, &positions, &mut install).into_iter().collect()
}

/// Returns whether an earlier run of a task may have imported values that the source no longer has.
fn has_stale_values(earlier: &TaskRecord, fingerprint: u64, current: &[MeasurementTotals]) -> bool {
    earlier.fingerprint != fingerprint
        && earlier.measurements.iter().any(|totals| totals.values > 0 && !current.contains(totals))
        || earlier.notes.iter().any(|note| note.ends_with(SOURCE_CHANGED))
}

pub(super) fn loss_messages(diagnostics: &Diagnostics, unpacked: &UnpackedShards<'_>) -> Vec<String> {
    let corruptions = diagnostics.corruptions.iter().map(ToString::to_string);
    let messages = truncate_messages(corruptions.chain(diagnostics.data_loss_messages.iter().cloned()));
    messages.into_iter().map(|message| unpacked.name_archives(message)).collect()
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
    let totals = |measurement: &super::fields::Measurement| {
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
    let (mut fields, mut last_measurement_index, mut keys) = (Fields::default(), 0, KeyReader::default());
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
                fields.get_or_insert_measurement(&name, &mut last_measurement_index).record_field(
                    &field.name,
                    field_type,
                    input,
                );
            }
        }
    }
    (fields, has_out_of_range)
}

/// Converts every series in the task's time range and writes it to `writers`. Returns the points that hold
/// the first value of each field.
async fn write(
    task: &ImportTask,
    inputs: &Inputs,
    fields: &mut Fields,
    writers: &mut ShardWriters,
    skipped: &mut SkippedWriter,
    diagnostics: &mut Diagnostics,
) -> Result<Vec<SamplePoint>> {
    let mut samples = BTreeMap::<(Vec<u8>, i64), Vec<Vec<u8>>>::new();
    let (mut reader, mut keys, mut last_measurement_index) = (Reader::new(inputs), KeyReader::default(), 0);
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
            let measurement = fields.get_or_insert_measurement(&name, &mut last_measurement_index);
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
                if state.checksum.values == 0 {
                    samples.entry((key.to_vec(), decoded.times[0])).or_default().push(field.name.clone());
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
            let named_columns: SmallVec<[_; INLINE_FIELDS]> = rows
                .columns
                .iter()
                .map(|(field, column)| {
                    (series.fields[field.0 as usize].name.as_slice(), column.field_type(), column)
                })
                .collect();
            writers.write(&rows.times, &named_columns).await?;
        }
    }
    Ok(samples.into_iter().map(|((key, time), fields)| SamplePoint { key, time, fields }).collect())
}

/// Reads the new files back and compares each field's count and checksum with the source.
async fn verify(disk: &BlockingDisk, files: &[ShardFile], fields: &Fields) -> Result<()> {
    let mut output_checksums: HashMap<(Vec<u8>, Vec<u8>), Checksum> = HashMap::new();
    for file in files {
        read_back(disk, &file.name, &mut output_checksums).await.map_err(|error| error.to_string())?;
    }
    for measurement in &fields.measurements {
        for (field, state) in &measurement.fields {
            let written =
                output_checksums.remove(&(measurement.name.clone(), field.clone())).unwrap_or_default();
            if written != state.checksum {
                return Err(format!(
                    "BUG: checksum mismatch for field {:?} of {:?}: {} values in the source, {} in \
                     the new files",
                    String::from_utf8_lossy(field),
                    String::from_utf8_lossy(&measurement.name),
                    state.checksum.values,
                    written.values
                ));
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

/// Returns the timestamp of a value that is outside both its source group and all `covered` ranges.
pub(crate) fn find_timestamp_without_shard_group(
    group: &SourceGroup,
    work: &WorkDir,
    task: &str,
    covered: &[TimeRange],
) -> Result<Option<i64>> {
    let unpacked = unpack(&group.shards, work, task, &mut Diagnostics::default())?;
    let inputs = Inputs::open(&unpacked.shards, &work.path().join(task), &mut Diagnostics::default())?;
    Ok(find_uncovered_timestamp(&inputs, group.time_range(), covered))
}

fn find_uncovered_timestamp(inputs: &Inputs, group_range: TimeRange, covered: &[TimeRange]) -> Option<i64> {
    let is_uncovered =
        |time: &i64| !group_range.contains(*time) && !covered.iter().any(|group| group.contains(*time));
    let (mut diagnostics, mut series) = (Diagnostics::default(), Series::default());
    let (mut buffers, mut times) = (HashMap::<usize, ReadAheadBuffer>::new(), Vec::new());
    let mut cursor = inputs.series_cursor(&mut diagnostics);
    while cursor.next(&mut series, &mut diagnostics) {
        for part in series.fields.iter().flat_map(|field| &field.parts) {
            match &part.values {
                Values::Blocks { entries, .. } => {
                    for entry in entries {
                        if group_range.contains(entry.min_time) && group_range.contains(entry.max_time) {
                            continue;
                        }
                        if let Some(time) = [entry.min_time, entry.max_time].into_iter().find(is_uncovered) {
                            return Some(time);
                        }
                        times.clear();
                        let buffer = buffers.entry(part.input).or_default();
                        if inputs.times(part.input, entry, buffer, &mut times).is_ok()
                            && let Some(time) = times.iter().copied().find(is_uncovered)
                        {
                            return Some(time);
                        }
                    }
                }
                Values::Wal(parts) => {
                    let times = parts.iter().flat_map(|part| &part.times);
                    if let Some(time) = times.copied().find(is_uncovered) {
                        return Some(time);
                    }
                }
            }
        }
    }
    None
}
