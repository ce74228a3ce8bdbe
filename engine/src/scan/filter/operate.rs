//! Vectorized binary operators, and the operands that a [`super::Node`] evaluates to.
//!
//! An operand is a constant, a column, or absent (null) in every row. Each pair of types uses one simple loop
//! over slices.

use std::borrow::Cow;

use tidemark_model::{FieldType, Value};

use super::super::request::BinaryOp;
use crate::data::{Bitmap, Column, ColumnData, StringColumn};
use crate::index::tag_filter::CompiledPattern;

/// The result type of dividing two integers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IntegerDivision {
    /// An integer, truncated toward zero. Used in conditions.
    Integer,
    /// A float. Used in the select list.
    Float,
}

pub(super) fn to_bitmap(bits: &[bool]) -> Bitmap {
    // The multiplication moves the lowest bit of each byte into the highest byte.
    let pack =
        |bits: &[bool; 8]| u64::from_le_bytes(bits.map(u8::from)).wrapping_mul(0x0102_0408_1020_4080) >> 56;
    let word = |bits: &[bool]| {
        let (bytes, tail) = bits.as_chunks::<8>();
        let tail = tail.iter().rev().fold(0, |word, bit| word << 1 | u64::from(*bit));
        bytes.iter().rev().fold(tail, |word, bits| word << 8 | pack(bits))
    };
    Bitmap { words: bits.chunks(64).map(word).collect(), len: bits.len() }
}

pub(super) fn is_logical(op: BinaryOp) -> bool {
    matches!(op, BinaryOp::And | BinaryOp::Or)
}

pub(super) fn is_comparison(op: BinaryOp) -> bool {
    use BinaryOp::*;
    matches!(op, Equal | NotEqual | Less | LessEqual | Greater | GreaterEqual)
}

/// The value of an expression for a batch of rows.
pub(super) enum Operand<'a> {
    /// No row has a value.
    Absent,
    Constant(Cow<'a, Value>),
    Float(Cow<'a, [f64]>, Presence<'a>),
    Integer(Cow<'a, [i64]>, Presence<'a>),
    Unsigned(Cow<'a, [u64]>, Presence<'a>),
    Boolean(Cow<'a, [bool]>, Presence<'a>),
    String(Cow<'a, StringColumn>, Presence<'a>),
}

/// The rows that have a value. `None` means all rows.
type Presence<'a> = Option<Cow<'a, Bitmap>>;

/// The result of a condition, either for all rows or per row.
pub(super) enum ConditionResult {
    Constant(bool),
    Rows(Vec<bool>),
}

impl<'a> Operand<'a> {
    pub(crate) fn from_column(column: &'a Column) -> Self {
        let present = column.present.as_ref().map(Cow::Borrowed);
        match &column.data {
            ColumnData::Float(values) => Self::Float(Cow::Borrowed(values), present),
            ColumnData::Integer(values) => Self::Integer(Cow::Borrowed(values), present),
            ColumnData::Unsigned(values) => Self::Unsigned(Cow::Borrowed(values), present),
            ColumnData::Boolean(values) => Self::Boolean(Cow::Borrowed(values), present),
            ColumnData::String(values) => Self::String(Cow::Borrowed(values), present),
        }
    }

    pub(super) fn from_owned(column: Column) -> Self {
        let present = column.present.map(Cow::Owned);
        match column.data {
            ColumnData::Float(values) => Self::Float(Cow::Owned(values), present),
            ColumnData::Integer(values) => Self::Integer(Cow::Owned(values), present),
            ColumnData::Unsigned(values) => Self::Unsigned(Cow::Owned(values), present),
            ColumnData::Boolean(values) => Self::Boolean(Cow::Owned(values), present),
            ColumnData::String(values) => Self::String(Cow::Owned(values), present),
        }
    }

    pub(crate) fn from_times(times: &'a [i64]) -> Self {
        Self::Integer(Cow::Borrowed(times), None)
    }

    pub(super) fn field_type(&self) -> Option<FieldType> {
        Some(match self {
            Self::Absent => return None,
            Self::Constant(value) => value.field_type(),
            Self::Float(..) => FieldType::Float,
            Self::Integer(..) => FieldType::Integer,
            Self::Unsigned(..) => FieldType::Unsigned,
            Self::Boolean(..) => FieldType::Boolean,
            Self::String(..) => FieldType::String,
        })
    }

