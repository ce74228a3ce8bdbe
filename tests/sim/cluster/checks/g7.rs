//! G7: a node refuses writes within 5 s of reaching a peer that knows that it was removed or superseded, or
//! of failing to apply metadata. Logins and `/ready` are not simulated.

use tidemark::write::Consistency;

use super::{GRACE_NS, Verdict};
use crate::cluster::history::{SLOTS, slot_time};
use crate::cluster::run::Run;
use crate::cluster::world::address;
use crate::oracle::Random;

const GRACE_MS: u64 = GRACE_NS / 1_000_000;

/// Waits until a removed node has been able to reach its peers for 5 s, and checks that it refuses writes.
pub async fn check_removed_node(run: &Run, node: usize, random: &mut Random) -> Verdict {
    run.sleep_ms(GRACE_MS).await;
    for _ in 0..30 {
        if is_only_fault(run) {
            return refuses_writes(run, node, "was removed", random).await;
        }
        run.sleep_ms(1_000).await;
    }
    Ok(())
}

/// Checks that a former member refuses writes within 5 s. No fault may be active.
pub async fn check_former_member(run: &Run, node: usize, random: &mut Random) -> Verdict {
    let deadline_ns = run.now_ns() + GRACE_NS;
    let is_serving = || run.world.running(node).is_some_and(|it| !it.node.cluster_commands(0).is_fenced());
    while is_serving() {
        if run.now_ns() >= deadline_ns {
            return Err(format!("node {} has left the cluster, but is not fenced 5 s later", node + 1));
        }
        run.sleep_ms(100).await;
    }
    refuses_writes(run, node, "has left the cluster", random).await
}

/// Checks that the clone of a running node refuses writes and does not displace the original.
pub async fn check_clone(run: &Run, original: usize, clone: usize, random: &mut Random) -> Verdict {
    run.sleep_ms(GRACE_MS).await;
    run.observe_metadata();
    if run.audit.borrow().meta.nodes.iter().any(|info| info.tcp_address == address(clone).to_string()) {
        return Err(format!("a clone has displaced node {}", original + 1));
    }
    refuses_writes(run, clone, "is a clone", random).await
}

/// Checks that a node with a failed disk refuses writes if its metadata has been out of date for 5 s.
pub async fn check_failed_node(run: &Run, node: usize, random: &mut Random) -> Verdict {
    run.observe_metadata();
    let newest = run.audit.borrow().meta.index;
    let is_stuck = || {
        run.world.running(node).is_some_and(|running| running.node.cores().view().current().index < newest)
    };
    if !is_stuck() || !run.world.disk(node).has_failed() {
        return Ok(());
    }
    run.sleep_ms(GRACE_MS).await;
    if !is_stuck() || !is_only_fault(run) {
        return Ok(());
    }
    refuses_writes(run, node, "cannot apply metadata", random).await
}

/// Returns whether the caller's fault has been the only one for 5 s.
fn is_only_fault(run: &Run) -> bool {
    run.timeline.borrow().during(&(run.now_ns().saturating_sub(GRACE_NS)..=run.now_ns())).count() == 1
}

async fn refuses_writes(run: &Run, node: usize, reason: &str, random: &mut Random) -> Verdict {
    let Some(client) = run.connect(node, random) else { return Ok(()) };
    // The other checkers ignore this series.
    let line = format!("m,s=probe v=0i {}", slot_time(SLOTS - 1));
    match run.send_lines(&client, Consistency::Any, &line).await {
        Ok(()) => Err(format!("node {} {reason}, but acknowledged a write 5 s later", node + 1)),
        Err(_) => Ok(()),
    }
}
