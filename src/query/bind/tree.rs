//! A bound SELECT: what the binder has decided, and all that the planner sees.

use std::hash::{Hash, Hasher};
use std::ops::Range;
use std::rc::Rc;

use tidemark_calendar::date_part::DatePart;
use tidemark_engine::scan::request::MeasurementSchema;
use tidemark_influxql::ast::{BinaryOp, Fill};

use super::types::{Type, Types};
use crate::compile::Dialect;
use crate::error::QueryError;
use crate::functions::table::{Class, Function};
use crate::source::PolicyName;
use crate::tag_filter::BoundRegex;
use crate::window::{Interval, Windows};

#[derive(Debug, Clone)]
pub(crate) struct BoundSelect {
    pub sources: Vec<BoundSource>,
    /// The output columns: those of `names`, then those of `point_tags`, then the `hidden` ones.
    pub fields: Vec<Typed>,
    pub names: Vec<String>,
    /// The tags that INTO takes from each row.
    pub point_tags: Vec<String>,
    /// The fields that only `having` and `order` read.
    pub hidden: Range<usize>,
    pub having: Option<Typed>,
    /// Empty if the query is ordered only by time.
    pub order: Vec<SortKey>,
    /// The keys of the GROUP BY tags, sorted.
    pub dimensions: Vec<String>,
    /// Those of the `dimensions` that are not stored.
    pub computed_tags: Vec<ComputedTag>,
    /// The keys that sort whole series, each with whether it ascends.
    pub series_order: Vec<(SeriesKey<Typed>, bool)>,
    /// Whether `series_order` reads this query's output columns, rather than those of its sources.
    pub ranks_rows: bool,
    pub dialect: Dialect,
    /// Whether the rows go straight to INTO.
    pub is_written: bool,
    /// Whether an integral without windows has the time of other aggregates. InfluxDB gives floats time 0.
    pub aligns_integrals: bool,
    /// Whether OFFSET and LIMIT count the results of each call, because the query alone has no extension.
    pub limits_each_call: bool,
    pub date_parts: Vec<DatePart>,
    pub windows: Windows,
    pub fill: Fill,
    pub ascending: bool,
    /// For a subquery, the direction of the outer query. It may differ in the extended dialect.
    pub outer_ascending: Option<bool>,
    pub limits: RowLimits,
    pub is_raw: bool,
    /// Whether the functions [cannot share one scan](crate::plan::combine).
    pub is_combined: bool,
    /// For a join, the name of every series.
    pub join_name: Option<Vec<u8>>,
    /// The inclusive bounds of the shard groups that the query itself reads. A plain query in UTC omits them.
    pub stored_range: Option<(i64, i64)>,
    pub now: i64,
    /// A type error in InfluxDB's clauses. As there, it counts only if this query's rows are read.
    pub error: Option<QueryError>,
}

impl BoundSelect {
    pub(crate) fn has_lags(&self) -> bool {
        let is_operand = |it: &Typed| it.is_lag() || it.function().is_some();
        self.dialect == Dialect::Extended
            && self.fields.iter().flat_map(|it| it.find(is_operand)).any(Typed::is_lag)
    }

    /// Returns whether each row holds the values of one stored point.
    pub(super) fn returns_points(&self) -> bool {
        let has_points = |it: &BoundSource| match &it.relation {
            Relation::Measurement(_) => true,
            Relation::Subquery(inner) => inner.returns_points(),
        };
        self.is_raw && !self.has_lags() && self.sources.iter().all(has_points)
    }
}

#[derive(Debug, Clone)]
pub(crate) struct ComputedTag {
    pub name: String,
    pub value: Typed,
    /// The key of the tag, if the value is just a tag.
    pub renamed: Option<String>,
}

#[derive(Debug, Clone)]
pub(crate) enum SeriesKey<V> {
    /// The measurement.
    Name,
    /// A GROUP BY tag, and the type in which it is compared.
    Tag(String, Type),
    /// An aggregate over the whole time range.
    Value(V),
}

