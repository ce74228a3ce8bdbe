//! Acts on the corrupt TSM files that a core's readers find, and remembers them across restarts.
//!
//! A directory, named after the shard, marks each shard that is known to be corrupt. The files may be
//! replaced while the server is down, so a marker is no reason to repair. The next process verifies the
//! shard, and lists it as corrupt until it has the result.
//!
//! A node without peers reports the loss, and adds a subdirectory to the marker once the report commits.
//! No later process repeats that report, which may have been acknowledged.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::or;
use tidemark_engine::Result;
use tidemark_engine::data::{NodeId, ShardId, ShardRef};
use tidemark_engine::disk::Disk;
use tidemark_engine::store::Store;
use tidemark_engine::task::notify::Signal;
use tidemark_meta::LossCause;
use tidemark_runtime::Priority;

use crate::cores::{Cores, counters};

const DIR: &str = "corrupt-shards";
const REPORTED_DIR: &str = "reported";

/// The delay before a verification without a result is repeated. It doubles, since each may read the shard.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3_600);

/// The progress of a shard's loss report.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Report {
    Proposed,
    Committed,
    /// The marker says that it has committed.
    Marked,
}

/// What one core knows about corruption in its shards.
pub(crate) struct CorruptionWatch<D: Disk> {
    store: Store<D>,
    disk: D,
    cores: Cores,
    /// The markers on disk for which this core is responsible.
    marked: RefCell<BTreeSet<ShardId>>,
    /// The shards that an earlier process has marked, and this one has yet to verify.
    unverified: RefCell<BTreeMap<ShardId, ShardRef>>,
    /// An entry ends with the shard's marker, so that corruption after a repair is reported again.
    reports: RefCell<BTreeMap<ShardId, Report>>,
    report_committed: Signal,
}

impl<D: Disk> CorruptionWatch<D> {
    /// Reads the markers. Core 0 also takes those of shards that have left the node, to remove them.
    pub(in crate::cores) async fn open(store: Store<D>, disk: D, cores: Cores) -> Result<Rc<Self>> {
        let entries = disk.list(DIR).await?.into_iter().filter(|entry| entry.is_dir);
        let mut others =
            BTreeSet::from_iter(entries.filter_map(|entry| entry.name.parse().ok().map(ShardId)));
        let (meta, mut unverified) = (cores.view().current(), BTreeMap::new());
        for (group, shard, _) in meta.shards_on(NodeId(cores.node())) {
            if others.remove(&shard.id) && cores.core_of(shard) == Some(cores.this()) {
                unverified.insert(shard.id, ShardRef { shard: shard.id, group: group.id });
            }
        }
        let orphans = others.into_iter().filter(|_| cores.this() == 0);
        let marked = RefCell::new(unverified.keys().copied().chain(orphans).collect());
        let mut reports = BTreeMap::new();
        for shard in unverified.keys() {
            if disk.list(&marker(*shard)).await?.iter().any(|entry| entry.name == REPORTED_DIR) {
                reports.insert(*shard, Report::Marked);
            }
        }
        let (unverified, reports) = (RefCell::new(unverified), RefCell::new(reports));
        let report_committed = Signal::default();
        Ok(Rc::new(Self { store, disk, cores, marked, unverified, reports, report_committed }))
    }

    /// Returns the shards in which corruption was found, and is not known to be repaired.
    pub(super) fn shards(&self) -> BTreeSet<ShardId> {
        self.store.corrupt_shards().into_iter().chain(self.unverified.borrow().keys().copied()).collect()
    }

    /// Runs until shutdown.
    pub(in crate::cores) async fn run(self: Rc<Self>) {
        let runtime = self.cores.runtime();
        if !self.unverified.borrow().is_empty() {
            runtime.spawn(Priority::Background, Rc::clone(&self).verify_marked_shards());
        }
        loop {
            let seen = self.report_committed.count();
            self.act_on_findings();
            self.update_markers().await;
            if self.marked.borrow().is_empty() && self.shards().is_empty() {
                self.store.wait_for_corruption().await;
            } else {
                // Nothing signals a repair or a drop.
                let other = or(self.report_committed.wait_after(seen), runtime.housekeeping_tick());
                or(self.store.wait_for_corruption(), other).await;
            }
        }
    }

