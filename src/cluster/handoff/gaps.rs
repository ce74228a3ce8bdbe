//! Gap repair: a node whose hints were dropped fetches the missing writes from the shard's other replicas.
//!
//! 1. Before hints are dropped, a gap is recorded: the node, the shard, and the range of write timestamps.
//!    These come from the hybrid logical clock (HLC) and order the versions of a row.
//! 2. The gap is reported to that node as soon as it is reachable ([`RpcMethod::ReportGaps`]), and the node
//!    persists it.
//! 3. The node fetches all writes in that range from every other owner ([`fetch_missing_writes`]). Higher
//!    versions win, so fetching too much or twice is harmless. Meanwhile, all nodes retain row versions from
//!    the start of the gap.
//! 4. The other owner may itself still be waiting for hints. In that case the node fetches again once that
//!    owner reports that it has received them.
//!
//! If the local disk accepts neither the hint nor the gap, another node records the gap.
//!
//! Each core has a single-record journal in `hints/gaps/<number>/`. After a restart with fewer cores, another
//! core takes it over. A gap costs a few dozen bytes per shard and node, however many hints were dropped.
//! If the record is corrupt, any node may be missing any write, so every replica gets a gap over all time.
//!
//! [`fetch_missing_writes`]: crate::cluster::repair::shard_copy::fetch_newer

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use tidemark_engine::disk::Disk;
use tidemark_engine::journal::{Journal, JournalOptions, ReplayReport, remove_journal};
use tidemark_engine::model::binary::{self, BinaryCodec, Malformed};
use tidemark_engine::model::{NodeId, ShardId, ShardRef};
use tidemark_engine::task::notify::{LocalMutex, Signal};
use tidemark_engine::{Error, Result};
use tidemark_meta::{ClusterMeta, ShardInfo};

use super::HintQueues;
use super::queue::DIR;
use crate::cluster::replication::gap::{EXHAUSTED, Gap, LocalGap, OPEN_ENDED};
use crate::cluster::{NodeState, RpcMethod};
use crate::cores::GapTimestamps;

/// Interval between repair rounds while any gap exists.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long this node's status still includes a gap after the affected node has acknowledged it. The delay is
/// needed because peers may have last polled that node before it knew about the gap.
const REPORTED_GRACE_NS: u64 = 2_500_000_000;

/// Delay before a failed fetch is retried.
const RETRY_DELAY_NS: u64 = 1_000_000_000;

/// A gap for writes that could not be hinted ends this far in the future, so that one record also covers the
/// writes that follow in that period.
const GAP_LEAD_NS: u64 = 1_000_000_000;

#[derive(Debug, Default)]
struct GapSet {
    /// Gaps that have not been reported to the affected node yet.
    unreported: BTreeMap<(NodeId, ShardId), Gap>,
    /// Gaps in this node's own replicas, with the progress of their repair.
    local: BTreeMap<ShardId, LocalGap>,
}

impl GapSet {
    fn add(&mut self, node: NodeId, gap: Gap) {
        let existing = self.unreported.entry((node, gap.shard)).or_insert(gap);
        *existing = existing.merge(gap);
    }

    /// Adds a gap over all time for every replica that has another replica to fetch from. Repair narrows the
    /// range: it skips the writes that the replica's files are known to hold, and ends at the current time.
    fn add_all_replicas(&mut self, meta: &ClusterMeta) {
        for (group, shard) in meta.live_shards().filter(|(_, shard)| shard.owners.len() > 1) {
            let gap = Gap { shard: shard.id, group: group.id, since: 0, until: OPEN_ENDED };
            shard.owners.iter().for_each(|owner| self.add(owner.node, gap));
        }
    }

    /// Adds a gap in a local replica. Repair of that shard starts over, because the range may have grown.
    fn add_local(&mut self, gap: Gap) {
        let existing = self.local.entry(gap.shard).or_insert(LocalGap { gap, progress: Vec::new() });
        *existing = LocalGap { gap: existing.gap.merge(gap), progress: Vec::new() };
    }
}

impl BinaryCodec for GapSet {
    fn put(&self, out: &mut Vec<u8>) {
        self.unreported.iter().map(|((node, _), gap)| (*node, *gap)).collect::<Vec<_>>().put(out);
        self.local.values().cloned().collect::<Vec<_>>().put(out);
    }

