//! Runs one import task: the data of one source shard group that falls into one target shard group.
//!
//! 1. Scan the index for fields and their types. The server decides the final types.
//! 2. Convert each series and write it to Tidemark TSM files.
//! 3. Read the new files back and verify that they contain exactly the values that were read.
//! 4. Upload the files and record the task as done.

use std::collections::HashMap;
use std::sync::Arc;

use futures_lite::future::block_on;
use smallvec::SmallVec;
use tidemark_engine::disk::blocking::PlainDisk;
use tidemark_engine::model::{Column, TimeRange, series_key};
use tidemark_engine::tsm::{BlockCache, FieldId, TsmReader, Wanted};
use tidemark_line_protocol::KeyReader;
use tidemark_meta::{Data, ShardGroupInfo};

use super::archives::unpack;
use super::fields::{Fields, Sum};
use super::merged_input::{Findings, Inputs, Series, Values};
use super::series_reader::{self, Reader};
use super::skipped::LeftOut;
use super::source::SourceGroup;
use crate::common::admin_client::Target;
use crate::common::shard_writer::{FIELDS, SliceFile, Slices};
use crate::common::work_dir::{Moved, Record, Work};
use crate::tsm1::tsm_file::Window;
use crate::{Result, named};

/// Maximum number of findings of one kind that are reported individually.
const TOLD_MAX: usize = 100;

pub struct Piece {
    pub group: SourceGroup,
    pub target: Arc<ShardGroupInfo>,
    pub time: TimeRange,
}

impl Piece {
    /// Returns the prefix for this task's work files.
    pub fn name(&self) -> String {
        format!("{}-{}-{:x}", self.group.id, self.target.id.0, self.time.start as u64)
    }
}

/// Runs a task and records its result in the work directory.
pub fn convert(piece: &Piece, target: &Target, data: &Data, work: &Work) -> Result<Record> {
    let (name, fingerprint) = (piece.name(), piece.group.fingerprint());
    let mut findings = Findings::default();
    let scratch = work.path().join(&name);
    let unpacked = unpack(&piece.group.shards, work, &name, &mut findings)?;
    let inputs = Inputs::open(&unpacked.shards, &scratch, &mut findings)?;
    let (mut fields, has_strays) = survey(&inputs, piece.time, piece.group.time());
    let held = target.fields(&piece.target, &fields.definitions())?;
    fields.settle(&held);

    let disk = PlainDisk::new(work.path());
    let mut slices = Slices::new(disk.clone(), &name, piece.target.shards.len());
    let left_path = work.path().join(format!("{name}.txt"));
    let mut left_out = LeftOut::new(&left_path);
    block_on(write(piece, &inputs, &mut fields, &mut slices, &mut left_out, &mut findings))?;
    left_out.finish().map_err(named(&left_path))?;
    let files = block_on(slices.finish())?;
    block_on(compare(&disk, &files, &fields))?;

    let mut bytes = 0;
    for file in &files {
        let path = work.path().join(&file.name);
        bytes += std::fs::metadata(&path).map_err(named(&path))?.len();
        let id = series_key::hash(format!("{} {}", data.cluster_id, file.name).as_bytes());
        target.send(&piece.target, &piece.target.shards[file.shard], id, &path)?;
    }
    let record = Record {
        fingerprint,
        measurements: moved(&fields),
        lost: few(findings.damages.iter().map(ToString::to_string).chain(findings.lost)),
        notes: few(findings.notes.into_iter()),
        bytes,
        has_strays,
    };
    work.keep(&name, &record)?;
    for file in &files {
        let _ = std::fs::remove_file(work.path().join(&file.name));
    }
    Ok(record)
}

/// Truncates a list to `MAX_REPORTED` messages and appends the number omitted.
fn few(all: impl Iterator<Item = String>) -> Vec<String> {
    let mut all: Vec<String> = all.collect();
    if all.len() > TOLD_MAX {
        let more = all.len() - TOLD_MAX;
        all.truncate(TOLD_MAX);
        all.push(format!("and {more} more in the same shard group"));
    }
    all
}

