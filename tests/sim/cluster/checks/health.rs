//! Health: after a grace period, `SHOW PROBLEMS` is empty exactly when nothing is wrong.

use std::rc::Rc;

use tidemark_query::result::Cell;

use super::Verdict;
use crate::cluster::faults::Fault;
use crate::cluster::run::Run;
use crate::cluster::timeline::Window;
use crate::cluster::workload::Client;
use crate::oracle::Random;

/// A fault must be listed once it has lasted this long. A silent connection is closed after 10 s.
const DETECTION_NS: u64 = 13_000_000_000;
/// Time allowed for the list to become empty once the replicas are equal.
const RECOVERY_SECONDS: u32 = 30;
const POLL_MS: u64 = 2_000;

/// The faults that are always a problem. A disk is one only while something is written to it.
const EVIDENT: [Fault; 5] = [Fault::Kill, Fault::LinkDown, Fault::Isolate, Fault::Unreachable, Fault::Freeze];

/// Returns the kinds of the problems that a node lists.
async fn list(run: &Run, client: &Client) -> Result<Vec<String>, String> {
    let request = client.running.node.query(client.core, "SHOW PROBLEMS");
    let mut kinds = Vec::new();
    for series in run.world.send_request(&client.running, request).await?.series {
        let column = series.columns.iter().position(|name| name == b"kind").expect("no column `kind`");
        kinds.extend((0..series.rows()).map(|row| match series.values[column].get(row) {
            Cell::String(kind) => String::from_utf8_lossy(&kind).into_owned(),
            other => panic!("the kind of a problem is {other:?}"),
        }));
    }
    run.trace(|| format!("node {} lists the problems {kinds:?}", client.node + 1));
    Ok(kinds)
}

/// Returns a fault that has affected members throughout `window`.
fn lasting_fault(run: &Run, window: &Window) -> Option<(Fault, Vec<usize>)> {
    let (audit, timeline) = (run.audit.borrow(), run.timeline.borrow());
    let lasting = timeline.throughout(window).find(|episode| {
        EVIDENT.contains(&episode.fault)
            && (episode.fault != Fault::Kill || timeline.down_since(episode.nodes[0], window).is_some())
            && episode.nodes.iter().all(|node| audit.id_of(*node).is_some())
            && audit.meta.nodes.len() > 1
    });
    lasting.map(|episode| (episode.fault, episode.nodes.clone()))
}

/// Asks random nodes during lasting faults, until the workload ends.
pub async fn watch(run: Rc<Run>, mut random: Random) {
    while run.has_workload.get() {
        let since_ns = run.now_ns().saturating_sub(DETECTION_NS);
        if lasting_fault(&run, &(since_ns..=run.now_ns())).is_some()
            && let Some(client) = run.connect_to_any(&mut random)
            && let Ok(kinds) = list(&run, &client).await
            && let Some((fault, nodes)) = lasting_fault(&run, &(since_ns..=run.now_ns()))
        {
            run.count("lasting faults", 1);
            if kinds.iter().all(|kind| kind == "data_loss") {
                let (node, numbers) = (client.node + 1, Vec::from_iter(nodes.iter().map(|node| node + 1)));
                run.report("health", format!("node {node} lists {kinds:?} during {fault:?} on {numbers:?}"));
            }
        }
        run.sleep_ms(POLL_MS).await;
    }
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
        let kinds = list(run, &client).await?;
        run.observe_metadata();
        let audit = run.audit.borrow();
        let is_corrupt = audit.meta.live_shards().any(|(_, shard)| audit.is_beyond_repair(shard));
        let has_loss = !audit.meta.losses.reports.is_empty();
        let is_allowed = |kind: &String| match kind.as_str() {
            "data_loss" => has_loss,
            "corruption" | "shards_unavailable" => is_corrupt,
            "clock_skew" => run.timeline.borrow().episodes.iter().any(|it| it.fault == Fault::ClockSteps),
            _ => false,
        };
        let is_missing = |is_wrong: bool, kind: &str| is_wrong && !kinds.iter().any(|it| it == kind);
        if !kinds.iter().all(is_allowed)
            || is_missing(has_loss, "data_loss")
            || is_missing(is_corrupt, "corruption")
        {
            let node = node + 1;
            return Err(format!("node {node} lists {kinds:?} (loss: {has_loss}, corruption: {is_corrupt})"));
        }
    }
    Ok(())
}
