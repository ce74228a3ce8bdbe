//! Simulates power loss under load, including during a new database's first second. The server must restart
//! with every acknowledged write. Needs root; run it with `scripts/test-long power`.
//!
//! `TIDEMARK_POWER_CYCLES` sets the number of power cuts per test (default 10). `TIDEMARK_POWER_SEED`
//! reproduces their timing.

use std::time::Duration;

use crate::durability::kill::{config_with_cores, seed};
use crate::oracle::Random;
use crate::oracle::random::env_number;
use crate::support::volume::LossMode;
use crate::support::{Load, Node, Volume};

/// Time between the power cut and the kill. The server must not acknowledge writes during it.
const KILL_DELAY: Duration = Duration::from_millis(100);

/// Cuts the power after `delay`, restarts the node and verifies its data.
fn power_cycle(node: &mut Node, volume: &mut Volume, load: &mut Load, delay: Duration, context: &str) {
    let client = node.client();
    load.run(&client, || {
        std::thread::sleep(delay);
        volume.cut_power();
        std::thread::sleep(KILL_DELAY);
        node.kill();
    });
    volume.restore_power();
    node.restart();
    load.check(&node.client(), context);
}

fn cut_power_in_first_second(loss: LossMode) {
    let (cycles, seed) = (env_number("TIDEMARK_POWER_CYCLES", 10), seed("TIDEMARK_POWER_SEED"));
    let mut random = Random::new(seed);
    for cycle in 0..cycles {
        let mut volume = Volume::new(loss);
        let mut node = Node::start_in(&volume.path(), &config_with_cores(1 + cycle % 2));
        let mut load = Load::new(random.next());
        let response = node.client().query("", "CREATE DATABASE db");
        assert!(!response.contains("error"), "{response}");
        let delay = Duration::from_millis(random.below(1000));
        power_cycle(
            &mut node,
            &mut volume,
            &mut load,
            delay,
            &format!("cut {cycle} of the run with seed {seed}"),
        );
        // The database must exist even if no point was written.
        assert!(node.client().query("", "SHOW DATABASES").contains("\"db\""));
        node.kill();
    }
}

fn cut_power_repeatedly(loss: LossMode) {
    let (cycles, seed) = (env_number("TIDEMARK_POWER_CYCLES", 10), seed("TIDEMARK_POWER_SEED"));
    let mut random = Random::new(seed);
    let mut volume = Volume::new(loss);
    let mut node = Node::start_in(&volume.path(), &config_with_cores(2));
    node.client().query("", "CREATE DATABASE db");
    let mut load = Load::new(random.next());
    for cycle in 0..cycles {
        node.configuration = config_with_cores(1 + random.below(2));
        let delay = Duration::from_millis(random.below(3000));
        power_cycle(
            &mut node,
            &mut volume,
            &mut load,
            delay,
            &format!("cut {cycle} of the run with seed {seed}"),
        );
    }
    node.kill();
    assert!(load.acknowledged() as u64 > cycles, "too few batches were acknowledged");
}

#[test]
#[ignore = "needs root: scripts/test-long power"]
fn acknowledged_writes_survive_early_fs_shutdown() {
    cut_power_in_first_second(LossMode::FilesystemShutdown);
}

#[test]
#[ignore = "needs root: scripts/test-long power"]
fn acknowledged_writes_survive_repeated_fs_shutdowns() {
    cut_power_repeatedly(LossMode::FilesystemShutdown);
}

#[test]
#[ignore = "needs root: scripts/test-long power"]
fn acknowledged_writes_survive_early_disk_cache_loss() {
    cut_power_in_first_second(LossMode::DiskCacheLoss);
}

#[test]
#[ignore = "needs root: scripts/test-long power"]
fn acknowledged_writes_survive_repeated_disk_cache_loss() {
    cut_power_repeatedly(LossMode::DiskCacheLoss);
}
