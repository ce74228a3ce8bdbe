//! Notices a disk that neither completes nor fails a write to the WAL.

use std::cell::Cell;

/// The default write timeout, after which clients have given up.
const COMMIT_MAX_NS: u64 = 10_000_000_000;

/// The group commit that was pending at the last health check, and when a check first saw it. The health
/// monitor checks every few seconds.
#[derive(Default)]
pub(super) struct StallWatch(Cell<Option<(u64, u64)>>);

impl StallWatch {
    pub(super) fn is_stalled(&self, pending_commit: Option<u64>, now_ns: u64) -> bool {
        let known = self.0.get().filter(|(commit, _)| Some(*commit) == pending_commit);
        self.0.set(known.or(pending_commit.map(|commit| (commit, now_ns))));
        known.is_some_and(|(_, since_ns)| now_ns >= since_ns + COMMIT_MAX_NS)
    }
}
