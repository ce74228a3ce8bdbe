//! Health: after a grace period, `SHOW PROBLEMS` is empty exactly when nothing is wrong.

use std::collections::BTreeMap;
use std::rc::Rc;

use tidemark_meta::LossCause;
use tidemark_meta::admin::node_name;
use tidemark_query::result::Cell;

use super::Verdict;
use crate::cluster::faults::Fault;
use crate::cluster::run::Run;
use crate::cluster::workload::Client;
use crate::oracle::Random;

/// A fault must be listed once it has lasted this long. A silent connection is closed after 10 s.
const DETECTION_NS: u64 = 13_000_000_000;
/// Time allowed for the list to become empty once the replicas are equal.
const RECOVERY_SECONDS: u32 = 30;
const POLL_MS: u64 = 2_000;

/// A hung write counts after 10 s, and a node checks for one every 5 s.
const DISK_DETECTION_NS: u64 = 18_000_000_000;

/// Returns the kind and the nodes of each problem that a node lists.
async fn list(run: &Run, client: &Client) -> Result<Vec<(String, String)>, String> {
    let request = client.running.node.query(client.core, "SHOW PROBLEMS");
    let mut problems = Vec::new();
    for series in run.world.send_request(&client.running, request).await?.series {
        let text = |name: &[u8], row| {
            let column = series.columns.iter().position(|it| it == name).expect("a column is missing");
            match series.values[column].get(row) {
                Cell::String(text) => String::from_utf8_lossy(&text).into_owned(),
                other => panic!("a problem has the cell {other:?}"),
            }
        };
        problems.extend((0..series.rows()).map(|row| (text(b"kind", row), text(b"nodes", row))));
    }
    run.trace(|| format!("node {} lists the problems {problems:?}", client.node + 1));
    Ok(problems)
}

/// Returns the faults that have affected members for long enough at `asked_ns`, and still do.
/// `refusing_since` has the time since which each disk has been refusing writes to the WAL.
fn lasting_faults(
    run: &Run,
    asked_ns: u64,
    refusing_since: &BTreeMap<usize, u64>,
) -> Vec<(Fault, Vec<usize>)> {
    let (audit, timeline) = (run.audit.borrow(), run.timeline.borrow());
    let window = asked_ns.saturating_sub(DETECTION_NS)..=run.now_ns();
    let lasting = timeline.throughout(&window).filter(|episode| {
        let node = episode.nodes[0];
        let refused_ns =
            refusing_since.get(&node).map_or(0, |since_ns| asked_ns - episode.start_ns.max(*since_ns));
        let is_evident = match episode.fault {
            Fault::Kill => timeline.down_since(node, &window).is_some(),
            Fault::LinkDown | Fault::Isolate | Fault::Unreachable | Fault::Freeze => true,
            Fault::DiskFull | Fault::DiskFails => refused_ns >= DETECTION_NS && refuses_writes(run, node),
            Fault::DiskStalls => refused_ns >= DISK_DETECTION_NS && refuses_writes(run, node),
            _ => false,
        };
        is_evident
            && episode.nodes.iter().all(|node| audit.id_of(*node).is_some())
            && audit.meta.nodes.len() > 1
    });
    lasting.map(|episode| (episode.fault, episode.nodes.clone())).collect()
}

/// Only the numbered directories are WALs. Writes do not depend on the node's label beside them.
fn refuses_writes(run: &Run, node: usize) -> bool {
    (0..10).any(|digit| run.world.disk(node).refuses_writes(&format!("wal/{digit}")))
}

/// Returns whether a list gives one of `nodes` as a cause, or says that it comes from an outdated view.
fn blames(run: &Run, client: &Client, problems: &[(String, String)], nodes: &[usize]) -> bool {
    let meta = client.running.node.cores().view().current();
    // One of two nodes cannot tell whose link has failed. Nor can their only voter while a third node leaves.
    let (voters, leader) = client.running.node.voters_and_leader();
    let is_only_voter = voters == 1 && leader.is_some() && leader == run.audit.borrow().id_of(client.node);
    let may_blame_peer = (meta.nodes.len() == 2 || is_only_voter)
        && nodes == [client.node]
        && !refuses_writes(run, client.node);
    let ids = Vec::from_iter(nodes.iter().filter_map(|node| run.audit.borrow().id_of(*node)));
    let is_affected = |name: &str| ids.iter().any(|id| node_name(&meta, *id) == name);
    ids.iter().any(|id| meta.node(*id).is_none())
        || problems.iter().any(|(kind, names)| match kind.as_str() {
            "fenced" | "isolated" => true,
            "data_loss" | "wrong_clock" | "corruption" => false,
            "shards_unavailable" | "shards_under_replicated" => false,
            "node_unreachable" if may_blame_peer => true,
            _ => names.split(',').any(is_affected),
        })
}