    /// Marks replicas as corrupt, so that they are repaired. Without peers, reports the loss instead.
    fn act_on_findings(self: &Rc<Self>) {
        let cores = &self.cores;
        for shard in self.store.mark_corrupt_replicas().into_iter().map(|shard| shard.shard) {
            counters::add(&cores.counters().shard_corruptions, 1);
            if cores.view().current().nodes.len() > 1 {
                tracing::warn!(shard = shard.0, "shard has a corrupt file; repairing it from other replicas");
            } else if !self.reports.borrow().contains_key(&shard) {
                tracing::error!(shard = shard.0, "shard has a corrupt file; restore it from a backup");
                self.report_loss(shard);
            }
        }
    }

    fn report_loss(self: &Rc<Self>, shard: ShardId) {
        self.reports.borrow_mut().insert(shard, Report::Proposed);
        let (watch, node) = (Rc::clone(self), NodeId(self.cores.node()));
        let has_committed = self.cores.start_loss_report(node, LossCause::CorruptFile, vec![shard]);
        self.cores.runtime().spawn(Priority::Control, async move {
            if has_committed.await {
                watch.reports.borrow_mut().entry(shard).and_modify(|report| *report = Report::Committed);
                watch.report_committed.raise();
            }
        });
    }

    /// Creates and removes markers. The next call repeats what fails, as on a full disk.
    async fn update_markers(&self) {
        let (corrupt, marked) = (self.shards(), self.marked.borrow().clone());
        let reported = |shard: ShardId| format!("{}/{REPORTED_DIR}", marker(shard));
        for shard in corrupt.difference(&marked) {
            if self.disk.create_dir_all(&marker(*shard)).await.is_ok() {
                self.marked.borrow_mut().insert(*shard);
            }
        }
        for shard in corrupt.intersection(&marked) {
            let has_committed = self.reports.borrow().get(shard) == Some(&Report::Committed);
            if has_committed && self.disk.create_dir_all(&reported(*shard)).await.is_ok() {
                self.reports.borrow_mut().insert(*shard, Report::Marked);
            }
        }
        for shard in marked.difference(&corrupt) {
            self.reports.borrow_mut().remove(shard);
            if self.disk.remove_dir(&reported(*shard)).await.is_ok()
                && self.disk.remove_dir(&marker(*shard)).await.is_ok()
            {
                self.marked.borrow_mut().remove(shard);
            }
        }
    }

    async fn verify_marked_shards(self: Rc<Self>) {
        let mut delay = RETRY_DELAY_MIN;
        while !self.unverified.borrow().is_empty() {
            let shards = Vec::from_iter(self.unverified.borrow().values().copied());
            for shard in shards {
                if self.verify(shard).await {
                    self.unverified.borrow_mut().remove(&shard.shard);
                }
            }
            self.cores.runtime().sleep(delay).await;
            delay = RETRY_DELAY_MAX.min(2 * delay);
        }
    }

    /// Returns whether the shard is gone, is intact, or is again known to the store as corrupt.
    async fn verify(self: &Rc<Self>, shard: ShardRef) -> bool {
        let is_gone = || {
            let meta = self.cores.view().current();
            let info = meta.live_group(shard.group).and_then(|group| group.shard(shard.shard));
            info.and_then(|info| self.cores.core_of(info)) != Some(self.cores.this())
        };
        if is_gone() || self.store.verify_shard(shard).await.is_ok() {
            return true;
        }
        self.act_on_findings();
        is_gone() || self.store.corrupt_shards().contains(&shard.shard)
    }
}

fn marker(shard: ShardId) -> String {
    format!("{DIR}/{}", shard.0)
}
