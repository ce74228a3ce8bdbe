//! Scenarios in which one of three nodes is down or has a faulty disk or clock.

use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::zip;
use tidemark::write::Consistency::{All, One, Quorum};
use tidemark_engine::model::NodeId;
use tidemark_engine::task::join::together;
use tidemark_query::result::Cell;

use crate::cluster::{NODES, World};
use crate::node::Node;
use crate::repair::{ROWS, all_have, begin, simulated};

const WEEK: i64 = 7 * 86_400 * 1_000_000_000;
const SOON: Duration = Duration::from_secs(10);

pub fn node(world: &World, at: usize) -> Rc<Node> {
    world.running(at).expect("node is running").node
}

async fn wait(world: &World, seconds: u64) {
    world.simulation.runtime().sleep(Duration::from_secs(seconds)).await;
}

/// Starts three nodes, writes [`ROWS`] values of `v`, and waits until all nodes are voters.
pub async fn settled(world: &World, copies: usize) {
    begin(world, copies).await;
    wait(world, 5).await;
}

/// Waits for catch-up, then asserts that every node has `rows` values of a field. No node may be lagging, so
/// each reads its own replica.
pub async fn each_has(world: &World, field: &str, rows: i64) {
    world.simulation.runtime().sleep(SOON).await;
    assert!((0..NODES).all(|at| node(world, at).cores().lag().behind.is_empty()));
    all_have(world, field, rows, Duration::ZERO).await;
}

#[test]
fn a_batch_that_is_refused_again_and_again_is_kept_once() {
    simulated(async |world| {
        settled(&world, 3).await;
        world.kill(2, false);
        wait(&world, 20).await;
        let first = node(&world, 0);
        let before = first.hints_kept();
        for _ in 0..10 {
            let refused = first.write_at(All, 0, "m v=1i 1").await.expect_err("a replica is down");
            let text = "write failed: too few replicas responded for the consistency level";
            assert_eq!((refused.status(), refused.to_string().as_str()), (503, text));
            wait(&world, 1).await;
        }
        assert_eq!(first.hints_kept() - before, 1);
        world.start(2, 1).await.expect("starts");
        each_has(&world, "v", ROWS + 1).await;
        first.write_at(All, 0, "m v=1i 1").await.expect("all replicas are up");
    });
}

#[test]
fn others_go_on_beside_a_full_disk_and_its_node_gets_everything_later() {
    const MANY: i64 = 20_000;
    for full in 0..NODES {
        simulated(async move |world| {
            settled(&world, 3).await;
            world.disk(full).set_capacity(Some(0));
            // The batch exceeds the free WAL space, so the node can store it neither as rows nor as a hint.
            let lines: String = (1..=MANY)
                .map(|at| {
                    format!("m v={}i {}\n", at.wrapping_mul(0x1e37_79b9_7f4a_7c15), (ROWS + at) * 1_000)
                })
                .collect();
            node(&world, full)
                .write_at(Quorum, 0, &lines)
                .await
                .expect("the other replicas accept the write");
            let other = node(&world, (full + 1) % NODES);
            for week in 0..4 {
                let line = format!("m new=1i {}", week * WEEK);
                other
                    .write_at(Quorum, 0, &line)
                    .await
                    .expect("metadata changes succeed without the full node");
            }
            wait(&world, 20).await;
            assert!(node(&world, full).troubles().await[0].starts_with("disk full"));
            let answer = node(&world, full).query(0, "SELECT new FROM m").await.expect("query succeeds");
            assert_eq!(answer.messages.len(), 1, "expected a warning about stale metadata");
            world.disk(full).set_capacity(None);
            world.kill(full, true);
            world.start(full, 1).await.expect("starts");
            each_has(&world, "v", ROWS + MANY).await;
            each_has(&world, "new", 4).await;
        });
    }
}

#[test]
fn writes_of_a_node_that_starts_with_its_clock_behind_are_not_taken_for_old_ones() {
    for cut_off in [Duration::ZERO, Duration::from_secs(5)] {
        simulated(async move |world| {
            settled(&world, 3).await;
            wait(&world, 60).await;
            let before = node(&world, 1).cores().version();
            world.kill(1, true);
            world.set_clock(1, -100_000);
            let back = async {
                world.start(1, 1).await.expect("starts");
                assert!(node(&world, 1).cores().started() > before.0);
                node(&world, 1).write_at(One, 0, "m v=1i 1").await.expect("written");
            };
            zip(world.cut_off(1, cut_off), back).await;
            each_has(&world, "v", ROWS + 1).await;
        });
    }
}

#[test]
fn what_stood_in_damaged_hints_comes_from_other_owners() {
    simulated(async |world| {
        settled(&world, 3).await;
        world.kill(2, false);
        for at in 1..=4 {
            node(&world, 0).write_at(Quorum, 0, &format!("m v=1i {at}")).await.expect("written");
            wait(&world, 20).await;
        }
        world.kill(0, false);
        let disk = world.disk(0);
        let hints =
            disk.files().into_iter().find(|(path, bytes)| path.starts_with("hints/3/") && !bytes.is_empty());
        disk.flip(&hints.expect("a queue").0, 60, 4);
        world.start(0, 1).await.expect("starts");
        world.start(2, 1).await.expect("starts");
        each_has(&world, "v", ROWS + 4).await;
    });
}

