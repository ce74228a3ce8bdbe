//! Checks what is computed from aggregates: `time_of`, `total`, `shift`, periods, and the keys of SORDER BY.

use tidemark_influxql::ast::{Expr, Field, Fill, SelectStatement, SeriesSortField};

use super::columns::field_name;
use super::constants::TimeContext;
use super::dimensions::compile_interval;
use super::walk::{as_name, has_aggregate, result_operands};
use super::{Compiler, with_distinct_calls};
use crate::error::{Result, bail};
use crate::functions::table::{Class, Function};
use crate::window::Interval;

/// Returns the length of a `shift`, or the period of a `cumulative_sum`.
pub(crate) fn period_of(call: &Expr, time_context: TimeContext) -> Result<Option<Interval>> {
    match Function::of(call) {
        Some((Function::Shift | Function::CumulativeSum, [_, length, offset @ ..])) => {
            compile_interval(length, offset.first(), time_context)
        }
        _ => Ok(None),
    }
}

/// Returns whether an expression has one value for each window.
fn is_aggregated(expr: &Expr) -> bool {
    let is_suitable = |operand: &Expr| match Function::of(operand) {
        Some((function, [input, ..])) if function.class() == Class::Transformation => is_aggregated(input),
        Some((function, _)) => function.class() != Class::Subset,
        None => !matches!(operand, Expr::VarRef(_) | Expr::Wildcard(_) | Expr::Distinct(_)),
    };
    has_aggregate(expr) && result_operands(expr).into_iter().all(is_suitable)
}

impl Compiler {
    /// Checks an expression that `user` needs once for each window.
    pub(super) fn check_aggregated(&mut self, user: &str, expr: &Expr, wildcard_allowed: bool) -> Result<()> {
        if !is_aggregated(expr) {
            bail!("{user} needs an aggregate such as mean(field), found {expr}");
        }
        self.check_expr(expr, &mut { wildcard_allowed })
    }

    /// Checks the arguments of `shift` or `cumulative_sum` after the first.
    pub(super) fn check_period(&self, name: &str, args: &[Expr]) -> Result<()> {
        let (length, offset, window) =
            (&args[1], args.get(2), self.interval.filter(|_| has_aggregate(&args[0])));
        if !matches!(length, Expr::Duration(1..) | Expr::Months(1..)) {
            bail!("second argument to {name} must be a positive length such as 1d or 1mo, got {length}");
        }
        let period = compile_interval(length, offset, TimeContext { now: self.now, zone: self.zone })?;
        if period.zip(window).is_some_and(|(period, window)| !period.is_multiple_of(window)) {
            bail!("{length} in {name}() is not a whole number of GROUP BY time() windows");
        }
        Ok(())
    }

    /// Returns the keys of SORDER BY. The name of an output column stands for its expression.
    pub(super) fn compile_series_order(&self, statement: &SelectStatement) -> Result<Vec<SeriesSortField>> {
        let compile = |key: &SeriesSortField| {
            let is_named = |field: &&Field| {
                as_name(&key.expr).is_some_and(|var| var.data_type.is_none() && var.name == field_name(field))
            };
            let column = statement.fields.iter().filter(|field| has_aggregate(&field.expr)).find(is_named);
            let expr = with_distinct_calls(self.prepare_expr(column.map_or(&key.expr, |field| &field.expr))?);
            if as_name(&expr).is_none() {
                let mut whole_range = Self { interval: None, fill: Fill::Null, ..self.clone() };
                whole_range.check_aggregated("SORDER BY", &expr, false).map_err(|error| {
                    crate::QueryError::statement(format!("cannot rank over the whole time range: {error}"))
                })?;
            }
            Ok(SeriesSortField { expr, ..*key })
        };
        statement.series_order.iter().map(compile).collect()
    }
}
