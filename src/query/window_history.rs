//! Determines a continuous query's history: how many earlier windows the result of a window depends on. This
//! decides which results to recompute after a late point (a write to an already computed window).
//!
//! `moving_average(sum(v), 3)` depends on two earlier windows. As in InfluxDB, a statement reads only one
//! window before its time range, so it must start one window before the first result that it should produce:
//!
//! ```text
//!                  late point
//!                      v
//!     ---+-----+-----+-----+-----+-----+---
//!                    [ changed results )
//!              [    statement range    )
//!        [         windows read        )
//! ```

use tidemark_influxql::ast::{Call, Expr, Fill, Measurement, MeasurementName, SelectStatement, Source};

use crate::functions::table::{Function, Memory};

/// A longer history is treated as unbounded. This limits the work that one late point causes.
const WINDOWS_MAX: u64 = 1_000;
/// The history of functions for sparse data, where a point affects every window up to the next point.
const GAP_WINDOWS: u64 = WINDOWS_MAX / 2;

/// A query's dependence on earlier windows. Every window is assumed to have a value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct History {
    /// The number of earlier windows that a result depends on.
    pub windows: u64,
    /// The warm-up: the number of windows at the start of a statement's range that get no result.
    pub warm_up: u64,
}

impl History {
    /// Returns the history of a query whose windows are `interval` nanoseconds long. Returns `None` if no
    /// statement over a bounded range is certain to reproduce its results.
    pub fn of(select: &SelectStatement, interval: i64) -> Option<Self> {
        let mut fields = Self { windows: if select.fill.is_carry() { GAP_WINDOWS } else { 0 }, warm_up: 0 };
        for expr in select.fields.iter().map(|field| &field.expr).chain(&select.having) {
            fields = fields.max(Self::of_expr(expr)?);
        }
        // In descending order, a result depends on later windows.
        if fields.windows > 0 && !select.ascending() {
            return None;
        }
        // A `fill()` other than `null` or `none` would overwrite the correct results of the warm-up windows.
        if fields.warm_up > 0 && !matches!(select.fill, Fill::Null | Fill::None) {
            return None;
        }
        let mut subquery_windows = 0;
        for source in &select.sources {
            let Source::Subquery(inner) = source else { continue };
            let inner_interval = inner.group_by_interval().ok()?.unwrap_or(interval);
            // The outer query would aggregate the incomplete results of a warm-up.
            let history = Self::of(inner, inner_interval).filter(|history| history.warm_up == 0)?;
            let span_ns = history.windows.saturating_mul(inner_interval.unsigned_abs());
            subquery_windows = span_ns.div_ceil(interval.unsigned_abs()).max(subquery_windows);
        }
        let windows = fields.windows.saturating_add(subquery_windows);
        (windows <= WINDOWS_MAX).then_some(Self { windows, ..fields })
    }

    fn of_expr(expr: &Expr) -> Option<Self> {
        match expr {
            Expr::Call(call) if Function::named(&call.name).is_some_and(Function::is_counter) => {
                Some(Self { windows: GAP_WINDOWS, warm_up: 0 })
            }
            Expr::Call(call) => {
                let mut inner = Self::default();
                for argument in &call.args {
                    inner = inner.max(Self::of_expr(argument)?);
                }
                let windows = earlier_values(call)?;
                Some(Self {
                    windows: inner.windows.saturating_add(windows),
                    warm_up: inner.warm_up.saturating_add(windows.saturating_sub(1)),
                })
            }
            Expr::Binary(binary) => Some(Self::of_expr(&binary.left)?.max(Self::of_expr(&binary.right)?)),
            Expr::Paren(inner) => Self::of_expr(inner),
            _ => Some(Self::default()),
        }
    }

    fn max(self, other: Self) -> Self {
        Self { windows: self.windows.max(other.windows), warm_up: self.warm_up.max(other.warm_up) }
    }
}

/// Returns the number of windows after its time range to which a statement can write.
pub fn forecast_windows(select: &SelectStatement) -> i64 {
    let mut windows = 0;
    for field in &select.fields {
        field.expr.walk(&mut |expr| {
            if let Expr::Call(call) = expr
                && let Some(Function::HoltWinters | Function::HoltWintersWithFit) =
                    Function::named(&call.name)
                && let Some(Expr::Integer(count)) = call.args.get(1)
            {
                windows = windows.max(*count);
            }
        });
    }
    windows
}

