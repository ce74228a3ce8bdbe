//! Tracks a replicated shard's coverage in memory. A shard on a node without peers tracks nothing.
//!
//! Coverage follows the rows: a batch's span is in the hot generation's set, moves to the sealed one with it,
//! and enters the manifest when the snapshot does. Replaying the WAL restores the first two sets. Rows and
//! their spans are therefore lost together, whichever file is lost.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use hashbrown::HashMap;

use crate::compact::manifest::Manifest;
use crate::data::coverage::{Coverage, Span};
use crate::data::replica_state::{ReplicaState, SavedCoverage, WatermarkAdvance};
use crate::data::{Batch, ShardId};

/// Numbers the changes to a store's replicas, so that a peer can ask for those that it has not seen. Only the
/// last change of each shard is kept.
pub(crate) struct ChangeLog {
    /// The ID of the local node.
    node: u64,
    last: Cell<u64>,
    shards: RefCell<BTreeMap<u64, ShardId>>,
    numbers: RefCell<HashMap<ShardId, u64>>,
    /// The highest end of a span that a replica has on disk, with its shard.
    newest: Cell<Option<(u64, ShardId)>>,
}

impl ChangeLog {
    pub(crate) fn new(node: u64) -> Self {
        let (last, shards, numbers, newest) = Default::default();
        Self { node, last, shards, numbers, newest }
    }

    pub(crate) fn newest(&self) -> Option<(u64, ShardId)> {
        self.newest.get()
    }

    /// Recomputes [`newest`](Self::newest) from the replicas that remain, after its shard was removed.
    pub(crate) fn reset_newest(&self, newest: Option<(u64, ShardId)>) {
        self.newest.set(newest);
    }

    fn raise_newest(&self, end: u64, shard: ShardId) {
        self.newest.set(self.newest().max(Some((end, shard))));
    }

    pub(crate) fn record(&self, shard: ShardId) {
        self.last.set(self.last.get() + 1);
        let mut shards = self.shards.borrow_mut();
        if let Some(previous) = self.numbers.borrow_mut().insert(shard, self.last.get()) {
            shards.remove(&previous);
        }
        shards.insert(self.last.get(), shard);
    }

    /// Forgets a shard that no node has any more.
    pub(crate) fn forget(&self, shard: ShardId) {
        if let Some(number) = self.numbers.borrow_mut().remove(&shard) {
            self.shards.borrow_mut().remove(&number);
        }
    }

    /// Returns the first change after `number`.
    pub(crate) fn next_after(&self, number: u64) -> Option<(u64, ShardId)> {
        let shards = self.shards.borrow();
        shards.range(number.saturating_add(1)..).next().map(|(number, shard)| (*number, *shard))
    }
}

/// The replication state of one shard.
pub(crate) struct Replica {
    shard: ShardId,
    log: Rc<ChangeLog>,
    /// Its coverage is the union of `saved`, `sealed` and `hot`.
    state: ReplicaState,
    saved: SavedCoverage,
    sealed: Coverage,
    hot: Coverage,
    /// See [`SavedCoverage::required`].
    required: Coverage,
    /// Batches below it are refused, because a rebuild is about to raise the watermark to it.
    rebuild_fence: u64,
}

impl Replica {
    pub(crate) fn new(shard: ShardId, log: Rc<ChangeLog>) -> Self {
        let (state, saved, sealed, hot, required) = Default::default();
        Self { shard, log, state, saved, sealed, hot, required, rebuild_fence: 0 }
    }

    pub(crate) fn state(&self) -> &ReplicaState {
        &self.state
    }

    /// Returns the lowest HLC timestamp of a new batch that the replica accepts.
    pub(crate) fn fence(&self) -> u64 {
        self.state.watermark.max(self.rebuild_fence)
    }

    pub(crate) fn raise_rebuild_fence(&mut self, fence: u64) {
        self.rebuild_fence = self.rebuild_fence.max(fence);
    }

    /// Returns the span that storing `batch` adds to the coverage.
    pub(crate) fn span_of(&self, batch: &Batch) -> Span {
        batch.span().unwrap_or_else(|| Span::untracked(self.log.node, batch.version().timestamp))
    }

