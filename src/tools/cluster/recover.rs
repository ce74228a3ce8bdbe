//! `tidemarkd cluster recover`, which works on the directories of a stopped node.

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, UNIX_EPOCH};

use futures_lite::future::block_on;
use tidemark_cli::server::{RecoverArgs, config_file};
use tidemark_engine::data::NodeId;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_meta::NodeInfo;
use tidemark_meta::codec::{FORMAT, decode_meta};
use tidemark_meta::store::recover::{RecoveryPlan, former_journal};
use tidemark_shell::connection::{Address, RequestError};

use super::recovery_report::Report;
use crate::common::file_owner::Owner;
use crate::common::login::anonymous;
use crate::common::offline_server::{load_config, lock_data_dir};
use crate::{ErrorKind, Result, failed_to};

/// Covers a busy node. All nodes are probed at once.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

pub fn recover(args: &RecoverArgs) -> Result<()> {
    let config = load_config(config_file(args.config.as_ref()).as_deref())?;
    let (meta_dir, data_dir) = (&config.meta.dir, &config.data.dir);
    let _lock = lock_data_dir(data_dir, File::try_lock, "stop it first")?.ok_or_else(|| {
        format!("no server has run on {}; use -config to select the node", data_dir.display())
    })?;
    let describe =
        |error| format!("{error} (meta.dir is {}, data.dir is {})", meta_dir.display(), data_dir.display());
    let (meta_disk, keep) =
        (BlockingDisk::new(meta_dir), Vec::from_iter(args.keep.iter().copied().map(NodeId)));
    let plan =
        block_on(RecoveryPlan::read(&meta_disk, &BlockingDisk::new(data_dir), &keep)).map_err(describe)?;
    let running = running_peers(&plan, config.http.https_enabled)?;
    let mut report = Report::new(&plan, &running);
    if !args.json {
        report.print_plan();
    }
    check_majority(&plan, &running)?;
    if !args.force {
        return report.print_result(args.json);
    }
    if let Some(node) = running.iter().find(|node| !keep.contains(node)) {
        return Err(format!("node {node} is running; add it to -keep, or stop it to give up its data").into());
    }
    if let Some(owner) = Owner::for_dir(meta_dir) {
        owner.switch_to().map_err(failed_to("act as the owner of", meta_dir))?;
    }
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as i64;
    block_on(plan.execute(&meta_disk, RandomState::new().hash_one(now), now)).map_err(describe)?;
    report.old_metadata = Some(meta_dir.join(former_journal(plan.former.cluster_id)).display().to_string());
    report.recovered = true;
    report.print_result(args.json)
}

fn running_peers(plan: &RecoveryPlan, uses_tls: bool) -> Result<Vec<NodeId>> {
    std::thread::scope(|scope| {
        let peers = plan.former.nodes.iter().filter(|node| node.id != plan.survivor);
        let probes = peers.map(|node| (node.id, scope.spawn(move || is_running(plan, node, uses_tls))));
        let mut running = Vec::new();
        for (node, probe) in Vec::from_iter(probes) {
            running.extend(probe.join().expect("BUG: a probe panicked")?.then_some(node));
        }
        Ok(running)
    })
}

/// Returns whether a server that may be `node` responds at its HTTP address. Fails if it belongs to a cluster
/// that was recovered already.
fn is_running(plan: &RecoveryPlan, node: &NodeInfo, uses_tls: bool) -> Result<bool> {
    let Ok(address) = Address::parse(&node.http_address, uses_tls) else { return Ok(false) };
    let connection = anonymous(address, None).with_timeout(PROBE_TIMEOUT);
    if !matches!(connection.ping(), Ok(_) | Err(RequestError::Rejected { .. })) {
        return Ok(false);
    }
    let response = connection.exchange("GET", "move/catalogue", &[("format", &FORMAT.to_string())], None);
    if response.as_ref().is_err_and(|error| error.kind() == ErrorKind::WaitingForCluster) {
        return Ok(false);
    }
    let Some(meta) = response.ok().and_then(|bytes| decode_meta(&bytes).ok()) else { return Ok(true) };
    match meta.recovery_of(plan.former.cluster_id) {
        Some(recovery) => Err(format!(
            "the cluster was already recovered on node {}; start this node, which rejoins if it was kept",
            recovery.survivor
        )
        .into()),
        None => Ok(meta.cluster_id == plan.former.cluster_id),
    }
}

fn check_majority(plan: &RecoveryPlan, running: &[NodeId]) -> Result<()> {
    let alive = plan.voters.iter().flatten().filter(|node| **node == plan.survivor || running.contains(node));
    if running.is_empty() || alive.count() <= plan.voters.len() / 2 {
        return Ok(());
    }
    Err("this node and the running ones include a majority of the voters, so no recovery is needed; start \
         this node, and remove dead nodes with `tidemarkd cluster remove`. If a running node has lost its \
         directories, stop it and repeat this command"
        .into())
}