/// LIMIT, OFFSET, SLIMIT and SOFFSET, which are 0 if absent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RowLimits {
    pub limit: u64,
    pub offset: u64,
    pub slimit: u64,
    pub soffset: u64,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct SortKey {
    /// An output column. `None` is the time.
    pub column: Option<usize>,
    pub ascending: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct BoundSource {
    pub relation: Relation,
    /// The part of WHERE that applies to this source, without the time range.
    pub condition: Option<Rc<Typed>>,
}

#[derive(Debug, Clone)]
pub(crate) enum Relation {
    Measurement(Rc<StoredMeasurement>),
    Subquery(Rc<BoundSelect>),
}

#[derive(Debug)]
pub(crate) struct StoredMeasurement {
    pub policy: PolicyName,
    /// The schema of all shards that the query may read.
    pub schema: MeasurementSchema,
}

impl Relation {
    /// Returns the measurements that it reads at any depth.
    pub(crate) fn measurements(&self) -> Vec<&StoredMeasurement> {
        match self {
            Self::Measurement(stored) => vec![stored],
            Self::Subquery(inner) => inner.sources.iter().flat_map(|it| it.relation.measurements()).collect(),
        }
    }
}

/// A column that a query reads from its sources.
#[derive(Debug, Clone)]
pub(crate) struct InputColumn {
    /// The key of the field or tag in storage.
    pub name: String,
    /// The type in which the values are read. A column of unknown type is null, except in WHERE.
    pub kind: Type,
    /// In a join, the position of its measurement in FROM.
    pub member: Option<usize>,
    /// In a join, whether its results apply to every value of the GROUP BY tags that its measurement lacks.
    pub is_repeated: bool,
    /// The ascending indexes of the sources that have it as a field, with the output column of a subquery.
    /// The other sources can only supply a tag.
    places: Vec<(u32, u32)>,
    /// The types that a comparison may see. WHERE compares each value in its stored type.
    pub(super) compared: Types,
}

impl InputColumn {
    pub(crate) fn new(name: &str, kind: Type, places: Vec<(u32, u32)>) -> Self {
        Self { name: name.to_owned(), kind, member: None, is_repeated: false, places, compared: kind.into() }
    }

    /// Returns `Some` if a source has the column as a field. For a subquery, it holds the output column.
    pub(crate) fn place_in(&self, source: usize) -> Option<usize> {
        let at = self.places.binary_search_by_key(&source, |place| place.0 as usize).ok()?;
        Some(self.places[at].1 as usize)
    }
}

impl PartialEq for InputColumn {
    fn eq(&self, other: &Self) -> bool {
        (&self.name, self.kind, &self.places) == (&other.name, other.kind, &other.places)
            && self.is_repeated == other.is_repeated
    }
}

impl Eq for InputColumn {}

impl Hash for InputColumn {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.name.hash(state);
    }
}

/// An expression with the type that InfluxDB gives it, in which a quotient of integers is an integer.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Typed {
    pub node: Node,
    pub args: Vec<Typed>,
    pub kind: Type,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Node {
    Column(Rc<InputColumn>),
    /// In HAVING, an output column.
    Output(usize),
    /// A whole output column that holds the GROUP BY tag with this key.
    GroupTag(String),
    Time,
    DatePart(LocalPart),
    /// The second argument of `shift` or `cumulative_sum`.
    Period(Interval),
    /// The bits of a float.
    Float(u64),
    /// An integer, or a duration or timestamp in nanoseconds.
    Integer(i64),
    Unsigned(u64),
    String(String),
    Boolean(bool),
    Regex(Rc<BoundRegex>),
    Binary(BinaryOp),
    /// The arguments of `CASE` are pairs of a condition and a value, then the optional `ELSE` value.
    Call(Function),
}

/// A part of the time in the zone with this name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LocalPart(pub DatePart, pub String);

impl Hash for LocalPart {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.0 as u8).hash(state);
    }
}

impl Typed {
    pub(crate) fn leaf(node: Node, kind: Type) -> Self {
        Self { node, args: Vec::new(), kind }
    }

    pub(crate) fn column(column: InputColumn) -> Self {
        Self { kind: column.kind, node: Node::Column(Rc::new(column)), args: Vec::new() }
    }

    pub(crate) fn float(value: f64) -> Self {
        Self::leaf(Node::Float(value.to_bits()), Type::Float)
    }

    pub(crate) fn cast(value: Self, kind: Type) -> Self {
        let name = Self::leaf(Node::String(kind.name().to_owned()), Type::String);
        Self { kind, ..Self::call(Function::Cast, vec![value, name]) }
    }

    /// Joins operands that are known to be compatible.
    pub(crate) fn binary(op: BinaryOp, left: Self, right: Self) -> Self {
        let kind = if op.is_condition() { Type::Boolean } else { left.kind.max(right.kind) };
        Self { node: Node::Binary(op), args: vec![left, right], kind }
    }

