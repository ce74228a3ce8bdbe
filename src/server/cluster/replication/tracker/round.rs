//! Raises the watermark of one replica, in *rounds* of two stages.
//!
//! 1. Take the state of every owner. Each has fenced out new batches below some timestamp, so the union of
//!    their coverage has every batch below the lowest fence that will ever be stored.
//! 2. Wait until every owner contains that union. No batch below the fence can then arrive or be needed.

use tidemark_engine::data::coverage::Coverage;
use tidemark_engine::data::replica_state::WatermarkAdvance;

use super::owners::Owner;

/// A round is abandoned after this long, because a rebuild may have removed part of its union.
const ROUND_TTL_NS: u64 = 5_000_000_000;

/// A round that has finished its first stage.
pub(super) struct Round {
    watermark: u64,
    union: Coverage,
    started_ns: u64,
}

/// Returns whether the owners can take part in a round. `local` is one of them.
pub(super) fn is_possible(local: &Owner<'_>, owners: &[Owner<'_>]) -> bool {
    owners.iter().all(|owner| {
        owner.is_in_step
            && !owner.is_joining
            && owner.state.imports.has_same_ids(&local.state.imports)
            && owners.iter().all(|other| owner.state.watermark >= other.state.base)
            && (owner.node == local.node || !local.diverges_from(owner))
    })
}

/// Continues or starts a round, which must be [possible](is_possible). The watermark stops at `goal`, so that
/// an idle shard needs no rounds. Returns the replica's new bounds if they have changed.
pub(super) fn advance(
    round: &mut Option<Round>,
    local: &Owner<'_>,
    owners: &[Owner<'_>],
    goal: u64,
    now_ns: u64,
) -> Option<WatermarkAdvance> {
    // A replica that is being repaired may still gain batches below its fence.
    if owners.iter().any(|owner| owner.state.is_repairing) {
        return None;
    }
    round.take_if(|round| now_ns > round.started_ns + ROUND_TTL_NS);
    let is_finished = |round: &mut Round| owners.iter().all(|owner| owner.state.contains(&round.union));
    let mut finished = round.take_if(is_finished);
    if round.is_none() {
        let watermark = finished.as_ref().map_or(0, |round| round.watermark).max(local.state.watermark);
        *round = start(owners, watermark, goal, now_ns);
        finished = round.take_if(is_finished).or(finished);
    }
    let base = owners.iter().map(|owner| owner.state.saved_watermark).min().unwrap_or(0);
    let frees_spans =
        base > local.state.base && local.state.coverage.spans().iter().any(|span| span.end <= base);
    let base = if frees_spans { base } else { local.state.base };
    match finished {
        Some(Round { watermark, union, .. }) => Some(WatermarkAdvance { watermark, required: union, base }),
        None => frees_spans.then(|| WatermarkAdvance { base, ..WatermarkAdvance::default() }),
    }
}

/// Runs the first stage. Returns `None` unless the round would raise the watermark above `current`.
fn start(owners: &[Owner<'_>], current: u64, goal: u64, now_ns: u64) -> Option<Round> {
    let (mut watermark, mut oldest_ns) = (goal, u64::MAX);
    for owner in owners {
        let snapshot = owner.member.snapshot?;
        (watermark, oldest_ns) = (watermark.min(snapshot.fenced_until), oldest_ns.min(snapshot.requested_ns));
    }
    // Otherwise an owner could have passed a batch to one that had already reported, and then lost it.
    let were_all_running = owners.iter().all(|owner| owner.member.incarnation_ns <= oldest_ns);
    (watermark > current && were_all_running).then(|| {
        let mut union = Coverage::default();
        owners.iter().for_each(|owner| union.add_all(&owner.state.coverage));
        Round { watermark, union, started_ns: now_ns }
    })
}
