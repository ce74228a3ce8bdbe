//! Tracks the queries running on a core, for listing, killing and limiting concurrency.
//!
//! Each core has its own tracker. Query IDs are unique on the node without coordination, because core `c` of
//! `n` assigns `c + 1`, `c + 1 + n`, and so on.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use tidemark_query::context::{CancelReason, QueryContext};
use tidemark_query::error::{QueryError, Result};
use tidemark_runtime::SharedAtomics;

use crate::auth::caller::Client;
use crate::cores::{KillOutcome, QueryInfo};

/// The number of queries that administrators may run beyond the concurrency limit.
const ADMIN_RESERVED_SLOTS: u64 = 1;

/// The running queries of one core; cheap to clone.
#[derive(Clone)]
pub struct Tracker(Rc<Inner>);

struct Inner {
    running_queries: RefCell<BTreeMap<u64, RunningQuery>>,
    next_id: Cell<u64>,
    id_step: u64,
    core: usize,
    /// Queries running on each core of the node.
    counts: SharedAtomics,
    /// The node-wide concurrency limit, or 0 for unlimited.
    queries_max: u64,
}

/// Determines how the concurrency limit applies to a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AdmissionClass {
    Normal,
    /// May exceed the limit by `ADMIN_RESERVED_SLOTS` queries.
    Administrator,
    /// Never rejected and not counted. Statements that inspect the server or kill a query are exempt so that
    /// an overloaded server can be diagnosed.
    Exempt,
}

struct RunningQuery {
    /// `None` until the query first yields.
    text: Option<Rc<str>>,
    database: String,
    client: Option<Arc<Client>>,
    started_ns: u64,
    context: QueryContext,
}

/// A guard that unregisters a running query when dropped.
pub(crate) struct QueryGuard {
    inner: Rc<Inner>,
    id: u64,
    /// Whether the query counts toward the concurrency limit.
    is_counted: bool,
}

impl Drop for QueryGuard {
    fn drop(&mut self) {
        self.inner.running_queries.borrow_mut().remove(&self.id);
        if self.is_counted {
            self.inner.counts.add(self.inner.core, -1);
        }
    }
}

impl QueryGuard {
    /// Sets the text that SHOW QUERIES displays. This can be deferred until the query first yields, because
    /// it cannot be listed earlier.
    pub(crate) fn set_text(&self, text: Rc<str>) {
        if let Some(query) = self.inner.running_queries.borrow_mut().get_mut(&self.id) {
            query.text = Some(text);
        }
    }
}

impl Tracker {
    /// Creates the tracker for `core`. `counts` and `queries_max` are node-wide.
    pub(crate) fn new(core: usize, counts: SharedAtomics, queries_max: u64) -> Self {
        Self(Rc::new(Inner {
            running_queries: RefCell::default(),
            next_id: Cell::new(core as u64 + 1),
            id_step: counts.len() as u64,
            core,
            counts,
            queries_max,
        }))
    }

    /// Registers a query. Fails if the concurrency limit is reached.
    pub(crate) fn begin(
        &self,
        database: &str,
        client: Option<Arc<Client>>,
        context: QueryContext,
        now_ns: u64,
        class: AdmissionClass,
    ) -> Result<QueryGuard> {
        let inner = &self.0;
        let running = inner.counts.sum();
        let slots = match class {
            AdmissionClass::Normal => inner.queries_max,
            AdmissionClass::Administrator => inner.queries_max + ADMIN_RESERVED_SLOTS,
            AdmissionClass::Exempt => u64::MAX,
        };
        if inner.queries_max > 0 && running >= slots {
            let text = format!("max-concurrent-queries limit exceeded({running}, {})", inner.queries_max);
            return Err(QueryError::statement(text));
        }
        let id = inner.next_id.get();
        inner.next_id.set(id + inner.id_step);
        let query =
            RunningQuery { text: None, database: database.to_owned(), client, started_ns: now_ns, context };
        inner.running_queries.borrow_mut().insert(id, query);
        let is_counted = class != AdmissionClass::Exempt;
        if is_counted {
            inner.counts.add(inner.core, 1);
        }
        Ok(QueryGuard { inner: Rc::clone(inner), id, is_counted })
    }