    fn take(bytes: &mut &[u8]) -> std::result::Result<Self, Malformed> {
        let (unreported, local): (Vec<(NodeId, Gap)>, Vec<LocalGap>) = BinaryCodec::take(bytes)?;
        Ok(Self {
            unreported: unreported.into_iter().map(|(node, gap)| ((node, gap.shard), gap)).collect(),
            local: local.into_iter().map(|local| (local.gap.shard, local)).collect(),
        })
    }
}

/// The gaps that one core has recorded.
pub(crate) struct GapStore<D: Disk> {
    disk: D,
    dir: String,
    /// Created with the first gap, so that a standalone node has no such directory.
    journal: OnceCell<Journal<D>>,
    save_lock: LocalMutex,
    recorded: RefCell<GapSet>,
    /// Gaps that were just reported: the node, the start of the gap, and the monotonic expiry time in ns.
    recently_reported: RefCell<Vec<(NodeId, u64, u64)>>,
    /// The monotonic time, in ns, at which to retry a failed fetch, by shard and the node to fetch from.
    retry_at_ns: RefCell<BTreeMap<(ShardId, NodeId), u64>>,
    /// The latest durable gaps for writes that could not be stored as hints. A later write within one of
    /// these ranges needs no new record.
    unhinted: RefCell<BTreeMap<(NodeId, ShardId), Gap>>,
    unhinted_lock: LocalMutex,
    /// Wakes the repair task when the gaps change or the store closes.
    changed: Signal,
    is_closed: Cell<bool>,
}

impl<D: Disk> GapStore<D> {
    /// Loads the gaps of core `number`, and takes over those of former cores for which `is_assigned` is true.
    /// A corrupt record is replaced with gaps for all replicas in `meta`.
    pub(crate) async fn open(
        disk: &D,
        number: u64,
        is_assigned: impl Fn(u64) -> bool,
        meta: &ClusterMeta,
    ) -> Result<Self> {
        let root = format!("{DIR}/gaps");
        let entries = disk.list(&root).await?.into_iter().filter(|entry| entry.is_dir);
        let mut numbers: Vec<u64> = entries.filter_map(|entry| entry.name.parse().ok()).collect();
        numbers.retain(|number| is_assigned(*number));
        // Load this core's journal first, because the others are merged into it.
        numbers.sort_by_key(|other| *other != number);
        let (mut recorded, core_journal, mut obsolete_paths) =
            (GapSet::default(), OnceCell::new(), Vec::new());
        let mut is_corrupt = false;
        for other in numbers {
            let path = format!("{root}/{other}");
            let (journal, loaded, report) = open_journal(disk, &path).await?;
            for corruption in &report.corruptions {
                is_corrupt = true;
                tracing::error!(
                    file = corruption.file,
                    offset = corruption.offset,
                    reason = corruption.reason,
                    "the record of missing writes is corrupt; all replicas will fetch from each other to \
                     recover them; check this node's disk"
                );
            }
            if other == number {
                recorded = loaded;
                let _ = core_journal.set(journal);
                continue;
            }
            journal.close().await?;
            loaded.unreported.into_iter().for_each(|((node, _), gap)| recorded.add(node, gap));
            loaded.local.into_values().for_each(|local| recorded.add_local(local.gap));
            obsolete_paths.push(path);
        }
        if is_corrupt {
            recorded.add_all_replicas(meta);
        }
        let gaps = Self {
            disk: disk.clone(),
            dir: format!("{root}/{number}"),
            journal: core_journal,
            save_lock: LocalMutex::new(),
            recorded: RefCell::new(recorded),
            recently_reported: RefCell::default(),
            retry_at_ns: RefCell::default(),
            unhinted: RefCell::default(),
            unhinted_lock: LocalMutex::new(),
            changed: Signal::new(),
            is_closed: Cell::default(),
        };
        if !obsolete_paths.is_empty() {
            gaps.save().await?;
        } else if is_corrupt && let Err(error) = gaps.save().await {
            // The corrupt record stays until a save succeeds, so the next startup would detect it again.
            tracing::warn!(%error, "failed to replace the corrupt record of missing writes");
        }
        for path in obsolete_paths {
            if let Err(error) = remove_journal(disk, &path).await {
                tracing::warn!(
                    %error,
                    "failed to remove the gaps of a former core; the next startup tries again"
                );
            }
        }
        Ok(gaps)
    }

    /// Persists the current set of gaps.
    async fn save(&self) -> Result<()> {
        // Wake the repair task first, so that it runs even if the write fails.
        self.changed.raise();
        let _guard = self.save_lock.lock().await;
        let journal = match self.journal.get() {
            Some(journal) => journal,
            None => {
                let (journal, ..) = open_journal(&self.disk, &self.dir).await?;
                self.journal.get_or_init(|| journal)
            }
        };
        let bytes = binary::encode(&*self.recorded.borrow());
        journal.rewrite(&[&bytes]).await
    }

