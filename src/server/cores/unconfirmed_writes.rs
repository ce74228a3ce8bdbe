//! Reports the writes that an outdated name has sent to the wrong retention policy.
//!
//! Writes at `any` and `one` need no metadata lease, so their node may have missed a rename. Before such a
//! write is acknowledged, its destination is recorded as an empty directory, whose creation is atomic. Once
//! the node has the lease, it resolves the name again, reports a difference, and removes the directory.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_lite::future::or;
use tidemark_engine::disk::Disk;
use tidemark_engine::model::NodeId;
use tidemark_engine::{Error, Result};
use tidemark_meta::{Command, LostShard};
use tidemark_runtime::Priority;

use super::Cores;
use super::destination::{DIR, Destination};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Limits each wait for the disk or the leader. It holds up writes, so it is far below the write timeout.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);

/// Records the destinations of a write. Returns `None` after the write timeout.
pub(crate) async fn record(cores: &Cores, destinations: Vec<Destination>) -> Option<()> {
    let (reply, recorded) = flume::bounded(1);
    let request = async {
        cores.admission().unconfirmed_writes.sender.send_async((destinations, reply)).await.ok()?;
        recorded.recv_async().await.ok()
    };
    cores.runtime().timeout(cores.write_timeout(), request).await?
}

/// Starts the task that records and checks destinations, including those of earlier processes.
pub(crate) async fn start<D: Disk>(cores: &Cores, disk: &D) -> Result<()> {
    let pending = disk.list(DIR).await?.iter().filter_map(|entry| Destination::parse(&entry.name)).collect();
    let checker = Checker { cores: cores.clone(), disk: disk.clone(), pending, logged: Vec::new() };
    cores.runtime().spawn(Priority::Control, checker.run());
    Ok(())
}

struct Checker<D> {
    cores: Cores,
    disk: D,
    /// Has at most two entries for each shard group and name that it has had.
    pending: BTreeSet<Destination>,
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
                None if self.cores.has_lease() => self.check().await,
                None => {}
            }
        }
    }

    /// A failed or stalled disk does not fail the write, which other replicas may have stored.
    async fn save(&mut self, mut destinations: Vec<Destination>) {
        destinations.retain(|destination| self.pending.insert(*destination));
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

    /// Reports the misdirected writes. They stay pending without a leader, and during an upgrade.
    async fn check(&mut self) {
        let (meta, runtime) = (self.cores.view().current(), self.cores.runtime());
        let (mut settled, mut shards) = (Vec::new(), Vec::new());
        for destination in &self.pending {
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
        if let Err(error) = self.forget(&settled).await {
            tracing::warn!(%error, "failed to clear checked writes; the next startup checks them again");
        }
    }

    async fn forget(&mut self, settled: &[Destination]) -> Result<()> {
        for destination in settled {
            self.pending.remove(destination);
            self.within_step(self.disk.remove_dir(&destination.path())).await?;
            self.within_step(self.disk.sync_dir(DIR)).await?;
        }
        Ok(())
    }
}
