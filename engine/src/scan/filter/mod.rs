//! Vectorized evaluation of row expressions, one batch of rows (a *chunk*) at a time. An *absent* value is a
//! null.
//!
//! Evaluation has three steps:
//! 1. [`Program::compile`] runs once per query. It compiles regular expressions and numbers the fields.
//! 2. [`Program::for_series`] runs once per series. It substitutes tag values and folds constants, which
//!    often reduces the whole expression to a constant.
//! 3. [`SeriesProgram::select`] or [`SeriesProgram::evaluate`] runs once per chunk.
//!
//! The semantics match InfluxDB 1.8:
//! * If either operand is a float, the operation uses floats. Mixed signed and unsigned integers compare by
//!   value and use unsigned arithmetic. Integer overflow wraps.
//! * Division by zero and integer modulo by zero return zero. Float modulo by zero returns NaN.
//! * Dividing two integers is integer division in conditions. The select list uses
//!   [`IntegerDivision::Float`].
//! * A comparison of incompatible types or with an absent value is false, even for `!=`.
//! * `AND` and `OR` treat absent and non-boolean values as false. Arithmetic on an absent value is absent.
//! * Bitwise operators apply to integers and booleans.

use std::borrow::Cow;
use std::sync::Arc;

use tidemark_calendar::date_part::DatePart;
use tidemark_calendar::time_zone::Zone;

use super::request::{BinaryOp, Expr};
use crate::error::{Error, Result};
use crate::index::tag_filter::CompiledPattern;
#[cfg(test)]
use tidemark_model::FieldType;

use tidemark_model::Value;

use crate::data::{Bitmap, Column, ColumnData, StringColumn};

mod case;
mod math;
mod operate;
mod scalar;

pub use case::result_type as case_type;
pub use operate::IntegerDivision;
use operate::{Operand, is_comparison, is_logical, to_bitmap};
use scalar::Scalar;
pub use scalar::cast_value;

/// A compiled expression that can be specialized for each series. One per query and core.
#[derive(Debug, Clone)]
pub struct Program {
    fields: Vec<Vec<u8>>,
    root: Node,
    division: IntegerDivision,
}

/// A [`Program`] specialized for one series, with all tags replaced by their values.
#[derive(Debug, Clone)]
pub struct SeriesProgram {
    root: Node,
    division: IntegerDivision,
}

/// The result of evaluating a condition with only the tags of a series.
#[derive(Debug, Clone)]
pub enum SeriesMatch {
    /// Every row passes.
    All,
    /// No row can pass.
    None,
    /// The condition must be evaluated for each row.
    Rows(SeriesProgram),
}

#[derive(Debug, Clone)]
enum Node {
    /// An index into [`Program::fields`].
    Field(usize),
    Tag(Vec<u8>),
    Time,
    DatePart(DatePart, Zone),
    Case(Vec<Node>),
    Scalar(Scalar, Vec<Node>),
    /// `None` is an absent value.
    Constant(Option<Value>),
    Binary {
        op: BinaryOp,
        left: Box<Node>,
        right: Box<Node>,
    },
    Matches {
        left: Box<Node>,
        pattern: Arc<CompiledPattern>,
        negated: bool,
    },
    Call {
        function: math::Function,
        arguments: Vec<Node>,
    },
}

impl Program {
    /// Numbers the fields and compiles the patterns.
    ///
    /// Returns `Error::Invalid` for a bad pattern, an unknown function or a wrong number of arguments. The
    /// query layer checks for these first and produces the messages that clients see.
    pub fn compile(expr: &Expr, division: IntegerDivision) -> Result<Self> {
        let mut fields = Vec::new();
        let root = Node::compile(expr, &mut fields)?;
        Ok(Self { fields, root, division })
    }

    /// Returns the distinct fields that the expression reads. Pass their columns to [`SeriesProgram::select`]
    /// in this order.
    pub fn fields(&self) -> &[Vec<u8>] {
        &self.fields
    }

    /// Specializes the program for a series. `tag` returns a tag's unescaped value, or `None` if the series
    /// does not have the tag.
    pub fn for_series<'a>(&self, tag: &impl Fn(&[u8]) -> Option<Cow<'a, [u8]>>) -> SeriesProgram {
        SeriesProgram { root: self.root.specialize(tag, self.division), division: self.division }
    }

    /// Returns the expression's type, given the types of [`Program::fields`]. Returns `None` if the result is
    /// absent in every row.
    #[cfg(test)]
    pub(crate) fn result_type(&self, types: &[Option<FieldType>]) -> Option<FieldType> {
        result_type(&self.root, types, self.division)
    }

    /// Evaluates the program as a condition on a series' tags, to determine whether its rows must be
    /// examined.
    pub fn match_series<'a>(&self, tag: &impl Fn(&[u8]) -> Option<Cow<'a, [u8]>>) -> SeriesMatch {
        let program = self.for_series(tag);
        match &program.root {
            Node::Constant(Some(Value::Boolean(true))) => SeriesMatch::All,
            Node::Constant(_) => SeriesMatch::None,
            _ => SeriesMatch::Rows(program),
        }
    }
}

