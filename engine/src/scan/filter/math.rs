//! Vectorized InfluxQL math functions.
//!
//! `abs`, `floor`, `ceil` and `round` preserve their argument's type; all other functions return floats. A
//! non-numeric argument makes the result null ([`Operand::Absent`]).

use std::borrow::Cow;

use super::operate::{Operand, map2, present_in_both};
#[cfg(test)]
use tidemark_model::FieldType;

use tidemark_model::Value;

#[derive(Debug, Clone, Copy)]
pub(super) enum Function {
    Abs,
    /// Separate from `Rounding` so that it is vectorized, because histograms apply it to every point.
    Floor,
    /// Leaves integers unchanged.
    Rounding(fn(f64) -> f64),
    /// Returns a float for any number.
    Unary(fn(f64) -> f64),
    Atan2,
    Pow,
    Log,
}

impl Function {
    pub(crate) fn by_name(name: &str) -> Option<Self> {
        Some(match name {
            "abs" => Self::Abs,
            "floor" => Self::Floor,
            "ceil" => Self::Rounding(f64::ceil),
            "round" => Self::Rounding(f64::round),
            "sin" => Self::Unary(f64::sin),
            "cos" => Self::Unary(f64::cos),
            "tan" => Self::Unary(f64::tan),
            "asin" => Self::Unary(f64::asin),
            "acos" => Self::Unary(f64::acos),
            "atan" => Self::Unary(f64::atan),
            "exp" => Self::Unary(f64::exp),
            "ln" => Self::Unary(f64::ln),
            "log2" => Self::Unary(f64::log2),
            "log10" => Self::Unary(f64::log10),
            "sqrt" => Self::Unary(f64::sqrt),
            "atan2" => Self::Atan2,
            "pow" => Self::Pow,
            "log" => Self::Log,
            _ => return None,
        })
    }

    pub(crate) fn arity(self) -> usize {
        match self {
            Self::Atan2 | Self::Pow | Self::Log => 2,
            _ => 1,
        }
    }

    fn preserves_type(self) -> bool {
        matches!(self, Self::Abs | Self::Floor | Self::Rounding(_))
    }

    #[cfg(test)]
    pub(crate) fn result_type(self, arguments: &[FieldType]) -> Option<FieldType> {
        use FieldType::*;
        if arguments.iter().any(|argument| matches!(argument, Boolean | String)) {
            return None;
        }
        Some(if self.preserves_type() { *arguments.first()? } else { Float })
    }
}

pub(super) fn call(function: Function, arguments: Vec<Operand<'_>>, rows: usize) -> Operand<'_> {
    let mut arguments = arguments.into_iter();
    let Some(first) = arguments.next() else { return Operand::Absent };
    match arguments.next() {
        None => call_unary(function, first, rows),
        Some(second) => call_binary(function, &first, &second, rows).unwrap_or(Operand::Absent),
    }
}

fn call_unary(function: Function, argument: Operand<'_>, rows: usize) -> Operand<'_> {
    // Rounding leaves integers unchanged, so only `abs` has any effect on them.
    if function.preserves_type() {
        match argument {
            Operand::Integer(values, present) if matches!(function, Function::Abs) => {
                let values = values.iter().map(|value| value.wrapping_abs()).collect();
                return Operand::Integer(Cow::Owned(values), present);
            }
            Operand::Constant(value) if matches!(*value, Value::Integer(_)) => {
                return Operand::Constant(match (&*value, function) {
                    (Value::Integer(number), Function::Abs) => {
                        Cow::Owned(Value::Integer(number.wrapping_abs()))
                    }
                    _ => value,
                });
            }
            Operand::Constant(value) if matches!(*value, Value::Unsigned(_)) => {
                return Operand::Constant(value);
            }
            Operand::Integer(..) | Operand::Unsigned(..) => return argument,
            Operand::Float(mut values, present) if matches!(function, Function::Floor) => {
                let numbers = values.to_mut();
                tidemark_model::dispatch!(|| for number in numbers {
                    *number = number.floor();
                });
                return Operand::Float(values, present);
            }
            _ => {}
        }
    }
    let Some(numbers) = argument.floats() else { return Operand::Absent };
    let apply: fn(f64) -> f64 = match function {
        Function::Abs => f64::abs,
        Function::Floor => f64::floor,
        Function::Rounding(apply) | Function::Unary(apply) => apply,
        Function::Atan2 | Function::Pow | Function::Log => return Operand::Absent,
    };
    let values = map2(&numbers, &super::operate::OperandValues::Scalar(()), rows, |number, ()| apply(number));
    let present = present_in_both(&argument, &Operand::Absent);
    Operand::Float(Cow::Owned(values), present)
}

fn call_binary<'a>(
    function: Function,
    first: &Operand<'_>,
    second: &Operand<'_>,
    rows: usize,
) -> Option<Operand<'a>> {
    let (a, b) = (first.floats()?, second.floats()?);
    let values = match function {
        Function::Atan2 => map2(&a, &b, rows, f64::atan2),
        Function::Pow => map2(&a, &b, rows, f64::powf),
        Function::Log => map2(&a, &b, rows, |number, base| number.ln() / base.ln()),
        _ => return None,
    };
    Some(Operand::Float(Cow::Owned(values), present_in_both(first, second)))
}
