//! Semantic checks of the clauses and functions that InfluxDB lacks.

use tidemark_calendar::date_part::DatePart;
use tidemark_influxql::ast::{BinaryOp, CASE, Call, Expr, Field, Fill, SelectStatement, Source};
use tidemark_model::FieldType;

use super::columns::field_name;
use super::date_part::{part_of, rewritten_call};
use super::walk::{
    as_name, calls_any, contains, has_aggregate, has_period, innermost_argument, operands, outermost_calls,
    references, result_operands, wildcards_in,
};
use super::{CompiledSelect, CompiledSource, Compiler, fail};
use crate::error::{Result, bail};
use crate::functions::table::{Class, Function};

/// All values of an expression are computed for a whole chunk at once. These limits bound that memory.
const BRANCHES_MAX: usize = 256;
const STRING_BYTES_MAX: usize = 1_024;

/// Checks every `CASE` in an expression whose `date_part` calls have been rewritten.
pub(super) fn validate_cases(expr: &Expr) -> Result<()> {
    let mut cases = Vec::new();
    expr.walk(&mut |expr| cases.extend(expr.arguments_of(CASE)));
    let mut fallbacks = Vec::new();
    expr.walk(&mut |expr| fallbacks.extend(expr.arguments_of(Function::Coalesce.name()).unwrap_or_default()));
    let is_long = |value: &Expr| matches!(value, Expr::String(text) if text.len() > STRING_BYTES_MAX);
    let problem = if cases.iter().map(|args| args.len() / 2).sum::<usize>() > BRANCHES_MAX {
        format!("an expression may have {BRANCHES_MAX} WHEN clauses at most")
    } else if cases.iter().any(|args| args.chunks(2).filter_map(<[Expr]>::last).any(is_long)) {
        format!("a string value of CASE may have {STRING_BYTES_MAX} bytes at most")
    } else if fallbacks.into_iter().any(is_long) {
        format!("a string value of coalesce may have {STRING_BYTES_MAX} bytes at most")
    } else {
        return Ok(());
    };
    fail(problem)
}

/// Returns whether reading a subquery in the opposite direction would change its rows, and not just their
/// order.
pub(super) fn depends_on_direction(statement: &SelectStatement) -> bool {
    let is_ordered = |it: Function| {
        matches!(it.class(), Class::Transformation | Class::Subset)
            || matches!(it, Function::Integral | Function::Lag | Function::Mode | Function::Percentile)
    };
    (statement.limit, statement.offset, statement.slimit, statement.soffset) != (0, 0, 0, 0)
        || statement.sorts_by_values()
        || matches!(statement.fill, Fill::Previous | Fill::Linear)
        || statement.values().any(|it| calls_any(it, is_ordered))
}