impl SeriesProgram {
    /// Returns a bitmap of the rows that pass. `columns` corresponds to [`Program::fields`], with `None` for
    /// a field that is absent in every row.
    pub fn select(&self, times: &[i64], columns: &[Option<&Column>]) -> Bitmap {
        let rows = times.len();
        match self.root.evaluate(times, columns, self.division).truth() {
            operate::ConditionResult::Constant(passes) => Bitmap::filled(rows, passes),
            operate::ConditionResult::Rows(bits) => to_bitmap(&bits),
        }
    }

    /// Returns the expression's value for each row. If it is always absent, the result is a float column with
    /// no values.
    pub fn evaluate(&self, times: &[i64], columns: &[Option<&Column>]) -> Column {
        self.root.evaluate(times, columns, self.division).into_column(times.len())
    }

    /// Returns false only if no row of a block can pass. `bounds` takes an index into [`Program::fields`] and
    /// returns that field's minimum and maximum in the block, or `None` if they are unknown or not numeric.
    pub(crate) fn may_pass(&self, bounds: &impl Fn(usize) -> Option<(f64, f64)>) -> bool {
        self.root.may_pass(bounds)
    }
}

/// Removes the values that are not selected.
pub(crate) fn retain_values<T: Copy>(values: &mut Vec<T>, selected: &Bitmap) {
    let (slice, mut length) = (values.as_mut_slice(), 0);
    for (base, mut word) in (0..).step_by(64).zip(selected.words.iter().copied()) {
        if word == u64::MAX {
            slice.copy_within(base..base + 64, length);
            length += 64;
            continue;
        }
        while word != 0 {
            slice[length] = slice[base + word.trailing_zeros() as usize];
            length += 1;
            word &= word - 1;
        }
    }
    values.truncate(length);
}

/// Removes the rows that are not selected.
pub(crate) fn retain_rows(column: &mut Column, selected: &Bitmap) {
    match (&mut column.data, &column.present) {
        (ColumnData::Float(values), None) => retain_values(values, selected),
        (ColumnData::Integer(values), None) => retain_values(values, selected),
        _ => *column = take_rows(column, &selected_rows(selected)),
    }
}

/// Returns the indexes of the set bits in ascending order.
pub fn selected_rows(selected: &Bitmap) -> Vec<usize> {
    let mut rows = Vec::with_capacity(selected.count());
    crate::data::kernel::for_each_present(Some(selected), 0..selected.len, |row| rows.push(row));
    rows
}

/// Returns the given rows of a column, in the given order.
pub fn take_rows(column: &Column, rows: &[usize]) -> Column {
    fn pick<T: Copy>(values: &[T], rows: &[usize]) -> Vec<T> {
        rows.iter().map(|row| values[*row]).collect()
    }
    let data = match &column.data {
        ColumnData::Float(values) => ColumnData::Float(pick(values, rows)),
        ColumnData::Integer(values) => ColumnData::Integer(pick(values, rows)),
        ColumnData::Unsigned(values) => ColumnData::Unsigned(pick(values, rows)),
        ColumnData::Boolean(values) => ColumnData::Boolean(pick(values, rows)),
        ColumnData::String(values) => ColumnData::String(StringColumn::from_ranges(
            rows.iter().map(|row| (values.bytes.as_slice(), values.range(*row))),
        )),
    };
    let present =
        column.present.as_ref().map(|bits| Bitmap::from_iter(rows.iter().map(|row| bits.get(*row))));
    Column { data, present: present.filter(|bits| bits.count() != rows.len()) }
}

