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

/// Something comes true within this: it takes a quarter of a second at most by design, the rest is for machines that are
/// busy with other tests.
pub(crate) const TRUE_WITHIN: Duration = Duration::from_secs(60);

/// Waits until something is so; how long that took.
pub fn wait_until(what: &str, is_so: impl FnMut() -> bool) -> Duration {
    wait_within(TRUE_WITHIN, what, is_so)
}

/// The same for what takes its time.
pub fn wait_within(time: Duration, what: &str, mut is_so: impl FnMut() -> bool) -> Duration {
    let begun = Instant::now();
    while !is_so() {
        assert!(begun.elapsed() < time, "{what}: not within {time:?}");
        std::thread::sleep(Duration::from_millis(5));
    }
    begun.elapsed()
}
