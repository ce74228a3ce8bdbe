//! Nodes, clients, loads and disks for the tests.

pub mod client;
pub mod load;
pub mod network;
pub mod node;
pub mod ports;
pub mod receiver;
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
pub(crate) const TRUE_WITHIN: Duration = Duration::from_secs(60);

/// Waits until `condition` holds and returns the elapsed time. Panics after the default timeout.
pub fn wait_until(what: &str, is_so: impl FnMut() -> bool) -> Duration {
    wait_within(TRUE_WITHIN, what, is_so)
}

/// Waits until `condition` holds and returns the elapsed time. Panics after `timeout`.
pub fn wait_within(time: Duration, what: &str, mut is_so: impl FnMut() -> bool) -> Duration {
    let begun = Instant::now();
    while !is_so() {
        assert!(begun.elapsed() < time, "timed out after {time:?} waiting until {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
    begun.elapsed()
}