    pub fn list(&self, now_ns: u64) -> Vec<QueryInfo> {
        let running = self.0.running_queries.borrow();
        let info = |(id, query): (&u64, &RunningQuery)| QueryInfo {
            id: *id,
            text: query.text.as_deref().unwrap_or_default().to_owned(),
            database: query.database.clone(),
            duration_ns: now_ns.saturating_sub(query.started_ns),
            is_killed: query.context.is_canceled(),
            memory_bytes: query.context.peak_bytes(),
            sender: query.client.as_deref().map(Client::to_sender).unwrap_or_default(),
        };
        running.iter().map(info).collect()
    }

    /// Cancels a query. It stops at its next cancellation check.
    pub fn kill(&self, id: u64) -> KillOutcome {
        match self.0.running_queries.borrow().get(&id) {
            None => KillOutcome::Unknown,
            Some(query) if query.context.is_canceled() => KillOutcome::AlreadyKilled,
            Some(query) => {
                query.context.cancel(CancelReason::Killed);
                KillOutcome::Killed
            }
        }
    }

    /// Cancels all queries for shutdown.
    pub(crate) fn cancel_all(&self) {
        for query in self.0.running_queries.borrow().values() {
            query.context.cancel(CancelReason::Shutdown);
        }
    }
}

#[cfg(test)]
mod tests {
    use tidemark_query::context::Limits;

    use super::*;

    #[test]
    fn query_is_listed_killed_once_and_removed_on_drop() {
        let tracker = Tracker::new(1, SharedAtomics::new(3), 0);
        let context = QueryContext::new(Limits::default());
        let first = tracker.begin("db", None, context.clone(), 10, AdmissionClass::Normal).unwrap();
        first.set_text("SELECT 1".into());
        let other = QueryContext::new(Limits::default());
        let second = tracker.begin("db", None, other, 20, AdmissionClass::Normal).unwrap();
        assert_eq!((first.id, second.id), (2, 5));
        let listed = &tracker.list(15)[0];
        assert_eq!((listed.text.as_str(), listed.duration_ns), ("SELECT 1", 5));
        assert_eq!(tracker.kill(2), KillOutcome::Killed);
        assert!(context.is_canceled());
        assert_eq!(tracker.kill(2), KillOutcome::AlreadyKilled);
        assert_eq!(tracker.kill(3), KillOutcome::Unknown);
        drop(first);
        assert_eq!(tracker.list(30).len(), 1);
    }

    #[test]
    fn admin_and_exempt_queries_may_exceed_the_limit() {
        let counts = SharedAtomics::new(2);
        let trackers = [Tracker::new(0, counts.clone(), 2), Tracker::new(1, counts, 2)];
        let begin = |core: usize, class| {
            trackers[core].begin("", None, QueryContext::new(Limits::default()), 0, class)
        };
        let admitted = [begin(0, AdmissionClass::Normal).unwrap(), begin(1, AdmissionClass::Normal).unwrap()];
        let limit_error = "max-concurrent-queries limit exceeded(2, 2)";
        assert!(begin(1, AdmissionClass::Normal).is_err_and(|error| error.to_string() == limit_error));
        let administrator = begin(1, AdmissionClass::Administrator).unwrap();
        assert!(begin(0, AdmissionClass::Administrator).is_err());
        let exempt = [begin(0, AdmissionClass::Exempt).unwrap(), begin(1, AdmissionClass::Exempt).unwrap()];
        drop((admitted, administrator));
        let last = begin(0, AdmissionClass::Normal);
        assert!(last.is_ok());
        drop(exempt);
        assert!(begin(1, AdmissionClass::Normal).is_ok() && last.is_ok());
    }
}