    /// Records a batch or a delete that is in the WAL and has been applied.
    pub(crate) fn add(&mut self, span: Span) {
        self.hot.add(span);
        self.state.coverage.add(span);
        self.log.raise_newest(span.end, self.shard);
        self.log.record(self.shard);
    }

    /// Records that the cache has rows that were written while the node had no peers.
    pub(crate) fn add_standalone_rows(&mut self) {
        self.saved.imports.add_untracked();
        self.state.imports.add_untracked();
        self.log.record(self.shard);
    }

    pub(crate) fn seal(&mut self) {
        self.sealed = std::mem::take(&mut self.hot);
    }

    /// Does nothing during a repair, which relies on the watermark that it began with.
    pub(crate) fn advance(&mut self, WatermarkAdvance { watermark, required, base }: WatermarkAdvance) {
        if self.state.is_repairing {
            return;
        }
        if watermark > self.state.watermark {
            self.state.watermark = watermark;
            self.required.add_all(&required);
        }
        self.state.base = self.state.base.max(base.min(self.state.saved_watermark));
        self.drop_spans_below_base();
        self.log.record(self.shard);
    }

    pub(crate) fn set_repairing(&mut self, is_repairing: bool) {
        self.state.is_repairing = is_repairing;
        self.log.record(self.shard);
    }

    pub(crate) fn set_corrupt(&mut self, is_corrupt: bool) {
        self.state.is_corrupt = is_corrupt;
        self.log.record(self.shard);
    }

    /// Brings the coverage in `manifest` up to date, and returns it for further changes. Set
    /// `has_sealed_rows` if the manifest's files hold the sealed generation.
    pub(crate) fn save_to<'m>(
        &self,
        manifest: &'m mut Manifest,
        has_sealed_rows: bool,
    ) -> &'m mut SavedCoverage {
        let saved = manifest.coverage.get_or_insert_with(|| self.saved.clone());
        if has_sealed_rows {
            saved.coverage.add_all(&self.sealed);
        }
        saved.imports.add_all(&self.saved.imports);
        saved.base = saved.base.max(self.state.base);
        saved.coverage.remove_below(saved.base);
        saved.required.add_all(&self.required);
        saved.required = saved.required.intersection(&saved.coverage);
        saved
    }

    /// Adopts a manifest that is on disk. Set `has_sealed_rows` if its files hold the sealed generation.
    pub(crate) fn load(&mut self, manifest: &Manifest, has_sealed_rows: bool) {
        self.saved = manifest.coverage.clone().unwrap_or_else(|| self.untracked_coverage(manifest));
        if has_sealed_rows {
            self.sealed = Coverage::default();
        }
        let state = &mut self.state;
        state.coverage = self.saved.coverage.clone();
        state.coverage.add_all(&self.sealed);
        state.coverage.add_all(&self.hot);
        state.imports = self.saved.imports.clone();
        state.saved_watermark = manifest.watermark.timestamp;
        state.watermark = state.watermark.max(state.saved_watermark);
        state.base = state.base.max(self.saved.base);
        self.required.add_all(&self.saved.required);
        self.required = self.required.intersection(&state.coverage);
        self.log.raise_newest(state.stored_until(), self.shard);
        self.drop_spans_below_base();
        self.log.record(self.shard);
    }

    fn drop_spans_below_base(&mut self) {
        self.state.coverage.remove_below(self.state.base);
        self.required.remove_below(self.state.base);
    }

    /// Returns the coverage of a manifest that was written without any.
    fn untracked_coverage(&self, manifest: &Manifest) -> SavedCoverage {
        let newest =
            manifest.files.iter().filter_map(|file| file.versions).map(|(_, max)| max.timestamp).max();
        let mut imports = self.saved.imports.clone();
        if !manifest.files.is_empty() {
            imports.add_untracked();
        }
        SavedCoverage {
            coverage: newest.map(|newest| Span::untracked(self.log.node, newest)).into_iter().collect(),
            imports,
            ..SavedCoverage::default()
        }
    }
}
