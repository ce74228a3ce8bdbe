//! Rare situations in which the cluster once failed, and the scenarios that lead to them.
//!
//! A fixed seed would lose its situation whenever the server's timing changes. Each test therefore runs seeds
//! with only the faults that the situation needs, until it has seen the situation several times.

use std::rc::Rc;

use tidemark_engine::data::NodeId;
use tidemark_meta::{ClusterMeta, LossCause, OwnerState, ShardInfo};

use super::faults::Fault;
use super::operations::Operation;
use super::run::{Options, Run};
use super::scenario::Scenario;
use super::{run_seed, with_large_stack};

const OCCURRENCES: usize = 3;
const SEEDS_MAX: u64 = 300;
const WATCH_MS: u64 = 20;
const EVENT: &str = "situation";

/// Returns whether a node, given by its index and its ID, is in a situation.
pub type Situation = fn(&Run, usize, NodeId) -> bool;

#[test]
fn new_owner_whose_disk_stalls_gets_its_hints() {
    check(3, 2, &[Fault::DiskStalls], |run, node, id| {
        has_had(run, node, Fault::DiskStalls, 2) && is_joining(run, id)
    });
}

#[test]
fn repairs_resume_after_they_have_failed_on_a_full_disk() {
    check(3, 2, &[Fault::DiskFull], |run, node, id| {
        has_had(run, node, Fault::DiskFull, 5) && is_joining(run, id)
    });
}

#[test]
fn only_voter_is_cut_off_at_the_end_of_a_decommission() {
    check(3, 1, &[Fault::Isolate], |run, node, id| {
        let Some(running) = run.world.running(node) else { return false };
        has_had(run, node, Fault::Isolate, 0)
            && running.node.voters_and_leader() == (1, Some(id))
            && running.node.cores().view().current().nodes.len() == 3
    });
}

#[test]
fn replaced_owner_that_is_cut_off_reports_no_loss() {
    check(4, 2, &[Fault::Isolate, Fault::LinkDown], |run, node, id| {
        let is_replaced = |shard: &ShardInfo| shard.replaced_owners().any(|owner| owner == id);
        is_cut_off(run, node) && any_shard(&run.audit.borrow().meta, is_replaced)
    });
}

#[test]
fn wiped_node_keeps_its_wal_while_it_is_decommissioned() {
    check(3, 2, &[Fault::Wipe], |run, _, id| {
        let meta = &run.audit.borrow().meta;
        meta.losses.reports.iter().any(|it| (it.node, it.cause) == (id, LossCause::LostDataDirectory))
            && meta.topology.is_decommissioning(id)
            && is_joining(run, id)
    });
}

#[test]
fn node_that_has_not_heard_of_its_removal_warns_about_queries() {
    check(4, 2, &[Fault::Isolate, Fault::LinkDown], |run, node, id| {
        let Some(running) = run.world.running(node) else { return false };
        let (own, newest) = (running.node.cores().view().current(), &run.audit.borrow().meta);
        is_cut_off(run, node) && own.topology.drain_index(id).is_some() && newest.node(id).is_none()
    });
}

/// Decommissions one of `nodes` nodes under `faults`. Every seed must keep the guarantees.
fn check(nodes: usize, replicas: usize, faults: &'static [Fault], situation: Situation) {
    with_large_stack(move || {
        let has_situation = |seed: &u64| {
            let scenario = Scenario::leading_to(situation, nodes, replicas, Operation::Decommission, faults);
            let run = run_seed(*seed, scenario, &Options::default());
            let violations = run.violations.take();
            assert!(violations.is_empty(), "seed {seed} ({}): {violations:?}", run.summary());
            run.events.take().contains_key(EVENT)
        };
        let seeds = Vec::from_iter((1..=SEEDS_MAX).filter(has_situation).take(OCCURRENCES));
        println!("the situation occurred with the seeds {seeds:?}");
        assert_eq!(seeds.len(), OCCURRENCES, "the situation is too rare in {SEEDS_MAX} seeds");
    });
}

/// Records when any node is in the situation, until the workload ends.
pub async fn watch(run: Rc<Run>, situation: Situation) {
    while run.has_workload.get() {
        run.observe_metadata();
        let members = run.audit.borrow().indexes.clone();
        if members.into_iter().any(|(id, node)| situation(&run, node, id)) {
            return run.count(EVENT, 1);
        }
        run.sleep_ms(WATCH_MS).await;
    }
}

/// Returns whether a fault has affected a node for the last `seconds`.
fn has_had(run: &Run, node: usize, fault: Fault, seconds: u64) -> bool {
    let window = run.now_ns().saturating_sub(seconds * 1_000_000_000)..=run.now_ns();
    run.timeline.borrow().throughout(&window).any(|it| it.fault == fault && it.nodes.contains(&node))
}

fn is_cut_off(run: &Run, node: usize) -> bool {
    has_had(run, node, Fault::Isolate, 0) || has_had(run, node, Fault::LinkDown, 0)
}

fn is_joining(run: &Run, id: NodeId) -> bool {
    let is_joining = |shard: &ShardInfo| shard.owner(id).is_some_and(|it| it.state == OwnerState::Joining);
    any_shard(&run.audit.borrow().meta, is_joining)
}

fn any_shard(meta: &ClusterMeta, matches: impl Fn(&ShardInfo) -> bool) -> bool {
    meta.live_shards().any(|(_, shard)| matches(shard))
}
