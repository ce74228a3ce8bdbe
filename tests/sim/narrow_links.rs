//! Transfers of every kind to and from a node behind a narrow link. None may make a node look unreachable.

use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::or;
use tidemark::write::Consistency::{All, One};
use tidemark_net::socket::sim::Wire;

use crate::cluster::{World, capture_as_configured};
use crate::field_types::cells;
use crate::node::Node;
use crate::oracle::Random;
use crate::repair::simulate_cluster;

const ROUND_TRIP: Duration = Duration::from_millis(100);
const WEEK: u64 = 7 * 86_400 * 1_000_000_000;
const POLL_MS: u64 = 100;
const HOSTS: u64 = 20;

/// A cluster whose last node gets a narrow link.
struct Site {
    world: Rc<World>,
    far: usize,
}

fn simulate(near_nodes: usize, cores: usize, test: impl AsyncFnOnce(&Site) + Send + 'static) {
    simulate_cluster(async move |world| {
        let _log = capture_as_configured(&world.simulation);
        world.simulation.set_boot_id(1);
        let site = Site { world, far: near_nodes };
        for node in 0..near_nodes {
            site.start(node, cores).await;
        }
        test(&site).await;
    });
}

/// Returns `rows` lines of random values for each host, from `start_ns` on.
fn lines(start_ns: u64, rows: u64) -> String {
    let mut random = Random::new(start_ns);
    let line = |row| format!("m,h=h{} v={}i {}\n", row % HOSTS, random.next() >> 1, start_ns + row / HOSTS);
    (0..rows * HOSTS).map(line).collect()
}

impl Site {
    async fn start(&self, node: usize, cores: usize) {
        self.world.start(node, cores).await.expect("failed to start the node");
    }

    fn node(&self, node: usize) -> Rc<Node> {
        self.world.running(node).expect("node is not running").node
    }

    fn narrow(&self, kilobits: u64) -> [Wire; 2] {
        self.world.narrow(self.far, kilobits * 1_000, ROUND_TRIP)
    }

    fn now_ms(&self) -> u64 {
        self.world.simulation.now_ns() / 1_000_000
    }

    async fn sleep_ms(&self, milliseconds: u64) {
        self.world.simulation.runtime().sleep(Duration::from_millis(milliseconds)).await;
    }

    async fn wait_until(&self, what: &str, seconds: u64, condition: impl Fn() -> bool) {
        let deadline_ms = self.now_ms() + seconds * 1_000;
        while !condition() {
            assert!(self.now_ms() < deadline_ms, "timed out waiting until {what}");
            self.sleep_ms(POLL_MS).await;
        }
    }

    /// Runs `work`. Once the far node has been up for a moment, all nodes must reach each other and keep
    /// their leader.
    async fn while_healthy<T>(&self, work: impl Future<Output = T>) -> T {
        let watch = async {
            self.wait_until("the node has started", 600, || self.world.running(self.far).is_some()).await;
            self.sleep_ms(2_000).await;
            let leader = self.node(0).voters_and_leader().1;
            loop {
                for index in 0..=self.far {
                    let (node, now_ms) = (self.node(index), self.now_ms());
                    assert_eq!(node.cores().cluster_progress().unreachable, [], "{index} at {now_ms} ms");
                    assert_eq!(node.voters_and_leader().1, leader, "{index} at {now_ms} ms");
                }
                self.sleep_ms(POLL_MS).await;
            }
        };
        or(work, watch).await
    }

    async fn execute(&self, statement: &str) {
        self.node(0).query(0, statement).await.expect("the statement failed");
    }

    /// Adds this much metadata that does not compress.
    async fn add_metadata(&self, kilobytes: u64) {
        let mut random = Random::new(kilobytes);
        for number in 0..kilobytes / 16 {
            let text: String = (0..1_000).map(|_| format!("{:016x}", random.next())).collect();
            let select = format!("SELECT count(v) INTO n FROM m WHERE h = '{text}' GROUP BY time(1h)");
            self.execute(&format!("CREATE CONTINUOUS QUERY q{number} ON db BEGIN {select} END")).await;
        }
    }