    /// Records that `node` is missing writes for which no hints exist. The gaps are durable when this
    /// returns.
    pub(crate) async fn record(&self, node: NodeId, gaps: &[Gap]) -> Result<()> {
        gaps.iter().for_each(|gap| self.recorded.borrow_mut().add(node, *gap));
        self.save().await
    }

    /// Durably records gaps in this node's own replicas.
    pub(crate) async fn record_local(&self, gaps: &[Gap]) -> Result<()> {
        gaps.iter().for_each(|gap| self.recorded.borrow_mut().add_local(*gap));
        self.save().await
    }

    fn is_empty(&self) -> bool {
        let recorded = self.recorded.borrow();
        recorded.unreported.is_empty() && recorded.local.is_empty()
    }

    pub(crate) fn count(&self) -> u64 {
        let recorded = self.recorded.borrow();
        (recorded.unreported.len() + recorded.local.len()) as u64
    }

    pub(crate) async fn close(&self) -> Result<()> {
        self.is_closed.set(true);
        self.changed.raise();
        match self.journal.get() {
            Some(journal) => journal.close().await,
            None => Ok(()),
        }
    }
}

async fn open_journal<D: Disk>(disk: &D, dir: &str) -> Result<(Journal<D>, GapSet, ReplayReport)> {
    let mut recorded = GapSet::default();
    let on_record = |offset, body: &[u8]| {
        let malformed =
            |Malformed(reason)| Error::Corrupted { file: dir.to_owned(), offset, what: reason.into() };
        recorded = binary::decode_exact(body).map_err(malformed)?;
        Ok(())
    };
    let (journal, report) =
        Journal::open(disk.clone(), dir, JournalOptions::without_preallocation(), on_record).await?;
    Ok((journal, recorded, report))
}

fn find_shard(meta: &ClusterMeta, gap: Gap) -> Option<&ShardInfo> {
    meta.live_group(gap.group)?.shard(gap.shard)
}

impl<D: Disk> HintQueues<D> {
    /// Returns the start timestamps of this core's gaps, which the node reports to its peers. Also expires
    /// entries of `recently_reported`.
    pub(super) fn gap_timestamps(&self) -> GapTimestamps {
        let (inner, mut summary) = (&*self.0, GapTimestamps::default());
        let (recorded, now_ns) = (inner.gaps.recorded.borrow(), inner.context.runtime.monotonic_ns());
        inner.gaps.recently_reported.borrow_mut().retain(|(.., until_ns)| *until_ns > now_ns);
        let unreported = recorded.unreported.iter().map(|((node, _), gap)| (*node, gap.since));
        for (node, since) in unreported
            .chain(inner.gaps.recently_reported.borrow().iter().map(|reported| (reported.0, reported.1)))
        {
            summary.record_gap(node, since);
            summary.lower_retain_versions_since(since);
        }
        let (meta, local_node) = (inner.context.view.current(), inner.context.nodes.local_id());
        for local in recorded.local.values() {
            summary.lower_retain_versions_since(local.retain_versions_since());
            let others = find_shard(&meta, local.gap).into_iter().flat_map(|shard| &shard.owners);
            let mut others = others.map(|owner| owner.node).filter(|node| *node != local_node);
            let is_pending = |node| local.progress_of(node) != Some(EXHAUSTED) && !self.is_unreachable(node);
            if local.progress.is_empty() || others.any(is_pending) {
                summary.record_gap(local_node, local.gap.since);
            }
        }
        summary
    }

    fn is_unreachable(&self, node: NodeId) -> bool {
        self.0.context.nodes.state(node) == NodeState::Unreachable
    }

