//! Reports the writes of a cut-off node that used an outdated name or a wrong clock.
//!
//! Writes at `any` and `one` need no metadata lease, so their node may have missed a rename. Before such a
//! write is acknowledged, its destination is recorded as an empty directory, whose creation is atomic. Once
//! the node has the lease, it reports those whose name has meant another policy in the meantime.
//!
//! It also reports those that precede a [mismatch](super::clock_history) of the clocks, because the writes
//! may be misordered with writes and deletes on other nodes. The directories are removed after both checks.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_lite::future::or;
use tidemark_engine::data::NodeId;
use tidemark_engine::disk::Disk;
use tidemark_engine::{Error, Result};
use tidemark_meta::{Command, Feature, LossCause, LostShard, MetaStore};
use tidemark_runtime::Priority;

use super::Cores;
use super::destination::{DIR, Destination};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Limits each wait for the disk or the leader. It holds up writes, so it is far below the write timeout.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);

/// A status that a peer returns this long after the lease has returned shows its clock. It spans two polls.
const CLOCK_EXCHANGE_NS: u64 = 2_000_000_000;

/// Records the destinations of a write. Returns `None` after the write timeout.
pub(crate) async fn record(cores: &Cores, destinations: Vec<Destination>) -> Option<()> {
    let (reply, recorded) = flume::bounded(1);
    let request = async {
        cores.admission().unconfirmed_writes.sender.send_async((destinations, reply)).await.ok()?;
        recorded.recv_async().await.ok()
    };
    cores.runtime().timeout(cores.write_timeout(), request).await?
}

/// Starts the task that records and checks destinations, including those of earlier processes. It must
/// precede the initialization of the clock, so that a mismatch that is found then has a later timestamp.
pub(crate) async fn start<D: Disk>(cores: &Cores, raft: MetaStore, disk: &D) -> Result<()> {
    let entries = disk.list(DIR).await?;
    let checker = Checker {
        cores: cores.clone(),
        raft,
        disk: disk.clone(),
        pending: entries.iter().filter_map(|entry| Destination::parse(&entry.name)).collect(),
        checked: BTreeSet::new(),
        unconfirmed_ns: cores.runtime().monotonic_ns(),
        logged: Vec::new(),
    };
    checker.pending.iter().for_each(|destination| cores.observe_timestamp(destination.timestamp));
    cores.runtime().spawn(Priority::Control, checker.run());
    Ok(())
}

struct Checker<D> {
    cores: Cores,
    raft: MetaStore,
    disk: D,
    /// Only the first writes to each shard group and name add entries, which cover the later ones.
    pending: BTreeSet<Destination>,
    /// The pending destinations whose names have been checked. They wait for the comparison of the clocks.
    checked: BTreeSet<Destination>,
    /// The monotonic time at which the node last lacked the lease.
    unconfirmed_ns: u64,
    /// The findings of the last check, which are not logged again.
    logged: Vec<LostShard>,
}

impl<D: Disk> Checker<D> {
    async fn run(mut self) {
        let requests = self.cores.admission().unconfirmed_writes.receiver.clone();
        loop {
            let tick = async {
                match self.pending.is_empty() {
                    true => std::future::pending().await,
                    false => self.cores.runtime().sleep(CHECK_INTERVAL).await,
                }
                None
            };
            match or(async { requests.recv_async().await.ok() }, tick).await {
                Some((destinations, reply)) => {
                    self.save(destinations).await;
                    let _ = reply.send(());
                }
                None => self.check().await,
            }
        }
    }

    /// A failed or stalled disk does not fail the write, which other replicas may have stored.
    async fn save(&mut self, mut destinations: Vec<Destination>) {
        self.unconfirmed_ns = self.cores.runtime().monotonic_ns();
        destinations.retain(|new| {
            let earlier = self.pending.range(..=*new).next_back().filter(|earlier| earlier.covers(new));
            let destination = *earlier.unwrap_or(new);
            self.checked.remove(&destination);
            self.pending.insert(destination)
        });
        let saving = async {
            for destination in destinations {
                self.disk.create_dir_all(&destination.path()).await?;
            }
            Ok(())
        };
        if let Err(error) = self.within_step(saving).await {
            tracing::warn!(%error, "failed to record a write without the metadata lease on disk");
        }
    }

