//! Semantic checks of the clauses and functions that InfluxDB lacks.

use tidemark_influxql::ast::{CASE, Expr, Field, Fill, MeasurementName, SelectStatement, Source};

use super::columns::field_name;
use super::date_part::{part_of, rewritten_call};
use super::walk::{
    calls_any, outermost_calls, references, result_operands, statement_calls_any, wildcards_in,
};
use super::{CompiledSelect, CompiledSource, Compiler, fail};
use crate::error::{Result, bail};
use crate::functions::table::Function;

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
    } else if cases.iter().any(|args| args.chunks(2).filter_map(<[Expr]>::last).any(is_long)) {
        format!("a string value of CASE may have {STRING_BYTES_MAX} bytes at most")
    } else if cases.iter().any(|args| args.iter().any(Expr::mentions_time)) {
        "time is not supported in CASE; use date_part()".to_owned()
    } else {
        return Ok(());
    };
    fail(problem)
}

/// Returns whether the subqueries of a statement inherit `tz()`. In InfluxDB they do not, so it takes an
/// extension in one of them, or an outermost query that uses the calendar.
pub(super) fn passes_zone_down(statement: &SelectStatement) -> bool {
    let is_extended = |it: &SelectStatement| {
        it.has_extended_clauses() || statement_calls_any(it, Function::is_extension) || may_join(it)
    };
    statement.subqueries().next().is_some()
        && (statement.subqueries().any(is_extended)
            || statement.has_calendar_windows()
            || statement_calls_any(statement, |function| function == Function::DatePart))
}

/// Returns whether a statement or a subquery starts with a field of one of several listed measurements.
fn may_join(statement: &SelectStatement) -> bool {
    let first = statement.fields.iter().flat_map(|it| references(&it.expr)).find(|it| it.name.contains('.'));
    let is_named = |source: &Source| match (source, first) {
        (Source::Measurement(it), Some(var)) if statement.sources.len() > 1 => {
            matches!(&it.name, MeasurementName::Name(name) if var.name.starts_with(&format!("{name}.")))
        }
        _ => false,
    };
    statement.sources.iter().any(is_named) || statement.subqueries().any(may_join)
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
        if having.mentions_time() {
            return fail("time is not supported in HAVING; use WHERE or date_part()");
        }
        let having = super::with_distinct_calls(having);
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
    /// Fails unless each column has one value for each window and group, as a join or a query that
    /// [is combined](Self::is_combined) needs.
    pub(crate) fn check_combined_columns(&self) -> Result<()> {
        let feature = match self.fill {
            _ if !self.date_parts.is_empty() => "GROUP BY date_part()",
            Fill::Carry { .. } => "fill(carry)",
            _ if self.is_combined => "increase(), rate() or time_weighted_mean()",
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
                (_, None, Some((function, [input, ..]))) if !self.can_combine(function, input) => {
                    bail!("{expr} is not supported with {feature}")
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn can_combine(&self, function: Function, input: &Expr) -> bool {
        use Function::{Count, First, Last, Max, Mean, Median, Min, Mode, Percentile, Spread, Stddev, Sum};
        let is_nested = calls_any(input, |inner| !inner.is_scalar());
        match function {
            _ if calls_any(input, Function::is_counter) => false,
            Mean | Median | Mode | Min | Max | First | Last => true,
            _ if self.fill.is_carry() => function == Function::TimeWeightedMean,
            Count | Sum | Spread | Stddev | Percentile if !is_nested => true,
            _ => self.date_parts.is_empty() && (is_nested || function.has_one_row_per_window()),
        }
    }
}
