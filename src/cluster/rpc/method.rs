//! RPC methods, with their scheduling priority and cancellation behavior. Method numbers are part of the wire
//! protocol and are never reused.

use tidemark_runtime::Priority;

/// An RPC that one node can invoke on another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Call {
    /// Delivers Raft messages. Has no response.
    Raft,
    /// Forwards a metadata command to the leader.
    Propose,
    /// Adds a node to the cluster, or announces that a member has restarted.
    Join,
    /// Returns the current index of the metadata log, for linearizable reads.
    Catalogue,
    /// Exchanges hybrid logical clock (HLC) timestamps with a node that is starting.
    Clock,
    /// Waits until all cores of the node have applied the metadata log up to an index.
    Reached,
    /// Writes batches to the node's shards.
    Write,
    /// Assigns the types of new fields in a shard group.
    RegisterFields,
    /// Applies a delete to the node's shards.
    Delete,
    /// Returns the node's replication status, from which watermarks are computed.
    Debts,
    /// Returns the field types that the node knows.
    KnownFields,
    /// Lists or reads the files of one of the node's shards.
    Files,
    /// Imports files and field types into one of the node's shards, for restores and migrations.
    Bring,
    /// Reports writes that a node is missing and for which no hints exist.
    Gaps,
    /// Streams rows or partial aggregates from the node's shards.
    Scan,
    /// Runs a schema query on the node's shards.
    Catalog,
    /// Forwards a cross-core request that has no method of its own, such as listing queries or statistics.
    Core,
}

impl Call {
    pub const ALL: [Self; 17] = [
        Self::Raft,
        Self::Propose,
        Self::Join,
        Self::Catalogue,
        Self::Clock,
        Self::Reached,
        Self::Write,
        Self::RegisterFields,
        Self::Delete,
        Self::Debts,
        Self::KnownFields,
        Self::Files,
        Self::Bring,
        Self::Gaps,
        Self::Scan,
        Self::Catalog,
        Self::Core,
    ];

    pub fn number(self) -> u16 {
        match self {
            Self::Raft => 0x001,
            Self::Propose => 0x002,
            Self::Join => 0x003,
            Self::Catalogue => 0x004,
            Self::Clock => 0x005,
            Self::Reached => 0x006,
            Self::Write => 0x101,
            Self::RegisterFields => 0x102,
            Self::Delete => 0x103,
            Self::Debts => 0x104,
            Self::KnownFields => 0x105,
            Self::Files => 0x106,
            Self::Bring => 0x107,
            Self::Gaps => 0x108,
            Self::Scan => 0x201,
            Self::Catalog => 0x202,
            Self::Core => 0x203,
        }
    }

    pub fn from_number(number: u16) -> Option<Self> {
        Self::ALL.into_iter().find(|call| call.number() == number)
    }

    pub fn priority(self) -> Priority {
        match self {
            Self::Raft
            | Self::Propose
            | Self::Join
            | Self::Catalogue
            | Self::Clock
            | Self::Reached
            | Self::RegisterFields
            | Self::Debts
            | Self::KnownFields
            | Self::Gaps
            | Self::Core => Priority::Control,
            Self::Write | Self::Delete | Self::Bring => Priority::Ingest,
            Self::Files | Self::Scan | Self::Catalog => Priority::Query,
        }
    }

    /// Returns true if the method has no side effects. The server cancels it when the caller stops waiting.
    pub fn is_question(self) -> bool {
        matches!(
            self,
            Self::Catalogue
                | Self::Reached
                | Self::Debts
                | Self::KnownFields
                | Self::Files
                | Self::Scan
                | Self::Catalog
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_names_one_call() {
        for call in Call::ALL {
            assert_eq!(Call::from_number(call.number()), Some(call));
        }
        assert_eq!(Call::from_number(0), None);
    }
}
