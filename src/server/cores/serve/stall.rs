//! Notices writes that neither complete nor fail.

use std::cell::Cell;

use tidemark_engine::disk::Disk;
use tidemark_engine::store::Store;
use tidemark_engine::{Error, Result};

/// The default write timeout, after which clients have given up.
const COMMIT_MAX_NS: u64 = 10_000_000_000;

/// Longer, because a snapshot may first have to wait for a delete, which all replicas apply at once.
const SNAPSHOT_PAUSE_MAX_NS: u64 = 3 * COMMIT_MAX_NS;

/// The health monitor checks every few seconds.
#[derive(Default)]
pub(super) struct StallWatch {
    commit: Unchanged,
    snapshot: Unchanged,
}

impl StallWatch {
    /// Like [`Store::check_writable`], but also fails with `Error::Cancelled` if a write to the WAL hangs,
    /// and with `Error::Full` if writes wait for a snapshot that does not advance.
    pub(super) async fn check_writable<D: Disk>(&self, store: &Store<D>, now_ns: u64) -> Result<()> {
        let paused_ns = self.snapshot.age_ns(store.back_pressure(), now_ns);
        if self.commit.age_ns(store.pending_commit(), now_ns) >= COMMIT_MAX_NS {
            return Err(Error::Cancelled);
        }
        store.check_writable().await?;
        match paused_ns >= SNAPSHOT_PAUSE_MAX_NS {
            true => Err(Error::Full { what: "a memory pool or the WAL".into() }),
            false => Ok(()),
        }
    }
}

/// A value, and when a check first saw it.
#[derive(Default)]
struct Unchanged(Cell<Option<(u64, u64)>>);

impl Unchanged {
    /// Returns for how long all checks have seen `value`, or 0 for `None`.
    fn age_ns(&self, value: Option<u64>, now_ns: u64) -> u64 {
        let known = self.0.get().filter(|(seen, _)| Some(*seen) == value);
        self.0.set(known.or(value.map(|value| (value, now_ns))));
        known.map_or(0, |(_, since_ns)| now_ns.saturating_sub(since_ns))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_or_relief_restarts_the_clock() {
        let watch = Unchanged::default();
        let checks = [(Some(1), 0), (Some(1), 5), (Some(2), 6), (Some(2), 9), (None, 10), (Some(2), 20)];
        assert_eq!(checks.map(|(value, now_ns)| watch.age_ns(value, now_ns)), [0, 5, 0, 3, 0, 0]);
    }
}