    /// Records gaps for `node` on the local disk or, if that fails, on any other node.
    pub(super) async fn record_with_fallback(&self, node: NodeId, mut gaps: Vec<Gap>, reason: &str) {
        let inner = &*self.0;
        let _guard = inner.gaps.unhinted_lock.lock().await;
        gaps.retain(|gap| {
            inner
                .gaps
                .unhinted
                .borrow()
                .get(&(node, gap.shard))
                .is_none_or(|existing| existing.merge(*gap) != *existing)
        });
        if gaps.is_empty() {
            return;
        }
        let now = (inner.context.hlc_now)();
        gaps.iter_mut().for_each(|gap| gap.until = now.saturating_add(GAP_LEAD_NS));
        let mut is_durable = inner.gaps.record(node, &gaps).await.is_ok();
        for other in inner.context.view.current().nodes.iter().map(|other| other.id) {
            is_durable = is_durable
                || other != inner.context.nodes.local_id() && self.report(other, node, &gaps).await;
        }
        tracing::warn!(
            %node,
            is_durable,
            reason,
            "a node is missing writes that have no hints; it will fetch them from other replicas"
        );
        let mut unhinted = inner.gaps.unhinted.borrow_mut();
        unhinted.retain(|_, gap| gap.until >= now);
        if is_durable {
            unhinted.extend(gaps.into_iter().map(|gap| ((node, gap.shard), gap)));
        }
    }

    /// Records a gap over everything that `node` may be missing, because the contents of corrupt hints are
    /// unknown.
    pub(super) async fn record_corrupt_hints(&self, node: NodeId) {
        let (meta, until) = (self.0.context.view.current(), (self.0.context.hlc_now)());
        let oldest = self.0.queues.borrow().values().filter_map(|queue| queue.oldest()).fold(until, u64::min);
        let since = oldest.saturating_sub(self.0.limits.age_max.as_nanos() as u64);
        let replicated = meta.shards_on(node).filter(|(_, shard, _)| shard.owners.len() > 1);
        let gaps = replicated.map(|(group, shard, _)| Gap { shard: shard.id, group: group.id, since, until });
        self.record_with_fallback(node, gaps.collect(), "its hint queue is corrupt").await;
    }

    /// Reports the gaps of `lagging_node` to `node`. Returns true if `node` has persisted them.
    async fn report(&self, node: NodeId, lagging_node: NodeId, gaps: &[Gap]) -> bool {
        if self.is_unreachable(node) {
            return false;
        }
        let body = binary::encode(&(lagging_node, gaps.to_vec()));
        let response =
            self.0.context.nodes.call(node, RpcMethod::ReportGaps, body, self.0.limits.write_timeout);
        response.await.is_ok_and(|response| response == [0])
    }

