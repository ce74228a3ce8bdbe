//! Binary encoding of the scan and schema query messages between nodes. See
//! docs/internals/protocol/queries.md.
//!
//! Columns are written in their in-memory layout; everything else uses the standard binary codec. Decoding
//! validates that every column of a chunk (one batch of scan results) has one value per row.

mod pushdown;

use tidemark_model::FieldType;

use super::page::{ItemKind, ItemOrder, PageReply, PageRequest};
use super::request::*;
use crate::data::binary::{BinaryCodec, Malformed, take_byte, take_bytes};
use crate::data::column_binary::{put_numbers, take_numbers};
use crate::data::{Column, ShardRef, StringColumn};
use crate::{binary_enum, binary_struct};

/// Expressions nested deeper than this are rejected as malformed. The nesting limit for InfluxQL statements
/// is lower, so valid queries never reach this one.
const EXPR_DEPTH_MAX: u32 = 256;

binary_struct!(ShardRef { shard, group });
binary_struct!(SchemaQuery { shards, measurements, time, series, kind, limit, budget_bytes });
binary_struct!(MeasurementSchema { measurement, fields, tag_keys });
binary_struct!(ScanCost { shards, series, cached_values, files, blocks, block_bytes });
binary_enum!(PartialKind {
    0 => Count,
    1 => Sum,
    2 => Min,
    3 => Max,
    4 => First,
    5 => Last,
    6 => Moments,
    7 => Values,
    8 => Segments,
    9 => Sketch,
    10 => SketchUnion,
});
binary_enum!(BinaryOp {
    0 => Or,
    1 => And,
    2 => Equal,
    3 => NotEqual,
    4 => Less,
    5 => LessEqual,
    6 => Greater,
    7 => GreaterEqual,
    8 => Add,
    9 => Subtract,
    10 => Multiply,
    11 => Divide,
    12 => Modulo,
    13 => BitAnd,
    14 => BitOr,
    15 => BitXor,
});

/// Precedes the derivations, if there are any. It is no valid first byte of the output, which follows, so a
/// request without derivations is readable by nodes that do not know them.
const DERIVATIONS_MARKER: u8 = 255;

impl BinaryCodec for ScanRequest {
    fn put(&self, out: &mut Vec<u8>) {
        self.shards.put(out);
        self.measurement.put(out);
        self.time.put(out);
        self.series.put(out);
        self.rows.put(out);
        self.columns.put(out);
        self.dimensions.put(out);
        self.descending.put(out);
        if !self.derivations.is_empty() {
            out.push(DERIVATIONS_MARKER);
            self.derivations.put(out);
        }
        self.output.put(out);
        self.budget_bytes.put(out);
        self.series_max.put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(Self {
            shards: BinaryCodec::take(bytes)?,
            measurement: BinaryCodec::take(bytes)?,
            time: BinaryCodec::take(bytes)?,
            series: BinaryCodec::take(bytes)?,
            rows: BinaryCodec::take(bytes)?,
            columns: BinaryCodec::take(bytes)?,
            dimensions: BinaryCodec::take(bytes)?,
            descending: BinaryCodec::take(bytes)?,
            derivations: match bytes.strip_prefix(&[DERIVATIONS_MARKER]) {
                Some(rest) => {
                    *bytes = rest;
                    BinaryCodec::take(bytes)?
                }
                None => Vec::new(),
            },
            output: BinaryCodec::take(bytes)?,
            budget_bytes: BinaryCodec::take(bytes)?,
            series_max: BinaryCodec::take(bytes)?,
        })
    }
}

binary_enum!(ScanColumn, "unknown scan column kind", {
    0 => Field { name, as_type, cast },
    1 => Tag { name },
});

impl BinaryCodec for PartialCall {
    fn put(&self, out: &mut Vec<u8>) {
        (self.column as u64).put(out);
        self.kind.put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let column = usize::try_from(u64::take(bytes)?)
            .map_err(|_| Malformed("aggregate column index is too large"))?;
        Ok(Self { column, kind: BinaryCodec::take(bytes)? })
    }
}

binary_enum!(ScanOutput, "unknown scan output kind", {
    0 => Rows { limit, lookahead },
    1 => Partials { window, calls },
    2 => Candidates(selection),
});

binary_enum!(SchemaQueryKind, "unknown schema query kind", {
    0 => Measurements,
    1 => Schema,
    2 => Series,
    3 => TagValues { keys },
    4 => Cost,
    5 => TopSeries { order, rows },
    6 => Page(request),
    7 => StoredSchema,
    8 => ValueSeries,
});

