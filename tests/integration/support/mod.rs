//! Test helpers: server processes, HTTP clients, workloads, and network and disk fault injection.

pub mod bolt;
pub mod client;
pub mod clock;
pub mod edge;
pub mod influxdb;
pub mod influxdb2;
pub mod link;
pub mod load;
pub mod network;
pub mod node;
pub mod points;
pub mod ports;
pub mod proxy;
pub mod receiver;
pub mod repository;
pub mod seccomp;
pub mod terminal;
pub mod tls;
pub mod volume;

use std::time::{Duration, Instant};

pub use client::{Client, Reply, encode};
pub use load::Load;
pub use node::Node;
pub use ports::free_port;
pub use receiver::Receiver;
pub use volume::Volume;

/// Default timeout for waiting on a condition. Conditions normally hold within 250 ms; the rest is a margin
/// for busy machines.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a page in `docs/`. It is read when the test runs, so that editing the manual needs no new build.
pub fn manual_page(name: &str) -> &'static str {
    let path = format!("{}/docs/{name}", env!("CARGO_MANIFEST_DIR"));
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("failed to read {path}: {error}")).leak()
}

/// Waits until `condition` holds and returns the elapsed time. Panics after the default timeout.
pub fn wait_until(description: &str, condition: impl FnMut() -> bool) -> Duration {
    wait_within(WAIT_TIMEOUT, description, condition)
}

/// Waits until `condition` holds and returns the elapsed time. Panics after `timeout`.
pub fn wait_within(timeout: Duration, description: &str, mut condition: impl FnMut() -> bool) -> Duration {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < timeout, "timed out after {timeout:?} waiting until {description}");
        std::thread::sleep(Duration::from_millis(5));
    }
    started.elapsed()
}
