//! Converts an InfluxDB series to rows: decodes blocks, applies tombstones, resolves overwrites, and coerces
//! each field to one type.

use smallvec::{SmallVec, smallvec};
use tidemark_engine::model::binary::Malformed;
use tidemark_engine::model::{Column, ColumnData, FieldType, TimeRange, Value};
use tidemark_engine::tsm::block::join_groups;
use tidemark_engine::tsm::{BlockRows, FieldId};

use super::merged_input::{FieldParts, Findings, Input, Inputs, Series, Values, overlaps};
use crate::tsm1::block::{Block, Decoder};
use crate::tsm1::tsm_file::{BlockEntry, Window};
use crate::tsm1::wal::{Arrived, picked};
use crate::tsm1::{Damage, key};

/// Bytes of blocks decoded at once. A larger series is read in several time ranges.
const SPAN_BYTES: u64 = 4 << 20;

/// Number of preceding column groups searched for identical timestamps. Fields written together are usually
/// adjacent.
const ALIKE_MAX: usize = 8;

/// Integers up to this magnitude convert to `f64` exactly.
const EXACT_MAX: u64 = 1 << 53;

pub struct Reader<'a> {
    inputs: &'a Inputs,
    decoder: Decoder,
    windows: Vec<Window>,
    /// For each input, the decoded timestamps of the previous field's blocks.
    known: Vec<Vec<KnownTimes>>,
    key: Vec<u8>,
}

/// Decoded timestamps of a block. Fields that were written together have identical encoded timestamps.
#[derive(Default)]
struct KnownTimes {
    bytes: Vec<u8>,
    times: Vec<i64>,
}

/// A timestamp and a value that cannot be stored as its field's type.
pub type Unfit = (i64, Value);

impl<'a> Reader<'a> {
    pub fn new(inputs: &'a Inputs) -> Self {
        Self {
            inputs,
            decoder: Decoder::default(),
            windows: (0..inputs.count()).map(|_| Window::default()).collect(),
            known: (0..inputs.count()).map(|_| Vec::new()).collect(),
            key: Vec::new(),
        }
    }

    /// Reads a field's values within `span`, sorted by time and coerced to `wanted`. Values that cannot be
    /// coerced are appended to `rejected`.
    pub fn field(
        &mut self,
        series: &Series<'_>,
        field: &FieldParts<'_>,
        span: TimeRange,
        wanted: FieldType,
        unfit: &mut Vec<Unfit>,
        findings: &mut Findings,
    ) -> Arrived {
        let mut all = Arrived { times: Vec::new(), values: Column::empty(wanted).data };
        for part in &field.parts {
            match &part.values {
                Values::Blocks { field_type, entries } => {
                    let mut arrived = self.blocks(part.input, *field_type, entries, span, findings);
                    if let Input::File { deleted, .. } = self.inputs.get(part.input)
                        && !deleted.is_empty()
                    {
                        key::join_into(&series.key, &field.name, &mut self.key);
                        if let Some(spans) = deleted.get(&self.key) {
                            let is_gone = |time| spans.iter().any(|(from, to)| (*from..=*to).contains(&time));
                            arrived.retain(|time| !is_gone(time));
                        }
                    }
                    join(&mut all, fit(arrived, wanted, unfit));
                }
                Values::Arrived(parts) => {
                    for part in *parts {
                        let mut arrived = part.clone();
                        arrived.retain(|time| span.contains(time));
                        join(&mut all, fit(arrived, wanted, unfit));
                    }
                }
            }
        }
        match all.times.windows(2).all(|pair| pair[0] < pair[1]) {
            true => all,
            false => all.in_order(),
        }
    }

    fn blocks(
        &mut self,
        input: usize,
        field_type: FieldType,
        entries: &[BlockEntry],
        span: TimeRange,
        findings: &mut Findings,
    ) -> Arrived {
        let mut arrived = Arrived { times: Vec::new(), values: Column::empty(field_type).data };
        let mut is_within = true;
        for (nth, entry) in entries.iter().filter(|entry| overlaps(entry, span)).enumerate() {
            is_within &= entry.min_time >= span.start && entry.max_time < span.end;
            let before = arrived.times.len();
            if let Err(damage) = self.block(input, nth, entry, &mut arrived) {
                findings.damages.push(damage);
                let good: Vec<usize> = (0..before).collect();
                arrived = Arrived {
                    times: arrived.times[..before].to_vec(),
                    values: picked(&arrived.values, &good),
                };
            }
        }
        if !is_within {
            arrived.retain(|time| span.contains(time));
        }
        arrived
    }

