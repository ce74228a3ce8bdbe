//! G3: a response without a warning contains every write that a reachable owner holds and that was
//! acknowledged 5 s earlier. It warns if too few owners are reachable, but not without a reason.

use tidemark::write::Consistency;
use tidemark_meta::ShardInfo;

use super::{GRACE_NS, Response, Verdict};
use crate::cluster::audit::Audit;
use crate::cluster::faults::Fault;
use crate::cluster::history::{Action, Operation, Written};
use crate::cluster::run::Run;
use crate::cluster::timeline::{Timeline, Window};

/// The default `retry-max-interval`. A node that has rejected its hints may lack them for this much longer.
const HINT_BACKOFF_NS: u64 = 10_000_000_000;

pub fn check(run: &Run, response: &Response) -> Verdict {
    let (audit, history, timeline) = (run.audit.borrow(), run.history.borrow(), run.timeline.borrow());
    let window = response.start_ns.saturating_sub(GRACE_NS)..=response.end_ns;
    let query = Query { response, window, audit: &audit, timeline: &timeline };
    for (written, shard) in history.durable(&audit.meta) {
        let key = written.point.key;
        let Some(reason) = query.must_contain(written, shard) else { continue };
        if response.vouches_for(key.time()) {
            run.count("required points", 1);
            if !history.may_contain(&response.values, written) {
                let found = response.values.get(&key);
                return Err(format!("{response} has {found:?} in place of {written}, {reason}"));
            }
        }
    }
    query.check_too_few_owners()?;
    let may_lack_database =
        response.error.as_ref().is_some_and(|it| it.contains("not found")) && run.may_lack_database.get();
    if !response.is_clean() && !may_lack_database && !query.is_explained(run) {
        return Err(format!("no fault explains {response}"));
    }
    Ok(())
}

struct Query<'a> {
    response: &'a Response,
    /// From 5 s before the query until its end.
    window: Window,
    audit: &'a Audit,
    timeline: &'a Timeline,
}

impl Query<'_> {
    /// Returns why the response must contain a point, if it must.
    fn must_contain(&self, written: Written<'_>, shard: &ShardInfo) -> Option<String> {
        let Self { response, window, audit, timeline } = self;
        let holds = |owner: &usize| {
            audit.held_since_ns(*owner, written).is_some_and(|since_ns| since_ns <= *window.start())
                && timeline.was_reachable(response.node, *owner, window)
        };
        if response.start_ns >= GRACE_NS
            && written.write.acknowledged_by(*window.start())
            && self.had_same_owners(shard)
            && let Some(owner) = audit.serving(shard).find(holds)
        {
            return Some(format!("which node {} has held for 5 s", owner + 1));
        }
        let write = written.write;
        let is_intact = !(0..audit.disks.len()).any(|node| audit.was_damaged_since(node, write.start_ns));
        if !is_intact || !write.acknowledged_by(response.start_ns) || write.end_ns == Some(response.start_ns)
        {
            return None;
        }
        if write.has_level(Consistency::All) {
            return Some("which was written at `all`".to_owned());
        }
        let during_query = response.start_ns..=response.end_ns;
        let is_own = write.process == response.process
            && !write.has_level(Consistency::Any)
            && audit.serving(shard).all(|owner| timeline.was_reachable(response.node, owner, &during_query));
        is_own.then(|| "which the same process acknowledged".to_owned())
    }

    fn had_same_owners(&self, shard: &ShardInfo) -> bool {
        self.audit
            .owners_changed_ns
            .get(&shard.id)
            .is_some_and(|changed_ns| changed_ns <= self.window.start())
    }

    /// Checks for a warning if fewer than (replicas - quorum + 1) owners have been reachable for 5 s.
    fn check_too_few_owners(&self) -> Verdict {
        let Self { response, window, audit, timeline } = self;
        let is_down = |node| timeline.down_since(node, window).is_some();
        let may_be_reachable =
            |owner: &usize| *owner == response.node || !is_down(*owner) && !is_down(response.node);
        for (group, shard) in audit.meta.live_shards().filter(|(_, shard)| self.had_same_owners(shard)) {
            let (replicas, reachable) =
                (audit.serving(shard).count(), audit.serving(shard).filter(may_be_reachable).count());
            let needed = replicas + 1 - Consistency::Quorum.required_acks(replicas);
            if reachable < needed && response.vouches_for(group.start) {
                let id = shard.id.0;
                return Err(format!(
                    "{response} does not warn, but reached {reachable} of {replicas} owners of shard {id}"
                ));
            }
        }
        Ok(())
    }

    /// Returns whether a fault explains a warning or an error.
    fn is_explained(&self, run: &Run) -> bool {
        let Self { response, window, audit, timeline } = self;
        if *window.start() <= timeline.formed_ns
            || audit.was_decommissioned(response.node)
            || audit.was_draining_since(response.node, *window.start())
            || audit.corrupt_ns.is_some_and(|ns| ns + GRACE_NS >= *window.start())
        {
            return true;
        }
        let backoff = window.start().saturating_sub(HINT_BACKOFF_NS)..=*window.end();
        if timeline
            .during(&backoff)
            .any(|episode| matches!(episode.fault, Fault::DiskFull | Fault::DiskFails))
        {
            return true;
        }
        // Replicas that have all lost a delete warn until the watermark has passed it.
        let is_undone = |(_, removal): (_, &Operation)| match &removal.action {
            Action::Delete { undone, .. } => !undone.is_empty(),
            _ => false,
        };
        if timeline.during(&backoff).next().is_some() && run.history.borrow().removals().any(is_undone) {
            return true;
        }
        let faults: Vec<_> = timeline.during(window).collect();
        let [episode] = faults[..] else { return !faults.is_empty() };
        // One node that went down in a healthy cluster of three or more is no reason after 5 s.
        let (node, since_healthy) =
            (episode.nodes[0], episode.start_ns.saturating_sub(GRACE_NS)..=response.end_ns);
        let is_tolerable = matches!(episode.fault, Fault::Kill | Fault::Freeze | Fault::Isolate)
            && node != response.node
            && run.data_nodes().len() >= 3
            && audit.meta.placement_nodes().len() >= 3
            && audit.shrunk_ns.is_none_or(|ns| ns < *since_healthy.start())
            && timeline.down_since(node, window).is_some()
            && timeline.during(&since_healthy).count() == 1
            && audit.meta.live_shards().all(|(_, shard)| audit.serving(shard).count() >= 2);
        !is_tolerable
    }
}
