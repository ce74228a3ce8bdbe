//! Requests for one core's data, and their responses.
//!
//! All types are plain owned values, because they are sent between cores and between nodes. There are two
//! kinds of request:
//!
//! * A [`ScanRequest`] returns a stream of [`ScanChunk`]s: either rows in time order per tag set, or partial
//!   aggregates per tag set and window.
//! * A [`SchemaQuery`] returns one [`SchemaQueryReply`], which lists measurements, fields, tags or series, or
//!   holds the counts for `EXPLAIN`.
//!
//! A *tag set* is the group of series that have the same values for the `GROUP BY` tags. Names are unescaped
//! bytes.

use crate::model::{Column, FieldType, ShardRef, TagFilter, TimeRange, Value, Window};

#[derive(Debug, Clone, PartialEq)]
pub struct ScanRequest {
    /// The shards to read on this core. A series' rows are combined across shards.
    pub shards: Vec<ShardRef>,
    pub measurement: Vec<u8>,
    pub time: TimeRange,
    /// Selects series by their keys.
    pub series: Option<TagFilter>,
    /// Selects rows by their fields and tags. `None` selects all rows.
    pub rows: Option<Expr>,
    /// The output columns, in order. A row is omitted if all of its `Field` columns are absent.
    pub columns: Vec<ScanColumn>,
    /// The `GROUP BY` tags, in the order of [`ScanGroup::values`].
    pub dimensions: Vec<Vec<u8>>,
    pub descending: bool,
    pub output: ScanOutput,
    /// The scan's memory limit on this core. Exceeding it fails with `Error::Budget`.
    pub budget_bytes: u64,
    /// The maximum number of series to scan, or 0 for no limit. Exceeding it fails with `Error::Limit`.
    pub series_max: u64,
}

/// One output column of a scan.
#[derive(Debug, Clone, PartialEq)]
pub enum ScanColumn {
    /// A field, read as `as_type`. Integers are promoted to floats, and `cast` allows conversion between all
    /// numeric types. Values of any other type are absent.
    Field { name: Vec<u8>, as_type: FieldType, cast: bool },
    /// A tag, as a string column. Absent if the series does not have the tag.
    Tag { name: Vec<u8> },
}

#[derive(Debug, Clone, PartialEq)]
pub enum ScanOutput {
    /// Rows in time order within each tag set. Rows with equal timestamps are in ascending series key order,
    /// in both scan directions. At most `limit` rows are needed per tag set (0 means all). Tags appear as row
    /// values only through `Tag` columns.
    ///
    /// `lookahead` changes the order so that the coordinator always knows the next row of each series. The
    /// first row of every series comes first, and each later row is sorted by the timestamp of the previous
    /// row of its series. For example, if series a has rows at times 1 and 9, and series b at 2 and 3, the
    /// order is a1, b2, a9, b3. With a limit, the output also includes, for each of the first `limit` rows in
    /// time order, the next row of the same series.
    Rows { limit: u64, lookahead: bool },
    /// Partial aggregates per `GROUP BY time` window. If `window` is `None`, the whole time range is one
    /// window.
    Partials { window: Option<Window>, calls: Vec<PartialCall> },
}

/// One aggregate function applied to one field column, such as `sum(value)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct PartialCall {
    /// An index into [`ScanRequest::columns`].
    pub column: usize,
    pub kind: PartialKind,
}

/// Aggregates that each core can compute over its own data for the coordinator to merge. The coordinator
/// computes all other aggregates from raw rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum PartialKind {
    Count,
    /// Floats are summed in time order within a series. Integer sums wrap.
    Sum,
    /// The minimum value, with the earliest timestamp at which it occurs.
    Min,
    Max,
    /// The earliest value, with its timestamp. Among values with equal timestamps, the largest wins.
    First,
    Last,
}

/// Identifies one tag set in a scan's result.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ScanGroup {
    /// The value of each `GROUP BY` tag, in request order. A value is empty if the series do not have that
    /// tag.
    pub values: Vec<Vec<u8>>,
}

/// A part of a scan's result, with about a thousand rows.
///
/// Tag sets are sorted by their values, and a tag set's chunks are consecutive, with rows in time order. Both
/// orders are reversed in a descending scan.
#[derive(Debug, Clone, PartialEq)]
pub enum ScanChunk {
    Rows {
        group: ScanGroup,
        times: Vec<i64>,
        /// One column per [`ScanRequest::columns`] entry.
        columns: Vec<Column>,
        /// For each row, an index into `series_keys`. Used to order rows with equal timestamps from different
        /// cores.
        series: Vec<u32>,
        /// The canonical keys of the series in this chunk.
        series_keys: Vec<Vec<u8>>,
    },
    Partials {
        group: ScanGroup,
        /// The start times of the non-empty windows, in scan order. Without windows, this is the start of the
        /// time range.
        windows: Vec<i64>,
        /// One column per requested [`PartialCall`].
        partials: Vec<PartialColumn>,
    },
}

impl ScanChunk {
    /// Returns the memory usage in bytes.
    pub fn bytes(&self) -> u64 {
        let string_bytes = |strings: &[Vec<u8>]| strings.iter().map(|text| text.len() + 24).sum::<usize>();
        let bytes = match self {
            Self::Rows { group, times, columns, series, series_keys } => {
                let columns: usize = columns.iter().map(Column::bytes).sum();
                string_bytes(&group.values)
                    + string_bytes(series_keys)
                    + 8 * times.len()
                    + 4 * series.len()
                    + columns
            }
            Self::Partials { group, windows, partials } => {
                let column = |partial: &PartialColumn| partial.values.bytes() + 8 * partial.times.len();
                string_bytes(&group.values) + 8 * windows.len() + partials.iter().map(column).sum::<usize>()
            }
        };
        bytes as u64
    }
}

