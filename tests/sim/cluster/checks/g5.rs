//! G5: once faults stop, all replicas of a shard become equal without an operator's help.

use tidemark_meta::ShardInfo;
use tidemark_meta::apply::owners::needs_owners;

use super::{Verdict, g1};
use crate::cluster::audit::Audit;
use crate::cluster::faults::Fault;
use crate::cluster::history::Values;
use crate::cluster::log;
use crate::cluster::run::Run;
use crate::cluster::world::REPLICATION_TIMEOUT;
use crate::oracle::Random;

/// Time allowed for the replicas to become equal, unless shards are being copied.
const CONVERGENCE_TIMEOUT_NS: u64 = 60_000_000_000;
const POLL_MAX_MS: u64 = 8_000;

/// Waits until the owners' disks are equal, and every node returns their contents without a warning.
pub async fn wait_for_convergence(run: &Run, random: &mut Random) -> Verdict {
    let (start_ns, mut pause_ms) = (run.now_ns(), 500);
    let mut copied_ns = start_ns;
    loop {
        run.check_no_exits()?;
        run.audit_disks();
        let (verdict, deadline_ns) = match check_placement(run) {
            Ok(()) => (check_data(run, random).await, copied_ns + CONVERGENCE_TIMEOUT_NS),
            Err(violation) => {
                copied_ns = run.now_ns();
                (Err(violation), start_ns + REPLICATION_TIMEOUT.as_nanos() as u64)
            }
        };
        match verdict {
            Err(violation) if run.now_ns() < deadline_ns => {
                run.trace(|| format!("not converged: {violation}"))
            }
            verdict => return verdict,
        }
        run.sleep_ms(pause_ms).await;
        pause_ms = POLL_MAX_MS.min(pause_ms * 2);
    }
}

/// Checks that anti-entropy found no difference, unless something was corrupted.
pub fn check_anti_entropy(run: &Run) -> Verdict {
    let timeline = run.timeline.borrow();
    let mut faults = timeline.episodes.iter().map(|episode| episode.fault);
    let has_corruption = faults.any(|fault| matches!(fault, Fault::CorruptWal | Fault::CorruptBlock));
    match log::anti_entropy_difference() {
        Some(line) if !has_corruption => Err(format!("anti-entropy found a difference: {}", line.trim())),
        _ => Ok(()),
    }
}

fn check_placement(run: &Run) -> Verdict {
    let audit = run.audit.borrow();
    if let Some(shard) = audit.meta.live_shards().map(|(_, shard)| shard).find(|shard| shard.is_moving()) {
        return Err(format!("a shard is still being copied: {shard:?}"));
    }
    if needs_owners(&audit.meta, &[]) {
        return Err("a shard has too few owners".to_owned());
    }
    Ok(())
}

async fn check_data(run: &Run, random: &mut Random) -> Verdict {
    // Queries come first, because reading a corrupt block starts its repair.
    let mut responses = Vec::new();
    for node in run.data_nodes() {
        let client = run.connect(node, random).ok_or(format!("node {} is not running", node + 1))?;
        responses.push(run.query(&client).await);
    }
    run.audit_disks();
    let audit = run.audit.borrow();
    // A write at `any` may still be in a hint.
    g1::check_owners(&audit, &run.history.borrow())?;
    let mut stored = Values::new();
    for (_, shard) in audit.meta.live_shards().filter(|(_, shard)| !audit.is_beyond_repair(shard)) {
        stored.append(&mut equal_replicas(&audit, shard)?);
    }
    let is_readable = !audit.meta.live_shards().any(|(_, shard)| audit.is_beyond_repair(shard));
    for response in responses.iter().filter(|_| is_readable) {
        if !response.is_clean() {
            return Err(format!("{response} is still incomplete"));
        }
        compare(&response.values, &stored)
            .map_err(|values| format!("{response} and the disks differ: {values}"))?;
    }
    for node in run.nodes() {
        let meta = run.world.running(node).map(|running| running.node.cores().view().current());
        if meta.is_none_or(|meta| meta != audit.meta) {
            return Err(format!("node {} does not have the newest metadata", node + 1));
        }
    }
    Ok(())
}

/// Returns the rows of a shard, if all owners store the same ones.
fn equal_replicas(audit: &Audit, shard: &ShardInfo) -> Result<Values, String> {
    let mut first: Option<(usize, Values)> = None;
    for node in audit.serving(shard) {
        let (contents, id) = (&audit.disks[node].contents, shard.id.0);
        if contents.unreadable.contains(&shard.id) {
            return Err(format!("shard {id} is still corrupt on node {}", node + 1));
        }
        let mut values = contents.values.clone();
        values.retain(|key, _| key.shard(&audit.meta).is_some_and(|other| other.id == shard.id));
        let (first_node, expected) = first.get_or_insert_with(|| (node, values.clone()));
        compare(expected, &values).map_err(|values| {
            format!("shard {id} differs on nodes {} and {}: {values}", *first_node + 1, node + 1)
        })?;
    }
    Ok(first.map(|(_, values)| values).unwrap_or_default())
}

fn compare(left: &Values, right: &Values) -> Verdict {
    match left.keys().chain(right.keys()).find(|key| left.get(key) != right.get(key)) {
        Some(key) => Err(format!("{key} is {:?} and {:?}", left.get(key), right.get(key))),
        None => Ok(()),
    }
}
