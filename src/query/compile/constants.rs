//! Evaluates the constant parts of expressions.

use tidemark_calendar::arithmetic::{add_months, truncate};
use tidemark_calendar::time_zone::Zone;
use tidemark_engine::scan::filter::{IntegerDivision, Program};
use tidemark_engine::scan::request::{BinaryOp as ScanOp, Expr as ScanExpr};
use tidemark_influxql::ast::{BinaryOp, Expr};
use tidemark_model::Value;

use super::date_part::truncation_unit;
use super::time_literal::{is_time_literal, time_literal};
use crate::error::{QueryError, Result, bail};
use crate::functions::table::Function;

const DECADE: i64 = 3_653 * tidemark_influxql::duration::DAY;

/// The context for evaluating time expressions: the value of `now()` and the zone for literals without an
/// offset.
#[derive(Debug, Clone, Copy)]
pub struct TimeContext {
    pub now: i64,
    pub zone: Option<Zone>,
}

pub(super) fn time_literal_expr(text: &str, zone: Option<Zone>) -> Result<Expr> {
    time_literal(text, zone).map(Expr::Time)
}

/// Folds constant expressions. Also evaluates `now()` if `time_context` is set.
pub(crate) fn fold_constants(expr: &Expr, time_context: Option<TimeContext>) -> Result<Expr> {
    Ok(match expr {
        Expr::Call(call) => {
            if let Some(time_context) = time_context
                && call.name == "now"
                && call.args.is_empty()
            {
                return Ok(Expr::Time(time_context.now));
            }
            let mut args = Vec::with_capacity(call.args.len());
            for argument in &call.args {
                args.push(fold_constants(argument, time_context)?);
            }
            if let (Some(TimeContext { zone, .. }), [unit, time]) = (time_context, args.as_slice())
                && call.name == Function::DateTrunc.name()
                && let Some(time) = as_time(time, zone)?
            {
                return checked_time(truncate(time, truncation_unit(unit)?, zone));
            }
            let numbers: Option<Vec<_>> = args.iter().map(number).collect();
            let value = numbers
                .and_then(|arguments| evaluate(&ScanExpr::Call { name: call.name.clone(), arguments }));
            value.unwrap_or_else(|| Expr::call(call.name.clone(), args))
        }
        Expr::Paren(inner) => match fold_constants(inner, time_context)? {
            inner @ Expr::Binary(_) => Expr::Paren(Box::new(inner)),
            inner => inner,
        },
        Expr::Binary(binary) => {
            let left = fold_constants(&binary.left, time_context)?;
            let right = fold_constants(&binary.right, time_context)?;
            let zone = time_context.and_then(|time_context| time_context.zone);
            // Grafana writes a time as the duration since 1970, which is far longer.
            if let (Expr::Duration(..DECADE), Expr::Months(_)) = (&left, &right) {
                bail!("{expr} has no fixed length; add each part to the time separately");
            }
            if let (Some(_), BinaryOp::Add | BinaryOp::Subtract, Expr::Months(months)) =
                (time_context, binary.op, &right)
                && let Some(time) = as_time(&left, zone)?
            {
                return checked_time(add_months(
                    time,
                    if binary.op == BinaryOp::Add { *months } else { -months },
                    zone,
                ));
            }
            fold_binary(binary.op, &left, &right, zone)?.unwrap_or_else(|| binary.with_operands(left, right))
        }
        other => other.clone(),
    })
}

fn as_time(literal: &Expr, zone: Option<Zone>) -> Result<Option<i64>> {
    match literal {
        Expr::Time(time) | Expr::Integer(time) | Expr::Duration(time) => Ok(Some(*time)),
        Expr::String(text) if is_time_literal(text) => time_literal(text, zone).map(Some),
        _ => Ok(None),
    }
}

fn checked_time(time: Option<i64>) -> Result<Expr> {
    time.map(Expr::Time).ok_or_else(|| QueryError::statement("the time is outside the years 1677 to 2262"))
}

