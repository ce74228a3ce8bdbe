//! The point in time that a backup covers, shared by the server and the backup tool.

use tidemark_engine::binary_struct;
use tidemark_engine::data::NodeId;

/// The point in time that a backup covers.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BackupPoint {
    /// All writes below this hybrid logical clock timestamp are on all their replicas. 0 if that could not be
    /// established.
    pub timestamp: u64,
    /// Unreachable nodes. The backup omits writes that only they have.
    pub unreachable: Vec<NodeId>,
}

binary_struct!(BackupPoint { timestamp, unreachable });
