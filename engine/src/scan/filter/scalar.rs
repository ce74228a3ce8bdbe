//! Conversions, tests for null, and calendar arithmetic. NaN counts as null, as it does in a response.

use std::borrow::Cow;

use tidemark_calendar::arithmetic::{add_months, truncate};
use tidemark_calendar::date_part::DatePart;
use tidemark_calendar::time_zone::Zone;
use tidemark_model::{FieldType, Value};

use super::case;
use super::operate::Operand;
use crate::data::Column;
use crate::scan::request::Expr;

#[derive(Debug, Clone, Copy)]
pub(super) enum Scalar {
    Cast(FieldType),
    Coalesce,
    IsNull,
    Truncate(DatePart, Zone),
    AddMonths(i64, Zone),
}

impl Scalar {
    /// Returns the function of a call, and the arguments that are not its constant parameters.
    pub(super) fn of<'a>(name: &str, arguments: &'a [Expr]) -> Option<(Self, &'a [Expr])> {
        use FieldType::{Boolean, Float, Integer, String, Unsigned};
        let text = |expr: &'a Expr| match expr {
            Expr::Literal(Value::String(text)) => str::from_utf8(text).ok(),
            _ => None,
        };
        let function = match (name, arguments) {
            ("coalesce", _) => return Some((Self::Coalesce, arguments)),
            ("IS NULL", [_]) => Self::IsNull,
            ("CAST", [_, kind]) => {
                let mut kinds = [Float, Integer, Unsigned, String, Boolean].into_iter();
                Self::Cast(kinds.find(|it| text(kind) == Some(it.name()))?)
            }
            ("date_trunc", [_, unit, zone]) => {
                Self::Truncate(DatePart::from_name(text(unit)?)?, Zone::from_name(text(zone)?)?)
            }
            ("ADD_MONTHS", [_, Expr::Literal(Value::Integer(months)), zone]) => {
                Self::AddMonths(*months, Zone::from_name(text(zone)?)?)
            }
            _ => return None,
        };
        Some((function, &arguments[..1]))
    }

    pub(super) fn call(self, mut arguments: Vec<Operand<'_>>, rows: usize) -> Operand<'_> {
        let mut only = || arguments.pop().unwrap_or(Operand::Absent);
        let map_times = |operand, apply: &dyn Fn(i64) -> Option<i64>| {
            map(operand, FieldType::Integer, rows, &|value| match value {
                Value::Integer(time) => apply(time).map(Value::Integer),
                _ => None,
            })
        };
        match self {
            Self::Cast(kind) => map(only(), kind, rows, &|value| cast_value(value, kind)),
            Self::IsNull => test_null(&only(), true, rows),
            Self::Truncate(unit, zone) => map_times(only(), &|time| truncate(time, unit, Some(zone))),
            Self::AddMonths(months, zone) => map_times(only(), &|time| add_months(time, months, Some(zone))),
            Self::Coalesce => {
                case::evaluate(arguments.into_iter().flat_map(|it| [test_null(&it, false, rows), it]), rows)
            }
        }
    }
}

/// Returns for each row whether being null equals `expected`.
fn test_null<'a>(operand: &Operand<'_>, expected: bool, rows: usize) -> Operand<'a> {
    let is_null = |row| match operand {
        Operand::Absent => true,
        Operand::Constant(value) => matches!(**value, Value::Float(number) if number.is_nan()),
        _ if operand.presence().is_some_and(|present| !present.get(row)) => true,
        Operand::Float(values, _) => values[row].is_nan(),
        _ => false,
    };
    Operand::Boolean(Cow::Owned((0..rows).map(|row| is_null(row) == expected).collect()), None)
}

fn map<'a>(
    operand: Operand<'_>,
    kind: FieldType,
    rows: usize,
    apply: &dyn Fn(Value) -> Option<Value>,
) -> Operand<'a> {
    let (input, mut output) = (operand.into_column(rows), Column::empty(kind));
    (0..rows).for_each(|row| output.push(input.get(row).and_then(apply).as_ref()));
    Operand::from_owned(output)
}

/// Converts a value as `CAST` does. Returns `None` if the type has no such value.
pub fn cast_value(value: Value, kind: FieldType) -> Option<Value> {
    let text = |text: String| Some(Value::String(text.into_bytes()));
    let integer: i128 = match (value, kind) {
        (Value::Float(number), _) if !number.is_finite() => return None,
        (value, _) if value.field_type() == kind => return Some(value),
        (Value::String(text), _) => return cast_value(parse(str::from_utf8(&text).ok()?.trim())?, kind),
        (Value::Boolean(boolean), FieldType::String) => return text(boolean.to_string()),
        // Adding zero turns -0 into 0.
        (Value::Float(number), FieldType::String) => return text((number + 0.0).to_string()),
        (Value::Float(number), FieldType::Boolean) => (number != 0.0).into(),
        (Value::Float(number), _) => number as i128,
        (Value::Integer(number), _) => number.into(),
        (Value::Unsigned(number), _) => number.into(),
        (Value::Boolean(boolean), _) => boolean.into(),
    };
    match kind {
        FieldType::Float => Some(Value::Float(integer as f64)),
        FieldType::Integer => integer.try_into().ok().map(Value::Integer),
        FieldType::Unsigned => integer.try_into().ok().map(Value::Unsigned),
        FieldType::Boolean => Some(Value::Boolean(integer != 0)),
        FieldType::String => text(integer.to_string()),
    }
}

fn parse(text: &str) -> Option<Value> {
    let integer = text.parse().map(Value::Integer).or_else(|_| text.parse().map(Value::Unsigned));
    integer.or_else(|_| text.parse().map(Value::Float)).ok().or_else(|| {
        let at = ["true", "t", "false", "f"].iter().position(|word| word.eq_ignore_ascii_case(text))?;
        Some(Value::Boolean(at < 2))
    })
}
