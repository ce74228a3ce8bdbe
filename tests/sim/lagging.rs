//! Tests of requests to a node whose metadata lags behind the rest of the cluster.

use std::time::Duration;

use futures_lite::future::zip;
use tidemark::write::Consistency::{All, One, Quorum};

use crate::cluster::World;
use crate::outages::{each_has, node, settled};
use crate::repair::{ROWS, all_have, simulated};

const ANEW: &str = "DROP DATABASE db; CREATE DATABASE db WITH REPLICATION 3";

/// Runs `work` while the third node's disk is paused for the first 200 ms, which delays its metadata updates.
async fn beside_a_slow_disk(world: &World, work: impl Future<Output = ()>) {
    world.disk(2).pause();
    let resumed = async {
        world.simulation.runtime().sleep(Duration::from_millis(200)).await;
        world.disk(2).resume();
    };
    zip(work, resumed).await;
}

#[test]
fn a_write_goes_where_the_statement_before_it_has_said_on_another_node() {
    for statement in [ANEW, "CREATE RETENTION POLICY other ON db DURATION INF REPLICATION 3 DEFAULT"] {
        simulated(async move |world| {
            settled(&world, 3).await;
            beside_a_slow_disk(&world, async {
                node(&world, 0).query(0, statement).await.expect("committed");
                node(&world, 2).write_at(One, 0, "m v=1i 1").await.expect("written");
            })
            .await;
            each_has(&world, "v", 1).await;
        });
    }
}

#[test]
fn a_node_that_has_not_heard_of_a_drop_acknowledges_nothing_for_the_dropped_shards() {
    simulated(async |world| {
        settled(&world, 3).await;
        let third = node(&world, 2);
        third.write_at(All, 0, "m v=1i 1").await.expect("written");
        world.disk(2).pause();
        node(&world, 0).query(0, ANEW).await.expect("committed");
        let refused = third.write_at(Quorum, 0, "m v=1i 2").await.expect_err("no replica stored the write");
        assert_eq!(
            (refused.status(), refused.to_string().as_str()),
            (503, "write failed: the shard was dropped")
        );
        world.disk(2).resume();
        third.cores().catch_up().await;
        third.write_at(Quorum, 0, "m v=1i 2").await.expect("written");
        each_has(&world, "v", 1).await;
    });
}

#[test]
fn a_node_that_does_not_keep_up_delays_one_statement_and_is_waited_for_again_when_it_does() {
    simulated(async |world| {
        settled(&world, 3).await;
        let create_ms = async |name: &str| {
            let begun_ns = world.simulation.now_ns();
            node(&world, 0).query(0, &format!("CREATE DATABASE {name}")).await.expect("committed");
            (world.simulation.now_ns() - begun_ns) / 1_000_000
        };
        world.disk(2).pause();
        assert!(create_ms("a").await < 600);
        assert!(create_ms("b").await < 50);
        world.simulation.runtime().sleep(Duration::from_secs(30)).await;
        world.disk(2).resume();
        world.simulation.runtime().sleep(Duration::from_secs(3)).await;
        beside_a_slow_disk(&world, async {
            create_ms("c").await;
            assert!(node(&world, 2).cores().view().current().database("c").is_some());
        })
        .await;
    });
}

#[test]
fn what_select_into_wrote_is_seen_on_every_node_at_once_and_it_needs_none_that_is_away() {
    simulated(async |world| {
        settled(&world, 3).await;
        let (first, into) = (node(&world, 0), "SELECT v AS w INTO m FROM m");
        first.write_at(All, 0, "m w=1i 0").await.expect("registers the field type");
        beside_a_slow_disk(&world, async {
            first.query(0, into).await.expect("written");
            all_have(&world, "w", ROWS, Duration::ZERO).await;
        })
        .await;
        world.disk(1).pause();
        world.kill(2, false);
        let runtime = world.simulation.runtime();
        let result = runtime.timeout(Duration::from_secs(2), first.query(0, into)).await;
        result.expect("finishes in time").expect("written");
    });
}
