//! The state and messages of a recovery from a rollback. [`super::rollback`] describes the protocol.

use tidemark_engine::binary_struct;
use tidemark_engine::data::NodeId;

/// A member's progress in recovering from a rollback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Recovery {
    /// `successor` is the new id. `is_admitted` is set once a message for it has arrived.
    Abstaining { successor: u64, is_admitted: bool },
    /// Holds elections only with `candidate`, or with all nodes if this node is the candidate (`None`).
    Resumed { candidate: Option<NodeId> },
}

/// A node's position in Raft.
pub(crate) struct Status {
    pub member: u64,
    pub is_leader: bool,
    /// Whether the member is recovering from a rollback, or has failed.
    pub is_affected: bool,
    /// The term and index of the last entry, which order logs as an election does.
    pub last_entry: (u64, u64),
    pub applied: u64,
    /// The sets of voters that each need a majority. There are two during a membership change.
    pub quorums: Vec<Vec<(u64, NodeId)>>,
    /// Encoded committed entries that follow the caller's. Empty if this log does not continue the caller's.
    pub entries: Vec<u8>,
}

binary_struct!(Status { member, is_leader, is_affected, last_entry, applied, quorums, entries });

/// Yields each node that was asked, with its response.
pub(super) type Survey = flume::Receiver<Vec<(NodeId, Option<Status>)>>;