/// Lets each node with a stalled disk check itself. A hung write is timed from the first check that sees it,
/// and simulated nodes lack the periodic assessment that does this in a process.
fn prompt_stalled_nodes(run: &Rc<Run>) {
    let (timeline, now) = (run.timeline.borrow(), run.now_ns()..=run.now_ns());
    let stalls = timeline.throughout(&now).filter(|episode| episode.fault == Fault::DiskStalls);
    for running in stalls.filter_map(|episode| run.world.running(episode.nodes[0])) {
        let (owner, commands) = (Rc::clone(run), running.node.cluster_commands(0));
        let check = async move { commands.ready().await.map_err(|error| error.to_string()) };
        drop(run.spawn(async move { owner.world.send_request(&running, check).await }));
    }
}

/// Asks random nodes during lasting faults, until the workload ends.
pub async fn watch(run: Rc<Run>, mut random: Random) {
    let mut refusing_since = BTreeMap::new();
    while run.has_workload.get() {
        let asked_ns = run.now_ns();
        prompt_stalled_nodes(&run);
        for node in run.nodes() {
            match refuses_writes(&run, node) {
                true => _ = refusing_since.entry(node).or_insert(asked_ns),
                false => _ = refusing_since.remove(&node),
            }
        }
        if !lasting_faults(&run, asked_ns, &refusing_since).is_empty()
            && let Some(client) = run.connect_to_any(&mut random)
            && let Ok(problems) = list(&run, &client).await
        {
            for (fault, nodes) in lasting_faults(&run, asked_ns, &refusing_since) {
                let is_of_disk = matches!(fault, Fault::DiskFull | Fault::DiskFails | Fault::DiskStalls);
                run.count(if is_of_disk { "lasting disk faults" } else { "lasting faults" }, 1);
                if !blames(&run, &client, &problems, &nodes) {
                    let (node, numbers) = (client.node + 1, Vec::from_iter(nodes.iter().map(|it| it + 1)));
                    run.report(
                        "health",
                        format!("node {node} lists {problems:?} during {fault:?} on {numbers:?}"),
                    );
                }
            }
        }
        run.sleep_ms(POLL_MS).await;
    }
}

/// Checks that all nodes reach each other, if a narrow link has recently been the only fault.
pub fn check_reachable_behind_narrow_link(run: &Run) -> Verdict {
    let window = run.now_ns().saturating_sub(DETECTION_NS)..=run.now_ns();
    if !run.scenario.operations.is_empty() || run.timeline.borrow().during(&window).count() > 1 {
        return Ok(());
    }
    run.count("healthy narrow links", 1);
    for (node, running) in run.nodes().filter_map(|node| Some((node, run.world.running(node)?))) {
        if let Some((peer, _)) = running.node.cores().cluster_progress().unreachable.first() {
            return Err(format!("node {} cannot reach the node with ID {peer} over a narrow link", node + 1));
        }
    }
    Ok(())
}

/// Waits until each node lists exactly the lasting effects of the faults.
pub async fn wait_for_recovery(run: &Run, random: &mut Random) -> Verdict {
    for _ in 0..RECOVERY_SECONDS {
        if check_recovered(run, random).await.is_ok() {
            return Ok(());
        }
        run.sleep_ms(1_000).await;
    }
    check_recovered(run, random).await
}

async fn check_recovered(run: &Run, random: &mut Random) -> Verdict {
    for node in run.data_nodes() {
        let client = run.connect(node, random).ok_or(format!("node {} is not running", node + 1))?;
        let kinds = Vec::from_iter(list(run, &client).await?.into_iter().map(|(kind, _)| kind));
        run.observe_metadata();
        let audit = run.audit.borrow();
        let is_corrupt = audit.meta.live_shards().any(|(_, shard)| audit.is_beyond_repair(shard));
        let causes = || audit.meta.losses.reports.iter().map(|report| report.cause);
        let has_loss = causes().any(|cause| cause != LossCause::WrongClock);
        let has_wrong_clock = causes().any(|cause| cause == LossCause::WrongClock);
        let is_allowed = |kind: &String| match kind.as_str() {
            "data_loss" => has_loss,
            "wrong_clock" => has_wrong_clock,
            "corruption" | "shards_unavailable" => is_corrupt,
            _ => false,
        };
        let is_missing = |is_wrong: bool, kind: &str| is_wrong && !kinds.iter().any(|it| it == kind);
        if !kinds.iter().all(is_allowed)
            || is_missing(has_loss, "data_loss")
            || is_missing(has_wrong_clock, "wrong_clock")
            || is_missing(is_corrupt, "corruption")
        {
            let (node, causes) = (node + 1, Vec::from_iter(causes()));
            return Err(format!(
                "node {node} lists {kinds:?} (losses: {causes:?}, corruption: {is_corrupt})"
            ));
        }
    }
    Ok(())
}