impl Node {
    fn compile(expr: &Expr, fields: &mut Vec<Vec<u8>>) -> Result<Self> {
        Ok(match expr {
            Expr::Field(name) => {
                let existing_index = fields.iter().position(|field| field == name);
                Self::Field(existing_index.unwrap_or_else(|| {
                    fields.push(name.clone());
                    fields.len() - 1
                }))
            }
            Expr::Tag(name) => Self::Tag(name.clone()),
            Expr::Time => Self::Time,
            Expr::Literal(value) => Self::Constant(Some(value.clone())),
            Expr::Binary { op, left, right } => Self::Binary {
                op: *op,
                left: Box::new(Self::compile(left, fields)?),
                right: Box::new(Self::compile(right, fields)?),
            },
            Expr::Matches { left, pattern, negated } => Self::Matches {
                left: Box::new(Self::compile(left, fields)?),
                pattern: pattern.compiled()?,
                negated: *negated,
            },
            Expr::Call { name, arguments } if name == "CASE" => Self::Case(
                arguments.iter().map(|argument| Self::compile(argument, fields)).collect::<Result<_>>()?,
            ),
            Expr::Call { name, arguments } if name == "date_part" => Self::date_part(arguments)
                .ok_or_else(|| Error::Invalid("date_part: unknown part or time zone".to_owned()))?,
            Expr::Call { name, arguments } => {
                if let Some((function, arguments)) = Scalar::of(name, arguments) {
                    let arguments = arguments.iter().map(|argument| Self::compile(argument, fields));
                    return Ok(Self::Scalar(function, arguments.collect::<Result<_>>()?));
                }
                let function = math::Function::by_name(name)
                    .filter(|function| function.arity() == arguments.len())
                    .ok_or_else(|| {
                        Error::Invalid(format!("unknown function {name} with {} arguments", arguments.len()))
                    })?;
                let arguments = arguments
                    .iter()
                    .map(|argument| Self::compile(argument, fields))
                    .collect::<Result<_>>()?;
                Self::Call { function, arguments }
            }
        })
    }

    fn date_part(arguments: &[Expr]) -> Option<Self> {
        let [Expr::Literal(Value::String(part)), Expr::Literal(Value::String(zone))] = arguments else {
            return None;
        };
        let (part, zone) = (str::from_utf8(part).ok()?, str::from_utf8(zone).ok()?);
        Some(Self::DatePart(DatePart::from_name(part)?, Zone::from_name(zone)?))
    }

    /// Substitutes tag values, and folds every subexpression that does not depend on fields or time.
    fn specialize<'a>(
        &self,
        tag: &impl Fn(&[u8]) -> Option<Cow<'a, [u8]>>,
        division: IntegerDivision,
    ) -> Self {
        let specialized = match self {
            Self::Tag(name) => {
                return Self::Constant(Some(Value::String(tag(name).unwrap_or_default().into_owned())));
            }
            Self::Field(_) | Self::Time | Self::DatePart(..) | Self::Constant(_) => return self.clone(),
            Self::Case(arguments) => {
                Self::Case(arguments.iter().map(|argument| argument.specialize(tag, division)).collect())
            }
            Self::Scalar(function, arguments) => {
                Self::Scalar(*function, arguments.iter().map(|it| it.specialize(tag, division)).collect())
            }
            Self::Binary { op, left, right } => {
                let left = Box::new(left.specialize(tag, division));
                let right = Box::new(right.specialize(tag, division));
                if let Some(simple) = simplify_logical(*op, &left, &right) {
                    return simple;
                }
                Self::Binary { op: *op, left, right }
            }
            Self::Matches { left, pattern, negated } => Self::Matches {
                left: Box::new(left.specialize(tag, division)),
                pattern: pattern.clone(),
                negated: *negated,
            },
            Self::Call { function, arguments } => Self::Call {
                function: *function,
                arguments: arguments.iter().map(|argument| argument.specialize(tag, division)).collect(),
            },
        };
        let is_constant = match &specialized {
            Self::Binary { left, right, .. } => left.is_constant() && right.is_constant(),
            Self::Matches { left, .. } => left.is_constant(),
            Self::Call { arguments, .. } | Self::Case(arguments) | Self::Scalar(_, arguments) => {
                arguments.iter().all(Self::is_constant)
            }
            _ => false,
        };
        if is_constant {
            return Self::Constant(specialized.evaluate(&[0], &[], division).into_column(1).get(0));
        }
        specialized
    }

    fn is_constant(&self) -> bool {
        matches!(self, Self::Constant(_))
    }

    /// Returns whether the node always evaluates to true or false.
    fn is_boolean(&self) -> bool {
        match self {
            Self::Binary { op, .. } => is_logical(*op) || is_comparison(*op),
            Self::Matches { .. } | Self::Constant(Some(Value::Boolean(_))) => true,
            _ => false,
        }
    }

    fn evaluate<'a>(
        &'a self,
        times: &'a [i64],
        columns: &[Option<&'a Column>],
        division: IntegerDivision,
    ) -> Operand<'a> {
        match self {
            Self::Field(at) => {
                columns.get(*at).copied().flatten().map_or(Operand::Absent, Operand::from_column)
            }
            // Tags remain only if `for_series` was skipped. Treat them as missing tags, which are empty
            // strings.
            Self::Tag(_) => Operand::Constant(Cow::Owned(Value::String(Vec::new()))),
            Self::Time => Operand::from_times(times),
            Self::DatePart(part, zone) => Operand::Integer(part.of(times, Some(*zone)).into(), None),
            Self::Case(arguments) => {
                let arguments = arguments.iter().map(|argument| argument.evaluate(times, columns, division));
                case::evaluate(arguments, times.len())
            }
            Self::Scalar(function, arguments) => {
                let arguments = arguments.iter().map(|argument| argument.evaluate(times, columns, division));
                function.call(arguments.collect(), times.len())
            }
            Self::Constant(Some(value)) => Operand::Constant(Cow::Borrowed(value)),
            Self::Constant(None) => Operand::Absent,
            Self::Binary { op, left, right } => {
                let left = left.evaluate(times, columns, division);
                let right = right.evaluate(times, columns, division);
                operate::binary(*op, left, right, times.len(), division)
            }
            Self::Matches { left, pattern, negated } => {
                operate::matches(left.evaluate(times, columns, division), pattern, *negated, times.len())
            }
            Self::Call { function, arguments } => {
                let arguments =
                    arguments.iter().map(|argument| argument.evaluate(times, columns, division)).collect();
                math::call(*function, arguments, times.len())
            }
        }
    }

    fn may_pass(&self, bounds: &impl Fn(usize) -> Option<(f64, f64)>) -> bool {
        let Self::Binary { op, left, right } = self else { return true };
        match op {
            BinaryOp::And => return left.may_pass(bounds) && right.may_pass(bounds),
            BinaryOp::Or => return left.may_pass(bounds) || right.may_pass(bounds),
            _ => {}
        }
        let (field, literal, op) = match (left.as_ref(), right.as_ref()) {
            (Self::Field(field), Self::Constant(Some(literal))) => (*field, literal, *op),
            (Self::Constant(Some(literal)), Self::Field(field)) => (*field, literal, mirrored(*op)),
            _ => return true,
        };
        let Some((min, max)) = bounds(field) else { return true };
        let literal = match literal {
            Value::Float(value) => *value,
            // Integers beyond 2^53 may not convert to floats exactly, so they cannot rule out a block.
            Value::Integer(value) if value.unsigned_abs() < 1 << 53 => *value as f64,
            Value::Unsigned(value) if *value < 1 << 53 => *value as f64,
            _ => return true,
        };
        match op {
            BinaryOp::Equal => min <= literal && literal <= max,
            BinaryOp::Less => min < literal,
            BinaryOp::LessEqual => min <= literal,
            BinaryOp::Greater => max > literal,
            BinaryOp::GreaterEqual => max >= literal,
            _ => true,
        }
    }
}

