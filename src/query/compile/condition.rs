//! Splits a WHERE clause into a time range and the remaining condition.
//!
//! As in InfluxDB, time comparisons are always intersected, even when they are joined by OR.

use tidemark_influxql::ast::{BinaryOp, Expr};

pub use super::constants::TimeContext;
use super::constants::{fold_constants, time_literal_expr};
use super::time_literal::is_time_literal;
use crate::error::{QueryError, Result, bail};
use crate::functions::table::Function;

/// The inclusive time bounds of a condition. `None` means unbounded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Bounds {
    pub min: Option<i64>,
    pub max: Option<i64>,
}

impl Bounds {
    fn intersect(self, other: Self) -> Self {
        Self { min: self.min.max(other.min), max: self.max.into_iter().chain(other.max).min() }
    }
}

/// Splits a condition into its non-time part and its time range.
pub fn split(condition: Option<&Expr>, time_context: TimeContext) -> Result<(Option<Expr>, Bounds)> {
    match condition {
        None => Ok((None, Bounds::default())),
        Some(condition) => split_expr(condition, time_context),
    }
}

/// Returns whether the condition only compares names other than `time` with literals. [`split`] returns such
/// a condition unchanged.
pub(crate) fn is_simple(condition: &Expr) -> bool {
    let Expr::Binary(binary) = condition else { return false };
    match binary.op {
        BinaryOp::And | BinaryOp::Or => is_simple(&binary.left) && is_simple(&binary.right),
        op if op.is_comparison() => {
            let is_literal = matches!(
                binary.right,
                Expr::String(_) | Expr::Regex(_) | Expr::Integer(_) | Expr::Unsigned(_) | Expr::Number(_)
            );
            is_literal && matches!(&binary.left, Expr::VarRef(var) if !var.is_time())
        }
        _ => false,
    }
}

fn split_expr(condition: &Expr, time_context: TimeContext) -> Result<(Option<Expr>, Bounds)> {
    match condition {
        Expr::Binary(binary) if matches!(binary.op, BinaryOp::And | BinaryOp::Or) => {
            let (left, left_bounds) = split_expr(&binary.left, time_context)?;
            let (right, right_bounds) = split_expr(&binary.right, time_context)?;
            let both =
                left.into_iter().chain(right).reduce(|left, right| Expr::binary(binary.op, left, right));
            Ok((both, left_bounds.intersect(right_bounds)))
        }
        Expr::Binary(binary) => {
            if matches!(&binary.left, Expr::VarRef(var) if var.is_time()) {
                return Ok((None, time_range(binary.op, &binary.right, time_context)?));
            }
            if matches!(&binary.right, Expr::VarRef(var) if var.is_time()) {
                let op = match binary.op {
                    BinaryOp::Greater => BinaryOp::Less,
                    BinaryOp::GreaterEqual => BinaryOp::LessEqual,
                    BinaryOp::Less => BinaryOp::Greater,
                    BinaryOp::LessEqual => BinaryOp::GreaterEqual,
                    op => op,
                };
                return Ok((None, time_range(op, &binary.left, time_context)?));
            }
            Ok((Some(fold_constants(condition, Some(time_context))?), Bounds::default()))
        }
        Expr::Paren(inner) => {
            let (expr, time) = split_expr(inner, time_context)?;
            Ok((expr.map(|expr| Expr::Paren(Box::new(expr))), time))
        }
        Expr::Boolean(_) => Ok((Some(condition.clone()), Bounds::default())),
        other => Err(QueryError::statement(format!("invalid condition expression: {other}"))),
    }
}

/// Returns the bounds of the comparison `time <op> value`.
fn time_range(op: BinaryOp, value: &Expr, time_context: TimeContext) -> Result<Bounds> {
    let mut value = value.clone();
    if let Expr::String(text) = &value
        && is_time_literal(text)
    {
        value = time_literal_expr(text, time_context.zone)?;
    }
    let time = match fold_constants(&value, Some(time_context))? {
        Expr::Time(time) | Expr::Duration(time) | Expr::Integer(time) => time,
        Expr::Number(number) => number as i64,
        other => bail!("invalid operation: time and {} are not compatible", go_type(&other)),
    };
    Ok(match op {
        BinaryOp::Greater => Bounds { min: Some(time.saturating_add(1)), max: None },
        BinaryOp::GreaterEqual => Bounds { min: Some(time), max: None },
        BinaryOp::Less => Bounds { min: None, max: Some(time.saturating_sub(1)) },
        BinaryOp::LessEqual => Bounds { min: None, max: Some(time) },
        BinaryOp::Equal => Bounds { min: Some(time), max: Some(time) },
        other => bail!("invalid time comparison operator: {}", other.symbol()),
    })
}

