//! Rare situations in which the cluster once failed, and the scenarios that lead to them.
//!
//! A fixed seed would lose its situation whenever the server's timing changes. Each test therefore injects
//! its fault at the right stage, usually of a decommission, and tries seeds until it has seen the situation.

use std::rc::Rc;

use tidemark_engine::data::NodeId;
use tidemark_meta::{LossCause, OwnerState, ShardInfo};

use super::disks::read_metadata;
use super::faults::Fault;
use super::run::{Options, Run};
use super::scenario::Scenario;
use super::world::Shape;
use super::{run_seed, with_large_stack};
use crate::oracle::random::Random;

const OCCURRENCES: usize = 3;
const SEEDS_MAX: u64 = 80;
const WATCH_MS: u64 = 10;
/// A decommission without faults takes a few seconds.
const TRIGGER_TIMEOUT_MS: u64 = 20_000;
const EVENT: &str = "situation";

/// A condition on a node, which is given by its index and its ID.
type Condition = fn(&Run, usize, NodeId) -> bool;

#[derive(Clone, Copy)]
pub struct Situation {
    pub fault: Fault,
    /// The fault begins on the first node that meets this.
    trigger: Condition,
    /// Some node must meet this.
    expected: Condition,
}

#[test]
fn new_owner_whose_disk_stalls_gets_its_hints() {
    let expected: Condition = |run, node, id| has_fault_for(run, node, 2) && is_joining(run, node, id);
    check(3, 2, Situation { fault: Fault::DiskStalls, trigger: is_joining, expected });
}

#[test]
fn repairs_resume_after_they_have_failed_on_a_full_disk() {
    // By then the delay between retries exceeds the time that G3 allows.
    let expected: Condition = |run, node, id| has_fault_for(run, node, 17) && is_joining(run, node, id);
    check(3, 2, Situation { fault: Fault::DiskFull, trigger: is_joining, expected });
}

#[test]
fn only_voter_is_cut_off_at_the_end_of_a_decommission() {
    fn is_only_voter_of_three(run: &Run, node: usize, id: NodeId) -> bool {
        run.world.running(node).is_some_and(|it| {
            let meta = it.node.cores().view().current();
            it.node.voters_and_leader() == (1, Some(id))
                && meta.nodes.len() == 3
                && !meta.topology.decommissioning.is_empty()
        })
    }
    // The health checker must have judged the isolation.
    let expected: Condition =
        |run, node, id| has_happened(run, "lasting faults") && is_only_voter_of_three(run, node, id);
    check(3, 2, Situation { fault: Fault::Isolate, trigger: is_only_voter_of_three, expected });
}

#[test]
fn replaced_owner_that_is_cut_off_reports_no_loss() {
    fn is_replaced(run: &Run, _: usize, id: NodeId) -> bool {
        any_shard(run, |shard| shard.replaced_owners().any(|owner| owner == id))
    }
    let expected: Condition = |run, node, id| has_fault_for(run, node, 5) && is_replaced(run, node, id);
    check(4, 2, Situation { fault: Fault::Isolate, trigger: is_replaced, expected });
}

#[test]
fn node_that_loses_its_data_directory_during_a_decommission_copies_its_shards() {
    let trigger: Condition = |run, node, _| {
        let is_decommissioning = !run.audit.borrow().meta.topology.decommissioning.is_empty();
        is_decommissioning && run.expendable_nodes.borrow().contains(&node)
    };
    let expected: Condition = |run, node, id| {
        let meta = &run.audit.borrow().meta;
        meta.losses.reports.iter().any(|it| (it.node, it.cause) == (id, LossCause::LostDataDirectory))
            && is_joining(run, node, id)
    };
    check(4, 2, Situation { fault: Fault::Wipe, trigger, expected });
}

#[test]
fn node_that_has_not_heard_of_its_removal_warns_about_queries() {
    fn is_unaware(run: &Run, node: usize, id: NodeId) -> bool {
        let own = run.world.running(node).map(|it| it.node.cores().view().current());
        own.is_some_and(|own| own.topology.drain_index(id).is_some())
            && run.audit.borrow().meta.topology.was_decommissioned(id)
    }
    let expected: Condition = |run, node, id| {
        has_fault_for(run, node, 2) && is_unaware(run, node, id) && has_happened(run, "warnings")
    };
    check(4, 2, Situation { fault: Fault::Isolate, trigger: is_unaware, expected });
}

#[test]
fn drop_that_the_only_voter_applies_during_its_startup_is_no_loss() {
    try_seeds(|seed| {
        let shape = Shape { nodes: 2, meta_nodes: 0, hint_max_age: None };
        let scenario =
            Scenario { shape, nodes: 2, replicas: 1, faults: Vec::new(), ..Scenario::with_faults(seed) };
        let run = Run::new(seed, scenario, &Options::default());
        run.world.simulation.block_on(drop_database_while_the_only_voter_is_down(Rc::clone(&run)));
        run
    });
}

