use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tidemark_engine::data::NodeId;
use tidemark_engine::disk::Disk;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::task::join::join_all;
use tidemark_engine::{Error, Result};
use tidemark_meta::apply::apply;
use tidemark_meta::{ClusterMeta, Command, DurableSubscription, Recovery, SubscriptionId, View};
use tidemark_runtime::sim::{SimMachine, Simulation};

use super::super::DurableSubscriptions;
use super::{chunk, delete_tree};
use crate::cores::outbox::{DeliveryState, Lines, Refusal, Submitted};
use crate::cores::{Cores, CounterValues};

/// Returns metadata at `index` whose subscription, if any, has this id and two destinations.
fn metadata(index: u64, subscription: Option<u64>) -> ClusterMeta {
    let mut meta = ClusterMeta::default();
    let command = Command::CreateDatabase { name: "db".into(), spec: None, autocreate: true };
    apply(&mut meta, &command).expect("failed to create the database");
    let policy = Arc::make_mut(&mut Arc::make_mut(&mut meta.databases[0]).retention_policies[0]);
    let destinations = vec!["http://a".to_owned(), "http://b".to_owned()];
    let subscription = subscription.map(|id| DurableSubscription {
        id: SubscriptionId(id),
        name: "up".into(),
        destinations,
    });
    policy.durable_subscriptions.extend(subscription);
    ClusterMeta { index, ..meta }
}

/// A node with one core, whose senders are paused.
struct Node {
    machine: SimMachine,
    cores: Cores,
    disk: SimDisk,
    service: Rc<DurableSubscriptions<SimDisk>>,
}

fn simulate(test: impl AsyncFnOnce(&Simulation) + 'static) {
    let simulation = Simulation::new(1);
    simulation.clone().block_on(async move { test(&simulation).await });
}

impl Node {
    fn start(simulation: &Simulation, disk: SimDisk, meta: ClusterMeta) -> Self {
        let machine = simulation.add_machine();
        let cores = Cores::without_store(machine.runtime(), View::new(Arc::new(meta)));
        let service = DurableSubscriptions::start(cores.clone(), disk.clone(), 1 << 20, None);
        Self { machine, cores, disk, service }
    }

    fn crash(self) -> SimDisk {
        self.machine.kill();
        self.disk.crash()
    }

    async fn install(&self, meta: ClusterMeta) {
        self.cores.view().install(Arc::new(meta));
        self.service.sync_with_metadata();
        self.wait(1).await;
    }

    async fn wait(&self, seconds: u64) {
        self.cores.runtime().sleep(Duration::from_secs(seconds)).await;
    }

    fn submit(&self, points: u64) -> Result<Submitted, Refusal> {
        let meta = self.cores.view().current();
        let lines = Lines { chunks: vec![chunk(0..points)], unsendable_points: 0 };
        Ok(self.cores.outboxes().admit(&meta, meta.databases[0].retention_policies[0].id, lines)?.submit())
    }

    async fn write(&self, points: u64) -> Result<()> {
        self.submit(points).expect("the write was refused").wait().await
    }

    /// Returns the state and the backlog of each queue.
    fn backlogs(&self) -> Vec<(DeliveryState, u64)> {
        self.service.backlogs().iter().map(|status| (status.state, status.points)).collect()
    }

    /// Returns the dropped points of each queue, and the counter of all of them.
    fn dropped(&self) -> (Vec<u64>, u64) {
        let totals = self.service.backlogs().iter().map(|status| status.dropped).collect();
        (totals, self.cores.counters().values().subscription_points_dropped)
    }

    fn has_files_of(&self, subscription: u64) -> bool {
        self.disk.files().iter().any(|(path, _)| path.contains(&format!("/{subscription}-")))
    }
}

