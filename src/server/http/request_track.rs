//! Per-client request counts for `/debug/requests`, collected only while such a request is running.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use tidemark_runtime::Priority;

use crate::cores::{ClientRequestCount, Cores};

/// The memory for one core's counts, enough for 10,000 addresses. Further clients are not tracked.
const BYTES_MAX: usize = 1 << 20;

/// The memory of an entry, excluding its key.
const ENTRY_BYTES: usize = 80;

/// Each session holds a copy of the counts.
const SESSIONS_MAX: u32 = 4;

/// The request counts of one core.
#[derive(Default)]
pub(crate) struct RequestTracker {
    /// The number of `/debug/requests` calls (tracking sessions) in progress.
    sessions: Cell<u32>,
    /// The numbers of writes and queries of each client, keyed by "user:address" or "address".
    counts: RefCell<BTreeMap<String, (u64, u64)>>,
    bytes: Cell<usize>,
}

impl RequestTracker {
    /// Counts a request if a tracking session is active.
    pub(crate) fn record(&self, client: impl FnOnce() -> String, is_write: bool) {
        if self.sessions.get() == 0 {
            return;
        }
        let mut counts = self.counts.borrow_mut();
        let client = client();
        if !counts.contains_key(&client) {
            if self.bytes.get() >= BYTES_MAX {
                return;
            }
            self.bytes.update(|bytes| bytes + ENTRY_BYTES + client.capacity());
        }
        let count = counts.entry(client).or_default();
        if is_write { count.0 += 1 } else { count.1 += 1 }
    }

    pub(crate) fn has_room_for_session(&self) -> bool {
        self.sessions.get() < SESSIONS_MAX
    }

    /// Begins a session if `begin` is true, and ends one otherwise. Returns the counts so far.
    pub(crate) fn begin_or_end_session(&self, begin: bool) -> Vec<ClientRequestCount> {
        let current = self.counts.borrow();
        let counts = current.iter().map(|(client, (writes, queries))| ClientRequestCount {
            client: client.clone(),
            writes: *writes,
            queries: *queries,
        });
        let counts = counts.collect();
        drop(current);
        let sessions = if begin { self.sessions.get() + 1 } else { self.sessions.get().saturating_sub(1) };
        self.sessions.set(sessions);
        if sessions == 0 {
            self.counts.borrow_mut().clear();
            self.bytes.set(0);
        }
        counts
    }
}

/// A tracking session on all cores. Dropping it ends the session.
pub(crate) struct TrackingSession {
    cores: Cores,
    /// Each core's counts when the session began. They are nonzero if another session was already active.
    baselines: Vec<Vec<ClientRequestCount>>,
    is_ended: bool,
}

impl TrackingSession {
    pub(crate) async fn begin(cores: &Cores) -> Self {
        let mut session = Self { cores: cores.clone(), baselines: Vec::new(), is_ended: false };
        for core in 0..cores.count() {
            session.baselines.push(cores.count_client_requests(core, true).await.unwrap_or_default());
        }
        session
    }

    /// Ends the session and returns each client's numbers of writes and queries since it began.
    pub(crate) async fn end(mut self) -> BTreeMap<String, (u64, u64)> {
        let mut totals = BTreeMap::<String, (u64, u64)>::new();
        self.is_ended = true;
        for (core, before) in self.baselines.iter().enumerate() {
            for count in self.cores.count_client_requests(core, false).await.unwrap_or_default() {
                let baseline = before.binary_search_by(|baseline| baseline.client.cmp(&count.client));
                let (writes, queries) = baseline.map_or((0, 0), |at| (before[at].writes, before[at].queries));
                let sum = totals.entry(count.client).or_default();
                sum.0 += count.writes - writes;
                sum.1 += count.queries - queries;
            }
        }
        totals.retain(|_, count| *count != (0, 0));
        totals
    }
}

impl Drop for TrackingSession {
    fn drop(&mut self) {
        if self.is_ended {
            return;
        }
        let (cores, started_cores) = (self.cores.clone(), self.baselines.len());
        self.cores.runtime().spawn(Priority::Control, async move {
            for core in 0..started_cores {
                let _ = cores.count_client_requests(core, false).await;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_only_during_a_session() {
        let tracker = RequestTracker::default();
        tracker.record(|| "a".into(), true);
        assert_eq!(tracker.begin_or_end_session(true), vec![]);
        tracker.record(|| "a".into(), true);
        tracker.record(|| "a".into(), false);
        tracker.begin_or_end_session(true);
        tracker.record(|| "b".into(), false);
        let counts = tracker.begin_or_end_session(false);
        assert_eq!(counts[0], ClientRequestCount { client: "a".into(), writes: 1, queries: 1 });
        assert_eq!(tracker.begin_or_end_session(false).len(), 2);
        assert_eq!(tracker.begin_or_end_session(true), vec![]);
    }
}