    async fn wait_until_current(&self, seconds: u64) {
        let is_current = |node| self.node(node).cores().cluster_progress().behind.is_empty();
        self.sleep_ms(2_000).await;
        self.wait_until("all replicas are current", seconds, || (0..=self.far).all(is_current)).await;
    }

    async fn assert_rows(&self, rows: u64) {
        for node in 0..=self.far {
            assert_eq!(cells(&self.node(node), "SELECT count(v) FROM m").await, format!("{rows}i"));
        }
    }
}

/// Checks that 25 seconds' worth of hints cross the link once, and in at most 1.5 times that.
fn check_drain(kilobits: u64, cores: usize) {
    simulate(1, cores, async move |site| {
        site.start(1, cores).await;
        site.execute("CREATE DATABASE db WITH REPLICATION 2").await;
        let (near, bytes_per_second) = (site.node(0), kilobits * 125);
        near.write_with_consistency(All, 0, &lines(0, 50)).await.expect("write failed");
        site.wait_until_current(10).await;
        site.world.kill(1, false);
        let mut writes = 1;
        while near.hint_bytes() < 25 * bytes_per_second {
            let (core, lines) = (writes as usize % cores, lines(writes * 50, 50));
            near.write_with_consistency(One, core, &lines).await.expect("write failed");
            site.sleep_ms(10).await;
            writes += 1;
        }
        let (bytes, [inbound, _], started_ms) = (near.hint_bytes(), site.narrow(kilobits), site.now_ms());
        site.while_healthy(async {
            site.start(1, cores).await;
            site.wait_until("the hints are gone", 100, || near.hint_bytes() == 0).await;
        })
        .await;
        let time_ratio = (site.now_ms() - started_ms) as f64 / (1_000 * bytes / bytes_per_second) as f64;
        site.wait_until_current(10).await;
        let traffic_ratio = inbound.bytes_sent() as f64 / bytes as f64;
        println!("{kilobits} kbit/s, {cores} cores: time {time_ratio:.2}, traffic {traffic_ratio:.2}");
        assert!(time_ratio <= 1.5 && traffic_ratio <= 1.3, "time {time_ratio}, traffic {traffic_ratio}");
        site.assert_rows(writes * 50 * HOSTS).await;
    });
}

#[test]
fn hints_drain_at_256_kilobits_on_one_core() {
    check_drain(256, 1);
}

#[test]
fn hints_drain_at_256_kilobits_on_eight_cores() {
    check_drain(256, 8);
}

#[test]
fn hints_drain_at_2_megabits_on_one_core() {
    check_drain(2_000, 1);
}

#[test]
fn hints_drain_at_2_megabits_on_eight_cores() {
    check_drain(2_000, 8);
}

#[test]
fn shards_move_and_are_scanned_remotely() {
    const GROUPS: u64 = 12;
    const ROWS: u64 = 1_000;
    simulate(1, 1, async |site| {
        site.execute("CREATE DATABASE db WITH REPLICATION 1").await;
        for group in 0..GROUPS {
            site.node(0).write(0, &lines(group * WEEK, ROWS)).await.expect("write failed");
        }
        site.narrow(256);
        site.while_healthy(async {
            site.start(1, 1).await;
            let is_balanced = || {
                let meta = site.node(0).cores().view().current();
                meta.live_shards().all(|(_, shard)| shard.owners.len() == 1)
                    && meta.nodes.iter().all(|node| meta.shards_on(node.id).count() as u64 > GROUPS / 3)
            };
            site.wait_until("the shards have moved", 150, is_balanced).await;
            let result = site.node(1).query(0, "SELECT v FROM m").await.expect("query failed");
            let rows: usize = result.series.iter().map(|series| series.rows()).sum();
            assert_eq!(rows as u64, GROUPS * ROWS * HOSTS);
        })
        .await;
    });
}