    pub(super) fn presence(&self) -> Option<&Bitmap> {
        match self {
            Self::Absent | Self::Constant(_) => None,
            Self::Float(_, present) => present.as_deref(),
            Self::Integer(_, present) => present.as_deref(),
            Self::Unsigned(_, present) => present.as_deref(),
            Self::Boolean(_, present) => present.as_deref(),
            Self::String(_, present) => present.as_deref(),
        }
    }

    /// Converts the values to floats. Returns `None` if the operand is not numeric.
    pub(crate) fn floats(&self) -> Option<OperandValues<'_, f64>> {
        Some(match self {
            Self::Constant(value) => OperandValues::Scalar(match value.as_ref() {
                Value::Float(value) => *value,
                Value::Integer(value) => *value as f64,
                Value::Unsigned(value) => *value as f64,
                _ => return None,
            }),
            Self::Float(values, _) => OperandValues::Vector(Cow::Borrowed(values)),
            Self::Integer(values, _) => {
                OperandValues::Vector(values.iter().map(|value| *value as f64).collect())
            }
            Self::Unsigned(values, _) => {
                OperandValues::Vector(values.iter().map(|value| *value as f64).collect())
            }
            _ => return None,
        })
    }

    pub(super) fn integers(&self) -> Option<OperandValues<'_, i64>> {
        Some(match self {
            Self::Constant(value) => match value.as_ref() {
                Value::Integer(value) => OperandValues::Scalar(*value),
                _ => return None,
            },
            Self::Integer(values, _) => OperandValues::Vector(Cow::Borrowed(values)),
            _ => return None,
        })
    }

    /// Converts the values to unsigned integers. Negative values wrap, as in mixed arithmetic.
    pub(super) fn unsigned(&self) -> Option<OperandValues<'_, u64>> {
        Some(match self {
            Self::Constant(value) => OperandValues::Scalar(match value.as_ref() {
                Value::Unsigned(value) => *value,
                Value::Integer(value) => *value as u64,
                _ => return None,
            }),
            Self::Unsigned(values, _) => OperandValues::Vector(Cow::Borrowed(values)),
            Self::Integer(values, _) => {
                OperandValues::Vector(values.iter().map(|value| *value as u64).collect())
            }
            _ => return None,
        })
    }

    /// Widens signed or unsigned integers to `i128`, which can represent both.
    fn wide_integers(&self) -> Option<OperandValues<'_, i128>> {
        Some(match self {
            Self::Constant(value) => OperandValues::Scalar(match value.as_ref() {
                Value::Unsigned(value) => i128::from(*value),
                Value::Integer(value) => i128::from(*value),
                _ => return None,
            }),
            Self::Unsigned(values, _) => {
                OperandValues::Vector(values.iter().map(|value| i128::from(*value)).collect())
            }
            Self::Integer(values, _) => {
                OperandValues::Vector(values.iter().map(|value| i128::from(*value)).collect())
            }
            _ => return None,
        })
    }

    pub(super) fn booleans(&self) -> Option<OperandValues<'_, bool>> {
        Some(match self {
            Self::Constant(value) => match value.as_ref() {
                Value::Boolean(value) => OperandValues::Scalar(*value),
                _ => return None,
            },
            Self::Boolean(values, _) => OperandValues::Vector(Cow::Borrowed(values)),
            _ => return None,
        })
    }

    pub(super) fn string_at(&self, row: usize) -> Option<&[u8]> {
        match self {
            Self::Constant(value) => match value.as_ref() {
                Value::String(text) => Some(text),
                _ => None,
            },
            Self::String(values, _) => Some(values.get(row)),
            _ => None,
        }
    }

    /// Interprets the operand as a condition. Absent and non-boolean values are false.
    pub(crate) fn truth(self) -> ConditionResult {
        match self {
            Self::Constant(value) => {
                ConditionResult::Constant(matches!(value.as_ref(), Value::Boolean(true)))
            }
            Self::Boolean(values, present) => {
                let mut values = values.into_owned();
                clear_absent(&mut values, present.as_deref());
                ConditionResult::Rows(values)
            }
            _ => ConditionResult::Constant(false),
        }
    }

    pub(crate) fn into_column(self, rows: usize) -> Column {
        fn column(data: ColumnData, present: Presence<'_>) -> Column {
            Column { data, present: present.map(Cow::into_owned) }
        }
        match self {
            Self::Absent => Column::absent(FieldType::Float, rows),
            Self::Constant(value) => {
                let mut column = Column::empty(value.field_type());
                for _ in 0..rows {
                    column.push(Some(&value));
                }
                column
            }
            Self::Float(values, present) => column(ColumnData::Float(values.into_owned()), present),
            Self::Integer(values, present) => column(ColumnData::Integer(values.into_owned()), present),
            Self::Unsigned(values, present) => column(ColumnData::Unsigned(values.into_owned()), present),
            Self::Boolean(values, present) => column(ColumnData::Boolean(values.into_owned()), present),
            Self::String(values, present) => column(ColumnData::String(values.into_owned()), present),
        }
    }
}