/// Returns the Go type name of an expression in InfluxDB's AST, for use in error messages.
pub(crate) fn go_type(expr: &Expr) -> &'static str {
    match expr {
        Expr::VarRef(_) => "*influxql.VarRef",
        Expr::Call(_) => "*influxql.Call",
        Expr::Binary(_) => "*influxql.BinaryExpr",
        Expr::Paren(_) => "*influxql.ParenExpr",
        Expr::Wildcard(_) => "*influxql.Wildcard",
        Expr::Regex(_) => "*influxql.RegexLiteral",
        Expr::Distinct(_) => "*influxql.Distinct",
        Expr::Number(_) => "*influxql.NumberLiteral",
        Expr::Integer(_) => "*influxql.IntegerLiteral",
        Expr::Unsigned(_) => "*influxql.UnsignedLiteral",
        Expr::String(_) => "*influxql.StringLiteral",
        Expr::Boolean(_) => "*influxql.BooleanLiteral",
        Expr::Duration(_) | Expr::Months(_) => "*influxql.DurationLiteral",
        Expr::Time(_) => "*influxql.TimeLiteral",
    }
}

/// Checks that a condition calls only scalar functions, each with the right number of arguments.
pub(crate) fn validate(condition: &Expr) -> Result<()> {
    match condition {
        Expr::Binary(binary) => {
            validate(&binary.left)?;
            validate(&binary.right)
        }
        Expr::Paren(inner) => validate(inner),
        Expr::Call(call) => {
            let Some(function) = Function::named(&call.name).filter(|it| it.is_scalar()) else {
                bail!("invalid function call in condition: {condition}");
            };
            if function == Function::Lag {
                bail!("{condition} works only in the select list and in HAVING; put it in a subquery");
            }
            function.check_argument_count(call.args.len())?;
            call.args.iter().try_for_each(validate)
        }
        _ => Ok(()),
    }
}

/// Returns whether `OR` joins different comparisons of the time, which [`split`] intersects. Appends the
/// comparisons to `found`.
pub(crate) fn has_alternative_times<'a>(condition: &'a Expr, found: &mut Vec<&'a Expr>) -> bool {
    let first = found.len();
    match condition.unparenthesized() {
        Expr::Binary(binary) if matches!(binary.op, BinaryOp::And | BinaryOp::Or) => {
            let (in_left, middle) = (has_alternative_times(&binary.left, found), found.len());
            in_left
                || has_alternative_times(&binary.right, found)
                || (binary.op == BinaryOp::Or && found[first..middle] != found[middle..])
        }
        comparison @ Expr::Binary(binary) => {
            let is_time = |side: &Expr| matches!(side, Expr::VarRef(var) if var.is_time());
            found.extend((is_time(&binary.left) || is_time(&binary.right)).then_some(comparison));
            false
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use tidemark_influxql::parse_expr;

    use super::*;

    #[test]
    fn list_items_stay_marked_after_split() {
        let condition = parse_expr("time > 0 AND a NOT IN (1 + 1, 'x') AND b = 3").expect("failed to parse");
        let (rest, _) = split(Some(&condition), TimeContext { now: 1, zone: None }).expect("failed to split");
        let mut items = Vec::new();
        rest.expect("the condition is missing").walk(&mut |expr| {
            if matches!(expr, Expr::Binary(binary) if binary.is_list_item()) {
                items.push(expr.to_string());
            }
        });
        assert_eq!(items, ["a != 2", "a != 'x'"]);
    }

    #[test]
    fn simple_conditions_are_unchanged_by_split() {
        let time_context = TimeContext { now: 1, zone: None };
        for (text, expect_simple) in [
            ("a = 'x' OR b != 'y' AND c =~ /z/ OR v > 1 AND v <= 2.5", true),
            ("host = 'h' OR day = '2016-01-01'", true),
            ("(a = 'x' OR b = 'y')", false),
            ("time > 0 AND a = 'x'", false),
            ("'x' = a", false),
            ("v > 1 + 1", false),
            ("v > -w", false),
            ("a = true", false),
            ("abs(v) > 1", false),
            ("a AND b = 'x'", false),
        ] {
            let condition = parse_expr(text).expect("failed to parse the condition");
            assert_eq!(is_simple(&condition), expect_simple, "{text}");
            if expect_simple {
                assert_eq!(validate(&condition), Ok(()));
                assert_eq!(
                    split(Some(&condition), time_context),
                    Ok((Some(condition), Bounds::default())),
                    "{text}"
                );
            }
        }
    }
}
