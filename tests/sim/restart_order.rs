//! Tests that versions follow real time when a node restarts without reaching its peers.

use std::rc::Rc;
use std::time::Duration;

use tidemark::write::Consistency::{All, One, Quorum};
use tidemark_engine::task::join::join_all;

use self::Step::{Kill, PowerOff, Start, Stop, Write};
use crate::cluster::{NODES, World};
use crate::field_types::cells;
use crate::outages::{node, start_stable_cluster};
use crate::repair::simulate_cluster;

async fn sleep(world: &World, seconds: u64) {
    world.simulation.runtime().sleep(Duration::from_secs(seconds)).await;
}

/// Starts a cluster in which every node has just saved a ceiling.
async fn start_written_cluster(world: &World) {
    start_stable_cluster(world, 3).await;
    sleep(world, 60).await;
    for index in 0..NODES {
        node(world, index).write_with_consistency(All, 0, "n v=0i 0").await.expect("write failed");
    }
    sleep(world, 2).await;
}

/// Starts a node, and returns how many milliseconds that took.
async fn start(world: &World, index: usize) -> u64 {
    let started_ms = world.simulation.runtime().monotonic_ms();
    world.start(index, 1).await.expect("failed to start the node");
    world.simulation.runtime().monotonic_ms() - started_ms
}

async fn stop_cleanly(world: &World, index: usize) {
    let node = world.take_node(index);
    Rc::into_inner(node).expect("the node is in use").close().await.expect("failed to close the node");
    world.kill(index, false);
}

async fn assert_values(world: &World, expected: &str) {
    sleep(world, 15).await;
    for index in 0..NODES {
        assert_eq!(cells(&node(world, index), "SELECT v FROM n").await, expected, "node {}", index + 1);
    }
}

#[test]
fn drop_removes_an_earlier_write_of_a_node_that_restarted_cut_off() {
    for clock_ms in [0, -100_000] {
        simulate_cluster(async move |world| {
            start_written_cluster(&world).await;
            world.kill(2, true);
            world.set_clock(2, clock_ms);
            let while_cut_off = async {
                assert!(start(&world, 2).await < 8_000);
                let written = node(&world, 2).write_with_consistency(One, 0, "n v=1i 1\nn v=1i 2").await;
                written.expect("write failed");
                world.simulation.runtime().sleep(Duration::from_millis(10)).await;
                cells(&node(&world, 0), "DROP MEASUREMENT n").await;
                node(&world, 0).write_with_consistency(Quorum, 0, "n v=2i 2").await.expect("write failed");
            };
            world.partition(&world.links_of(2), while_cut_off).await;
            assert_values(&world, "2i").await;
        });
    }
}

#[test]
fn later_write_of_a_cut_off_node_survives_a_drop_after_a_power_failure_of_all() {
    simulate_cluster(async |world| {
        start_written_cluster(&world).await;
        (0..NODES).for_each(|index| world.kill(index, true));
        let while_cut_off = async {
            futures_lite::future::zip(start(&world, 0), start(&world, 1)).await;
            sleep(&world, 30).await;
            start(&world, 2).await;
            cells(&node(&world, 0), "DELETE FROM n WHERE time > 0").await;
            node(&world, 2).write_with_consistency(One, 0, "n v=1i 1").await.expect("write failed");
        };
        world.partition(&world.links_of(2), while_cut_off).await;
        assert_values(&world, "0i 1i").await;
    });
}

#[test]
fn later_write_of_a_cut_off_node_survives_a_delete_if_versions_lead_the_wall_clock() {
    for (is_clean, next_boot_id) in [(true, 1), (false, 1), (true, 2), (false, 2)] {
        simulate_cluster(async move |world| {
            world.simulation.set_boot_id(1);
            start_written_cluster(&world).await;
            (0..NODES).for_each(|index| world.kill(index, true));
            world.set_clock(1, 60_000);
            for index in [1, 0, 2] {
                start(&world, index).await;
            }
            world.set_clock(1, 0);
            sleep(&world, 20).await;
            match is_clean {
                true => stop_cleanly(&world, 2).await,
                false => world.kill(2, false),
            }
            world.simulation.set_boot_id(next_boot_id);
            let while_cut_off = async {
                sleep(&world, 20).await;
                cells(&node(&world, 0), "DELETE FROM n WHERE time > 0").await;
                start(&world, 2).await;
                node(&world, 2).write_with_consistency(One, 0, "n v=1i 1").await.expect("write failed");
            };
            world.partition(&world.links_of(2), while_cut_off).await;
            assert_values(&world, "0i 1i").await;
        });
    }
}