#[test]
fn a_node_that_is_cut_off_says_that_rows_may_be_missing_and_the_others_do_not() {
    simulated(async |world| {
        settled(&world, 3).await;
        let asked = async {
            wait(&world, 5).await;
            for (at, warnings) in [(0, 0), (1, 1), (2, 0)] {
                let answer =
                    node(&world, at).query(0, "SELECT count(v) FROM m").await.expect("query succeeds");
                assert_eq!(answer.messages.len(), warnings, "node {}", at + 1);
            }
        };
        zip(world.cut_off(1, SOON), asked).await;
    });
}

#[test]
fn shards_of_a_node_that_is_away_stay_its_own_and_are_listed_as_short_of_a_copy() {
    simulated(async |world| {
        settled(&world, 2).await;
        let first = node(&world, 0);
        let of_third = || first.cores().view().current().shards_of(NodeId(3)).count();
        let current_copies = async || {
            let answer = first.query(0, "SHOW REPLICATION").await.expect("query succeeds");
            (0..answer.series[0].rows()).map(|at| answer.series[0].values[5].get(at)).collect::<Vec<_>>()
        };
        let before = of_third();
        world.kill(2, true);
        wait(&world, 40).await;
        first
            .write_at(All, 0, &format!("m v=1i {WEEK}"))
            .await
            .expect("a new shard group excludes the down node");
        assert_eq!(of_third(), before);
        let copies = current_copies().await;
        let (short, whole) = copies.split_at(before);
        assert!(!short.is_empty() && short.iter().all(|copies| *copies == Cell::Integer(1)), "{copies:?}");
        assert!(!whole.is_empty() && whole.iter().all(|copies| *copies == Cell::Integer(2)), "{copies:?}");
        world.start(2, 1).await.expect("starts");
        each_has(&world, "v", ROWS + 1).await;
        assert!(current_copies().await.iter().all(|copies| *copies == Cell::Integer(2)));
    });
}

#[test]
fn hints_that_go_with_a_removed_node_are_made_up_for() {
    simulated(async |world| {
        settled(&world, 3).await;
        world.kill(2, false);
        node(&world, 0).write_at(Quorum, 0, "m v=1i 1").await.expect("written");
        wait(&world, 20).await;
        world.kill(0, true);
        world.start(2, 1).await.expect("starts");
        wait(&world, 5).await;
        node(&world, 1).query(0, "DROP SERVER 1").await.expect("dropped");
        wait(&world, 10).await;
        assert!(node(&world, 2).cores().lag().behind.is_empty());
        let answer = node(&world, 2).query(0, "SELECT v FROM m").await.expect("query succeeds");
        assert_eq!(answer.series.iter().map(|series| series.rows() as i64).sum::<i64>(), ROWS + 1);
    });
}

#[test]
fn a_node_whose_catalogue_lags_also_deletes_in_groups_it_did_not_know() {
    simulated(async |world| {
        settled(&world, 3).await;
        let first = node(&world, 0);
        world.disk(2).pause();
        first.write_at(Quorum, 0, &format!("m v=1i {WEEK}")).await.expect("written");
        first.query(0, &format!("DELETE FROM m WHERE time >= {WEEK}")).await.expect("deleted");
        world.disk(2).resume();
        each_has(&world, "v", ROWS).await;
    });
}

#[test]
fn a_node_that_was_away_for_an_hour_of_writes_never_answers_without_them() {
    simulated(async |world| {
        settled(&world, 3).await;
        world.kill(2, true);
        for at in 1..=360 {
            node(&world, at % 2).write_at(Quorum, 0, &format!("m v=1i {at}")).await.expect("written");
            wait(&world, 10).await;
        }
        world.start(2, 1).await.expect("starts");
        for _ in 0..20 {
            all_have(&world, "v", ROWS + 360, Duration::ZERO).await;
            world.simulation.runtime().sleep(Duration::from_millis(100)).await;
        }
        each_has(&world, "v", ROWS + 360).await;
    });
}

#[test]
fn of_two_owners_that_have_just_started_the_one_that_missed_writes_does_not_answer() {
    const SERIES: i64 = 20;
    for (joined_ms, back_ms) in [0, 150, 600].into_iter().flat_map(|first| [(first, 0), (first, 120)]) {
        simulated(async move |world| {
            let runtime = world.simulation.runtime();
            begin(&world, 2).await;
            runtime.sleep(Duration::from_millis(joined_ms)).await;
            world.kill(1, false);
            let lines: String = (0..SERIES).map(|host| format!("m,host=h{host} v=1i 1\n")).collect();
            node(&world, 2).write_at(One, 0, &lines).await.expect("written");
            world.start(1, 1).await.expect("starts");
            runtime.sleep(Duration::from_millis(back_ms)).await;
            let ask = async |at| {
                for _ in 0..40 {
                    let answer = node(&world, at).query(0, "SELECT v FROM m WHERE time = 1").await;
                    let rows: usize =
                        answer.expect("query succeeds").series.iter().map(|series| series.rows()).sum();
                    assert_eq!(rows as i64, SERIES, "node {}, {joined_ms} and {back_ms} ms", at + 1);
                    runtime.sleep(Duration::from_millis(50)).await;
                }
            };
            together((0..NODES).map(ask).collect()).await;
        });
    }
}