/// One operand of a binary operation: a scalar, or one value per row.
pub(super) enum OperandValues<'a, T: Copy> {
    Scalar(T),
    Vector(Cow<'a, [T]>),
}

/// Calls `apply` for every row, without expanding scalars to vectors.
#[inline]
pub(super) fn map2<A: Copy, B: Copy, R: Clone>(
    left: &OperandValues<'_, A>,
    right: &OperandValues<'_, B>,
    rows: usize,
    apply: impl Fn(A, B) -> R,
) -> Vec<R> {
    match (left, right) {
        (OperandValues::Scalar(a), OperandValues::Scalar(b)) => vec![apply(*a, *b); rows],
        (OperandValues::Scalar(a), OperandValues::Vector(b)) => b.iter().map(|b| apply(*a, *b)).collect(),
        (OperandValues::Vector(a), OperandValues::Scalar(b)) => a.iter().map(|a| apply(*a, *b)).collect(),
        (OperandValues::Vector(a), OperandValues::Vector(b)) => {
            a.iter().zip(b.iter()).map(|(a, b)| apply(*a, *b)).collect()
        }
    }
}

/// Returns the rows in which both operands have a value.
pub(super) fn present_in_both<'a>(left: &Operand<'_>, right: &Operand<'_>) -> Presence<'a> {
    match (left.presence(), right.presence()) {
        (None, None) => None,
        (Some(bitmap), None) | (None, Some(bitmap)) => Some(Cow::Owned(bitmap.clone())),
        (Some(left), Some(right)) => {
            let words = left.words.iter().zip(&right.words).map(|(left, right)| left & right).collect();
            Some(Cow::Owned(Bitmap { words, len: left.len }))
        }
    }
}

/// Sets `values[row]` to false for each row that has no value.
fn clear_absent(values: &mut [bool], present: Option<&Bitmap>) {
    if let Some(present) = present {
        for (row, value) in values.iter_mut().enumerate() {
            *value &= present.get(row);
        }
    }
}

pub(super) fn binary<'a>(
    op: BinaryOp,
    left: Operand<'a>,
    right: Operand<'a>,
    rows: usize,
    division: IntegerDivision,
) -> Operand<'a> {
    if is_logical(op) {
        return logical(op, left.truth(), right.truth());
    }
    if is_comparison(op) {
        let mut values = compare(op, &left, &right, rows).unwrap_or_else(|| vec![false; rows]);
        clear_absent(&mut values, present_in_both(&left, &right).as_deref());
        return Operand::Boolean(Cow::Owned(values), None);
    }
    arithmetic(op, &left, &right, rows, division)
}

fn logical<'a>(op: BinaryOp, left: ConditionResult, right: ConditionResult) -> Operand<'a> {
    let is_and = op == BinaryOp::And;
    let values = match (left, right) {
        (ConditionResult::Constant(left), ConditionResult::Constant(right)) => {
            let value = if is_and { left && right } else { left || right };
            return Operand::Constant(Cow::Owned(Value::Boolean(value)));
        }
        (ConditionResult::Constant(constant), ConditionResult::Rows(rows))
        | (ConditionResult::Rows(rows), ConditionResult::Constant(constant)) => {
            if constant == is_and {
                rows
            } else {
                return Operand::Constant(Cow::Owned(Value::Boolean(constant)));
            }
        }
        (ConditionResult::Rows(mut left), ConditionResult::Rows(right)) => {
            for (left, right) in left.iter_mut().zip(&right) {
                *left = if is_and { *left & *right } else { *left | *right };
            }
            left
        }
    };
    Operand::Boolean(Cow::Owned(values), None)
}