    /// Decodes the `nth` block of a field and appends it to `out`.
    fn block(
        &mut self,
        input: usize,
        nth: usize,
        entry: &BlockEntry,
        out: &mut Arrived,
    ) -> Result<(), Damage> {
        let Input::File { file, .. } = self.inputs.get(input) else { return Ok(()) };
        let told = |Malformed(what): Malformed| Damage {
            path: file.path().to_owned(),
            offset: entry.offset,
            what: what.to_owned(),
        };
        let block = Block::open(self.windows[input].block(file, entry)?).map_err(told)?;
        if block.field_type != out.values.field_type() {
            return Err(told(Malformed("block type does not match the index")));
        }
        let (before, known) = (out.times.len(), &mut self.known[input]);
        if known.len() <= nth {
            known.resize_with(nth + 1, KnownTimes::default);
        }
        let known = &mut known[nth];
        if known.bytes == block.times {
            out.times.extend_from_slice(&known.times);
        } else {
            self.decoder.times(block.times, &mut out.times).map_err(told)?;
            known.bytes.clear();
            known.bytes.extend_from_slice(block.times);
            known.times.clear();
            known.times.extend_from_slice(&out.times[before..]);
        }
        self.decoder.values(block.values, &mut out.values).map_err(told)?;
        let times = &out.times[before..];
        if out.values.len() != out.times.len() {
            return Err(told(Malformed("timestamp and value counts differ")));
        }
        match (times.first(), times.last()) == (Some(&entry.min_time), Some(&entry.max_time)) {
            true => Ok(()),
            false => Err(told(Malformed("block time range does not match the index"))),
        }
    }
}

/// Appends `later` to `all`.
fn join(all: &mut Arrived, mut later: Arrived) {
    if all.times.is_empty() {
        *all = later;
        return;
    }
    let whole = |data| Column { data, present: None };
    let mut joined = whole(std::mem::replace(&mut all.values, ColumnData::Boolean(Vec::new())));
    joined.append(&whole(later.values));
    all.values = joined.data;
    all.times.append(&mut later.times);
}

/// Coerces values to `wanted`. Integers become floats if the conversion is exact. Other mismatched values and
/// non-finite floats go to `rejected`.
fn fit(arrived: Arrived, wanted: FieldType, unfit: &mut Vec<Unfit>) -> Arrived {
    let is_finite = |data: &ColumnData| match data {
        ColumnData::Float(values) => values.iter().all(|value| value.is_finite()),
        _ => true,
    };
    if arrived.values.field_type() == wanted && is_finite(&arrived.values) {
        return arrived;
    }
    let column = Column { data: arrived.values, present: None };
    let (mut times, mut fitting) = (Vec::new(), Column::empty(wanted));
    for (at, time) in arrived.times.iter().enumerate() {
        let Some(value) = column.get(at) else { continue };
        let value = match (value, wanted) {
            (Value::Integer(value), FieldType::Float) if value.unsigned_abs() <= EXACT_MAX => {
                Value::Float(value as f64)
            }
            (Value::Unsigned(value), FieldType::Float) if value <= EXACT_MAX => Value::Float(value as f64),
            (value, _) => value,
        };
        let is_storable = !matches!(value, Value::Float(value) if !value.is_finite());
        if value.field_type() == wanted && is_storable {
            times.push(*time);
            fitting.push(Some(&value));
        } else {
            unfit.push((*time, value));
        }
    }
    Arrived { times, values: fitting.data }
}

/// Joins per-field columns into rows.
pub fn rows(mut fields: Vec<(FieldId, Arrived)>) -> BlockRows {
    if fields.len() == 1
        && let Some((field, Arrived { times, values })) = fields.pop()
    {
        return BlockRows { times, columns: vec![(field, Column { data: values, present: None })] };
    }
    let mut groups: Vec<BlockRows> = Vec::new();
    for (field, Arrived { times, values }) in fields {
        let column = (field, Column { data: values, present: None });
        match groups.iter_mut().rev().take(ALIKE_MAX).find(|group| group.times == times) {
            Some(group) => group.columns.push(column),
            None => groups.push(BlockRows { times, columns: vec![column] }),
        }
    }
    join_groups(groups)
}

/// Splits `time` into ranges in which the series' data fits in memory.
pub fn spans(series: &Series<'_>, time: TimeRange) -> SmallVec<[TimeRange; 1]> {
    let blocks = |values: &Values<'_>| match values {
        Values::Blocks { entries, .. } => {
            entries.iter().map(|entry| (entry.min_time, u64::from(entry.size))).collect()
        }
        Values::Arrived(_) => Vec::new(),
    };
    let parts = || series.fields.iter().flat_map(|field| &field.parts);
    let bytes_of = |values: &Values<'_>| match values {
        Values::Blocks { entries, .. } => entries.iter().map(|entry| u64::from(entry.size)).sum(),
        Values::Arrived(_) => 0,
    };
    if parts().map(|part| bytes_of(&part.values)).sum::<u64>() <= SPAN_BYTES {
        return smallvec![time];
    }
    let mut begins: Vec<(i64, u64)> = parts().flat_map(|part| blocks(&part.values)).collect();
    begins.sort_unstable();
    let (mut spans, mut start, mut bytes) = (SmallVec::new(), time.start, 0);
    for (begin, size) in begins {
        if bytes >= SPAN_BYTES && begin > start && begin < time.end {
            spans.push(TimeRange::new(start, begin));
            (start, bytes) = (begin, 0);
        }
        bytes += size;
    }
    spans.push(TimeRange::new(start, time.end));
    spans
}
