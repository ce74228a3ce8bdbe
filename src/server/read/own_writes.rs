//! Lets a statement see the writes that this node acknowledged before the statement began to read.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use tidemark_engine::task::YieldBudget;

use crate::cores::{Cores, Lag, Replica};

/// The approximate cost of merging one record, in nanoseconds.
const RECORD_NS: u64 = 50;

/// The replicas that lack a write that this node has acknowledged.
pub(crate) type Lags = Rc<BTreeMap<Replica, Lag>>;

/// One statement's view of the lagging replicas.
#[derive(Default)]
pub(super) struct OwnWrites {
    /// The HLC timestamp of the first lookup. Later writes are ignored, so that a steady stream of writes
    /// cannot keep the statement waiting.
    until: Cell<Option<u64>>,
    cached: RefCell<Option<Lags>>,
}

impl OwnWrites {
    /// Returns the lagging replicas. Looks them up only once, until [`invalidate`](Self::invalidate).
    pub(super) async fn lags(&self, cores: &Cores) -> Lags {
        if let Some(lags) = &*self.cached.borrow() {
            return Rc::clone(lags);
        }
        let (mut lags, yield_budget) = (BTreeMap::new(), YieldBudget::new());
        for core in cores.lagging().cores_with_records() {
            let until = self.until.get().unwrap_or_else(|| cores.next_version().timestamp);
            self.until.set(Some(until));
            for (replica, lag) in cores.lagging().list(core, until) {
                lags.entry(replica).and_modify(|worst| *worst = lag.max(*worst)).or_insert(lag);
                yield_budget.consume(RECORD_NS).await;
            }
        }
        Rc::clone(self.cached.borrow_mut().insert(Rc::new(lags)))
    }

    pub(super) fn invalidate(&self) {
        self.cached.take();
    }
}
