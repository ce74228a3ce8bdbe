//! What joins the cores, made before they start: a mailbox each, and the numbers that all of them see.

use super::Message;
use super::clock::SharedClock;
use crate::runtime::Gauges;

/// Numbers that cores read of each other without asking; one per core, unless said otherwise.
#[derive(Clone)]
pub(super) struct SharedGauges {
    pub connections: Gauges,
    pub quiet_connections: Gauges,
    /// Changes of what the catalogue would say.
    pub schema_changes: Gauges,
    /// Queries that run.
    pub queries: Gauges,
    pub clock: SharedClock,
    /// Of the node: the clock when all was there to serve.
    pub started: Gauges,
    /// Of the node: the clock that it has on disk.
    pub ceiling: Gauges,
}

/// One core's part.
pub struct MeshEnd {
    pub(super) core: usize,
    pub(super) senders: Vec<flume::Sender<Message>>,
    pub(super) receiver: flume::Receiver<Message>,
    pub(super) gauges: SharedGauges,
}

impl MeshEnd {
    /// The parts of so many cores, in order.
    pub fn of_all(cores: usize) -> Vec<Self> {
        // Bounded by the credits of each pair, in bytes.
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..cores).map(|_| flume::unbounded()).unzip();
        let gauges = SharedGauges {
            connections: Gauges::new(cores),
            quiet_connections: Gauges::new(cores),
            schema_changes: Gauges::new(cores),
            queries: Gauges::new(cores),
            clock: SharedClock::new(cores),
            started: Gauges::new(1),
            ceiling: Gauges::new(1),
        };
        let end =
            |(core, receiver)| Self { core, senders: senders.clone(), receiver, gauges: gauges.clone() };
        receivers.into_iter().enumerate().map(end).collect()
    }

    /// The number of this core.
    pub fn core(&self) -> usize {
        self.core
    }

    /// How many cores there are.
    pub fn cores(&self) -> usize {
        self.senders.len()
    }
}