#[test]
fn replica_is_copied_over_a_link_that_keeps_breaking() {
    const ROWS: u64 = 8_000;
    simulate(1, 1, async |site| {
        site.execute("CREATE DATABASE db WITH REPLICATION 2").await;
        site.node(0).write(0, &lines(0, ROWS)).await.expect("write failed");
        site.narrow(256);
        site.start(1, 1).await;
        let is_copied = || {
            let meta = site.node(0).cores().view().current();
            meta.live_shards().all(|(_, shard)| shard.serving_replicas().count() == 2)
        };
        let break_link = async {
            loop {
                site.sleep_ms(25_000).await;
                // Long enough for the nodes to close their connections.
                site.world.isolate(1, Duration::from_secs(13)).await;
            }
        };
        or(site.wait_until("the shard is copied", 300, is_copied), break_link).await;
        site.wait_until_current(30).await;
        site.assert_rows(ROWS * HOSTS).await;
    });
}

#[test]
fn node_joins_although_the_metadata_takes_over_a_minute() {
    simulate(1, 1, async |site| {
        site.execute("CREATE DATABASE db").await;
        site.add_metadata(1_700).await;
        let (_, started_ms) = (site.narrow(256), site.now_ms());
        site.start(1, 1).await;
        assert!(site.now_ms() - started_ms > 60_000, "it took {} ms", site.now_ms() - started_ms);
        let [near, far] = [0, 1].map(|node| site.node(node).cores().view().current().database("db").cloned());
        assert!(near == far);
    });
}

#[test]
fn voter_catches_up_with_the_log_and_proposes_large_commands() {
    simulate(2, 1, async |site| {
        site.start(2, 1).await;
        site.execute("CREATE DATABASE db").await;
        site.wait_until("all nodes vote", 30, || site.node(0).voters_and_leader().0 == 3).await;
        site.world.kill(2, false);
        site.add_metadata(208).await;
        let ([inbound, _], index) = (site.narrow(256), site.node(0).cores().view().current().index);
        site.while_healthy(async {
            site.start(2, 1).await;
            let has_caught_up = || site.node(2).cores().view().current().index >= index;
            site.wait_until("the log has arrived", 15, has_caught_up).await;
            assert!(inbound.bytes_sent() < 320_000, "{} bytes were sent", inbound.bytes_sent());
            let select = format!("SELECT count(v) INTO n FROM m WHERE h = '{}'", "x".repeat(50_000));
            let statement = format!("CREATE CONTINUOUS QUERY q ON db BEGIN {select} GROUP BY time(1h) END");
            site.node(2).query(0, &statement).await.expect("the statement failed");
        })
        .await;
    });
}

#[test]
fn restarted_node_finishes_comparing_many_field_types() {
    simulate(1, 1, async |site| {
        site.start(1, 1).await;
        site.execute("CREATE DATABASE db WITH REPLICATION 2").await;
        let mut random = Random::new(1);
        // Each node is the type authority of one week. A week's names take two seconds to cross the link.
        for time in (0..1_000).step_by(50).flat_map(|offset| [offset, WEEK + offset]) {
            let mut name = || String::from_iter((0..4).map(|_| format!("{:016x}", random.next())));
            let fields = Vec::from_iter((0..50).map(|_| format!("{}=1i", name()))).join(",");
            let line = format!("m {fields} {time}");
            site.node(0).write_with_consistency(All, 0, &line).await.expect("write failed");
        }
        site.wait_until_current(30).await;
        site.world.kill(1, false);
        let [_, outbound] = site.narrow(256);
        site.start(1, 1).await;
        site.sleep_ms(60_000).await;
        let earlier = outbound.bytes_sent();
        assert!(earlier > 30_000, "only {earlier} bytes were sent");
        site.sleep_ms(20_000).await;
        let bytes = outbound.bytes_sent() - earlier;
        assert!(bytes < 200_000, "{bytes} bytes were sent in 20 s");
    });
}

#[test]
fn restarted_node_gets_its_clock_from_a_distant_peer() {
    simulate(1, 1, async |site| {
        site.start(1, 1).await;
        site.sleep_ms(5_000).await;
        site.world.narrow(1, 256_000, Duration::from_millis(200));
        site.world.kill(1, true);
        let started_ms = site.now_ms();
        site.start(1, 1).await;
        assert!(site.now_ms() - started_ms < 6_000, "it took {} ms", site.now_ms() - started_ms);
    });
}