/// Evaluates an operation on two literals. Returns `None` if it cannot be folded.
fn fold_binary(op: BinaryOp, left: &Expr, right: &Expr, zone: Option<Zone>) -> Result<Option<Expr>> {
    use BinaryOp::{
        Add, And, Divide, Equal, Greater, GreaterEqual, Less, LessEqual, Multiply, NotEqual, Or, Subtract,
    };
    let compare = |ordering: std::cmp::Ordering| -> Option<Expr> {
        Some(Expr::Boolean(match op {
            Equal => ordering.is_eq(),
            NotEqual => ordering.is_ne(),
            Less => ordering.is_lt(),
            LessEqual => ordering.is_le(),
            Greater => ordering.is_gt(),
            GreaterEqual => ordering.is_ge(),
            _ => return None,
        }))
    };
    Ok(match (left, right) {
        (Expr::Boolean(a), Expr::Boolean(b)) => match op {
            And => Some(Expr::Boolean(*a && *b)),
            Or => Some(Expr::Boolean(*a || *b)),
            Equal => Some(Expr::Boolean(a == b)),
            NotEqual => Some(Expr::Boolean(a != b)),
            _ => None,
        },
        (Expr::Boolean(literal), other) | (other, Expr::Boolean(literal)) if matches!(op, And | Or) => {
            match (op, literal) {
                (And, true) | (Or, false) => Some(other.clone()),
                (And, _) => Some(Expr::Boolean(false)),
                _ => Some(Expr::Boolean(true)),
            }
        }
        (Expr::Time(a), Expr::Duration(b)) => match op {
            Add => Some(Expr::Time(a.saturating_add(*b))),
            Subtract => Some(Expr::Time(a.saturating_sub(*b))),
            _ => None,
        },
        (Expr::Time(a), Expr::Integer(b)) if matches!(op, Add | Subtract) => {
            fold_binary(op, &Expr::Time(*a), &Expr::Duration(*b), zone)?
        }
        (Expr::Time(a), Expr::Time(b)) => match op {
            Subtract => Some(Expr::Duration(a.saturating_sub(*b))),
            _ => compare(a.cmp(b)),
        },
        (Expr::Duration(a) | Expr::Integer(a), Expr::Time(b)) if op == Add => {
            Some(Expr::Time(a.saturating_add(*b)))
        }
        (Expr::Duration(a), Expr::Duration(b)) => match op {
            Add => Some(Expr::Duration(a.wrapping_add(*b))),
            Subtract => Some(Expr::Duration(a.wrapping_sub(*b))),
            _ => compare(a.cmp(b)),
        },
        (Expr::Duration(a), Expr::Integer(b)) => match op {
            Multiply => Some(Expr::Duration(a.wrapping_mul(*b))),
            Divide => Some(Expr::Duration(if *b == 0 { 0 } else { a.wrapping_div(*b) })),
            _ => None,
        },
        (Expr::Duration(a), Expr::Number(b)) => match op {
            Multiply => Some(Expr::Duration((*a as f64 * b) as i64)),
            Divide => Some(Expr::Duration(if *b == 0.0 { 0 } else { (*a as f64 / b) as i64 })),
            _ => None,
        },
        (Expr::Integer(a), Expr::Duration(b)) => match op {
            Add => Some(Expr::Time(a.saturating_add(*b))),
            Subtract => Some(Expr::Time(a.saturating_sub(*b))),
            Multiply => Some(Expr::Duration(a.wrapping_mul(*b))),
            _ => None,
        },
        (Expr::Number(a), Expr::Duration(b)) if op == Multiply => {
            Some(Expr::Duration((a * *b as f64) as i64))
        }
        (Expr::String(a), Expr::String(b)) => match op {
            Add => Some(Expr::String(format!("{a}{b}"))),
            Equal | NotEqual if is_time_literal(a) && is_time_literal(b) => {
                fold_binary(op, &time_literal_expr(a, zone)?, &time_literal_expr(b, zone)?, zone)?
            }
            Equal | NotEqual => compare(a.cmp(b)),
            _ => None,
        },
        (Expr::String(a), other @ (Expr::Duration(_) | Expr::Time(_) | Expr::Integer(_)))
            if is_time_literal(a) =>
        {
            fold_binary(op, &time_literal_expr(a, zone)?, other, zone)?
        }
        (other @ (Expr::Duration(_) | Expr::Time(_) | Expr::Integer(_)), Expr::String(b))
            if is_time_literal(b) =>
        {
            fold_binary(op, other, &time_literal_expr(b, zone)?, zone)?
        }
        _ => number(left).zip(number(right)).and_then(|(left, right)| {
            evaluate(&ScanExpr::Binary { op: scan_op(op)?, left: Box::new(left), right: Box::new(right) })
        }),
    })
}

/// Returns the engine's form of an operator; `None` for the regex operators.
pub(crate) fn scan_op(op: BinaryOp) -> Option<ScanOp> {
    Some(match op {
        BinaryOp::Or => ScanOp::Or,
        BinaryOp::And => ScanOp::And,
        BinaryOp::Equal => ScanOp::Equal,
        BinaryOp::NotEqual => ScanOp::NotEqual,
        BinaryOp::Less => ScanOp::Less,
        BinaryOp::LessEqual => ScanOp::LessEqual,
        BinaryOp::Greater => ScanOp::Greater,
        BinaryOp::GreaterEqual => ScanOp::GreaterEqual,
        BinaryOp::Add => ScanOp::Add,
        BinaryOp::Subtract => ScanOp::Subtract,
        BinaryOp::Multiply => ScanOp::Multiply,
        BinaryOp::Divide => ScanOp::Divide,
        BinaryOp::Modulo => ScanOp::Modulo,
        BinaryOp::BitAnd => ScanOp::BitAnd,
        BinaryOp::BitOr => ScanOp::BitOr,
        BinaryOp::BitXor => ScanOp::BitXor,
        BinaryOp::Matches | BinaryOp::NotMatches => return None,
    })
}

fn number(expr: &Expr) -> Option<ScanExpr> {
    Some(ScanExpr::Literal(match *expr {
        Expr::Number(value) => Value::Float(value),
        Expr::Integer(value) => Value::Integer(value),
        Expr::Unsigned(value) => Value::Unsigned(value),
        _ => return None,
    }))
}

/// Evaluates an operation on numbers. Returns `None` if the result is null.
fn evaluate(expr: &ScanExpr) -> Option<Expr> {
    let program = Program::compile(expr, IntegerDivision::Float).ok()?;
    Some(match program.for_series(&|_| None).evaluate(&[0], &[]).get(0)? {
        Value::Float(value) => Expr::Number(value),
        Value::Integer(value) => Expr::Integer(value),
        Value::Unsigned(value) => Expr::Unsigned(value),
        Value::Boolean(value) => Expr::Boolean(value),
        Value::String(_) => return None,
    })
}
