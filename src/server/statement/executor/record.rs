//! Adds a finished statement to the counters, the statistics, its user's usage and the slow query log.

use std::ops::Deref;
use std::rc::Rc;

use tidemark_influxql::ast::Statement;
use tidemark_query::error::{QueryError, Result};

use super::display::truncated;
use super::{Executor, RequestContext, has_secret};
use crate::auth::caller::{Client, bounded};
use crate::cores::counters;
use crate::read::tracker::AdmissionClass;
use crate::statement::statistics::Execution;

/// Length of the statement prefix by which statistics are grouped.
const STATS_KEY_BYTES_MAX: usize = 1 << 10;

/// Logs a query with its database and its sender.
macro_rules! log_query {
    ($level:ident, $text:expr, $request:expr, $($rest:tt)+) => {{
        let query: &str = $text;
        let sender = $request.client.as_deref().map(Client::to_sender).unwrap_or_default();
        tracing::$level!(
            query,
            database = bounded(&$request.database),
            user = sender.user,
            token = sender.token,
            address = sender.address,
            dashboard = sender.dashboard,
            $($rest)+
        );
    }};
}

/// The result and the cost of a statement.
pub(super) struct Finished<'a> {
    pub result: &'a Result<()>,
    pub elapsed_ns: u64,
    /// Peak memory use.
    pub memory_bytes: u64,
    pub admission: AdmissionClass,
}

impl Executor {
    /// `text` formats the statement on first use.
    pub(super) fn record(
        &self,
        statement: &Statement,
        request: &RequestContext,
        finished: &Finished<'_>,
        text: &impl Deref<Target = Rc<str>>,
    ) {
        let (inner, Finished { result, elapsed_ns, memory_bytes, admission }) = (&*self.0, finished);
        let (elapsed_ns, memory_bytes, counters) = (*elapsed_ns, *memory_bytes, inner.cores.counters());
        counters.record_query_duration(elapsed_ns);
        counters::add(&counters.query_memory_bytes, memory_bytes);
        counters::add(&counters.queries_finished, 1);
        if let Some(client) = &request.client {
            inner.usage.add_query(client.user(), elapsed_ns);
        }
        if *admission != AdmissionClass::Exempt {
            let is_failed = result.is_err();
            let ended_ms = inner.cores.runtime().wall_ns() / 1_000_000;
            let key = truncated(text, STATS_KEY_BYTES_MAX);
            let retention_policy = &request.retention_policy;
            let execution =
                Execution { retention_policy, duration_ns: elapsed_ns, memory_bytes, is_failed, ended_ms };
            let example = || (!has_secret(statement)).then(|| text.to_string());
            inner.statistics.record(&request.database, &key, &execution, example);
        }
        if inner.log_after.is_some_and(|after| elapsed_ns > after.as_nanos() as u64) {
            log_query!(warn, text, request, took_ms = elapsed_ns / 1_000_000, memory_bytes, "slow query");
        }
        match result {
            Err(QueryError::Overloaded) => counters::add(&counters.queries_refused, 1),
            Err(QueryError::Timeout) if inner.log_timeouts => {
                log_query!(warn, text, request, "query timed out")
            }
            Err(QueryError::Killed) if inner.log_kills => log_query!(info, text, request, "query was killed"),
            _ => {}
        }
    }
}