fn moved(fields: &Fields) -> Vec<Moved> {
    let of_measurement = |measurement: &super::fields::Measurement| {
        let mut sum = Sum::default();
        measurement.fields.values().for_each(|state| sum.join(state.sum));
        Moved {
            measurement: measurement.name.clone(),
            values: sum.values,
            sum: sum.sum,
            left_out: measurement.fields.values().map(|state| state.left_out).sum(),
        }
    };
    fields.measurements.iter().map(of_measurement).collect()
}

/// Collects the fields within `time`. Also returns whether any value is outside its shard group's time range.
fn survey(inputs: &Inputs, time: TimeRange, of_group: TimeRange) -> (Fields, bool) {
    let (mut fields, mut last, mut keys) = (Fields::default(), 0, KeyReader::default());
    // Discard findings here, because reading the values reports them again.
    let mut findings = Findings::default();
    let (mut walk, mut series) = (inputs.walk(&mut findings), Series::default());
    let mut has_strays = false;
    // Adjacent series usually share a measurement, so cache its escaped and unescaped name.
    let (mut sent, mut name) = (Vec::new(), Vec::new());
    while walk.next(&mut series, &mut findings) {
        let is_known = !sent.is_empty()
            && series.key.starts_with(&sent)
            && matches!(series.key.get(sent.len()), None | Some(b','));
        if !is_known {
            let Some(key) = keys.canonical(&series.key) else { continue };
            name = series_key::measurement(key).into_owned();
            series_key::measurement_escaped(&series.key).clone_into(&mut sent);
            if sent.last() == Some(&b'\\') {
                // The name may continue after an escaped comma.
                sent.clear();
            }
        }
        for field in &series.fields {
            has_strays |= field.parts.iter().any(|part| !part.values.are_within(of_group));
            let of_part =
                |part: &super::merged_input::Part<'_>| Some((part.input, part.values.type_within(time)?));
            if let Some((input, field_type)) = field.parts.iter().rev().find_map(of_part) {
                fields.measurement(&name, &mut last).note(&field.name, field_type, input);
            }
        }
    }
    (fields, has_strays)
}

/// Converts every series in the task's time range and writes it to `writers`.
async fn write(
    piece: &Piece,
    inputs: &Inputs,
    fields: &mut Fields,
    slices: &mut Slices,
    left_out: &mut LeftOut,
    findings: &mut Findings,
) -> Result<()> {
    let (mut reader, mut keys, mut last) = (Reader::new(inputs), KeyReader::default(), 0);
    let (mut walk, mut series, mut unfit) = (inputs.walk(findings), Series::default(), Vec::new());
    while walk.next(&mut series, findings) {
        let Some(key) = keys.canonical(&series.key) else {
            findings.lost.push(format!(
                "{}: series key {:?} is not valid line protocol",
                piece.group.name(),
                String::from_utf8_lossy(&series.key)
            ));
            continue;
        };
        let (hash, name, mut is_begun) = (series_key::hash(key), series_key::measurement(key), false);
        for span in series_reader::spans(&series, piece.time) {
            let measurement = fields.measurement(&name, &mut last);
            let mut of_span = Vec::with_capacity(series.fields.len());
            for (nth, field) in series.fields.iter().enumerate() {
                let Some(state) = measurement.fields.get_mut(&field.name) else { continue };
                let mut arrived = reader.field(&series, field, span, state.field_type, &mut unfit, findings);
                for (time, value) in unfit.drain(..) {
                    let reason = match value.field_type() == state.field_type {
                        true => "value is not a finite number".to_owned(),
                        false => format!(
                            "field type conflict: the field is {} on the target",
                            state.field_type.name()
                        ),
                    };
                    state.left_out += 1;
                    let place = (key, field.name.as_slice(), time);
                    let added = left_out.add(&piece.group, place, &value, &reason);
                    added.map_err(|error| format!("failed to write the skipped values file: {error}"))?;
                }
                if arrived.times.is_empty() {
                    continue;
                }
                let column = Column { data: arrived.values, present: None };
                state.sum.add(hash, &arrived.times, &column);
                arrived.values = column.data;
                of_span.push((FieldId(nth as u32), arrived));
            }
            if of_span.is_empty() {
                continue;
            }
            if !std::mem::replace(&mut is_begun, true) {
                slices.begin(key, hash).await?;
            }
            let rows = series_reader::rows(of_span);
            let named: SmallVec<[_; FIELDS]> = rows
                .columns
                .iter()
                .map(|(field, column)| {
                    (series.fields[field.0 as usize].name.as_slice(), column.field_type(), column)
                })
                .collect();
            slices.write(&rows.times, &named).await?;
        }
    }
    Ok(())
}

