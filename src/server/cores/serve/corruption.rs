//! Acts on the corrupt TSM files that a core's readers find, and remembers them across restarts.
//!
//! A directory, named after the shard, marks each shard that is known to be corrupt. The files may be
//! replaced while the server is down, so a marker is no reason to repair. The next process verifies the
//! shard, and lists it as corrupt until it has the result.
//!
//! A node without peers reports a loss once for each corrupt file. When the report commits, it adds a
//! subdirectory with the file's name to the marker. No later process repeats that report, which may have been
//! acknowledged.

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

/// The delay before a verification without a result is repeated. It doubles, since each may read the shard.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3_600);

/// The progress of a file's loss report.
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
    /// The reports by shard and file name. An entry ends when its file is known to be intact or gone.
    reports: RefCell<BTreeMap<ShardId, BTreeMap<String, Report>>>,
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
        let marked = BTreeSet::from_iter(unverified.keys().copied().chain(orphans));
        let mut reports = BTreeMap::new();
        for shard in &marked {
            let files = disk.list(&marker(*shard)).await?.into_iter().filter(|entry| entry.is_dir);
            reports.insert(*shard, files.map(|entry| (entry.name, Report::Marked)).collect());
        }
        let (marked, unverified) = (RefCell::new(marked), RefCell::new(unverified));
        let (reports, report_committed) = (RefCell::new(reports), Signal::default());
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
        let has_peers = self.cores.view().current().nodes.len() > 1;
        for shard in self.store.mark_corrupt_replicas().into_iter().map(|shard| shard.shard) {
            counters::add(&self.cores.counters().shard_corruptions, 1);
            if has_peers {
                tracing::warn!(shard = shard.0, "shard has a corrupt file; repairing it from other replicas");
            }
        }
        if !has_peers {
            self.store.corrupt_shards().into_iter().for_each(|shard| self.report_loss(shard));
        }
    }

    /// Does nothing if all corrupt files of the shard have been reported.
    fn report_loss(self: &Rc<Self>, shard: ShardId) {
        let (mut files, known) = (self.store.corrupt_file_names(shard), self.reports_of(shard));
        files.retain(|file| !known.contains_key(file));
        if files.is_empty() {
            return;
        }
        tracing::error!(shard = shard.0, "shard has a corrupt file; restore it from a backup");
        let proposed = files.iter().map(|file| (file.clone(), Report::Proposed));
        self.reports.borrow_mut().entry(shard).or_default().extend(proposed);
        let (watch, node) = (Rc::clone(self), NodeId(self.cores.node()));
        let has_committed = self.cores.start_loss_report(node, LossCause::CorruptFile, vec![shard]);
        self.cores.runtime().spawn(Priority::Control, async move {
            if has_committed.await {
                files.iter().for_each(|file| watch.advance_report(shard, file, Report::Committed));
                watch.report_committed.raise();
            }
        });
    }

    fn reports_of(&self, shard: ShardId) -> BTreeMap<String, Report> {
        self.reports.borrow().get(&shard).cloned().unwrap_or_default()
    }

    /// Does nothing if the report has ended.
    fn advance_report(&self, shard: ShardId, file: &str, progress: Report) {
        if let Some(report) = self.reports.borrow_mut().get_mut(&shard).and_then(|it| it.get_mut(file)) {
            *report = progress;
        }
    }

    /// Creates and removes markers. The next call repeats what fails, as on a full disk.
    async fn update_markers(&self) {
        let (corrupt, marked) = (self.shards(), self.marked.borrow().clone());
        for shard in corrupt.difference(&marked) {
            if self.disk.create_dir_all(&marker(*shard)).await.is_ok() {
                self.marked.borrow_mut().insert(*shard);
            }
        }
        for shard in marked {
            if self.update_reported_files(shard).await.is_ok()
                && !corrupt.contains(&shard)
                && self.disk.remove_dir(&marker(shard)).await.is_ok()
            {
                self.marked.borrow_mut().remove(&shard);
            }
        }
    }

    /// Makes a shard's marker list the files that are corrupt and reported, and no others.
    async fn update_reported_files(&self, shard: ShardId) -> Result<()> {
        for (file, report) in self.reports_of(shard) {
            let path = format!("{}/{file}", marker(shard));
            let is_verified = !self.unverified.borrow().contains_key(&shard);
            if is_verified && !self.store.corrupt_file_names(shard).contains(&file) {
                self.disk.remove_dir(&path).await?;
                let mut reports = self.reports.borrow_mut();
                reports.entry(shard).or_default().remove(&file);
                reports.retain(|_, files| !files.is_empty());
            } else if report == Report::Committed {
                self.disk.create_dir_all(&path).await?;
                self.advance_report(shard, &file, Report::Marked);
            }
        }
        Ok(())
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
