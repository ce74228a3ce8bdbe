//! Reports the losses that concern all shards of a node, most of which it finds at startup.
//!
//! The evidence disappears once the node runs, and a report needs a quorum. Each finding is therefore first
//! recorded as an empty directory, whose creation is atomic. It is removed after the report has committed.

use tidemark_engine::Result;
use tidemark_engine::data::{NodeId, ShardId};
use tidemark_engine::disk::{Claim, Disk};
use tidemark_meta::{Command, Feature, LossCause};
use tidemark_runtime::Priority;

use super::Cores;

const DIR: &str = "unreported-losses";

const MARKERS: [(LossCause, &str); 4] = [
    (LossCause::LostWal, "lost-wal"),
    (LossCause::CorruptWal, "corrupt-wal"),
    (LossCause::RolledBack, "rolled-back"),
    (LossCause::WrongClock, "wrong-clock"),
];

fn marker(cause: LossCause) -> String {
    let name = MARKERS.iter().find(|(marked, _)| *marked == cause).map_or("", |(_, name)| name);
    format!("{DIR}/{name}")
}

/// Records a finding for [`report_recorded`].
pub(crate) async fn record<D: Disk>(disk: &D, cause: LossCause) -> Result<()> {
    disk.with_claim(Some(Claim::NodeState)).create_dir_all(&marker(cause)).await
}

/// Starts reporting the findings that this or an earlier process has recorded.
pub(crate) async fn report_recorded<D: Disk>(cores: &Cores, disk: &D) -> Result<()> {
    for entry in disk.list(DIR).await? {
        if let Some((cause, _)) = MARKERS.iter().find(|(_, name)| *name == entry.name) {
            spawn_report(cores, disk, *cause);
        }
    }
    Ok(())
}

/// Records a finding and starts reporting it. A full disk does not prevent the report.
pub(crate) async fn record_and_report<D: Disk>(cores: &Cores, disk: &D, cause: LossCause) {
    if let Err(error) = record(disk, cause).await {
        tracing::warn!(%error, cause = cause.name(), "failed to record a possible loss on disk");
    }
    spawn_report(cores, disk, cause);
}

fn spawn_report<D: Disk>(cores: &Cores, disk: &D, cause: LossCause) {
    if cause != LossCause::WrongClock {
        cores.raise_recovered_until(u64::MAX);
    }
    cores.runtime().spawn(Priority::Control, report(cores.clone(), disk.clone(), cause));
}

/// Reports all shards that the finding concerns, retrying until there is a quorum.
async fn report<D: Disk>(cores: Cores, disk: D, cause: LossCause) {
    let (node, now) = (NodeId(cores.node()), cores.runtime().wall_ns());
    let shards = || -> Vec<ShardId> {
        let meta = cores.view().current();
        match cause {
            // The node's clock has versioned writes to other nodes too.
            LossCause::WrongClock => meta.live_shards().map(|(_, shard)| shard.id).collect(),
            _ => meta.shards_on(node).map(|(_, shard, _)| shard.id).collect(),
        }
    };
    while cause == LossCause::WrongClock && !cores.view().current().supports(Feature::WrongClockReports) {
        cores.runtime().housekeeping_tick().await;
    }
    loop {
        let reported = shards();
        match cores.propose(Command::ReportLoss { node, cause, shards: reported.clone(), now }).await {
            Ok(_) if reported == shards() => break,
            // The proposal has brought the metadata up to date.
            Ok(_) => {}
            Err(_) => cores.runtime().housekeeping_tick().await,
        }
    }
    if let Err(error) = disk.remove_dir(&marker(cause)).await {
        tracing::warn!(%error, "failed to clear a reported loss; the next startup reports it again");
    }
}