    /// Reports and repairs gaps until the core shuts down.
    pub(super) async fn run_gap_repair(self) {
        let gaps = &self.0.gaps;
        loop {
            gaps.changed.until(|| !gaps.is_empty() || gaps.is_closed.get()).await;
            if gaps.is_closed.get() {
                return;
            }
            let result = self.report_gaps().await.and(self.repair_local_gaps().await);
            if let Err(error) = result
                && !gaps.is_closed.get()
            {
                tracing::warn!(%error, "failed to persist replication gaps; will retry");
            }
            self.0.context.runtime.sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends each unreported gap to the affected node, and forgets it once that node has persisted it.
    async fn report_gaps(&self) -> Result<()> {
        let (inner, mut by_node) = (&*self.0, BTreeMap::<NodeId, Vec<Gap>>::new());
        for ((node, _), gap) in &inner.gaps.recorded.borrow().unreported {
            by_node.entry(*node).or_default().push(*gap);
        }
        for (node, gaps) in by_node {
            let (meta, local_node) = (inner.context.view.current(), inner.context.nodes.local_id());
            // Defer gaps of shards that the local metadata does not include yet.
            let existing = gaps.into_iter().filter(|gap| gap.shard.0 <= meta.last_shard_id);
            let is_owned =
                |gap: &Gap| find_shard(&meta, *gap).is_some_and(|shard| shard.has_replica_on(node));
            let (owned, disowned): (Vec<Gap>, Vec<Gap>) = existing.partition(is_owned);
            if !disowned.is_empty() {
                // The node no longer owns these shards. The current owners may have copied them from that
                // node alone, so they inherit its gaps.
                for gap in &disowned {
                    let owners = find_shard(&meta, *gap).into_iter().flat_map(|shard| &shard.owners);
                    owners.for_each(|owner| inner.gaps.recorded.borrow_mut().add(owner.node, *gap));
                }
                self.remove_reported(node, &disowned).await?;
            }
            let is_reported = match node == local_node {
                _ if owned.is_empty() => false,
                true => inner.gaps.record_local(&owned).await.is_ok(),
                false => self.report(node, node, &owned).await,
            };
            if !is_reported {
                continue;
            }
            let until_ns = inner.context.runtime.monotonic_ns() + REPORTED_GRACE_NS;
            inner
                .gaps
                .recently_reported
                .borrow_mut()
                .extend(owned.iter().map(|gap| (node, gap.since, until_ns)));
            self.remove_reported(node, &owned).await?;
        }
        Ok(())
    }

    /// Removes reported gaps, except those that have grown since.
    async fn remove_reported(&self, node: NodeId, reported: &[Gap]) -> Result<()> {
        let gaps = &self.0.gaps;
        gaps.recorded
            .borrow_mut()
            .unreported
            .retain(|(existing, _), gap| *existing != node || !reported.contains(gap));
        gaps.save().await
    }

    /// Runs one repair round. A gap is removed once no other owner has any more writes in its range.
    async fn repair_local_gaps(&self) -> Result<()> {
        let (inner, gaps) = (&*self.0, &self.0.gaps);
        let local_gaps: Vec<LocalGap> = gaps.recorded.borrow().local.values().cloned().collect();
        for local in local_gaps {
            let (meta, local_node) = (inner.context.view.current(), inner.context.nodes.local_id());
            if local.gap.shard.0 > meta.last_shard_id {
                continue;
            }
            let shard = find_shard(&meta, local.gap).filter(|shard| shard.has_replica_on(local_node));
            let owners = shard.into_iter().flat_map(|shard| &shard.owners).map(|owner| owner.node);
            let others: Vec<NodeId> = owners.filter(|node| *node != local_node).collect();
            if others.iter().all(|node| local.progress_of(*node) == Some(EXHAUSTED)) {
                if shard.is_some() && others.is_empty() {
                    let shard = local.gap.shard;
                    tracing::error!(
                        %shard,
                        "data loss: hints for this shard were dropped and it has no other replica"
                    );
                }
                gaps.recorded.borrow_mut().local.retain(|_, existing| *existing != local);
                gaps.retry_at_ns.borrow_mut().retain(|(shard, _), _| *shard != local.gap.shard);
                gaps.save().await?;
                continue;
            }
            // Give an open-ended gap an end once every node knows the shard's current owners, because all
            // later writes are sent to this node.
            if local.gap.until == OPEN_ENDED
                && shard.is_some_and(|shard| shard.epoch <= (inner.context.min_applied_index)())
            {
                let until = (inner.context.hlc_now)().saturating_add(GAP_LEAD_NS);
                gaps.recorded
                    .borrow_mut()
                    .local
                    .entry(local.gap.shard)
                    .and_modify(|existing| existing.gap.until = until);
                continue;
            }
            for node in others {
                self.repair_from(node, &local).await?;
            }
        }
        Ok(())
    }

    /// Fetches a gap's writes from `node`, if it may have any that were not fetched yet.
    async fn repair_from(&self, node: NodeId, local_gap: &LocalGap) -> Result<()> {
        let (inner, gaps) = (&*self.0, &self.0.gaps);
        let (gap, progress) = (local_gap.gap, local_gap.progress_of(node));
        let shard = ShardRef { shard: gap.shard, group: gap.group };
        let has_more = match progress {
            None => true,
            Some(EXHAUSTED) => false,
            Some(_) => (inner.context.received_until)(node) > gap.until,
        };
        let (retry_key, runtime) = ((gap.shard, node), &inner.context.runtime);
        let is_due = gaps
            .retry_at_ns
            .borrow()
            .get(&retry_key)
            .is_none_or(|retry_at_ns| runtime.monotonic_ns() >= *retry_at_ns);
        if !has_more || self.is_unreachable(node) || !is_due {
            return Ok(());
        }
        let since = progress.unwrap_or(gap.since);
        match (inner.context.fetch)(shard, node, (since, gap.until)).await {
            Ok(received_until) => {
                let next = if received_until > gap.until { EXHAUSTED } else { received_until.max(since) };
                {
                    let mut recorded = gaps.recorded.borrow_mut();
                    // Discard this progress if the gap changed during the fetch.
                    let local = recorded.local.get_mut(&gap.shard).filter(|local| local.gap == gap);
                    let Some(local) = local.filter(|local| local.progress_of(node) == progress) else {
                        return Ok(());
                    };
                    local.progress.retain(|(existing, _)| *existing != node);
                    local.progress.push((node, next));
                }
                gaps.save().await
            }
            Err(reason) => {
                if gaps
                    .retry_at_ns
                    .borrow_mut()
                    .insert(retry_key, runtime.monotonic_ns() + RETRY_DELAY_NS)
                    .is_none()
                {
                    let shard = gap.shard;
                    tracing::warn!(
                        %shard,
                        %node,
                        reason,
                        "failed to fetch missing writes from another replica; will retry"
                    );
                }
                Ok(())
            }
        }
    }
}
