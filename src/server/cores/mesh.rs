//! The mailboxes and shared gauges that connect the cores. They are created before the cores start.

use std::sync::Arc;

use tidemark_memory::QueryPool;
use tidemark_runtime::SharedAtomics;

use super::admission::Admission;
use super::clock::SharedClock;
use super::lagging::SharedLags;
use super::memory::{MemoryShares, Overdrafts};
use super::message::Message;
use super::outbox::Outboxes;
use super::series_watch::SeriesWatches;

/// Nodes that share a slot also end each other's leases, which is safe.
const REVOCATION_SLOTS: usize = 64;

/// Values that cores read without sending a request. Each has one slot per core unless noted.
#[derive(Clone)]
pub(super) struct SharedGauges {
    pub listeners: SharedAtomics,
    pub connections: SharedAtomics,
    pub idle_connections: SharedAtomics,
    /// Schema change counters.
    pub schema_changes: SharedAtomics,
    /// How often other nodes have revoked schema leases, by node id modulo the number of slots.
    pub schema_revocations: SharedAtomics,
    /// Running queries.
    pub queries: SharedAtomics,
    /// Records of replicas that lack an acknowledged write.
    pub lagging_replicas: SharedLags,
    pub series_watches: SeriesWatches,
    /// A single pool for the whole node.
    pub query_pool: QueryPool,
    pub overdrafts: Overdrafts,
    pub clock: SharedClock,
    /// The hybrid logical clock (HLC) timestamp at which the node became ready. A single value for the whole
    /// node.
    pub start_timestamp: SharedAtomics,
    /// The persisted upper bound of the HLC. A single value for the whole node.
    pub hlc_upper_bound: SharedAtomics,
    /// 1 while changes from a time with peers may be unapplied. A single value for the whole node.
    pub needs_versions: SharedAtomics,
    /// The timestamp of the newest applied delete that freed field types. A single value for the whole node.
    pub last_type_reset: SharedAtomics,
    /// A single value for the whole node.
    pub admission: Arc<Admission>,
    /// A single value for the whole node.
    pub outboxes: Arc<Outboxes>,
}

/// One core's endpoint in the mesh.
pub struct MeshEndpoint {
    pub(super) core: usize,
    pub(super) senders: Vec<flume::Sender<Message>>,
    pub(super) receiver: flume::Receiver<Message>,
    pub(super) gauges: SharedGauges,
    pub(super) memory: MemoryShares,
}

impl MeshEndpoint {
    /// Creates the endpoints of `cores` cores, in core order. Each has a budget of `core_bytes`.
    pub fn create_all(cores: usize, core_bytes: u64) -> Vec<Self> {
        let memory = MemoryShares::of_core(core_bytes);
        // These channels need no bound, because senders limit the bytes that they have in flight to each
        // core.
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..cores).map(|_| flume::unbounded()).unzip();
        let gauges = SharedGauges {
            listeners: SharedAtomics::new(cores),
            connections: SharedAtomics::new(cores),
            idle_connections: SharedAtomics::new(cores),
            schema_changes: SharedAtomics::new(cores),
            schema_revocations: SharedAtomics::new(REVOCATION_SLOTS),
            queries: SharedAtomics::new(cores),
            lagging_replicas: SharedLags::new(cores),
            series_watches: SeriesWatches::new(cores),
            query_pool: QueryPool::new(cores, memory.queries()),
            overdrafts: Overdrafts::new(cores, &memory),
            clock: SharedClock::new(cores),
            start_timestamp: SharedAtomics::new(1),
            hlc_upper_bound: SharedAtomics::new(1),
            needs_versions: SharedAtomics::new(1),
            last_type_reset: SharedAtomics::new(1),
            admission: Arc::default(),
            outboxes: Arc::new(Outboxes::new(cores as u64 * memory.outboxes)),
        };
        let endpoint = |(core, receiver)| Self {
            core,
            senders: senders.clone(),
            receiver,
            gauges: gauges.clone(),
            memory,
        };
        receivers.into_iter().enumerate().map(endpoint).collect()
    }

    /// Returns the node's memory for receiving a snapshot of the metadata.
    pub(crate) fn meta_snapshot_bytes(&self) -> u64 {
        self.memory.meta_snapshot * self.senders.len() as u64
    }

    /// Returns this core's index.
    pub(crate) fn core(&self) -> usize {
        self.core
    }
}