/// Returns whether the continuous query `reader` may read the results of `writer`, but is not recomputed if
/// they are late. The measurements of both must be fully qualified.
pub fn ignores_late_results(reader: &SelectStatement, writer: &SelectStatement) -> bool {
    let Ok(Some(interval)) = reader.group_by_interval() else { return false };
    History::of(reader, interval).is_none()
        && writer.target.iter().any(|it| may_read(reader, &it.measurement))
}

fn may_read(select: &SelectStatement, target: &Measurement) -> bool {
    let is_pattern = |it: &Measurement| !matches!(it.name, MeasurementName::Name(_));
    select.sources.iter().any(|source| match source {
        Source::Subquery(inner) => may_read(inner, target),
        Source::Measurement(it) => {
            (&it.database, &it.retention_policy) == (&target.database, &target.retention_policy)
                && (it.name == target.name || is_pattern(it) || is_pattern(target))
        }
    })
}

/// Returns the number of earlier input values that a function's result depends on, or `None` if the result
/// depends on where the statement's range starts.
fn earlier_values(call: &Call) -> Option<u64> {
    match (Function::named(&call.name).map_or(Memory::Nothing, |it| it.signature().memory), call.args.get(1))
    {
        (Memory::Nothing, _) => Some(0),
        (Memory::Previous, _) => Some(1),
        (Memory::Period, Some(Expr::Integer(size))) => u64::try_from(*size).ok()?.checked_sub(1),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use tidemark_influxql::ast::Statement;
    use tidemark_influxql::parse_statement;

    use super::*;

    /// `expected` holds the number of earlier windows and the warm-up.
    fn check(fields: &str, source: &str, expected: Option<(u64, u64)>) {
        check_with_fill(fields, source, "", expected);
    }

    fn check_with_fill(fields: &str, source: &str, fill: &str, expected: Option<(u64, u64)>) {
        let text = format!("SELECT {fields} FROM {source} GROUP BY time(1m) {fill}");
        let Ok(Statement::Select(select)) = parse_statement(&text) else { panic!("failed to parse {text}") };
        let history = History::of(&select, 60_000_000_000);
        assert_eq!(history.map(|history| (history.windows, history.warm_up)), expected, "{text}");
    }

    #[test]
    fn history_follows_functions_and_subqueries() {
        check("count(distinct(v))", "m", Some((0, 0)));
        check("abs(difference(sum(v))) * 2", "m", Some((1, 0)));
        check("sum(v), moving_average(sum(v), 5)", "m", Some((4, 3)));
        check("difference(moving_average(sum(v), 3))", "m", Some((3, 1)));
        check("sum(d)", "(SELECT difference(sum(v)) AS d FROM m GROUP BY time(10s))", Some((1, 0)));
        check("sum(d)", "(SELECT difference(sum(v)) AS d FROM m GROUP BY time(5m))", Some((5, 0)));
        check("sum(a)", "(SELECT moving_average(v, 3) AS a FROM m)", None);
        check("increase(v)", "m", Some((GAP_WINDOWS, 0)));
        check_with_fill("max(v)", "m", "fill(carry)", Some((GAP_WINDOWS, 0)));
        check("sum(v), cumulative_sum(sum(v))", "m", None);
        check("exponential_moving_average(sum(v), 3)", "m", None);
        check("moving_average(sum(v), 100000000)", "m", None);
    }

    #[test]
    fn fill_that_could_write_warm_up_windows_prevents_recomputation() {
        let fields = "sum(v), moving_average(sum(v), 3)";
        for fill in ["fill(0)", "fill(1.5)", "fill(previous)", "fill(linear)"] {
            check_with_fill(fields, "m", fill, None);
            check_with_fill("difference(sum(v))", "m", fill, Some((1, 0)));
        }
        check_with_fill(fields, "m", "fill(none)", Some((2, 1)));
        check_with_fill(fields, "m", "fill(null)", Some((2, 1)));
    }
}
