//! Semantic checks of the clauses and functions that InfluxDB lacks.

use tidemark_influxql::ast::{CASE, Expr, Field, Fill, SelectStatement, Source};

use super::{CompiledSource, Compiler, fail};
use crate::compile::columns::field_name;
use crate::compile::date_part::{DATE_PART, rewritten_call};
use crate::compile::walk::collect_calls;
use crate::error::Result;
use crate::plan::types::{case_values, is_counter_function};

/// All values of an expression are computed for a whole chunk at once. These limits bound that memory.
const BRANCHES_MAX: usize = 256;
const STRING_BYTES_MAX: usize = 1_024;

/// Checks every `CASE` in an expression whose `date_part` calls have been rewritten.
pub(super) fn validate_cases(expr: &Expr) -> Result<()> {
    let mut cases = Vec::new();
    expr.walk(&mut |expr| cases.extend(expr.arguments_of(CASE)));
    let is_long = |value: &Expr| matches!(value, Expr::String(text) if text.len() > STRING_BYTES_MAX);
    let problem = if cases.iter().map(|args| args.len() / 2).sum::<usize>() > BRANCHES_MAX {
        format!("an expression may have {BRANCHES_MAX} WHEN clauses at most")
    } else if cases.iter().any(|args| case_values(args).any(is_long)) {
        format!("a string value of CASE may have {STRING_BYTES_MAX} bytes at most")
    } else if cases.iter().any(|args| args.iter().any(Expr::mentions_time)) {
        "time is not supported in CASE; use date_part()".to_owned()
    } else {
        return Ok(());
    };
    fail(problem)
}

/// Returns whether a statement, apart from its subqueries, has calendar windows or calls `date_part`.
pub(super) fn uses_calendar(statement: &SelectStatement) -> bool {
    let fields = statement.fields.iter().map(|field| &field.expr);
    let dimensions = statement.dimensions.iter().map(|dimension| &dimension.expr);
    let mut exprs = fields.chain(dimensions).chain(statement.condition.as_deref()).chain(&statement.having);
    statement.has_calendar_windows() || exprs.any(|expr| expr.contains_call(&|name| name == DATE_PART))
}

/// Returns whether a query passes on rows of a subquery that only their date parts tell apart.
pub(super) fn returns_rows_by_date_parts(fields: &[Field], sources: &[CompiledSource]) -> bool {
    let has_one_row_per_window = |name: &str| {
        matches!(name, "count" | "sum" | "mean" | "median" | "mode" | "spread" | "stddev" | "integral")
            || matches!(name, "min" | "max" | "first" | "last" | "percentile" | "sum_hll" | "merge_hll")
            || is_counter_function(name)
    };
    let has_such_rows = |source: &CompiledSource| {
        let CompiledSource::Subquery(inner) = source else { return false };
        !inner.date_parts.is_empty() || returns_rows_by_date_parts(&inner.statement.fields, &inner.sources)
    };
    sources.iter().any(has_such_rows)
        && !fields.iter().any(|it| it.expr.contains_call(&has_one_row_per_window))
}

impl Compiler {
    pub(super) fn compile_having(&mut self, having: &Expr) -> Result<Expr> {
        let having = self.prepare_expr(having)?;
        let is_condition = match having.unparenthesized() {
            Expr::Binary(binary) => binary.op.is_condition(),
            other => matches!(other, Expr::Boolean(_)),
        };
        if !is_condition {
            return fail(format!("invalid condition expression: {having}"));
        }
        if having.mentions_time() {
            return fail("time is not supported in HAVING; use WHERE or date_part()");
        }
        let (having, mut calls) = (super::with_distinct_calls(having), Vec::new());
        collect_calls(&having, &mut calls);
        for call in calls {
            // Repeating the only call must not turn it into several, which restricts what may be selected.
            if !matches!((call, self.calls.as_slice()), (Expr::Call(call), [only]) if call == only) {
                self.check_expr(call, &mut false)?;
            }
        }
        Ok(having)
    }

    pub(super) fn validate_extensions(&self, statement: &SelectStatement) -> Result<()> {
        let has_date_parts = !self.date_parts.is_empty();
        let has_subquery = statement.sources.iter().any(|source| matches!(source, Source::Subquery(_)));
        match self.fill {
            _ if has_date_parts && self.calls.is_empty() => {
                return fail("GROUP BY requires at least one aggregate function");
            }
            Fill::Null | Fill::None => {}
            _ if has_date_parts => {
                return fail("GROUP BY date_part() supports only fill(null) and fill(none)");
            }
            Fill::Carry { .. } if self.interval.is_none() || self.calls.is_empty() => {
                return fail("fill(carry) requires a function and GROUP BY time()");
            }
            Fill::Carry { .. } if has_subquery => {
                return fail("a subquery is not supported with fill(carry)");
            }
            _ => {}
        }
        for call in self.calls.iter().filter(|_| self.has_calendar_windows()) {
            match (call.name.as_str(), call.args.len()) {
                (name @ ("derivative" | "non_negative_derivative"), 1) => {
                    return fail(format!("{name}() needs a unit with calendar windows, such as 1d"));
                }
                (name @ ("holt_winters" | "holt_winters_with_fit"), _) => {
                    return fail(format!("{name}() is not supported with calendar windows"));
                }
                _ => {}
            }
        }
        Ok(())
    }

    pub(super) fn has_calendar_windows(&self) -> bool {
        self.interval.is_some_and(|interval| interval.is_calendar())
    }

    /// Appends a column for each date part in GROUP BY, unless INTO writes the parts as tags.
    pub(super) fn add_date_part_columns(&self, fields: &mut Vec<Field>) -> Result<()> {
        for part in &self.date_parts {
            let (name, expr) = (part.name(), rewritten_call(*part, self.calendar_zone.as_deref()));
            let existing = fields.iter().find(|field| field_name(field) == name);
            if existing.is_some_and(|field| field.expr != expr) {
                return fail(format!(
                    "date_part: output column \"{name}\" collides with the GROUP BY \
                     date_part('{name}', time) dimension; alias the field to a different name"
                ));
            }
            if existing.is_none() && !self.has_target {
                fields.push(Field { expr, alias: Some(name.to_owned()) });
            }
        }
        Ok(())
    }
}