async fn drop_database_while_the_only_voter_is_down(run: Rc<Run>) {
    let mut random = Random::new(run.seed);
    for node in run.nodes() {
        run.world.start(node, 2).await.expect("failed to form the cluster");
    }
    run.restore_database(&mut random).await;
    run.spawn(Rc::clone(&run).run_writer(Random::new(random.next())));
    run.sleep_ms(3_000).await;
    run.kill(0, true);
    run.audit_disks();
    let (dropping, client) = (Rc::clone(&run), run.connect(1, &mut random).expect("node 2 is not running"));
    run.spawn(async move { dropping.drop_database(&client).await });
    // After such a short outage, the node waits for its clock before it serves.
    run.sleep_ms(random.below(1_500)).await;
    // With fewer cores, it also deletes a WAL, and with that the dropped rows.
    let (starting, values) = (Rc::clone(&run), || run.audit.borrow().disks[0].contents.values.len());
    let (started, values_before) = (run.spawn(async move { starting.world.start(0, 1).await }), values());
    while started.is_empty() {
        if read_metadata(&run.world.disk(0)).databases.is_empty() {
            // Otherwise the audit would learn of the drop from this node.
            run.world.kill(1, false);
        }
        run.audit_disks();
        run.count(EVENT, u64::from(values() < values_before && any_shard(&run, |_| true)));
        run.sleep_ms(WATCH_MS).await;
    }
    assert_eq!(started.try_recv(), Ok(Ok(())), "the voter failed to start");
    run.nodes().for_each(|node| run.world.kill(node, false));
}

/// Decommissions one of `nodes` nodes.
fn check(nodes: usize, replicas: usize, situation: Situation) {
    try_seeds(move |seed| {
        run_seed(seed, Scenario::leading_to(situation, nodes, replicas), &Options::default())
    });
}

/// Runs seeds until the situation has occurred a few times. Every seed must keep the guarantees.
fn try_seeds(simulate: impl Fn(u64) -> Rc<Run> + Send + 'static) {
    with_large_stack(move || {
        let has_situation = |seed: &u64| {
            let run = simulate(*seed);
            let violations = run.violations.take();
            assert!(violations.is_empty(), "seed {seed} ({}): {violations:?}", run.summary());
            has_happened(&run, EVENT)
        };
        let seeds = Vec::from_iter((1..=SEEDS_MAX).filter(has_situation).take(OCCURRENCES));
        println!("the situation occurred with the seeds {seeds:?}");
        assert_eq!(seeds.len(), OCCURRENCES, "the situation is too rare in {SEEDS_MAX} seeds");
    });
}

impl Situation {
    /// Waits for the time of the fault, and returns its node.
    pub async fn wait_for_trigger(self, run: &Run) -> Option<usize> {
        for _ in 0..TRIGGER_TIMEOUT_MS / WATCH_MS {
            if let Some(node) = find_node(run, self.trigger) {
                return Some(node);
            }
            run.sleep_ms(WATCH_MS).await;
        }
        None
    }

    /// Records whether the situation occurs before the workload ends.
    pub async fn watch(self, run: Rc<Run>) {
        while run.has_workload.get() {
            if find_node(&run, self.expected).is_some() {
                return run.count(EVENT, 1);
            }
            run.sleep_ms(WATCH_MS).await;
        }
    }
}

fn find_node(run: &Run, condition: Condition) -> Option<usize> {
    run.observe_metadata();
    let audit = run.audit.borrow();
    audit.indexes.iter().find(|(id, node)| condition(run, **node, **id)).map(|(_, node)| *node)
}

/// Returns whether a fault has affected a node for the last `seconds`.
fn has_fault_for(run: &Run, node: usize, seconds: u64) -> bool {
    let window = run.now_ns().saturating_sub(seconds * 1_000_000_000)..=run.now_ns();
    run.timeline.borrow().throughout(&window).any(|episode| episode.nodes.contains(&node))
}

fn has_happened(run: &Run, event: &str) -> bool {
    run.events.borrow().get(event).is_some_and(|count| *count > 0)
}

fn is_joining(run: &Run, _: usize, id: NodeId) -> bool {
    any_shard(run, |shard| shard.owner(id).is_some_and(|owner| owner.state == OwnerState::Joining))
}

fn any_shard(run: &Run, matches: impl Fn(&ShardInfo) -> bool) -> bool {
    run.audit.borrow().meta.live_shards().any(|(_, shard)| matches(shard))
}
