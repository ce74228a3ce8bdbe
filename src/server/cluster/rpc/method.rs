//! RPC methods, with their scheduling priority and cancellation behavior. Method numbers are part of the wire
//! protocol and are never reused.

use tidemark_runtime::Priority;

/// An RPC that one node can invoke on another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RpcMethod {
    /// Delivers Raft messages. Has no response.
    Raft,
    /// Forwards a metadata command to the leader.
    Propose,
    /// Adds a node to the cluster, or announces that a member has restarted.
    Join,
    /// Returns the current index of the metadata log, for linearizable reads.
    ReadIndex,
    /// Exchanges hybrid logical clock (HLC) timestamps with a node that is starting.
    SyncClock,
    /// Waits until all cores of the node have applied the metadata log up to an index.
    WaitApplied,
    /// Returns whether the caller has been removed from the cluster or superseded.
    CheckMembership,
    /// Returns the node ID and incarnation of the process at an address.
    Identify,
    /// Renews the caller's metadata lease.
    Lease,
    /// Returns how long the metadata leases that the node granted may still last.
    LeaseReport,
    /// Returns the node's position in Raft to a member that was rolled back.
    Survey,
    /// Returns whether the process at an address is empty or belongs to a cluster.
    Discover,
    /// Exchanges what two nodes know of a recovery from a lost majority.
    RecoveryNotice,
    /// Writes batches to the node's shards.
    Write,
    /// Assigns the types of new fields in a shard group.
    RegisterFields,
    /// Applies a delete to the node's shards.
    Delete,
    /// Returns the node's replication status, from which watermarks are computed.
    ReplicationStatus,
    /// Returns the field types that the node knows, and optionally registers new ones.
    KnownFields,
    /// Lists or reads the files of one of the node's shards.
    ShardFiles,
    /// Imports files and field types into one of the node's shards, for restores and migrations.
    ImportFiles,
    /// Returns the states of replicas, before the leaving owners of their shards are removed.
    ConfirmReplicas,
    /// Streams rows or partial aggregates from the node's shards.
    Scan,
    /// Runs a schema query on the node's shards.
    Schema,
    /// Forwards to another node a request that is normally sent between cores and has no method of its own,
    /// such as listing queries or statistics.
    Core,
    /// Returns the state of the node, for the cluster commands.
    NodeReport,
    /// Returns the work that would be lost if the node left the cluster.
    DrainReport,
    /// Returns the sizes of the node's replicas, and its free disk space.
    DiskUsage,
    /// Verifies a part of a replica or returns a part of its digest, for `cluster repair`.
    CheckReplica,
    /// Asks the node to notify the caller before it acknowledges a change to its schema.
    SchemaLease,
    /// Ends the schema leases that the caller has granted to the node.
    RevokeSchemaLease,
}

impl RpcMethod {
    pub(crate) const ALL: [Self; 30] = [
        Self::Raft,
        Self::Propose,
        Self::Join,
        Self::ReadIndex,
        Self::SyncClock,
        Self::WaitApplied,
        Self::CheckMembership,
        Self::Identify,
        Self::Lease,
        Self::LeaseReport,
        Self::Survey,
        Self::Discover,
        Self::RecoveryNotice,
        Self::Write,
        Self::RegisterFields,
        Self::Delete,
        Self::ReplicationStatus,
        Self::KnownFields,
        Self::ShardFiles,
        Self::ImportFiles,
        Self::ConfirmReplicas,
        Self::Scan,
        Self::Schema,
        Self::Core,
        Self::NodeReport,
        Self::DrainReport,
        Self::DiskUsage,
        Self::CheckReplica,
        Self::SchemaLease,
        Self::RevokeSchemaLease,
    ];

    pub fn number(self) -> u16 {
        match self {
            Self::Raft => 0x001,
            Self::Propose => 0x002,
            Self::Join => 0x003,
            Self::ReadIndex => 0x004,
            Self::SyncClock => 0x005,
            Self::WaitApplied => 0x006,
            Self::CheckMembership => 0x007,
            Self::Lease => 0x008,
            Self::LeaseReport => 0x009,
            Self::Identify => 0x00a,
            Self::Survey => 0x00b,
            Self::Discover => 0x00c,
            Self::RecoveryNotice => 0x00d,
            Self::Write => 0x101,
            Self::RegisterFields => 0x102,
            Self::Delete => 0x103,
            Self::ReplicationStatus => 0x104,
            Self::KnownFields => 0x105,
            Self::ShardFiles => 0x106,
            Self::ImportFiles => 0x107,
            Self::ConfirmReplicas => 0x108,
            Self::Scan => 0x201,
            Self::Schema => 0x202,
            Self::Core => 0x203,
            Self::NodeReport => 0x204,
            Self::DrainReport => 0x206,
            Self::DiskUsage => 0x205,
            Self::CheckReplica => 0x207,
            Self::SchemaLease => 0x208,
            Self::RevokeSchemaLease => 0x209,
        }
    }

    pub(crate) fn from_number(number: u16) -> Option<Self> {
        Self::ALL.into_iter().find(|method| method.number() == number)
    }

    pub(crate) fn priority(self) -> Priority {
        match self {
            Self::Raft
            | Self::Propose
            | Self::Join
            | Self::ReadIndex
            | Self::SyncClock
            | Self::WaitApplied
            | Self::CheckMembership
            | Self::Identify
            | Self::Lease
            | Self::LeaseReport
            | Self::Survey
            | Self::Discover
            | Self::RecoveryNotice
            | Self::RegisterFields
            | Self::ConfirmReplicas
            | Self::ReplicationStatus
            | Self::KnownFields
            | Self::DrainReport
            | Self::NodeReport
            | Self::DiskUsage
            | Self::SchemaLease
            | Self::RevokeSchemaLease
            | Self::Core => Priority::Control,
            Self::Write | Self::Delete | Self::ImportFiles => Priority::Ingest,
            Self::ShardFiles | Self::Scan | Self::Schema | Self::CheckReplica => Priority::Query,
        }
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
                | Self::DrainReport
                | Self::NodeReport
                | Self::DiskUsage
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn method_numbers_round_trip() {
        for method in RpcMethod::ALL {
            assert_eq!(RpcMethod::from_number(method.number()), Some(method));
        }
        assert_eq!(RpcMethod::from_number(0), None);
    }
}