    pub(crate) fn call(function: Function, args: Vec<Self>) -> Self {
        let mut kinds = args.iter().map(|argument| argument.kind);
        let first = kinds.clone().next().unwrap_or(Type::Unknown);
        let kind = match function {
            // The result is null, and has the type of the argument as in InfluxDB.
            _ if function.class() == Class::Math && first != Type::Unknown && !first.is_number() => first,
            Function::Pow => kinds.filter(|kind| kind.is_number()).fold(first, Type::max),
            Function::Case => kinds.next_back().unwrap_or(Type::Unknown),
            Function::SumHll if first == Type::Unknown => first,
            _ => function.signature().result.map_or(first, Type::from),
        };
        Self { node: Node::Call(function), args, kind }
    }

    /// Returns the function if this is a call that reads several rows, such as `mean` or `derivative`.
    pub(crate) fn function(&self) -> Option<Function> {
        match self.node {
            Node::Call(function) if !function.is_scalar() => Some(function),
            _ => None,
        }
    }

    pub(crate) fn as_column(&self) -> Option<&Rc<InputColumn>> {
        if let Node::Column(column) = &self.node { Some(column) } else { None }
    }

    pub(crate) fn is_lag(&self) -> bool {
        matches!(self.node, Node::Call(Function::Lag))
    }

    /// Returns the argument of `increase` or `rate` that selects steps.
    pub(crate) fn step_condition(&self) -> Option<&Self> {
        let (Node::Call(Function::Increase | Function::Rate), [_, .., last]) = (&self.node, &self.args[..])
        else {
            return None;
        };
        Some(last).filter(|it| !matches!(it.node, Node::Integer(_) | Node::Float(_)))
    }

    /// Returns an argument that is an integer or a duration.
    pub(crate) fn integer_argument(&self, at: usize) -> Option<i64> {
        if let Node::Integer(value) = self.args.get(at)?.node { Some(value) } else { None }
    }

    /// Returns the outermost nodes that satisfy `is_match`, from left to right.
    pub(crate) fn find(&self, is_match: impl Fn(&Self) -> bool) -> impl Iterator<Item = &Self> {
        let (mut first, mut pending) = (Some(self), Vec::new());
        std::iter::from_fn(move || {
            while let Some(expr) = first.take().or_else(|| pending.pop()) {
                if is_match(expr) {
                    return Some(expr);
                }
                pending.extend(expr.args.iter().rev());
            }
            None
        })
    }

    pub(crate) fn contains(&self, is_match: impl Fn(&Self) -> bool) -> bool {
        self.find(is_match).next().is_some()
    }

    /// Returns whether the value is null wherever one of its columns is.
    pub(crate) fn propagates_nulls(&self) -> bool {
        use BinaryOp::{Add, Divide, Modulo, Multiply, Subtract};
        !self.contains(|it| match it.node {
            Node::Binary(op) => !matches!(op, Add | Subtract | Multiply | Divide | Modulo),
            Node::Call(function) => function.class() != Class::Math && function != Function::Cast,
            _ => false,
        })
    }

    /// Returns the outermost calls of [functions](Self::function).
    pub(crate) fn calls(&self) -> impl Iterator<Item = &Self> {
        self.find(|expr| expr.function().is_some())
    }

    pub(crate) fn columns(&self) -> impl Iterator<Item = &Rc<InputColumn>> {
        self.find(|expr| expr.args.is_empty()).filter_map(Self::as_column)
    }

    pub(crate) fn date_parts(&self) -> impl Iterator<Item = DatePart> {
        let part = |it: &Self| if let Node::DatePart(part) = &it.node { Some(part.0) } else { None };
        self.find(|expr| expr.args.is_empty()).filter_map(part)
    }

    /// Returns the output columns that a HAVING reads.
    pub(crate) fn outputs(&self) -> impl Iterator<Item = usize> {
        let output = |it: &Self| if let Node::Output(at) = it.node { Some(at) } else { None };
        self.find(|expr| expr.args.is_empty()).filter_map(output)
    }

    /// Returns the operands of a chain of `op`, such as `a OR b OR c`.
    pub(crate) fn operands(&self, op: BinaryOp) -> impl Iterator<Item = &Self> {
        self.find(move |expr| !matches!(expr.node, Node::Binary(other) if other == op))
    }

    /// Replaces the outermost nodes for which `replacement` returns an expression.
    pub(crate) fn replace(&mut self, replacement: &mut dyn FnMut(&Self) -> Option<Self>) {
        match replacement(self) {
            Some(expr) => *self = expr,
            None => self.args.iter_mut().for_each(|argument| argument.replace(replacement)),
        }
    }
}
