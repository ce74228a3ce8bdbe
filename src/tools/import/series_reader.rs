//! Converts an InfluxDB series to rows: decodes blocks, applies tombstones, resolves overwrites, and coerces
//! each field to one type.

use smallvec::SmallVec;
use tidemark_engine::data::binary::Malformed;
use tidemark_engine::data::{Column, ColumnData};
use tidemark_engine::tsm::block::join_groups;
use tidemark_engine::tsm::{BlockRows, FieldId};
use tidemark_model::{FieldType, TimeRange, Value};

use super::merged_input::{Diagnostics, FieldParts, Input, Inputs, Series, Values, overlaps};
use crate::tsm1::block::{Block, Decoder};
use crate::tsm1::tsm_file::{BlockEntry, ReadAheadBuffer};
use crate::tsm1::wal::{TimedValues, select_values};
use crate::tsm1::{Corruption, key};

/// Approximate limit on the encoded bytes decoded at once. A larger series is read in several time ranges,
/// called spans.
const SPAN_BYTES: u64 = 4 << 20;

/// [`rows`] groups fields that have identical timestamps. This is the number of most recent groups that it
/// searches for a match. Fields that were written together are usually adjacent.
const MAX_GROUP_LOOKBACK: usize = 8;

/// Integers up to this magnitude convert to `f64` exactly.
const MAX_EXACT_INTEGER: u64 = 1 << 53;

pub(crate) struct Reader<'a> {
    inputs: &'a Inputs,
    decoder: Decoder,
    /// One read-ahead buffer for each input (a source TSM file or WAL).
    buffers: Vec<ReadAheadBuffer>,
    /// For each input, the decoded timestamps of the previous field's blocks.
    time_cache: Vec<Vec<CachedTimes>>,
    /// Scratch buffer for the `series#!~#field` key under which tombstones are looked up.
    key: Vec<u8>,
}

/// Decoded timestamps of a block. Fields that were written together have identical encoded timestamps.
#[derive(Default)]
struct CachedTimes {
    bytes: Vec<u8>,
    times: Vec<i64>,
}

/// A timestamp and a value that cannot be stored as its field's type.
pub(crate) type RejectedValue = (i64, Value);

impl<'a> Reader<'a> {
    pub(crate) fn new(inputs: &'a Inputs) -> Self {
        Self {
            inputs,
            decoder: Decoder::default(),
            buffers: (0..inputs.count()).map(|_| ReadAheadBuffer::default()).collect(),
            time_cache: (0..inputs.count()).map(|_| Vec::new()).collect(),
            key: Vec::new(),
        }
    }

    /// Reads a field's values within `span`, sorted by time and coerced to `target_type`. Values that cannot
    /// be coerced are appended to `rejected`.
    pub(crate) fn read_field(
        &mut self,
        series: &Series<'_>,
        field: &FieldParts<'_>,
        span: TimeRange,
        target_type: FieldType,
        rejected: &mut Vec<RejectedValue>,
        diagnostics: &mut Diagnostics,
    ) -> TimedValues {
        let mut merged = TimedValues { times: Vec::new(), values: Column::empty(target_type).data };
        for part in &field.parts {
            match &part.values {
                Values::Blocks { field_type, entries } => {
                    let mut decoded = self.read_blocks(part.input, *field_type, entries, span, diagnostics);
                    if let Input::File { deleted, .. } = self.inputs.get(part.input)
                        && !deleted.is_empty()
                    {
                        key::join_into(&series.key, &field.name, &mut self.key);
                        if let Some(spans) = deleted.get(&self.key) {
                            let is_deleted =
                                |time| spans.iter().any(|(from, to)| (*from..=*to).contains(&time));
                            decoded.retain(|time| !is_deleted(time));
                        }
                    }
                    append(&mut merged, coerce(decoded, target_type, rejected));
                }
                Values::Wal(parts) => {
                    for part in *parts {
                        let mut decoded = part.clone();
                        decoded.retain(|time| span.contains(time));
                        append(&mut merged, coerce(decoded, target_type, rejected));
                    }
                }
            }
        }
        match merged.times.windows(2).all(|pair| pair[0] < pair[1]) {
            true => merged,
            false => merged.sorted_and_deduplicated(),
        }
    }

    /// Decodes the values within `span` from one input's blocks. A corrupt block is recorded in `diagnostics`
    /// and skipped.
    fn read_blocks(
        &mut self,
        input: usize,
        field_type: FieldType,
        entries: &[BlockEntry],
        span: TimeRange,
        diagnostics: &mut Diagnostics,
    ) -> TimedValues {
        let mut decoded = TimedValues { times: Vec::new(), values: Column::empty(field_type).data };
        let mut is_within = true;
        for (block_index, entry) in entries.iter().filter(|entry| overlaps(entry, span)).enumerate() {
            is_within &= entry.min_time >= span.start && entry.max_time < span.end;
            let before = decoded.times.len();
            if let Err(corruption) = self.read_block(input, block_index, entry, &mut decoded) {
                diagnostics.corruptions.push(corruption);
                let valid_rows: Vec<usize> = (0..before).collect();
                decoded = TimedValues {
                    times: decoded.times[..before].to_vec(),
                    values: select_values(&decoded.values, &valid_rows),
                };
            }
        }
        if !is_within {
            decoded.retain(|time| span.contains(time));
        }
        decoded
    }