binary_struct!(PageRequest { kind, from, bytes_max });
binary_struct!(PageReply { items, next });
binary_enum!(ItemKind { 0 => Series(order), 1 => TagValues { keys, merges_keys } });
binary_enum!(ItemOrder { 0 => Bytes, 1 => Tags });

binary_enum!(SeriesOrder, "unknown series order", { 0 => Tags, 1 => TagSets(names) });

binary_enum!(SchemaQueryReply, "unknown schema query reply", {
    0 => Measurements(names),
    1 => Schema(schemas),
    2 => Series(keys),
    3 => TagValues(values),
    4 => Cost(cost),
    5 => Page(page),
});

impl BinaryCodec for Expr {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Field(name) => {
                out.push(0);
                name.put(out);
            }
            Self::Tag(name) => {
                out.push(1);
                name.put(out);
            }
            Self::Time => out.push(2),
            Self::Literal(value) => {
                out.push(3);
                value.put(out);
            }
            Self::Binary { op, left, right } => {
                out.push(4);
                op.put(out);
                left.put(out);
                right.put(out);
            }
            Self::Matches { left, pattern, negated } => {
                out.push(5);
                left.put(out);
                pattern.put(out);
                negated.put(out);
            }
            Self::Call { name, arguments } => {
                out.push(6);
                name.put(out);
                arguments.put(out);
            }
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        take_expr(bytes, 0)
    }
}

fn take_expr(bytes: &mut &[u8], depth: u32) -> Result<Expr, Malformed> {
    if depth > EXPR_DEPTH_MAX {
        return Err(Malformed("expression is nested too deeply"));
    }
    let take_child = |bytes: &mut &[u8]| take_expr(bytes, depth + 1);
    Ok(match take_byte(bytes)? {
        0 => Expr::Field(BinaryCodec::take(bytes)?),
        1 => Expr::Tag(BinaryCodec::take(bytes)?),
        2 => Expr::Time,
        3 => Expr::Literal(BinaryCodec::take(bytes)?),
        4 => {
            let op = BinaryCodec::take(bytes)?;
            Expr::Binary { op, left: Box::new(take_child(bytes)?), right: Box::new(take_child(bytes)?) }
        }
        5 => {
            let left = Box::new(take_child(bytes)?);
            Expr::Matches { left, pattern: BinaryCodec::take(bytes)?, negated: BinaryCodec::take(bytes)? }
        }
        6 => {
            let (name, count) = (BinaryCodec::take(bytes)?, u64::take(bytes)?);
            Expr::Call { name, arguments: (0..count).map(|_| take_child(bytes)).collect::<Result<_, _>>()? }
        }
        _ => return Err(Malformed("unknown expression kind")),
    })
}