/// Compares the operands row by row. The result is meaningless for absent rows, which the caller must clear.
/// Returns `None` if the types are not comparable.
fn compare(op: BinaryOp, left: &Operand<'_>, right: &Operand<'_>, rows: usize) -> Option<Vec<bool>> {
    use FieldType::*;
    Some(match (left.field_type()?, right.field_type()?) {
        (Float, Float | Integer | Unsigned) | (Integer | Unsigned, Float) => {
            compare_ordered(op, &left.floats()?, &right.floats()?, rows)
        }
        (Integer, Integer) => compare_ordered(op, &left.integers()?, &right.integers()?, rows),
        (Unsigned, Unsigned) => compare_ordered(op, &left.unsigned()?, &right.unsigned()?, rows),
        (Integer, Unsigned) | (Unsigned, Integer) => {
            compare_ordered(op, &left.wide_integers()?, &right.wide_integers()?, rows)
        }
        (Boolean, Boolean) => match op {
            BinaryOp::Equal => map2(&left.booleans()?, &right.booleans()?, rows, |a, b| a == b),
            BinaryOp::NotEqual => map2(&left.booleans()?, &right.booleans()?, rows, |a, b| a != b),
            _ => return None,
        },
        // InfluxDB supports only equality tests on strings.
        (String, String) => match op {
            BinaryOp::Equal => (0..rows).map(|row| left.string_at(row) == right.string_at(row)).collect(),
            BinaryOp::NotEqual => (0..rows).map(|row| left.string_at(row) != right.string_at(row)).collect(),
            _ => return None,
        },
        _ => return None,
    })
}

fn compare_ordered<T: Copy + PartialOrd>(
    op: BinaryOp,
    left: &OperandValues<'_, T>,
    right: &OperandValues<'_, T>,
    rows: usize,
) -> Vec<bool> {
    if let (OperandValues::Vector(values), &OperandValues::Scalar(limit)) = (left, right) {
        // The usual conditions. Without AVX2, x86-64 cannot compare vectors of integers.
        match op {
            BinaryOp::Less => return test_each(values, move |value| value < limit),
            BinaryOp::LessEqual => return test_each(values, move |value| value <= limit),
            BinaryOp::Greater => return test_each(values, move |value| value > limit),
            BinaryOp::GreaterEqual => return test_each(values, move |value| value >= limit),
            _ => {}
        }
    }
    match op {
        BinaryOp::Equal => map2(left, right, rows, |a, b| a == b),
        BinaryOp::NotEqual => map2(left, right, rows, |a, b| a != b),
        BinaryOp::Less => map2(left, right, rows, |a, b| a < b),
        BinaryOp::LessEqual => map2(left, right, rows, |a, b| a <= b),
        BinaryOp::Greater => map2(left, right, rows, |a, b| a > b),
        BinaryOp::GreaterEqual => map2(left, right, rows, |a, b| a >= b),
        _ => vec![false; rows],
    }
}

fn test_each<T: Copy>(values: &[T], test: impl Fn(T) -> bool) -> Vec<bool> {
    #[inline(always)]
    fn fill<T: Copy>(results: &mut [bool], values: &[T], test: impl Fn(T) -> bool) {
        for (result, value) in results.iter_mut().zip(values) {
            *result = test(*value);
        }
    }
    let mut results = vec![false; values.len()];
    tidemark_model::dispatch!(|| fill(&mut results, values, test));
    results
}

/// Returns the result type of an arithmetic operation, or `None` if it is undefined for these types.
pub(super) fn type_of_arithmetic(
    op: BinaryOp,
    left: FieldType,
    right: FieldType,
    division: IntegerDivision,
) -> Option<FieldType> {
    use FieldType::*;
    let is_bitwise = matches!(op, BinaryOp::BitAnd | BinaryOp::BitOr | BinaryOp::BitXor);
    match (left, right) {
        (Boolean, Boolean) if is_bitwise => Some(Boolean),
        (Float, Float | Integer | Unsigned) | (Integer | Unsigned, Float) if !is_bitwise => Some(Float),
        (Integer, Integer) if op == BinaryOp::Divide && division == IntegerDivision::Float => Some(Float),
        (Integer, Integer) => Some(Integer),
        (Unsigned, Unsigned) | (Integer, Unsigned) | (Unsigned, Integer) => Some(Unsigned),
        _ => None,
    }
}

