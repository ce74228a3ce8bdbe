//! Checks calls of `date_part`, and rewrites `date_part('DOW', time)` to `date_part('dow', 'zone name')`.
//!
//! The rewritten call refers to no column, and any node can evaluate it. The error messages are InfluxDB's.

use tidemark_calendar::arithmetic::truncate;
use tidemark_calendar::date_part::DatePart;
use tidemark_influxql::ast::Expr;

use crate::error::{QueryError, Result, bail};
use crate::functions::table::Function;

/// Returns the part that the arguments of a call name.
pub(crate) fn parse_arguments(args: &[Expr]) -> Result<DatePart> {
    let error = |text: &str| QueryError::statement(format!("date_part: {text}"));
    match args {
        [Expr::String(name), Expr::VarRef(var)] if var.is_time() => {
            DatePart::from_name(name).ok_or_else(|| {
                let names = DatePart::ALL.map(|(_, name)| name).join(", ");
                error(&format!("first argument must be one of the following: [{names}]"))
            })
        }
        [Expr::String(_), Expr::VarRef(_)] => Err(error("second argument must be time VarRef")),
        [Expr::String(_), _] => Err(error("second argument must be a variable reference")),
        [_, _] => Err(error("first argument must be a string")),
        _ => bail!("invalid number of arguments for date_part, expected 2, got {}", args.len()),
    }
}

pub(crate) fn rewritten_call(part: DatePart, zone: Option<&str>) -> Expr {
    Expr::call(
        Function::DatePart.name(),
        [part.name(), zone.unwrap_or("UTC")].map(|name| Expr::String(name.into())).into(),
    )
}

/// Rewrites all calls in an expression.
pub(crate) fn rewrite(expr: &mut Expr, zone: Option<&str>) -> Result<()> {
    let mut result = Ok(());
    expr.walk_mut(&mut |expr| {
        if let Some(args) = expr.arguments_of(Function::DatePart.name()) {
            match parse_arguments(args) {
                Ok(part) => *expr = rewritten_call(part, zone),
                Err(error) => result = Err(error),
            }
        }
    });
    result
}

/// Returns the part if `expr` is a call of `date_part`.
pub(crate) fn part_of(expr: &Expr) -> Option<DatePart> {
    match expr.arguments_of(Function::DatePart.name())? {
        [Expr::String(name), ..] => DatePart::from_name(name),
        _ => None,
    }
}

/// Returns the unit that the first argument of `date_trunc` names.
pub(crate) fn truncation_unit(argument: &Expr) -> Result<DatePart> {
    let part = if let Expr::String(name) = argument { DatePart::from_name(name) } else { None };
    match part.filter(|part| truncate(0, *part, None).is_some()) {
        Some(unit) => Ok(unit),
        None => bail!(
            "date_trunc: first argument must be 'year', 'quarter', 'month', 'week', 'day', 'hour', 'minute' \
             or 'second', got {argument}"
        ),
    }
}