    async fn within_step(&self, work: impl Future<Output = Result<()>>) -> Result<()> {
        self.cores.runtime().timeout(STEP_TIMEOUT, work).await.unwrap_or(Err(Error::Cancelled))
    }

    /// Reports what is wrong with the writes. They stay pending without a leader, and during an upgrade.
    async fn check(&mut self) {
        if !self.cores.has_lease() {
            self.unconfirmed_ns = self.cores.runtime().monotonic_ns();
            return;
        }
        self.check_names().await;
        if self.has_compared_clocks()
            && self.check_clock().await
            && let Err(error) = self.forget_checked().await
        {
            tracing::warn!(%error, "failed to clear checked writes; the next startup checks them again");
        }
    }

    /// A peer may have been cut off too, but a majority of the voters overlaps the side that had the lease.
    fn has_compared_clocks(&self) -> bool {
        let (local, progress) = (NodeId(self.cores.node()), self.cores.cluster_progress());
        let since_ns = self.unconfirmed_ns + CLOCK_EXCHANGE_NS;
        let is_compared =
            |node: NodeId| node != local && progress.last_contact_ns.get(&node) >= Some(&since_ns);
        self.cores.view().current().nodes.len() < 2
            || progress.last_contact_ns.keys().copied().any(is_compared)
                && self.raft.status(local).has_majority(|node| node == local || is_compared(node))
    }

    /// Returns false if a report is due but has not been committed.
    async fn check_clock(&self) -> bool {
        let (meta, runtime) = (self.cores.view().current(), self.cores.runtime());
        let mismatch = self.cores.clock().history().last_mismatch;
        let affected = Vec::from_iter(self.checked.iter().filter(|it| it.timestamp < mismatch));
        if affected.is_empty() || !meta.supports(Feature::WrongClockReports) {
            return affected.is_empty();
        }
        let written = meta.live_shards().filter(|(group, _)| affected.iter().any(|it| it.is_group(group)));
        let shards = written.map(|(_, shard)| shard.id).collect();
        let (node, now) = (NodeId(self.cores.node()), runtime.wall_ns());
        let report =
            self.cores.propose(Command::ReportLoss { node, cause: LossCause::WrongClock, shards, now });
        let is_reported = matches!(runtime.timeout(STEP_TIMEOUT, report).await, Some(Ok(_)));
        if is_reported {
            tracing::warn!("this node has accepted writes while the clocks may have differed; see SHOW LOSS");
        }
        is_reported
    }

    async fn check_names(&mut self) {
        let (meta, runtime) = (self.cores.view().current(), self.cores.runtime());
        let (mut settled, mut shards) = (Vec::new(), Vec::new());
        for destination in self.pending.difference(&self.checked) {
            match destination.loss(&meta) {
                Some(shard) => shards.push(shard),
                None => settled.push(*destination),
            }
        }
        if self.logged != shards {
            for LostShard { id, database, retention_policy, .. } in &shards {
                tracing::warn!(database, retention_policy, shard = %id, "writes used an outdated name");
            }
            self.logged.clone_from(&shards);
        }
        if !shards.is_empty() {
            let (node, now) = (NodeId(self.cores.node()), runtime.wall_ns());
            let report = self.cores.propose(Command::ReportMisdirectedWrites { node, shards, now });
            if let Some(Ok(_)) = runtime.timeout(STEP_TIMEOUT, report).await {
                settled = self.pending.iter().copied().collect();
            }
        }
        self.checked.extend(settled);
    }

    async fn forget_checked(&mut self) -> Result<()> {
        while let Some(destination) = self.checked.pop_first() {
            self.pending.remove(&destination);
            self.within_step(self.disk.remove_dir(&destination.path())).await?;
            self.within_step(self.disk.sync_dir(DIR)).await?;
        }
        Ok(())
    }
}