fn arithmetic<'a>(
    op: BinaryOp,
    left: &Operand<'_>,
    right: &Operand<'_>,
    rows: usize,
    division: IntegerDivision,
) -> Operand<'a> {
    let calculated = || {
        let field_type = type_of_arithmetic(op, left.field_type()?, right.field_type()?, division)?;
        let present = present_in_both(left, right);
        Some(match field_type {
            FieldType::Float => {
                let values = float_arithmetic(op, &left.floats()?, &right.floats()?, rows)?;
                Operand::Float(Cow::Owned(values), present)
            }
            FieldType::Integer => {
                let values = integer_arithmetic(op, &left.integers()?, &right.integers()?, rows)?;
                Operand::Integer(Cow::Owned(values), present)
            }
            FieldType::Unsigned => {
                let values = unsigned_arithmetic(op, &left.unsigned()?, &right.unsigned()?, rows)?;
                Operand::Unsigned(Cow::Owned(values), present)
            }
            FieldType::Boolean => {
                let (left, right) = (left.booleans()?, right.booleans()?);
                let values = match op {
                    BinaryOp::BitAnd => map2(&left, &right, rows, |a, b| a & b),
                    BinaryOp::BitOr => map2(&left, &right, rows, |a, b| a | b),
                    _ => map2(&left, &right, rows, |a, b| a ^ b),
                };
                Operand::Boolean(Cow::Owned(values), present)
            }
            FieldType::String => return None,
        })
    };
    calculated().unwrap_or(Operand::Absent)
}

fn float_arithmetic(
    op: BinaryOp,
    left: &OperandValues<'_, f64>,
    right: &OperandValues<'_, f64>,
    rows: usize,
) -> Option<Vec<f64>> {
    Some(match op {
        BinaryOp::Add => map2(left, right, rows, |a, b| a + b),
        BinaryOp::Subtract => map2(left, right, rows, |a, b| a - b),
        BinaryOp::Multiply => map2(left, right, rows, |a, b| a * b),
        BinaryOp::Divide => map2(left, right, rows, |a, b| if b == 0.0 { 0.0 } else { a / b }),
        BinaryOp::Modulo => map2(left, right, rows, |a, b| a % b),
        _ => return None,
    })
}

fn integer_arithmetic(
    op: BinaryOp,
    left: &OperandValues<'_, i64>,
    right: &OperandValues<'_, i64>,
    rows: usize,
) -> Option<Vec<i64>> {
    Some(match op {
        BinaryOp::Add => map2(left, right, rows, i64::wrapping_add),
        BinaryOp::Subtract => map2(left, right, rows, i64::wrapping_sub),
        BinaryOp::Multiply => map2(left, right, rows, i64::wrapping_mul),
        BinaryOp::Divide => map2(left, right, rows, |a, b| if b == 0 { 0 } else { a.wrapping_div(b) }),
        BinaryOp::Modulo => map2(left, right, rows, |a, b| if b == 0 { 0 } else { a.wrapping_rem(b) }),
        BinaryOp::BitAnd => map2(left, right, rows, |a, b| a & b),
        BinaryOp::BitOr => map2(left, right, rows, |a, b| a | b),
        BinaryOp::BitXor => map2(left, right, rows, |a, b| a ^ b),
        _ => return None,
    })
}

fn unsigned_arithmetic(
    op: BinaryOp,
    left: &OperandValues<'_, u64>,
    right: &OperandValues<'_, u64>,
    rows: usize,
) -> Option<Vec<u64>> {
    Some(match op {
        BinaryOp::Add => map2(left, right, rows, u64::wrapping_add),
        BinaryOp::Subtract => map2(left, right, rows, u64::wrapping_sub),
        BinaryOp::Multiply => map2(left, right, rows, u64::wrapping_mul),
        BinaryOp::Divide => map2(left, right, rows, |a, b| a.checked_div(b).unwrap_or(0)),
        BinaryOp::Modulo => map2(left, right, rows, |a, b| a.checked_rem(b).unwrap_or(0)),
        BinaryOp::BitAnd => map2(left, right, rows, |a, b| a & b),
        BinaryOp::BitOr => map2(left, right, rows, |a, b| a | b),
        BinaryOp::BitXor => map2(left, right, rows, |a, b| a ^ b),
        _ => return None,
    })
}

/// Matches each string against `pattern`. Absent and non-string values are false, even if `negated`.
pub(super) fn matches<'a>(
    left: Operand<'a>,
    pattern: &CompiledPattern,
    negated: bool,
    rows: usize,
) -> Operand<'a> {
    let values = match &left {
        Operand::Constant(value) => {
            let is_match = match value.as_ref() {
                Value::String(text) => pattern.is_match(text) != negated,
                _ => false,
            };
            return Operand::Constant(Cow::Owned(Value::Boolean(is_match)));
        }
        Operand::String(strings, present) => (0..rows)
            .map(|row| {
                present.as_ref().is_none_or(|bits| bits.get(row))
                    && pattern.is_match(strings.get(row)) != negated
            })
            .collect(),
        _ => vec![false; rows],
    };
    Operand::Boolean(Cow::Owned(values), None)
}
