//! Counts the acknowledgments of each batch until its consistency level is met or becomes impossible.

use std::cell::RefCell;
use std::collections::BTreeMap;

use tidemark_engine::model::NodeId;
use tidemark_engine::task::notify::Signal;
use tidemark_meta::Data;

use crate::write::{Consistency, Routed, WriteError};

/// The in-flight batches of a write and their acknowledgments.
pub struct Round {
    pub batches: Vec<Routed>,
    pub consistency: Consistency,
    progress: RefCell<Vec<Progress>>,
    /// Raised on every response.
    pub changed: Signal,
}

/// The state of one batch. Only owners that count toward the consistency level are included.
struct Progress {
    wanted: usize,
    taken: usize,
    open: usize,
    /// Owners that may accept the batch, now or on a retry.
    able: usize,
    /// The first error from an eligible owner, or the size error that left too few owners eligible.
    refusal: Option<WriteError>,
    /// The shard was dropped, so any acknowledgment came from an owner with stale metadata.
    is_dropped: bool,
}

impl Progress {
    fn is_met(&self) -> bool {
        !self.is_dropped && self.taken >= self.wanted
    }

    fn is_lost(&self) -> bool {
        self.is_dropped || self.taken + self.open < self.wanted
    }

    fn error(&self) -> WriteError {
        match &self.refusal {
            _ if self.is_dropped => WriteError::shard_dropped(),
            Some(error @ WriteError::TooLarge(_)) => error.clone(),
            // Some owners have stored the batch, or still may.
            _ if self.taken + self.open > 0 => WriteError::too_few_replicas(),
            Some(WriteError::Unreached(reason)) => WriteError::Unreached(format!("write failed: {reason}")),
            // Return a local error unchanged, as a single node would.
            Some(refusal) => refusal.clone(),
            None => WriteError::Unreached("write failed".to_owned()),
        }
    }
}

impl Round {
    pub fn new(batches: Vec<Routed>, consistency: Consistency) -> Self {
        let progress = batches.iter().map(|routed| {
            let open = routed.shard().serving().count();
            let wanted = consistency.required(open);
            Progress { wanted, taken: 0, open, able: open, refusal: None, is_dropped: false }
        });
        let progress = RefCell::new(progress.collect());
        Self { batches, consistency, progress, changed: Signal::new() }
    }

    /// Returns the indexes of the batches for each owner.
    pub fn by_node(&self) -> BTreeMap<NodeId, Vec<usize>> {
        let mut by_node: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for (at, routed) in self.batches.iter().enumerate() {
            for owner in &routed.shard().owners {
                by_node.entry(owner.node).or_default().push(at);
            }
        }
        by_node
    }

    pub fn taken(&self, at: usize, node: NodeId) {
        self.note(at, node, |progress| progress.taken += 1);
    }

    pub fn refused(&self, at: usize, node: NodeId, error: WriteError) {
        self.note(at, node, |progress| {
            if !matches!(error, WriteError::TooLarge(_)) {
                progress.refusal.get_or_insert(error);
                return;
            }
            progress.able -= 1;
            if progress.able < progress.wanted {
                progress.refusal = Some(error);
            }
        });
    }

    pub fn dropped(&self, at: usize) {
        self.progress.borrow_mut()[at].is_dropped = true;
        self.changed.raise();
    }

    /// Fails the batches whose shards are no longer in `metadata`.
    pub fn follow(&self, catalogue: &Data) {
        let gone = self.batches.iter().enumerate().filter(|(_, routed)| routed.is_dropped_in(catalogue));
        gone.for_each(|(at, _)| self.dropped(at));
    }

    fn note(&self, at: usize, node: NodeId, answer: impl FnOnce(&mut Progress)) {
        if self.batches[at].shard().serving().any(|serving| serving == node) {
            let mut progress = self.progress.borrow_mut();
            progress[at].open -= 1;
            answer(&mut progress[at]);
        }
        self.changed.raise();
    }

    pub fn is_decided(&self) -> bool {
        let progress = self.progress.borrow();
        let waits_for_all = self.consistency == Consistency::Reachable;
        let is_done = |batch: &Progress| batch.is_met() && !(waits_for_all && batch.open > 0);
        progress.iter().all(is_done) || progress.iter().any(Progress::is_lost)
    }

    /// Returns an error for each batch that has not met the level. If one batch has failed, those still in
    /// flight get its error instead of a timeout.
    pub fn errors(&self) -> Vec<Option<WriteError>> {
        let progress = self.progress.borrow();
        let lost = progress.iter().find(|progress| progress.is_lost()).map(Progress::error);
        let error = |progress: &Progress| match progress {
            met if met.is_met() => None,
            lost if lost.is_lost() => Some(lost.error()),
            _ => Some(lost.clone().unwrap_or(WriteError::Timeout)),
        };
        progress.iter().map(error).collect()
    }
}
