//! Tracks whether hints are arriving at this node, so that its replicas wait for them instead of fetching the
//! same writes as files. A hint is a `Write` without a deadline.

use tidemark_runtime::SharedSlots;

/// Shared by all cores.
#[derive(Clone)]
pub struct HintArrivals(SharedSlots<State>);

#[derive(Default)]
struct State {
    last_ns: Option<u64>,
    /// Whether a request has arrived since one was last stored. Hints that are rejected and sent again must
    /// not postpone a repair.
    is_in_doubt: bool,
}

impl Default for HintArrivals {
    fn default() -> Self {
        Self(SharedSlots::new(1))
    }
}

impl HintArrivals {
    /// Records that a part of a request has arrived.
    pub(super) fn record_receiving(&self, now_ns: u64) {
        self.0.with(0, |state| {
            if !state.is_in_doubt {
                state.last_ns = Some(now_ns);
            }
        });
    }

    /// Records that a whole request has arrived.
    pub(super) fn record_received(&self) {
        self.0.with(0, |state| state.is_in_doubt = true);
    }

    pub(super) fn record_stored(&self, now_ns: u64) {
        self.0.with(0, |state| *state = State { last_ns: Some(now_ns), is_in_doubt: false });
    }

    pub(super) fn last_ns(&self) -> Option<u64> {
        self.0.with(0, |state| state.last_ns)
    }
}
