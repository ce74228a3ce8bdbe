//! Lets a statement see the writes that this node acknowledged before the statement began to read.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use tidemark_engine::Result;

use crate::cores::{Cores, Lag, Replica};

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
    /// Returns the lagging replicas. Asks the cores only once, until [`invalidate`](Self::invalidate).
    pub(super) async fn lags(&self, cores: &Cores) -> Result<Lags> {
        if let Some(lags) = &*self.cached.borrow() {
            return Ok(Rc::clone(lags));
        }
        let mut lags = BTreeMap::new();
        if cores.lagging().cores_with_records().next().is_some() {
            let until = self.until.get().unwrap_or_else(|| cores.next_version().0);
            self.until.set(Some(until));
            for (replica, lag) in Box::pin(cores.lagging_replicas(until)).await? {
                lags.entry(replica).and_modify(|worst| *worst = lag.max(*worst)).or_insert(lag);
            }
        }
        Ok(Rc::clone(self.cached.borrow_mut().insert(Rc::new(lags))))
    }

    pub(super) fn invalidate(&self) {
        self.cached.take();
    }
}
