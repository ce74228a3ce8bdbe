//! Binary encoding of the scan and schema query messages between nodes. See docs/protocol/queries.md.
//!
//! Columns are written in their in-memory layout; everything else uses the standard binary codec. Decoding
//! validates that every column of a chunk has one value per row.

use super::request::*;
use crate::model::binary::{Coded, Malformed, take_byte};
use crate::model::column_binary::{put_numbers, take_numbers};
use crate::model::{Column, FieldType, ShardRef, Window};
use crate::{coded_enum, coded_struct};

/// Expressions nested deeper than this are rejected as malformed. The limit for statements is lower.
const EXPR_DEPTH_MAX: u32 = 256;

coded_struct!(Window { every, offset });
coded_struct!(ShardRef { shard, group });
coded_struct!(ScanRequest {
    shards,
    measurement,
    time,
    series,
    rows,
    columns,
    dimensions,
    descending,
    output,
    budget_bytes,
    series_max
});
coded_struct!(CatalogRequest { shards, measurements, time, series, what, limit, budget_bytes });
coded_struct!(ScanGroup { values });
coded_struct!(MeasurementSchema { measurement, fields, tag_keys });
coded_struct!(ScanCost { shards, series, cached_values, files, blocks, block_bytes });
coded_enum!(PartialKind { 0 => Count, 1 => Sum, 2 => Min, 3 => Max, 4 => First, 5 => Last });
coded_enum!(BinaryOp {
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

impl Coded for ScanColumn {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Field { name, as_type, cast } => {
                out.push(0);
                name.put(out);
                as_type.put(out);
                cast.put(out);
            }
            Self::Tag { name } => {
                out.push(1);
                name.put(out);
            }
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(match take_byte(bytes)? {
            0 => Self::Field {
                name: Coded::take(bytes)?,
                as_type: Coded::take(bytes)?,
                cast: Coded::take(bytes)?,
            },
            1 => Self::Tag { name: Coded::take(bytes)? },
            _ => return Err(Malformed("scan column")),
        })
    }
}

impl Coded for PartialCall {
    fn put(&self, out: &mut Vec<u8>) {
        (self.column as u64).put(out);
        self.kind.put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let column = usize::try_from(u64::take(bytes)?).map_err(|_| Malformed("aggregate column index"))?;
        Ok(Self { column, kind: Coded::take(bytes)? })
    }
}

impl Coded for ScanOutput {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Rows { limit, ahead } => {
                out.push(0);
                limit.put(out);
                ahead.put(out);
            }
            Self::Partials { window, calls } => {
                out.push(1);
                window.put(out);
                calls.put(out);
            }
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(match take_byte(bytes)? {
            0 => Self::Rows { limit: Coded::take(bytes)?, ahead: Coded::take(bytes)? },
            1 => Self::Partials { window: Coded::take(bytes)?, calls: Coded::take(bytes)? },
            _ => return Err(Malformed("scan output")),
        })
    }
}

impl Coded for CatalogKind {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Measurements => out.push(0),
            Self::Schema => out.push(1),
            Self::Series => out.push(2),
            Self::TagValues { keys } => {
                out.push(3);
                keys.put(out);
            }
            Self::Cost => out.push(4),
            Self::FirstSeries { order, rows } => {
                out.push(5);
                order.put(out);
                rows.put(out);
            }
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(match take_byte(bytes)? {
            0 => Self::Measurements,
            1 => Self::Schema,
            2 => Self::Series,
            3 => Self::TagValues { keys: Coded::take(bytes)? },
            4 => Self::Cost,
            5 => Self::FirstSeries { order: Coded::take(bytes)?, rows: Coded::take(bytes)? },
            _ => return Err(Malformed("schema query kind")),
        })
    }
}

impl Coded for SeriesOrder {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Tags => out.push(0),
            Self::TagSets(names) => {
                out.push(1);
                names.put(out);
            }
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(match take_byte(bytes)? {
            0 => Self::Tags,
            1 => Self::TagSets(Coded::take(bytes)?),
            _ => return Err(Malformed("series order")),
        })
    }
}

impl Coded for CatalogReply {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Measurements(names) => {
                out.push(0);
                names.put(out);
            }
            Self::Schema(schemas) => {
                out.push(1);
                schemas.put(out);
            }
            Self::Series(keys) => {
                out.push(2);
                keys.put(out);
            }
            Self::TagValues(values) => {
                out.push(3);
                values.put(out);
            }
            Self::Cost(cost) => {
                out.push(4);
                cost.put(out);
            }
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(match take_byte(bytes)? {
            0 => Self::Measurements(Coded::take(bytes)?),
            1 => Self::Schema(Coded::take(bytes)?),
            2 => Self::Series(Coded::take(bytes)?),
            3 => Self::TagValues(Coded::take(bytes)?),
            4 => Self::Cost(Coded::take(bytes)?),
            _ => return Err(Malformed("schema query reply")),
        })
    }
}

