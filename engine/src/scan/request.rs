//! Requests for one core's data, and their responses.
//!
//! All types are plain owned values, because they are sent between cores and between nodes. There are two
//! kinds of request:
//!
//! * A [`ScanRequest`] returns a stream of [`ScanChunk`]s: for each tag set, either its rows in time order,
//!   the rows that a selector may return, or partial aggregates per window.
//! * A [`SchemaQuery`] returns one [`SchemaQueryReply`], which lists measurements, fields, tags or series, or
//!   holds the counts for `EXPLAIN`.
//!
//! A *tag set* is the group of series that have the same values for the `GROUP BY` tags. Names are unescaped
//! bytes.

use tidemark_model::{FieldType, TimeRange, Value};

pub use super::chunk::{PartialColumn, ScanChunk};
pub use super::groups::{GroupValues, Groups, ScanGroup};
use super::page::{PageReply, PageRequest};
use crate::data::{ShardRef, SharedPattern, TagFilter, Window};
use crate::error::{Error, Result};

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
    /// The `GROUP BY` tags, in the order of [`ScanGroup::values`], or only
    /// [`label_set::DIMENSION`](super::label_set::DIMENSION).
    pub dimensions: Vec<Vec<u8>>,
    pub descending: bool,
    /// Replaces the columns by computed ones, step by step. Not allowed with [`ScanOutput::Rows`].
    pub derivations: Vec<Derivation>,
    pub output: ScanOutput,
    /// The scan's memory limit on this core. Exceeding it fails with `Error::Budget`.
    pub budget_bytes: u64,
    /// The maximum number of series to scan, or 0 for no limit. Exceeding it fails with `Error::Limit`.
    pub series_max: u64,
}

impl ScanRequest {
    /// Returns the types of the columns after the derivations.
    pub fn column_types(&self) -> Vec<FieldType> {
        match self.derivations.last() {
            Some(last) => last.outputs.iter().map(|(_, field_type)| *field_type).collect(),
            None => self.columns.iter().map(ScanColumn::field_type).collect(),
        }
    }

    /// Returns `Error::Invalid` if the output does not fit the columns.
    pub(crate) fn validate(&self) -> Result<()> {
        let invalid = |reason: String| Err(Error::Invalid(format!("invalid scan request: {reason}")));
        let (window, last_column) = match &self.output {
            ScanOutput::Rows { .. } if self.derivations.is_empty() => return Ok(()),
            ScanOutput::Rows { .. } => return invalid("rows cannot have derived columns".into()),
            ScanOutput::Partials { window, calls } => (window, calls.iter().map(|call| call.column).max()),
            ScanOutput::Candidates(Selection { window, column, count, best_per_tags, .. }) => {
                if !(1..=Selection::COUNT_MAX).contains(count) {
                    return invalid(format!("cannot select {count} rows"));
                }
                (window, best_per_tags.iter().chain([column]).max().map(|column| *column as usize))
            }
        };
        let count = self.derivations.last().map_or(self.columns.len(), |last| last.outputs.len());
        if let Some(column) = last_column.filter(|column| *column >= count) {
            return invalid(format!(
                "an aggregate refers to column {column}, but there are only {count} columns"
            ));
        }
        match window {
            Some(Window::Fixed { every: every @ ..=0, .. }) => {
                invalid(format!("the window length must be positive, but is {every} ns"))
            }
            _ => Ok(()),
        }
    }
}