/// The partial aggregates of one call, with one row per window. Windows without a value are absent in
/// `values`.
#[derive(Debug, Clone, PartialEq)]
pub struct PartialColumn {
    /// Integers for `Count`; otherwise the type of the input column.
    pub values: Column,
    /// The timestamps of the selected values for `Min`, `Max`, `First` and `Last`. Empty otherwise.
    pub times: Vec<i64>,
    /// For `First` and `Last`, whether several series had a value at the selected timestamp. The flag is
    /// exact for a single window. With several windows, true means only that this may have happened in at
    /// least one of them.
    pub tied: bool,
}

impl TagFilter {
    /// Returns the conjunction of `parts`, flattening any that are themselves `And`.
    pub fn all(parts: impl IntoIterator<Item = Self>) -> Self {
        let mut operands = Vec::new();
        for part in parts {
            match part {
                // A long chain is built one operand at a time, so reuse the accumulated vector instead of
                // copying it.
                Self::And(inner) if operands.is_empty() => operands = inner,
                Self::And(inner) => operands.extend(inner),
                part => operands.push(part),
            }
        }
        Self::And(operands)
    }

    /// Returns the disjunction of `parts`, flattening any that are themselves `Or`.
    pub fn any(parts: impl IntoIterator<Item = Self>) -> Self {
        let mut operands = Vec::new();
        for part in parts {
            match part {
                Self::Or(inner) if operands.is_empty() => operands = inner,
                Self::Or(inner) => operands.extend(inner),
                part => operands.push(part),
            }
        }
        Self::Or(operands)
    }
}

/// A row expression. Comparisons of incompatible types are false. An absent operand makes arithmetic absent
/// and comparisons false.
#[derive(Debug, Clone, PartialEq)]
pub enum Expr {
    /// A field, with the type that its value has in each row.
    Field(Vec<u8>),
    /// A tag, or the empty string if the series does not have it.
    Tag(Vec<u8>),
    Time,
    Literal(Value),
    Binary {
        op: BinaryOp,
        left: Box<Expr>,
        right: Box<Expr>,
    },
    /// `left =~ /pattern/`, or `!~` if negated. False if `left` is absent or not a string.
    Matches {
        left: Box<Expr>,
        pattern: String,
        negated: bool,
    },
    /// An InfluxQL math function, identified by its lowercase name.
    Call {
        name: String,
        arguments: Vec<Expr>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BinaryOp {
    Or,
    And,
    Equal,
    NotEqual,
    Less,
    LessEqual,
    Greater,
    GreaterEqual,
    Add,
    Subtract,
    Multiply,
    Divide,
    Modulo,
    BitAnd,
    BitOr,
    BitXor,
}

/// A query for measurements, fields, tags or series. Deleted series and fields are not listed.
#[derive(Debug, Clone, PartialEq)]
pub struct SchemaQuery {
    pub shards: Vec<ShardRef>,
    /// `None` selects all measurements.
    pub measurements: Option<Vec<Vec<u8>>>,
    pub time: TimeRange,
    pub series: Option<TagFilter>,
    pub kind: SchemaQueryKind,
    /// The maximum number of items, applied before merging with other cores. 0 means no limit.
    pub limit: u64,
    /// The query's memory limit on this core.
    pub budget_bytes: u64,
}

#[derive(Debug, Clone, PartialEq)]
pub enum SchemaQueryKind {
    /// Names of measurements that have a matching series.
    Measurements,
    /// Fields with their types, and tag keys, per measurement.
    Schema,
    /// Series keys.
    Series,
    /// The keys of the first `limit` series in `order`. Series that are equal in that order, such as those of
    /// one tag set, count once and return one key. If `rows` is set, a series is skipped if its tags alone
    /// make that row filter false.
    TopSeries { order: SeriesOrder, rows: Option<Expr> },
    /// The distinct values of these tag keys. The limit applies to each measurement separately.
    TagValues { keys: Vec<Vec<u8>> },
    /// Counts for EXPLAIN: series, files, blocks, bytes.
    Cost,
}

#[derive(Debug, Clone, PartialEq)]
pub enum SeriesOrder {
    /// By unescaped measurement and tags, which can differ from the order of the escaped keys.
    Tags,
    /// By the tag set formed from these tag keys. See
    /// [`tag_set_sort_key`](super::top_series::tag_set_sort_key).
    TagSets(Vec<Vec<u8>>),
}

#[derive(Debug, Clone, PartialEq)]
pub enum SchemaQueryReply {
    /// Sorted.
    Measurements(Vec<Vec<u8>>),
    /// Sorted by measurement.
    Schema(Vec<MeasurementSchema>),
    /// Canonical series keys, sorted.
    Series(Vec<Vec<u8>>),
    /// (measurement, key, value), sorted, distinct.
    TagValues(Vec<(Vec<u8>, Vec<u8>, Vec<u8>)>),
    Cost(ScanCost),
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MeasurementSchema {
    pub measurement: Vec<u8>,
    /// Sorted by name. A field is listed once for each of its types.
    pub fields: Vec<(Vec<u8>, FieldType)>,
    /// Sorted.
    pub tag_keys: Vec<Vec<u8>>,
}

/// The amount of data that a scan would read, as reported by `EXPLAIN`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ScanCost {
    pub shards: u64,
    pub series: u64,
    pub cached_values: u64,
    pub files: u64,
    pub blocks: u64,
    pub block_bytes: u64,
}