#[test]
fn node_that_reboots_cut_off_does_not_run_ahead() {
    // A slow clock that the reboot corrects, and a fast one that stays.
    for (before_ms, after_ms) in [(-60_000, 0), (60_000, 60_000)] {
        simulate_cluster(async move |world| {
            start_written_cluster(&world).await;
            world.kill(2, true);
            world.set_clock(2, before_ms);
            start(&world, 2).await;
            sleep(&world, 20).await;
            world.kill(2, true);
            world.set_clock(2, after_ms);
            let while_cut_off = async {
                start(&world, 2).await;
                node(&world, 2).write_with_consistency(One, 0, "n v=1i 1").await.expect("write failed");
                sleep(&world, 1).await;
                cells(&node(&world, 0), "DELETE FROM n WHERE time > 0").await;
            };
            world.partition(&world.links_of(2), while_cut_off).await;
            assert_values(&world, "0i").await;
        });
    }
}

#[test]
fn writes_of_a_cut_off_node_are_reported_only_if_its_clock_was_wrong() {
    let cases = [-30, 0, 30].into_iter().flat_map(|clock_ms| [(clock_ms, false), (clock_ms, true)]);
    for (clock_ms, is_restarted) in cases {
        simulate_cluster(async move |world| {
            world.simulation.set_boot_id(1);
            start_written_cluster(&world).await;
            world.kill(2, true);
            world.simulation.set_boot_id(2);
            world.set_clock(2, clock_ms);
            let while_cut_off = async {
                sleep(&world, 30).await;
                start(&world, 2).await;
                node(&world, 2).write_with_consistency(One, 0, "n v=1i 1").await.expect("write failed");
                sleep(&world, 2).await;
                if is_restarted {
                    world.kill(2, false);
                }
            };
            world.partition(&world.links_of(2), while_cut_off).await;
            if is_restarted {
                start(&world, 2).await;
            }
            sleep(&world, 20).await;
            let listed = cells(&node(&world, 0), "SHOW LOSS").await;
            let is_expected = if clock_ms == 0 { listed.is_empty() } else { listed.contains("wrong clock") };
            assert!(is_expected, "{clock_ms} ms, restarted: {is_restarted}: {listed}");
            let problems = cells(&node(&world, 0), "SHOW PROBLEMS").await;
            assert_eq!(problems.starts_with("wrong_clock warning"), clock_ms != 0, "{problems}");
            cells(&node(&world, 0), "DROP LOSS ALL").await;
            world.kill(2, false);
            start(&world, 2).await;
            sleep(&world, 10).await;
            assert_eq!(cells(&node(&world, 0), "SHOW LOSS").await, "");
        });
    }
}

#[test]
fn lead_does_not_grow_if_every_boot_starts_with_a_fast_clock() {
    const FAST_MS: i64 = 7_200_000;
    simulate_cluster(async |world| {
        let set_clocks = |ahead_ms| (0..NODES).for_each(|index| world.set_clock(index, ahead_ms));
        start_written_cluster(&world).await;
        // The servers also restart within a boot, when the clocks are right.
        for (boot_id, clock_ms) in [(1, FAST_MS), (2, FAST_MS), (2, 0), (3, FAST_MS)] {
            (0..NODES).for_each(|index| world.kill(index, false));
            world.simulation.set_boot_id(boot_id);
            set_clocks(clock_ms);
            let first_two = futures_lite::future::zip(start(&world, 0), start(&world, 1));
            futures_lite::future::zip(first_two, start(&world, 2)).await;
            set_clocks(0);
            sleep(&world, 20).await;
            let timestamp = node(&world, 0).cores().next_version().timestamp as i64;
            let lead_ms = (timestamp - world.simulation.runtime().wall_ns()) / 1_000_000;
            assert!(lead_ms.abs_diff(FAST_MS) < 1_000, "boot {boot_id}: the lead is {lead_ms} ms");
        }
    });
}

#[test]
fn start_of_a_peer_after_a_step_of_all_clocks_is_no_loss() {
    for next_boot_id in [1, 2] {
        simulate_cluster(async move |world| {
            world.simulation.set_boot_id(1);
            start_written_cluster(&world).await;
            (0..NODES).for_each(|index| world.set_clock(index, 3_000));
            sleep(&world, 3).await;
            (0..2).for_each(|index| world.kill(index, false));
            sleep(&world, 15).await;
            node(&world, 2).write_with_consistency(One, 0, "n v=1i 1").await.expect("write failed");
            world.simulation.set_boot_id(next_boot_id);
            futures_lite::future::zip(start(&world, 0), start(&world, 1)).await;
            sleep(&world, 20).await;
            assert_eq!(cells(&node(&world, 0), "SHOW LOSS").await, "", "boot {next_boot_id}");
        });
    }
}