    /// Decodes the field's block at `block_index` and appends it to `out`.
    fn read_block(
        &mut self,
        input: usize,
        block_index: usize,
        entry: &BlockEntry,
        out: &mut TimedValues,
    ) -> Result<(), Corruption> {
        let Input::File { file, .. } = self.inputs.get(input) else { return Ok(()) };
        let corrupt = |Malformed(reason): Malformed| Corruption::new(file.path(), entry.offset, reason);
        let block = Block::open(self.buffers[input].block(file, entry)?).map_err(corrupt)?;
        if block.field_type != out.values.field_type() {
            return Err(corrupt(Malformed("block type does not match the index")));
        }
        let (before, cached) = (out.times.len(), &mut self.time_cache[input]);
        if cached.len() <= block_index {
            cached.resize_with(block_index + 1, CachedTimes::default);
        }
        let cached = &mut cached[block_index];
        if cached.bytes == block.times {
            out.times.extend_from_slice(&cached.times);
        } else {
            self.decoder.times(block.times, &mut out.times).map_err(corrupt)?;
            block.times.clone_into(&mut cached.bytes);
            out.times[before..].clone_into(&mut cached.times);
        }
        self.decoder.values(block.values, &mut out.values).map_err(corrupt)?;
        let times = &out.times[before..];
        if out.values.len() != out.times.len() {
            return Err(corrupt(Malformed("timestamp and value counts differ")));
        }
        match (times.first(), times.last()) == (Some(&entry.min_time), Some(&entry.max_time)) {
            true => Ok(()),
            false => Err(corrupt(Malformed("block time range does not match the index"))),
        }
    }
}

/// Appends `later` to `merged`.
fn append(merged: &mut TimedValues, mut later: TimedValues) {
    if merged.times.is_empty() {
        *merged = later;
        return;
    }
    let dense = |data| Column { data, present: None };
    let mut joined = dense(std::mem::replace(&mut merged.values, ColumnData::Boolean(Vec::new())));
    joined.append(&dense(later.values));
    merged.values = joined.data;
    merged.times.append(&mut later.times);
}

/// Coerces values to `target_type`. Integers become floats if the conversion is exact. Other mismatched
/// values and non-finite floats go to `rejected`.
fn coerce(decoded: TimedValues, target_type: FieldType, rejected: &mut Vec<RejectedValue>) -> TimedValues {
    let is_finite = |data: &ColumnData| match data {
        ColumnData::Float(values) => values.iter().all(|value| value.is_finite()),
        _ => true,
    };
    if decoded.values.field_type() == target_type && is_finite(&decoded.values) {
        return decoded;
    }
    let column = Column { data: decoded.values, present: None };
    let (mut times, mut coerced) = (Vec::new(), Column::empty(target_type));
    for (at, time) in decoded.times.iter().enumerate() {
        let Some(value) = column.get(at) else { continue };
        let value = match (value, target_type) {
            (Value::Integer(value), FieldType::Float) if value.unsigned_abs() <= MAX_EXACT_INTEGER => {
                Value::Float(value as f64)
            }
            (Value::Unsigned(value), FieldType::Float) if value <= MAX_EXACT_INTEGER => {
                Value::Float(value as f64)
            }
            (value, _) => value,
        };
        let is_storable = !matches!(value, Value::Float(value) if !value.is_finite());
        if value.field_type() == target_type && is_storable {
            times.push(*time);
            coerced.push(Some(&value));
        } else {
            rejected.push((*time, value));
        }
    }
    TimedValues { times, values: coerced.data }
}

/// Joins per-field columns into rows.
pub(crate) fn rows(mut fields: Vec<(FieldId, TimedValues)>) -> BlockRows {
    if fields.len() == 1
        && let Some((field, TimedValues { times, values })) = fields.pop()
    {
        return BlockRows { times, columns: vec![(field, Column { data: values, present: None })] };
    }
    let mut groups: Vec<BlockRows> = Vec::new();
    for (field, TimedValues { times, values }) in fields {
        let column = (field, Column { data: values, present: None });
        match groups.iter_mut().rev().take(MAX_GROUP_LOOKBACK).find(|group| group.times == times) {
            Some(group) => group.columns.push(column),
            None => groups.push(BlockRows { times, columns: vec![column] }),
        }
    }
    join_groups(groups)
}

/// Splits `time` into ranges in which the series' data fits in memory.
pub(crate) fn spans(series: &Series<'_>, time: TimeRange) -> SmallVec<TimeRange, 1> {
    let blocks = || series.fields.iter().flat_map(|field| &field.parts).flat_map(|part| part.values.blocks());
    if blocks().map(|entry| u64::from(entry.size)).sum::<u64>() <= SPAN_BYTES {
        return [time].into();
    }
    let mut block_starts = Vec::from_iter(blocks().map(|entry| (entry.min_time, u64::from(entry.size))));
    block_starts.sort_unstable();
    let (mut spans, mut start, mut bytes) = (SmallVec::new(), time.start, 0);
    for (block_start, size) in block_starts {
        if bytes >= SPAN_BYTES && block_start > start && block_start < time.end {
            spans.push(TimeRange::new(start, block_start));
            (start, bytes) = (block_start, 0);
        }
        bytes += size;
    }
    spans.push(TimeRange::new(start, time.end));
    spans
}