#[test]
fn concurrent_writes_share_a_sync_and_survive_a_power_cut() {
    simulate(async |simulation| {
        let node = Node::start(simulation, SimDisk::new(1), metadata(5, Some(5)));
        assert_eq!(node.backlogs(), [(DeliveryState::Opening, 0); 2]);
        assert_eq!(node.write(1).await, Ok(()));
        let writes_before = node.disk.writes();
        assert!(join_all((0..100).map(|_| node.write(2)).collect()).await.iter().all(Result::is_ok));
        assert!(node.disk.writes() - writes_before <= 4);
        let node = Node::start(simulation, node.crash(), metadata(5, Some(5)));
        node.wait(10).await;
        assert_eq!(node.backlogs(), [(DeliveryState::Paused, 201); 2]);
        let mut gauges = CounterValues::default();
        node.service.add_gauges(&mut gauges);
        assert_eq!(gauges.subscription_backlog_points_now, 402);
        assert_eq!(gauges.subscription_backlog_age_seconds_now / 1_000_000_000, 10);
    });
}

#[test]
fn full_disk_refuses_writes_until_the_failed_ones_are_queued() {
    simulate(async |simulation| {
        let node = Node::start(simulation, SimDisk::new(1), metadata(5, Some(5)));
        assert_eq!(node.write(1).await, Ok(()));
        node.disk.set_capacity(Some(node.disk.used_bytes()));
        assert!(matches!(node.write(2).await, Err(Error::DiskFull { .. })));
        node.wait(10).await;
        assert_eq!(node.submit(4).err(), Some(Refusal::QueueIsFailing));
        assert_eq!(
            (node.backlogs(), node.cores.counters().values().subscription_points_dropped),
            (vec![(DeliveryState::Failed, 3); 2], 0)
        );
        node.disk.set_capacity(None);
        node.wait(2).await;
        assert_eq!(node.write(8).await, Ok(()));
        assert_eq!(node.backlogs(), [(DeliveryState::Paused, 11); 2]);
    });
}

#[test]
fn queue_that_cannot_be_opened_is_not_drained_and_is_retried() {
    simulate(async |simulation| {
        let node = Node::start(simulation, SimDisk::new(1), metadata(5, Some(5)));
        assert_eq!(node.write(1).await, Ok(()));
        let disk = node.crash();
        disk.fail_reads(0, 1_000);
        let node = Node::start(simulation, disk, metadata(5, Some(5)));
        assert!(matches!(node.write(2).await, Err(Error::Io { .. })));
        assert!(node.submit(4).is_err() && !node.service.backlogs()[0].is_drained());
        node.disk.fail_reads(0, 0);
        node.wait(2).await;
        assert_eq!(node.backlogs(), [(DeliveryState::Paused, 3); 2]);
    });
}

#[test]
fn limit_holds_without_a_sender_and_its_drops_are_counted() {
    simulate(async |simulation| {
        let node = Node::start(simulation, SimDisk::new(1), metadata(5, Some(5)));
        for _ in 0..300 {
            assert_eq!(node.write(100).await, Ok(()));
        }
        node.wait(1).await;
        assert!(node.disk.used_bytes() <= 2 * (5 << 18), "{}", node.disk.used_bytes());
        let (status, counters) = (&node.service.backlogs()[0], node.cores.counters().values());
        assert_eq!(
            (status.points + status.dropped, counters.subscription_points_dropped),
            (30_000, 2 * status.dropped)
        );
    });
}

#[test]
fn queue_that_is_deleted_while_the_node_runs_is_counted_and_starts_again() {
    // Each case deletes some directories, and then creates one again.
    let cases: [(&[&str], &str, [u64; 2]); 4] = [
        (&["subscriptions/5-1"], "other", [0, 3]),
        (&["subscriptions"], "other", [3, 3]),
        (&["subscriptions/5-1/queue"], "subscriptions/5-1/queue", [0, 3]),
        (&["subscriptions", "subscription-state"], "other", [3, 3]),
    ];
    for (dirs, created, dropped) in cases {
        simulate(async move |simulation| {
            let node = Node::start(simulation, SimDisk::new(1), metadata(5, Some(5)));
            assert_eq!(node.write(3).await, Ok(()));
            node.wait(5).await;
            for dir in dirs {
                delete_tree(&node.disk, dir).await;
            }
            node.disk.create_dir_all(created).await.expect("failed to create the directory");
            assert_eq!(node.write(4).await, Ok(()));
            assert_eq!(node.dropped(), (dropped.to_vec(), dropped.iter().sum()));
            node.wait(5).await;
            let node = Node::start(simulation, node.crash(), metadata(5, Some(5)));
            node.wait(1).await;
            assert_eq!(node.dropped(), (dropped.to_vec(), 0));
            assert_eq!(node.backlogs(), dropped.map(|points| (DeliveryState::Paused, 7 - points)));
        });
    }
}