/// Reads the new files back and compares each field's count and checksum with the source.
async fn compare(disk: &PlainDisk, files: &[SliceFile], fields: &Fields) -> Result<()> {
    let mut found: HashMap<(Vec<u8>, Vec<u8>), Sum> = HashMap::new();
    for file in files {
        read_back(disk, &file.name, &mut found).await.map_err(|error| error.to_string())?;
    }
    for measurement in &fields.measurements {
        for (field, state) in &measurement.fields {
            let here = found.remove(&(measurement.name.clone(), field.clone())).unwrap_or_default();
            if here != state.sum {
                return Err(format!(
                    "BUG: checksum mismatch for field {:?} of {:?}: {} values in the source, {} in \
                     the new files",
                    String::from_utf8_lossy(field),
                    String::from_utf8_lossy(&measurement.name),
                    state.sum.values,
                    here.values
                ));
            }
        }
    }
    Ok(())
}

async fn read_back(
    disk: &PlainDisk,
    name: &str,
    found: &mut HashMap<(Vec<u8>, Vec<u8>), Sum>,
) -> tidemark_engine::Result<()> {
    let reader = TsmReader::open(disk, name, BlockCache::new(0)).await?;
    let schema = reader.schema().await?;
    let mut sums = vec![Sum::default(); schema.fields.len()];
    let (mut cursor, mut series) = (reader.walk(), Default::default());
    while cursor.next_into(&mut series).await? {
        let hash = series_key::hash(&series.key);
        let mut blocks = series.blocks.as_slice();
        while !blocks.is_empty() {
            let read = reader.read_blocks(blocks, Wanted::All).await?;
            for rows in &read {
                for (field, column) in &rows.columns {
                    sums[field.0 as usize].add(hash, &rows.times, column);
                }
            }
            blocks = &blocks[read.len()..];
        }
    }
    for (field, sum) in schema.fields.iter().zip(sums) {
        let measurement = schema.measurements[field.measurement as usize].name.clone();
        found.entry((measurement, field.name.clone())).or_default().join(sum);
    }
    Ok(())
}

/// Returns the timestamp of a value that is outside both its source group and all `covered` ranges.
pub fn uncovered_time(
    group: &SourceGroup,
    work: &Work,
    piece: &str,
    covered: &[TimeRange],
) -> Result<Option<i64>> {
    let unpacked = unpack(&group.shards, work, piece, &mut Findings::default())?;
    let inputs = Inputs::open(&unpacked.shards, &work.path().join(piece), &mut Findings::default())?;
    Ok(stray_time(&inputs, group.time(), covered))
}

fn stray_time(inputs: &Inputs, span: TimeRange, covered: &[TimeRange]) -> Option<i64> {
    let is_stray = |time: &i64| !span.contains(*time) && !covered.iter().any(|group| group.contains(*time));
    let (mut findings, mut series) = (Findings::default(), Series::default());
    let (mut windows, mut times) = (HashMap::<usize, Window>::new(), Vec::new());
    let mut walk = inputs.walk(&mut findings);
    while walk.next(&mut series, &mut findings) {
        for part in series.fields.iter().flat_map(|field| &field.parts) {
            match &part.values {
                Values::Blocks { entries, .. } => {
                    for entry in entries {
                        if span.contains(entry.min_time) && span.contains(entry.max_time) {
                            continue;
                        }
                        if let Some(time) = [entry.min_time, entry.max_time].into_iter().find(is_stray) {
                            return Some(time);
                        }
                        times.clear();
                        let window = windows.entry(part.input).or_default();
                        if inputs.times(part.input, entry, window, &mut times).is_ok()
                            && let Some(time) = times.iter().copied().find(is_stray)
                        {
                            return Some(time);
                        }
                    }
                }
                Values::Arrived(parts) => {
                    let times = parts.iter().flat_map(|part| &part.times);
                    if let Some(time) = times.copied().find(is_stray) {
                        return Some(time);
                    }
                }
            }
        }
    }
    None
}
