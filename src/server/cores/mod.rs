//! Messaging between cores, each of which runs one event loop on one CPU.
//!
//! A core owns its shards, WAL and connections. Other code sends it a [`CoreRequest`] and awaits the
//! [`CoreReply`]. Requests to the current core are direct calls. Between two cores:
//!
//! * In-flight bytes to each core are limited. The sender reserves *credit* from that limit for the request
//!   and its reply, and releases it when the reply arrives. This bounds the receiver's mailbox, and a reply
//!   never waits. Reads and small, rare requests need no credit and never queue behind writes.
//! * The mailbox loop spawns a task per request and never waits for another core.
//! * Each scan has its own stream. Dropping a scan or a read-only request cancels the remote work at its next
//!   yield point. Mutating requests always run to completion.

mod admission;
pub(crate) mod arrivals;
mod availability;
mod calls;
mod cancellation;
mod client;
mod clock;
pub(crate) mod clock_history;
mod copies;
pub(crate) mod counters;
pub(crate) mod destination;
mod file_request;
mod handle;
mod health;
pub(crate) mod histogram;
pub(crate) mod in_flight;
pub(crate) mod known_series;
pub(crate) mod lagging;
pub(crate) mod losses;
pub(crate) mod memory;
mod mesh;
mod message;
pub(crate) mod outbox;
pub(crate) mod placement;
mod progress;
mod replica_check;
mod report;
pub(crate) mod request;
mod scans;
pub(crate) mod schema_grants;
pub(crate) mod series_watch;
pub mod serve;
pub(crate) mod service_problems;
pub(crate) mod shard_record;
pub mod start;
mod time_bounds;
mod type_resets;
pub(crate) mod unconfirmed_writes;

pub(crate) use clock::CLOCK_ERROR_MAX_NS;
pub use copies::CopyProgress;
pub use counters::{CoreStats, CounterValues, Counters};
pub use file_request::{FileRequest, RepairRequest};
pub use handle::Cores;
pub(crate) use health::Readiness;
pub use health::{ClusterHealth, CoreHealth};
pub use in_flight::InFlightWrites;
pub use lagging::{Lag, LaggingReplicas, Replica};
pub use mesh::MeshEndpoint;
pub use progress::{Availability, ClusterProgress, ReplicaHealth};
pub use replica_check::ReplicaCheck;
pub use report::{CoreReport, ReportRequest};
pub use request::{
    ClientRequestCount, CoreReply, CoreRequest, KillOutcome, LatePointRanges, LatePointsPoll,
    LatePointsReport, LatePointsWatch, NodeHistory, QueryInfo, StatementCost, StatementExample,
    StatementStats, TaggedStats, UserUsage, Warning,
};
pub use scans::ScanStream;
pub(crate) use scans::{OnDemandScan, ScanBatch, batch_bytes};
pub use time_bounds::{Now, TimeBounds};

#[cfg(test)]
mod tests;
