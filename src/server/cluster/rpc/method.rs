//! RPC methods, with their scheduling priority and cancellation behavior. Method numbers are part of the wire
//! protocol and are never reused.

use tidemark_runtime::Priority;

/// Defines [`RpcMethod`] from each method's name, number and scheduling priority.
macro_rules! rpc_methods {
    ($($(#[$doc:meta])* $name:ident = $number:literal, $priority:ident;)*) => {
        /// An RPC that one node can invoke on another.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum RpcMethod {
            $($(#[$doc])* $name = $number,)*
        }

        impl RpcMethod {
            const ALL: &[Self] = &[$(Self::$name),*];

            pub(crate) fn priority(self) -> Priority {
                match self {
                    $(Self::$name => Priority::$priority,)*
                }
            }
        }
    };
}

rpc_methods! {
    /// Delivers Raft messages. Has no response.
    Raft = 0x001, Control;
    /// Forwards a metadata command to the leader.
    Propose = 0x002, Control;
    /// Adds a node to the cluster, or announces that a member has restarted.
    Join = 0x003, Control;
    /// Returns the current index of the metadata log, for linearizable reads.
    ReadIndex = 0x004, Control;
    /// Exchanges hybrid logical clock (HLC) timestamps with a node that is starting.
    SyncClock = 0x005, Control;
    /// Waits until all cores of the node have applied the metadata log up to an index.
    WaitApplied = 0x006, Control;
    /// Returns whether the caller has been removed from the cluster or superseded.
    CheckMembership = 0x007, Control;
    /// Returns the node ID and incarnation of the process at an address.
    Identify = 0x00a, Control;
    /// Renews the caller's metadata lease.
    Lease = 0x008, Control;
    /// Returns how long the metadata leases that the node granted may still last.
    LeaseReport = 0x009, Control;
    /// Returns the node's position in Raft to a member that was rolled back.
    Survey = 0x00b, Control;
    /// Delivers a part of a large snapshot of the metadata.
    SnapshotPiece = 0x010, Control;
    /// Returns whether the process at an address is empty or belongs to a cluster.
    Discover = 0x00c, Control;
    /// Exchanges what two nodes know of a recovery from a lost majority.
    RecoveryNotice = 0x00d, Control;
    /// Writes batches to the node's shards.
    Write = 0x101, Ingest;
    /// Assigns the types of new fields in a shard group.
    RegisterFields = 0x102, Control;
    /// Applies a delete to the node's shards.
    Delete = 0x103, Ingest;
    /// Returns the node's replication status, from which watermarks are computed.
    ReplicationStatus = 0x104, Control;
    /// Returns the field types that the node knows, and optionally registers new ones.
    KnownFields = 0x105, Control;
    /// Lists or reads the files of one of the node's shards.
    ShardFiles = 0x106, Query;
    /// Imports files and field types into one of the node's shards, for restores and migrations.
    ImportFiles = 0x107, Ingest;
    /// Returns the states of replicas, before the leaving owners of their shards are removed.
    ConfirmReplicas = 0x108, Control;
    /// Streams rows or partial aggregates from the node's shards.
    Scan = 0x201, Query;
    /// Runs a schema query on the node's shards.
    Schema = 0x202, Query;
    /// Forwards to another node a request that is normally sent between cores and has no method of its own,
    /// such as listing queries or statistics.
    Core = 0x203, Control;
    /// Returns the state of the node, for the cluster commands.
    NodeReport = 0x204, Control;
    /// Returns the work that would be lost if the node left the cluster.
    DrainReport = 0x206, Control;
    /// Returns the sizes of the node's replicas, and its free disk space.
    DiskUsage = 0x205, Control;
    /// Verifies a part of a replica or returns a part of its digest, for `cluster repair`.
    CheckReplica = 0x207, Query;
    /// Asks the node to notify the caller before it acknowledges a change to its schema.
    SchemaLease = 0x208, Control;
    /// Ends the schema leases that the caller has granted to the node.
    RevokeSchemaLease = 0x209, Control;
    /// Returns the load of the node's replicas in a shard group.
    GroupLoad = 0x20a, Control;
    /// Runs many small scans or schema queries on the node's shards.
    ReadBatch = 0x20b, Query;
    /// Reports that the caller's queries lack memory while it holds a paused scan for the node.
    ReportShortage = 0x20c, Control;
}

impl RpcMethod {
    pub fn number(self) -> u16 {
        self as u16
    }

    pub(crate) fn from_number(number: u16) -> Option<Self> {
        Self::ALL.iter().copied().find(|method| method.number() == number)
    }

    /// Returns true if the method always uses the bulk lane, because its request or response may be large.
    pub(crate) fn is_bulk(self) -> bool {
        self.priority() == Priority::Query || matches!(self, Self::ImportFiles | Self::SnapshotPiece)
    }

    /// Returns true if the method has no side effects. The server cancels it when the caller stops waiting.
    pub(crate) fn is_read_only(self) -> bool {
        matches!(
            self,
            Self::ReadIndex
                | Self::WaitApplied
                | Self::CheckMembership
                | Self::Identify
                | Self::LeaseReport
                | Self::Survey
                | Self::ReplicationStatus
                | Self::KnownFields
                | Self::ShardFiles
                | Self::ConfirmReplicas
                | Self::Scan
                | Self::Schema
                | Self::ReadBatch
                | Self::DrainReport
                | Self::NodeReport
                | Self::DiskUsage
                | Self::GroupLoad
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn method_numbers_round_trip() {
        for &method in RpcMethod::ALL {
            assert_eq!(RpcMethod::from_number(method.number()), Some(method));
        }
        assert_eq!(RpcMethod::from_number(0), None);
    }
}
