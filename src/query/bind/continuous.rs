//! Checks a continuous query when it is created.

use futures_lite::future::block_on;
use tidemark_influxql::ast::{BinaryOp, Expr, SelectStatement};
use tidemark_influxql::duration::DAY;

use super::select::bind;
use crate::compile::Syntax;
use crate::compile::walk::{find_map, has_period, statement_calls_any, statement_has};
use crate::context::{Limits, QueryContext};
use crate::error::{Result, bail};
use crate::functions::table::Function;
use crate::source::DataSource;

/// Fails if `CREATE CONTINUOUS QUERY` must reject a statement. Returns a warning if it cannot run but has
/// only InfluxDB's syntax, because InfluxDB accepts such continuous queries.
pub fn check_continuous_query(statement: &SelectStatement, now: i64) -> Result<Option<String>> {
    // The results would depend on how many windows one run happens to compute.
    if statement.limits_by_value() {
        bail!(
            "a continuous query cannot combine a limit or offset with HAVING or ORDER BY a column or tag, \
             or with SORDER BY; use top() or bottom() over a subquery"
        );
    }
    // Their input may have expired, and one late point would change the results of a whole period.
    if statement_has(statement, &has_period) {
        bail!(
            "a continuous query cannot use shift() or a period of cumulative_sum(); store the aggregate, and \
             apply them when you query it"
        );
    }
    if statement_calls_any(statement, |it| it == Function::Lag) {
        bail!(
            "a continuous query cannot use lag(), because each run has its own first row; apply it when you \
             query the results"
        );
    }
    let is_new_syntax = has_new_syntax(statement);
    if Syntax::of(statement) == Syntax::InfluxQl {
        return Ok(None);
    }
    // Without a schema, the binder waits for nothing.
    let context = QueryContext::new(Limits::default());
    match block_on(bind(None, statement, now, &context, false)) {
        Ok(_) => Ok(None),
        Err(error) if is_new_syntax => Err(error),
        Err(error) => Ok(Some(format!("this query cannot run: {error}"))),
    }
}

/// Fails if a statement that InfluxDB cannot parse has a type error on the last day's data. Its runs would
/// only log that, or miss it, because the stored text has `OR` in place of `IN`.
pub async fn check_stored_types(
    source: &impl DataSource,
    statement: &SelectStatement,
    now: i64,
    limits: Limits,
) -> Result<()> {
    if !has_list(statement) && !has_new_syntax(statement) {
        return Ok(());
    }
    let recent = Expr::binary(BinaryOp::Greater, Expr::var("time"), Expr::Time(now.saturating_sub(DAY)));
    let terms = statement.condition.as_deref().cloned().into_iter().chain([recent]);
    let condition = Expr::chain(BinaryOp::And, terms.collect()).map(Into::into);
    let statement = SelectStatement { condition, ..statement.clone() };
    // An unavailable shard is no reason to refuse the query.
    let bound = bind(Some(source), &statement, now, &QueryContext::new(limits), false).await;
    bound.ok().and_then(|it| it.type_error).map_or(Ok(()), Err)
}

fn has_list(statement: &SelectStatement) -> bool {
    let is_item = |expr: &Expr| matches!(expr, Expr::Binary(it) if it.is_list_item()).then_some(());
    statement.condition.iter().any(|it| find_map(it, is_item).is_some())
        || statement.subqueries().any(has_list)
}

fn has_new_syntax(statement: &SelectStatement) -> bool {
    statement.has_extended_clauses()
        || Syntax::of(statement) == Syntax::Level6
        || statement_calls_any(statement, |it| {
            matches!(it, Function::Case | Function::Cast | Function::IsNull)
        })
}