/// An encoded chunk has one tag set, so the sender must [split](ScanChunk::split) others. Encoding:
/// - `Rows`: 0, group, row count, times, columns, series keys, and each row's index into the keys (omitted if
///   there is exactly one key).
/// - `Partials`: 1, group, window count, window starts, columns.
/// - `Summaries`: 2, group, summaries.
impl BinaryCodec for ScanChunk {
    fn put(&self, out: &mut Vec<u8>) {
        assert_eq!(self.groups().len(), 1, "BUG: encoded a chunk of several tag sets");
        match self {
            Self::Rows { groups, times, columns, series, series_keys } => {
                out.push(0);
                put_strings(out, groups.width(), groups.values(0).iter());
                put_times(out, times);
                columns.put(out);
                put_strings(out, series_keys.len(), series_keys.iter());
                if series_keys.len() != 1 {
                    put_numbers(out, series);
                }
            }
            Self::Partials { groups, windows, partials } => {
                out.push(1);
                put_strings(out, groups.width(), groups.values(0).iter());
                put_times(out, windows);
                partials.put(out);
            }
            Self::Summaries { groups, summaries } => {
                out.push(2);
                put_strings(out, groups.width(), groups.values(0).iter());
                summaries.put(out);
            }
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let (kind, mut groups) = (take_byte(bytes)?, Groups::default());
        groups.push(take_strings(bytes)?.iter(), 0);
        if kind == 2 {
            return Ok(Self::Summaries { groups, summaries: BinaryCodec::take(bytes)? });
        }
        let times = take_times(bytes)?;
        let rows = times.len();
        groups.ends_mut()[0] = rows;
        match kind {
            0 => {
                let (columns, series_keys) = (Vec::<Column>::take(bytes)?, take_strings(bytes)?);
                let series = match series_keys.len() {
                    1 => vec![0; rows],
                    _ => take_numbers(bytes, rows)?,
                };
                let is_consistent = columns.iter().all(|column| column.len() == rows)
                    && series.iter().all(|at| (*at as usize) < series_keys.len());
                let chunk = Self::Rows { groups, times, columns, series, series_keys };
                if is_consistent { Ok(chunk) } else { Err(Malformed("inconsistent row chunk")) }
            }
            1 => {
                let partials = Vec::<PartialColumn>::take(bytes)?;
                let is_consistent = partials.iter().all(|partial| partial.values.len() == rows);
                let chunk = Self::Partials { groups, windows: times, partials };
                if is_consistent { Ok(chunk) } else { Err(Malformed("inconsistent partial aggregate chunk")) }
            }
            _ => Err(Malformed("unknown scan chunk kind")),
        }
    }
}

/// Encoding: values, number of timestamps (0 if there are none), timestamps, and the [`PartialColumn::tied`]
/// flag.
impl BinaryCodec for PartialColumn {
    fn put(&self, out: &mut Vec<u8>) {
        self.values.put(out);
        put_times(out, &self.times);
        self.tied.put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let (values, times) = (Column::take(bytes)?, take_times(bytes)?);
        if !times.is_empty() && times.len() != values.len() {
            return Err(Malformed("timestamp and value counts differ in a partial aggregate"));
        }
        Ok(Self { values, times, tied: BinaryCodec::take(bytes)? })
    }
}

/// Writes `count` strings in the encoding of a list.
fn put_strings<'a>(out: &mut Vec<u8>, count: usize, strings: impl Iterator<Item = &'a [u8]>) {
    (count as u64).put(out);
    for string in strings {
        (string.len() as u64).put(out);
        out.extend_from_slice(string);
    }
}

fn take_strings(bytes: &mut &[u8]) -> Result<StringColumn, Malformed> {
    let mut strings = StringColumn::default();
    for _ in 0..u64::take(bytes)? {
        let length = usize::try_from(u64::take(bytes)?).map_err(|_| Malformed("length is too large"))?;
        strings.push(take_bytes(bytes, length)?);
    }
    Ok(strings)
}

fn put_times(out: &mut Vec<u8>, times: &[i64]) {
    (times.len() as u64).put(out);
    put_numbers(out, times);
}

fn take_times(bytes: &mut &[u8]) -> Result<Vec<i64>, Malformed> {
    let count = usize::try_from(u64::take(bytes)?).map_err(|_| Malformed("timestamp count is too large"))?;
    take_numbers(bytes, count)
}

impl ScanChunk {
    /// Returns whether this chunk has the column types and the number of `GROUP BY` tags that `request`
    /// specifies. Merging relies on all chunks having the same column types.
    pub fn matches_request(&self, request: &ScanRequest) -> bool {
        let types = request.column_types();
        let columns_match = match (self, &request.output) {
            (Self::Rows { columns, .. }, ScanOutput::Rows { .. } | ScanOutput::Candidates(_)) => {
                columns.iter().map(Column::field_type).eq(types)
            }
            (Self::Partials { partials, .. }, ScanOutput::Partials { calls, .. }) => {
                partials.len() == calls.len()
                    && partials.iter().zip(calls).all(|(partial, call)| partial.matches_call(call, &types))
            }
            (Self::Summaries { summaries, .. }, ScanOutput::Partials { calls, .. }) => {
                let kind = |call: u32| calls.get(call as usize).map(|call| call.kind);
                summaries
                    .iter()
                    .all(|entry| kind(entry.call).is_some_and(|kind| entry.summary.belongs_to(kind)))
            }
            _ => false,
        };
        columns_match && self.groups().width() == request.dimensions.len()
    }
}

impl PartialColumn {
    fn matches_call(&self, call: &PartialCall, types: &[FieldType]) -> bool {
        let column_type = types.get(call.column).copied();
        let (expected_type, has_times) = match call.kind {
            kind if kind.is_count() => (Some(FieldType::Integer), false),
            PartialKind::Sum => (column_type, false),
            _ => (column_type, true),
        };
        Some(self.values.field_type()) == expected_type
            && (!has_times || self.times.len() == self.values.len())
    }
}

#[cfg(test)]
mod tests;
