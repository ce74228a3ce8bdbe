//! Tests of statements that read many measurements from other nodes.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::or;
use tidemark::cluster::RpcMethod;
use tidemark::cores::{CoreReply, CoreRequest};
use tidemark_engine::data::NodeId;
use tidemark_meta::{ClusterMeta, Feature};

use crate::peers::{Cluster, format_rows, with_cluster, write, write_new_group_without_node_2};
use crate::stale_reads::warnings;

/// Returns measurements whose series have equal timestamps, so that `last` must resolve ties.
fn sensors(count: usize, series: usize) -> String {
    let line = |at| format!("sensor{},id={} v={},f{}=1 5\n", at / series, at % 13, at % 7, at / series % 5);
    (0..count * series).map(line).collect()
}

impl Cluster {
    async fn load(&self, lines: &str) {
        let nodes = Vec::from_iter(self.network.nodes.borrow().values().cloned());
        for node in nodes.iter().chain([&self.reference]) {
            write(node, lines).await;
        }
    }

    /// Checks the result of a statement on node 1, and returns the reads that it has sent to node 2.
    async fn reads_of(&self, text: &str) -> Vec<RpcMethod> {
        let expected = format_rows(&self.reference.query(0, text).await.expect(text));
        assert!(!expected.is_empty(), "{text:.80}");
        self.network.requests.take();
        assert!(format_rows(&self.query(1, text).await.expect(text)) == expected, "{text:.80}");
        let is_read = |(node, method): &_| *node == NodeId(2) && *method != RpcMethod::SchemaLease;
        self.network.requests.take().into_iter().filter(is_read).map(|(_, method)| method).collect()
    }

    async fn check_request_count(&self, count: usize, fields: &str, clauses: &str, requests_max: usize) {
        for from in
            ["/sensor/".to_owned(), Vec::from_iter((0..count).map(|at| format!("sensor{at}"))).join(",")]
        {
            let reads = self.reads_of(&format!("SELECT {fields} FROM {from} {clauses}")).await;
            assert!(reads.len() <= requests_max, "{fields} FROM {from:.20} {clauses}: {reads:?}");
        }
    }
}

fn with_sensors(replicas: u32, lines: String, test: impl AsyncFnOnce(Rc<Cluster>) + 'static) {
    with_cluster(replicas, async move |cluster| {
        cluster.load(&lines).await;
        test(cluster).await;
    });
}

#[test]
fn thirty_measurements_take_few_requests() {
    with_sensors(1, sensors(30, 4), async |cluster| {
        for (fields, clauses, requests_max) in [
            ("count(v)", "WHERE id =~ /[1-5]/", 2),
            ("last(v)", "", 4),
            ("*", "LIMIT 2", 4),
            ("v", "GROUP BY id SLIMIT 2", 3),
            ("max(v), id", "", 3),
            ("top(v, 2), id", "", 4),
            ("mean(v)", "WHERE time >= 0 AND time < 9 GROUP BY time(1ns) LIMIT 2", 3),
        ] {
            cluster.check_request_count(30, fields, clauses, requests_max).await;
        }
    });
}

#[test]
fn thousand_measurements_take_four_requests() {
    with_sensors(1, sensors(1_000, 2), async |cluster| {
        cluster.check_request_count(1_000, "last(v)", "", 4).await
    });
}

#[test]
fn nodes_of_an_earlier_release_get_no_batches() {
    with_sensors(1, sensors(5, 4), async |cluster| {
        let nodes = Vec::from_iter(cluster.network.nodes.borrow().values().cloned());
        for (node, core) in nodes.iter().flat_map(|node| [(node, 1), (node, 0)]) {
            let mut meta = ClusterMeta::clone(&node.cores().view().current());
            (meta.index, meta.feature_level) = (meta.index + 1, Feature::ReadBatches.level() - 1);
            let install = CoreRequest::InstallMetadata(Arc::new(meta));
            node.cores().execute(core, install).await.expect("failed to lower the level");
        }
        for text in ["SELECT last(v) FROM /sensor/", "SELECT * FROM sensor3, m, sensor0, sensor1"] {
            assert!(!cluster.reads_of(text).await.contains(&RpcMethod::ReadBatch));
        }
    });
}

#[test]
fn result_that_is_too_large_for_a_batch_is_streamed() {
    let long: String = (0..50).map(|row| format!("sensor2 s=\"{}\" {row}\n", "x".repeat(20_000))).collect();
    with_sensors(1, sensors(9, 4) + &long, async |cluster| {
        let reads = cluster.reads_of("SELECT v, s FROM /sensor/ GROUP BY id").await;
        assert!(reads.contains(&RpcMethod::Scan) && reads.last() == Some(&RpcMethod::ReadBatch), "{reads:?}");
    });
}

#[test]
fn broken_batch_moves_to_another_replica() {
    with_sensors(2, sensors(5, 4), async |cluster| {
        cluster.network.breaks_once.set(true);
        for chunks in 0.. {
            cluster.network.chunks_left.set(Some(chunks));
            cluster.reads_of("SELECT last(v) FROM /sensor/").await;
            if cluster.network.chunks_left.get().is_some() {
                return assert!(chunks >= 4, "no batch was broken");
            }
        }
    });
}

#[test]
fn batch_from_a_stale_replica_carries_a_warning() {
    with_sensors(1, sensors(5, 4), async |cluster| {
        write_new_group_without_node_2(&cluster).await;
        for (condition, count) in [("", 1), ("WHERE time < 500h", 0)] {
            let result = cluster.query(1, &format!("SELECT count(v) FROM /./ {condition}")).await;
            assert_eq!(warnings(&result.expect("query failed")).len(), count);
        }
    });
}

#[test]
fn dropped_batch_frees_its_memory_on_every_node() {
    with_sensors(1, sensors(30, 4), async |cluster| {
        let network = &cluster.network;
        network.scans_blocked.set(true);
        let has_sent = async {
            while !network.requests.borrow().contains(&(NodeId(2), RpcMethod::ReadBatch)) {
                network.runtime.sleep(Duration::from_micros(10)).await;
            }
        };
        or(has_sent, async { panic!("{:?}", cluster.query(1, "SELECT v FROM /sensor/").await.err()) }).await;
        network.runtime.sleep(Duration::from_millis(250)).await;
        assert_eq!(network.in_flight.get(), 0);
        let nodes = Vec::from_iter(network.nodes.borrow().values().cloned());
        for node in nodes {
            let Ok(CoreReply::Stats(stats)) = node.cores().call(0, CoreRequest::Stats).await else {
                panic!()
            };
            assert_eq!(stats.store.query_pool_used_now, 0);
        }
    });
}