impl Coded for Expr {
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
        return Err(Malformed("expression too deep"));
    }
    let below = |bytes: &mut &[u8]| take_expr(bytes, depth + 1);
    Ok(match take_byte(bytes)? {
        0 => Expr::Field(Coded::take(bytes)?),
        1 => Expr::Tag(Coded::take(bytes)?),
        2 => Expr::Time,
        3 => Expr::Literal(Coded::take(bytes)?),
        4 => {
            let op = Coded::take(bytes)?;
            Expr::Binary { op, left: Box::new(below(bytes)?), right: Box::new(below(bytes)?) }
        }
        5 => {
            let left = Box::new(below(bytes)?);
            Expr::Matches { left, pattern: Coded::take(bytes)?, negated: Coded::take(bytes)? }
        }
        6 => {
            let (name, count) = (Coded::take(bytes)?, u64::take(bytes)?);
            Expr::Call { name, arguments: (0..count).map(|_| below(bytes)).collect::<Result<_, _>>()? }
        }
        _ => return Err(Malformed("expression")),
    })
}

/// Encoding:
/// - `Rows`: 0, group, row count, times, columns, series keys, and each row's index into the keys (omitted if
///   there is exactly one key).
/// - `Partials`: 1, group, window count, window starts, columns.
impl Coded for ScanChunk {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Rows { group, times, columns, series, series_keys } => {
                out.push(0);
                group.put(out);
                put_times(out, times);
                columns.put(out);
                series_keys.put(out);
                if series_keys.len() != 1 {
                    put_numbers(out, series);
                }
            }
            Self::Partials { group, windows, partials } => {
                out.push(1);
                group.put(out);
                put_times(out, windows);
                partials.put(out);
            }
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let kind = take_byte(bytes)?;
        let (group, times) = (ScanGroup::take(bytes)?, take_times(bytes)?);
        let rows = times.len();
        match kind {
            0 => {
                let (columns, series_keys) = (Vec::<Column>::take(bytes)?, Vec::<Vec<u8>>::take(bytes)?);
                let series = match series_keys.len() {
                    1 => vec![0; rows],
                    _ => take_numbers(bytes, rows)?,
                };
                let is_whole = columns.iter().all(|column| column.len() == rows)
                    && series.iter().all(|at| (*at as usize) < series_keys.len());
                let chunk = Self::Rows { group, times, columns, series, series_keys };
                if is_whole { Ok(chunk) } else { Err(Malformed("row chunk")) }
            }
            1 => {
                let partials = Vec::<PartialColumn>::take(bytes)?;
                let is_whole = partials.iter().all(|partial| partial.values.len() == rows);
                let chunk = Self::Partials { group, windows: times, partials };
                if is_whole { Ok(chunk) } else { Err(Malformed("partial aggregate chunk")) }
            }
            _ => Err(Malformed("chunk")),
        }
    }
}

/// Encoding: values, number of timestamps (0 if there are none), timestamps, `tied` flag.
impl Coded for PartialColumn {
    fn put(&self, out: &mut Vec<u8>) {
        self.values.put(out);
        put_times(out, &self.times);
        self.tied.put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let (values, times) = (Column::take(bytes)?, take_times(bytes)?);
        if !times.is_empty() && times.len() != values.len() {
            return Err(Malformed("partial aggregate timestamps"));
        }
        Ok(Self { values, times, tied: Coded::take(bytes)? })
    }
}

fn put_times(out: &mut Vec<u8>, times: &[i64]) {
    (times.len() as u64).put(out);
    put_numbers(out, times);
}

fn take_times(bytes: &mut &[u8]) -> Result<Vec<i64>, Malformed> {
    let count = usize::try_from(u64::take(bytes)?).map_err(|_| Malformed("count"))?;
    take_numbers(bytes, count)
}

impl ScanChunk {
    /// Returns whether this chunk has the shape that `request` specifies. Merging relies on all chunks having
    /// the same column types.
    pub fn answers(&self, request: &ScanRequest) -> bool {
        let group = match self {
            Self::Rows { group, .. } | Self::Partials { group, .. } => group,
        };
        let is_alike = match (self, &request.output) {
            (Self::Rows { columns, .. }, ScanOutput::Rows { .. }) => {
                columns.iter().map(Column::field_type).eq(request.columns.iter().map(ScanColumn::field_type))
            }
            (Self::Partials { partials, .. }, ScanOutput::Partials { calls, .. }) => {
                partials.len() == calls.len()
                    && partials.iter().zip(calls).all(|(partial, call)| partial.answers(call, request))
            }
            _ => false,
        };
        is_alike && group.values.len() == request.dimensions.len()
    }
}

impl PartialColumn {
    fn answers(&self, call: &PartialCall, request: &ScanRequest) -> bool {
        let of_column = request.columns.get(call.column).map(ScanColumn::field_type);
        let (wanted, has_times) = match call.kind {
            PartialKind::Count => (Some(FieldType::Integer), false),
            PartialKind::Sum => (of_column, false),
            _ => (of_column, true),
        };
        Some(self.values.field_type()) == wanted && (!has_times || self.times.len() == self.values.len())
    }
}

impl ScanColumn {
    fn field_type(&self) -> FieldType {
        match self {
            Self::Field { as_type, .. } => *as_type,
            Self::Tag { .. } => FieldType::String,
        }
    }
}

#[cfg(test)]
mod tests;