#[test]
fn queue_that_is_deleted_while_the_node_is_stopped_is_counted_once() {
    // A crash that leaves no saved point may still have lost some, which counts as one.
    for (points, is_closed, dropped) in [(3, true, 3), (0, true, 0), (3, false, 3), (0, false, 1)] {
        simulate(async move |simulation| {
            let mut node = Node::start(simulation, SimDisk::new(1), metadata(5, Some(5)));
            for _ in 0..points {
                assert_eq!(node.write(1).await, Ok(()));
            }
            node.wait(5).await;
            if is_closed {
                node.service.close().await;
            }
            let disk = node.crash();
            delete_tree(&disk, "subscriptions").await;
            node = Node::start(simulation, disk, metadata(5, Some(5)));
            assert_eq!(node.write(4).await, Ok(()));
            assert_eq!(node.dropped(), (vec![dropped; 2], 2 * dropped));
            node = Node::start(simulation, node.crash(), metadata(5, Some(5)));
            node.wait(1).await;
            assert_eq!(node.dropped(), (vec![dropped; 2], 0));
            assert_eq!(node.backlogs(), [(DeliveryState::Paused, 4); 2]);
        });
    }
}

#[test]
fn subscription_with_the_name_of_a_dropped_one_starts_empty() {
    simulate(async |simulation| {
        let node = Node::start(simulation, SimDisk::new(1), metadata(5, Some(5)));
        assert_eq!(node.write(1).await, Ok(()));
        node.install(metadata(7, Some(7))).await;
        assert_eq!(node.backlogs(), [(DeliveryState::Paused, 0); 2]);
        assert!(!node.has_files_of(5) && node.disk.removed_while_open().is_empty());
        assert_eq!(node.write(2).await, Ok(()));
        node.service.close().await;
        assert!(node.has_files_of(7));
    });
}

/// Returns `meta` of a cluster that was recovered at index 1,000 from a log that ended at `last_index`.
fn recovered(last_index: u64, meta: ClusterMeta) -> ClusterMeta {
    let (survivor, kept, removed) = (NodeId(1), Vec::new(), Vec::new());
    let recovery =
        Recovery { former_cluster: 1, last_entry: (1, last_index), index: 1_000, survivor, kept, removed };
    ClusterMeta { recoveries: Arc::new(vec![recovery]), ..meta }
}

#[test]
fn queue_is_deleted_only_if_the_metadata_shows_its_drop() {
    // A survivor's log that goes past the subscription's id may consist of entries that never committed.
    let without = |last_index| recovered(last_index, metadata(1_000, None));
    for (later, is_kept) in [(metadata(6, None), false), (without(4), true), (without(6), true)] {
        simulate(async move |simulation| {
            let node = Node::start(simulation, SimDisk::new(1), metadata(5, Some(5)));
            assert_eq!(node.write(1).await, Ok(()));
            let node = Node::start(simulation, node.crash(), metadata(4, None));
            node.wait(1).await;
            assert!(node.has_files_of(5));
            node.install(later).await;
            assert_eq!(node.has_files_of(5), is_kept);
        });
    }
}

#[test]
fn queue_that_outlives_a_recovery_is_deleted_after_a_later_drop() {
    for is_stopped in [false, true] {
        simulate(async move |simulation| {
            let node = Node::start(simulation, SimDisk::new(1), metadata(5, Some(5)));
            assert_eq!(node.write(1).await, Ok(()));
            let mut node = Node::start(simulation, node.crash(), recovered(6, metadata(1_000, Some(5))));
            node.wait(1).await;
            let dropped = recovered(6, metadata(1_001, None));
            if is_stopped {
                node = Node::start(simulation, node.crash(), dropped);
                node.wait(1).await;
            } else {
                node.install(dropped).await;
            }
            assert!(!node.has_files_of(5));
        });
    }
}