/// Returns whether a query passes on rows of a subquery that only their date parts tell apart.
pub(super) fn returns_rows_by_date_parts(fields: &[Field], sources: &[CompiledSource]) -> bool {
    let has_such_rows = |source: &CompiledSource| {
        let CompiledSource::Subquery(inner) = source else { return false };
        !inner.date_parts.is_empty() || returns_rows_by_date_parts(&inner.statement.fields, &inner.sources)
    };
    sources.iter().any(has_such_rows)
        && !fields.iter().any(|it| calls_any(&it.expr, Function::has_one_row_per_window))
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
        if result_operands(&having).into_iter().filter_map(as_name).any(|it| it.is_time()) {
            return fail("time is not supported in HAVING; use WHERE, time_of() or date_part()");
        }
        let having = super::with_distinct_calls(having);
        let mut lagged = Vec::new();
        having.walk(&mut |it| lagged.extend(it.arguments_of(Function::Lag.name())));
        for args in lagged {
            Function::Lag.check_argument_count(args.len())?;
            self.has_auxiliary |= result_operands(&args[0]).into_iter().any(|it| as_name(it).is_some());
        }
        for call in outermost_calls(&having) {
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
        if statement.values().any(|it| calls_any(it, |it| it == Function::Lag)) {
            let is_subset =
                |it: &&Call| Function::named(&it.name).is_some_and(|it| it.class() == Class::Subset);
            if let Some(call) = self.calls.iter().find(is_subset) {
                bail!("lag() is not supported with {}(); put that in a subquery", call.name);
            } else if has_date_parts
                || statement.series_order.iter().any(|it| calls_any(&it.expr, |it| it == Function::Lag))
            {
                return fail("lag() is not supported with GROUP BY date_part(), or in SORDER BY");
            }
        }
        for call in self.calls.iter().filter(|_| self.interval.is_some_and(|it| it.is_calendar())) {
            match (Function::named(&call.name), call.args.len()) {
                (Some(Function::Derivative | Function::NonNegativeDerivative), 1) => {
                    bail!("{}() needs a unit with calendar windows, such as 1d", call.name)
                }
                (Some(Function::HoltWinters | Function::HoltWintersWithFit), _) => {
                    bail!("{}() is not supported with calendar windows", call.name)
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Checks `AS *`. The first function that accepts a field gets its name.
    pub(super) fn validate_kept_names(fields: &[Field]) -> Result<()> {
        let mut open = vec![FieldType::Float, FieldType::Boolean, FieldType::String];
        for field in fields.iter().filter(|field| field.keeps_names()) {
            let (Some(function), target @ (Expr::Wildcard(_) | Expr::Regex(_))) =
                innermost_argument(&field.expr)
            else {
                bail!("{field}: AS * needs a function of a wildcard or a regex, such as mean(*)");
            };
            if !open.iter().any(|kind| function.accepts(*kind)) {
                bail!("{field} would return nothing, because earlier columns take all of its names");
            }
            open.retain(|kind| matches!(target, Expr::Regex(_)) || !function.accepts(*kind));
        }
        Ok(())
    }

    /// Appends a column for each date part in GROUP BY, unless INTO writes the parts as tags.
    pub(super) fn add_date_part_columns(&self, fields: &mut Vec<Field>) -> Result<()> {
        for part in &self.date_parts {
            let (name, expr) = (part.name(), rewritten_call(*part, self.zone_name.as_deref()));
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

impl CompiledSelect {
    /// Returns whether `integral` can count only the time that the date parts in WHERE select.
    pub(super) fn can_schedule_integrals(&self) -> bool {
        // Shorter parts alone thin out the points, as `date_part('minute', time) = 0` does.
        let is_period =
            |it: &Expr| part_of(it).is_some_and(|it| it.resolution() >= DatePart::Hour.resolution());
        let is_schedule = |term: &Expr| contains(term, &is_period) && references(term).is_empty();
        self.results().any(|it| calls_any(it, |it| it == Function::Integral))
            && self.condition.iter().flat_map(|it| operands(it, BinaryOp::And)).any(is_schedule)
            && self.statement.computed_tags.is_empty()
            && self.check_combined_columns().is_ok()
    }

    /// Fails unless each column has one value for each window and group, as a join or a query that
    /// [is combined](Self::is_combined) needs.
    pub(crate) fn check_combined_columns(&self) -> Result<()> {
        let feature = match self.fill {
            _ if !self.date_parts.is_empty() => "GROUP BY date_part()",
            Fill::Carry { .. } => "fill(carry)",
            _ if self.columns().any(|it| calls_any(it, Function::is_counter)) => {
                "increase(), rate() or a time-weighted function"
            }
            _ if self.is_combined => "shift(), total(), a period or a transformed expression",
            _ => "math across measurements",
        };
        let selects_regex = |regex: &Expr| self.columns().any(|it| wildcards_in(it).contains(&regex));
        for expr in self.columns().flat_map(result_operands) {
            match (expr, part_of(expr), Function::of(expr)) {
                (Expr::Regex(_), ..) if !selects_regex(expr) => {}
                (Expr::VarRef(_) | Expr::Wildcard(_) | Expr::Regex(_), ..) => bail!(
                    "selecting {expr} outside a function is not supported with {feature}; aggregate a \
                     field, or group by a tag"
                ),
                (_, Some(part), _) if !self.date_parts.is_empty() && !self.date_parts.contains(&part) => {
                    bail!(
                        "date_part: SELECT date_part('{0}', time) requires '{0}' to be a GROUP BY date_part \
                         dimension",
                        part.name()
                    )
                }
                (_, None, Some(_)) if !self.can_combine(expr) => {
                    bail!("{expr} is not supported with {feature}")
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn can_combine(&self, call: &Expr) -> bool {
        use Function::{Count, First, Last, Max, Mean, Median, Min, Mode, Percentile, Spread, Stddev, Sum};
        let Some((function, [input, ..])) = Function::of(call) else { return true };
        let is_nested = has_aggregate(input);
        match function {
            Function::Shift if !self.date_parts.is_empty() => false,
            Function::Shift | Function::Total => outermost_calls(input).all(|it| self.can_combine(it)),
            _ if self.fill.is_carry() && is_nested && function.class() == Class::Transformation => {
                outermost_calls(input).all(|it| self.can_combine(it))
            }
            Mean | Median | Mode | Min | Max | First | Last => true,
            _ if self.fill.is_carry() => function == Function::TimeWeightedMean,
            Count | Sum | Spread | Stddev | Percentile if !is_nested => true,
            _ => {
                self.date_parts.is_empty()
                    && (is_nested || has_period(call) || function.has_one_row_per_window())
            }
        }
    }
}