/// Simplifies an `AND` or `OR` that has a constant operand.
fn simplify_logical(op: BinaryOp, left: &Node, right: &Node) -> Option<Node> {
    if !is_logical(op) {
        return None;
    }
    let (constant, other) = match (left, right) {
        (Node::Constant(constant), other) | (other, Node::Constant(constant)) => (constant, other),
        _ => return None,
    };
    let is_true = matches!(constant, Some(Value::Boolean(true)));
    match (op, is_true) {
        (BinaryOp::And, false) => Some(Node::Constant(Some(Value::Boolean(false)))),
        (BinaryOp::Or, true) => Some(Node::Constant(Some(Value::Boolean(true)))),
        _ if other.is_boolean() => Some(other.clone()),
        _ => None,
    }
}

/// Returns the operator to use when the operands are swapped: `a < b` is `b > a`.
fn mirrored(op: BinaryOp) -> BinaryOp {
    match op {
        BinaryOp::Less => BinaryOp::Greater,
        BinaryOp::LessEqual => BinaryOp::GreaterEqual,
        BinaryOp::Greater => BinaryOp::Less,
        BinaryOp::GreaterEqual => BinaryOp::LessEqual,
        other => other,
    }
}

#[cfg(test)]
fn result_type(node: &Node, types: &[Option<FieldType>], division: IntegerDivision) -> Option<FieldType> {
    match node {
        Node::Field(at) => types.get(*at).copied().flatten(),
        Node::Tag(_) => Some(FieldType::String),
        Node::Time | Node::DatePart(..) => Some(FieldType::Integer),
        Node::Case(arguments) => {
            case_type(arguments.chunks(2).filter_map(|pair| result_type(pair.last()?, types, division)))
        }
        Node::Scalar(..) => unreachable!("the tests of types use no such function"),
        Node::Constant(value) => value.as_ref().map(Value::field_type),
        Node::Matches { .. } => Some(FieldType::Boolean),
        Node::Binary { op, .. } if is_logical(*op) || is_comparison(*op) => Some(FieldType::Boolean),
        Node::Binary { op, left, right } => {
            let left = result_type(left, types, division)?;
            let right = result_type(right, types, division)?;
            operate::type_of_arithmetic(*op, left, right, division)
        }
        Node::Call { function, arguments } => {
            let types: Option<Vec<FieldType>> =
                arguments.iter().map(|argument| result_type(argument, types, division)).collect();
            function.result_type(&types?)
        }
    }
}

#[cfg(test)]
mod tests;