/// Computes new columns, as a subquery without function calls does for its outer query. The expressions
/// refer to columns with [`Expr::column`].
#[derive(Debug, Clone, PartialEq)]
pub struct Derivation {
    /// The subquery's select list, over the columns of the previous step.
    pub expressions: Vec<Expr>,
    /// The outer query's condition, over the results of `expressions`.
    pub filter: Option<Expr>,
    /// For each new column, an index into `expressions` and the type to cast it to.
    pub outputs: Vec<(u32, FieldType)>,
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

impl ScanColumn {
    pub fn field_type(&self) -> FieldType {
        match self {
            Self::Field { as_type, .. } => *as_type,
            Self::Tag { .. } => FieldType::String,
        }
    }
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
    /// The rows that a selector may return, by time and series key. A descending scan reverses both. Fails
    /// with `Error::Limit` if a window has too many; see [`super::candidates`].
    Candidates(Selection),
}

/// The rows that a selector picks from each window.
#[derive(Debug, Clone, PartialEq)]
pub struct Selection {
    /// If `None`, the whole time range is one window.
    pub window: Option<Window>,
    /// The index of the selector's column. Rows in which it is null are ignored.
    pub column: u32,
    pub ranking: Ranking,
    /// The number of rows per window, from 1 to [`Self::COUNT_MAX`]. [`Ranking::Distinct`] ignores it.
    pub count: u32,
    /// Indexes of tag columns. If there are any, only the best row of each combination of their values
    /// counts.
    pub best_per_tags: Vec<u32>,
    /// The seed of [`Ranking::Random`].
    pub seed: u64,
}

impl Selection {
    pub const COUNT_MAX: u32 = 4096;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ranking {
    /// By value, then by ascending time.
    Largest,
    Smallest,
    /// By time, then by descending value.
    Earliest,
    Latest,
    /// By a hash of the seed, the series key and the time, so that all cores agree on one uniform sample.
    Random,
    /// The first row of each value, in scan order.
    Distinct,
}

/// One aggregate function applied to one field column, such as `sum(value)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct PartialCall {
    /// An index into [`ScanRequest::column_types`].
    pub column: usize,
    pub kind: PartialKind,
}

/// Aggregates that each core can compute over its own data for the coordinator to merge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum PartialKind {
    Count,
    /// Floats are summed in time order within a series. Integer sums wrap, and have
    /// [carries](PartialColumn::times).
    Sum,
    /// The minimum value, with the earliest timestamp at which it occurs.
    Min,
    Max,
    /// The earliest value, with its timestamp. Among values with equal timestamps, the largest wins.
    First,
    Last,
    /// A count, accompanied by [`Moments`](super::summary::Moments).
    Moments,
    /// A count, accompanied by [`ValueCounts`](super::summary::ValueCounts).
    Values,
    /// A count, accompanied by a [`Segment`](super::summary::Segment) for each block. The core does not join
    /// them, because another core may hold the points between them.
    Segments,
    /// A count, accompanied by a [`Sketch`](super::summary::Sketch) of the values.
    Sketch,
    /// A count, accompanied by the union of the sketches that the values encode.
    SketchUnion,
}

impl PartialKind {
    /// Returns whether the aggregate also produces [`ScanChunk::Summaries`].
    pub fn has_summary(self) -> bool {
        matches!(self, Self::Moments | Self::Values | Self::Segments) || self.is_sketch()
    }

    /// Returns whether the aggregate's column holds the number of values.
    pub(crate) fn is_count(self) -> bool {
        self == Self::Count || self.has_summary()
    }

    pub(crate) fn is_sketch(self) -> bool {
        matches!(self, Self::Sketch | Self::SketchUnion)
    }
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
        pattern: SharedPattern,
        negated: bool,
    },
    /// An InfluxQL math function, identified by its lowercase name, or one of these:
    /// * `CASE`, with pairs of a condition and a value, then an optional default value;
    /// * `date_part`, with the names of the part and the time zone as literals.
    Call {
        name: String,
        arguments: Vec<Expr>,
    },
}

impl Expr {
    /// Returns a reference to a column by its index, or with `None`, to one that is always null.
    pub fn column(index: Option<usize>) -> Self {
        Self::Field(index.map_or_else(Vec::new, |index| index.to_string().into_bytes()))
    }

    /// Returns the index in the field name of an [`Expr::column`].
    pub fn column_index(name: &[u8]) -> Option<usize> {
        std::str::from_utf8(name).ok()?.parse().ok()
    }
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
    /// Fields with their types, and tag keys, per measurement. Sources without a matching series add nothing.
    /// It [hides markers](Self::hides_markers).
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
    /// One page of series keys or tag values. The limit does not apply.
    Page(PageRequest),
    /// Like `Schema`, but including [`MARKER_FIELD`](tidemark_model::MARKER_FIELD) and the series that have
    /// no other field. Other nodes accept it from feature level 6.
    StoredSchema,
    /// Like `Series`, but [hides markers](Self::hides_markers). Other nodes accept it from feature level 6.
    ValueSeries,
}

impl SchemaQueryKind {
    /// Returns whether the query ignores [`MARKER_FIELD`](tidemark_model::MARKER_FIELD), and the series that
    /// have no other field. These are the queries on which the result of a `SELECT` depends.
    pub fn hides_markers(&self) -> bool {
        matches!(
            self,
            Self::Schema | Self::ValueSeries | Self::TopSeries { order: SeriesOrder::TagSets(_), .. }
        )
    }

    /// Returns whether the reply is a [`SchemaQueryReply::Schema`].
    pub fn is_schema(&self) -> bool {
        matches!(self, Self::Schema | Self::StoredSchema)
    }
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
    Page(PageReply),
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
