//! Checks a continuous query when it is created, by binding it without a schema.

use futures_lite::future::block_on;
use tidemark_influxql::ast::SelectStatement;

use super::select::bind;
use crate::compile::compile;
use crate::compile::walk::statement_calls_any;
use crate::context::{Limits, QueryContext};
use crate::error::{Result, bail};
use crate::functions::table::Function;

/// Fails if `CREATE CONTINUOUS QUERY` must reject a statement. Returns a warning if it cannot run but has
/// only InfluxDB's syntax, because InfluxDB accepts such continuous queries.
pub fn check_continuous_query(statement: &SelectStatement, now: i64) -> Result<Option<String>> {
    // The results would depend on how many windows one run happens to compute.
    if statement.limits_by_value() {
        bail!(
            "a continuous query cannot combine a limit or offset with HAVING or ORDER BY a column or tag; \
             use top() or bottom() over a subquery"
        );
    }
    let is_new_syntax =
        statement.has_extended_clauses() || statement_calls_any(statement, |it| it == Function::Case);
    if !is_new_syntax && !statement_calls_any(statement, Function::is_extension) {
        return Ok(None);
    }
    // Without a schema, the binder waits for nothing.
    let context = QueryContext::new(Limits::default());
    match compile(statement, now).and_then(|select| block_on(bind(None, &select, &context, false))) {
        Ok(_) => Ok(None),
        Err(error) if is_new_syntax => Err(error),
        Err(error) => Ok(Some(format!("this query cannot run: {error}"))),
    }
}