#[test]
fn wrong_clock_is_reported_if_the_partition_ends_during_a_restart() {
    // The partition ends during the first exchange, the wait for the ceiling, or later.
    let delays = |clock_ms| [100, 450, 700, 1_500, 3_000].map(|delay_ms| (clock_ms, delay_ms));
    for (clock_ms, delay_ms) in [-30, 0, 30].into_iter().flat_map(delays) {
        simulate_cluster(async move |world| {
            let runtime = world.simulation.runtime();
            world.simulation.set_boot_id(1);
            start_written_cluster(&world).await;
            world.kill(2, true);
            world.simulation.set_boot_id(2);
            world.set_clock(2, clock_ms);
            let (request_restart, restart_requested) = flume::bounded(1);
            let while_cut_off = async {
                sleep(&world, 30).await;
                start(&world, 2).await;
                node(&world, 2).write_with_consistency(One, 0, "n v=1i 1").await.expect("write failed");
                sleep(&world, 2).await;
                world.kill(2, false);
                request_restart.send(()).expect("the channel is closed");
                runtime.sleep(Duration::from_millis(delay_ms)).await;
            };
            let restart = async {
                restart_requested.recv_async().await.expect("the channel is closed");
                start(&world, 2).await;
            };
            futures_lite::future::zip(world.partition(&world.links_of(2), while_cut_off), restart).await;
            sleep(&world, 20).await;
            let listed = cells(&node(&world, 0), "SHOW LOSS").await;
            let is_expected = if clock_ms == 0 { listed.is_empty() } else { listed.contains("wrong clock") };
            assert!(is_expected, "{clock_ms} ms, healed after {delay_ms} ms: {listed}");
        });
    }
}

#[test]
fn first_write_at_quorum_after_a_partition_wins_despite_a_slow_clock() {
    // The partition ends at different points between two status polls.
    for delay_ms in [0, 250, 500, 750] {
        simulate_cluster(async move |world| {
            let runtime = world.simulation.runtime();
            start_written_cluster(&world).await;
            world.kill(2, true);
            world.set_clock(2, -20_000);
            let while_cut_off = async {
                sleep(&world, 30).await;
                start(&world, 2).await;
                runtime.sleep(Duration::from_millis(6_000 + delay_ms)).await;
                node(&world, 0).write_with_consistency(Quorum, 0, "n v=1i 1").await.expect("write failed");
            };
            world.partition(&world.links_of(2), while_cut_off).await;
            let write = async {
                while node(&world, 2).write_with_consistency(Quorum, 0, "n v=2i 1").await.is_err() {
                    runtime.sleep(Duration::from_millis(5)).await;
                }
            };
            runtime.timeout(Duration::from_secs(30), write).await.expect("no write succeeded");
            assert_values(&world, "0i 2i").await;
        });
    }
}

#[test]
fn clean_restart_without_peers_neither_waits_nor_goes_back() {
    for clock_ms in [0, -100_000] {
        simulate_cluster(async move |world| {
            start_written_cluster(&world).await;
            (0..2).for_each(|index| world.kill(index, false));
            let before = node(&world, 2).cores().next_version().timestamp;
            stop_cleanly(&world, 2).await;
            world.set_clock(2, clock_ms);
            let elapsed_ms = start(&world, 2).await;
            assert!(elapsed_ms < 2_000, "the start took {elapsed_ms} ms");
            let now = world.simulation.runtime().wall_ns() as u64 + 1_000_000;
            assert!((before..now).contains(&node(&world, 2).cores().start_timestamp()));
        });
    }
}

/// What happens on either side of a partition that cuts off the node at index 2. Clocks are set in ms.
#[derive(Debug, Clone, Copy)]
enum Step {
    Kill(&'static [usize]),
    PowerOff(&'static [usize]),
    Start(&'static [usize], i64),
    Stop(usize),
    Write,
}

fn check_report(in_partition: &[Step], afterward: &[Step], is_reported: bool) {
    let (in_partition, afterward) = (in_partition.to_vec(), afterward.to_vec());
    simulate_cluster(async move |world| {
        let run = async |steps: &[Step]| {
            for step in steps {
                sleep(&world, 6).await;
                match *step {
                    Kill(nodes) => nodes.iter().for_each(|index| world.kill(*index, false)),
                    PowerOff(nodes) => nodes.iter().for_each(|index| world.kill(*index, true)),
                    Start(nodes, clock_ms) => {
                        nodes.iter().for_each(|index| world.set_clock(*index, clock_ms));
                        join_all(nodes.iter().map(|index| start(&world, *index)).collect()).await;
                    }
                    Stop(index) => stop_cleanly(&world, index).await,
                    Write => {
                        node(&world, 2)
                            .write_with_consistency(One, 0, "m v=1i 1")
                            .await
                            .expect("write failed");
                    }
                }
            }
        };
        world.simulation.set_boot_id(1);
        start_written_cluster(&world).await;
        world.partition(&world.links_of(2), run(&in_partition)).await;
        run(&afterward).await;
        sleep(&world, 20).await;
        let listed = cells(&node(&world, 0), "SHOW LOSS").await;
        assert_eq!(listed.contains("wrong clock"), is_reported, "{in_partition:?}, {afterward:?}: {listed}");
    });
}

#[test]
fn wrong_clock_is_reported_although_it_is_corrected_before_the_nodes_meet() {
    for side in [&[2][..], &[0, 1]] {
        for stop in [Kill(side), PowerOff(side)] {
            check_report(&[PowerOff(side), Start(side, -50), Write, stop, Start(side, 0)], &[], true);
            check_report(&[PowerOff(side), Start(side, -50), Write, stop], &[Start(side, 0)], true);
        }
    }
}

#[test]
fn writes_with_the_lease_are_reported_if_the_majority_reboots_with_a_slow_clock() {
    let (one, others) = (&[2], &[0, 1]);
    for (clock_ms, is_reported) in [(-60_000, true), (0, false)] {
        let run = |stop: &[Step], afterward: &[Step]| {
            let steps = [&[PowerOff(others)], stop, &[Start(others, clock_ms)]].concat();
            check_report(&steps, afterward, is_reported);
        };
        run(&[], &[]);
        run(&[Kill(one)], &[Start(one, 0)]);
        run(&[Stop(2)], &[Start(one, 0)]);
    }
    check_report(&[PowerOff(others), Start(others, -60_000), PowerOff(others)], &[Start(others, 0)], true);
}

#[test]
fn reboot_of_one_machine_of_a_stopped_cluster_is_no_loss() {
    let reboot = |clock_ms| [Stop(0), Stop(1), PowerOff(&[2]), Start(&[2], clock_ms)];
    check_report(&[], &[&reboot(300)[..], &[Write, Start(&[0, 1], 0)]].concat(), false);
    check_report(&[], &[&reboot(-300)[..], &[Start(&[0, 1], 0), Write]].concat(), false);
}

#[test]
fn ordinary_restarts_are_no_loss_whatever_the_system_clocks_say() {
    for clock_ms in [-2_000, 2_000] {
        let (one, others) = (&[2], &[0, 1]);
        check_report(&[Write, Kill(one), Start(one, clock_ms), Write], &[], false);
        check_report(&[Write, Kill(others), Start(others, clock_ms), Write], &[], false);
        check_report(&[Write, PowerOff(one)], &[Start(one, clock_ms), Write], false);
        // The last node to stop and the first to start take writes alone.
        let cold_start = [Start(one, 0), Write, PowerOff(one), Start(one, clock_ms), Write, Start(others, 0)];
        check_report(&[PowerOff(others), Write, PowerOff(one)], &cold_start, false);
    }
}

#[test]
fn reboot_in_a_partition_allows_for_system_clocks_that_were_already_fast() {
    for (fast, after_ms) in [(&[2][..], 60_000), (&[2], 0), (&[0, 1], 0)] {
        simulate_cluster(async move |world| {
            start_stable_cluster(&world, 3).await;
            fast.iter().for_each(|index| world.set_clock(*index, 60_000));
            sleep(&world, 5).await;
            world.kill(2, true);
            world.set_clock(2, after_ms);
            world.partition(&world.links_of(2), start(&world, 2)).await;
            let [peer, own] = [0, 2].map(|index| node(&world, index).cores().next_version().timestamp);
            assert!(own.abs_diff(peer) < 10_000_000, "{fast:?}: {own} and {peer}");
        });
    }
}

#[test]
fn estimated_clock_survives_a_crash_right_after_startup() {
    simulate_cluster(async |world| {
        world.simulation.set_boot_id(1);
        start_stable_cluster(&world, 3).await;
        let while_cut_off = async {
            for (is_reboot, clock_ms) in [(true, 60_000), (false, 0)] {
                world.kill(2, is_reboot);
                world.set_clock(2, clock_ms);
                start(&world, 2).await;
            }
        };
        world.partition(&world.links_of(2), while_cut_off).await;
        let [peer, own] = [0, 2].map(|index| node(&world, index).cores().next_version().timestamp);
        assert!(own > peer + 59_000_000_000, "{own} and {peer}");
    });
}

#[test]
fn cold_start_in_which_two_nodes_meet_late_is_no_loss() {
    let steps = [Stop(0), Stop(1), Stop(2), PowerOff(&[0, 1, 2]), Start(&[2], 300), Start(&[0], 0)];
    check_report(&steps, &[Start(&[1], 0)], false);
}
