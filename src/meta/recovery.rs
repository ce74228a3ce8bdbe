//! The record of a recovery from a lost majority.
//!
//! A recovery gives the cluster a new id. Nodes of different clusters refuse each other's RPCs, so terms,
//! indexes and ids of the two histories are never compared, whatever the former members have done since.

use tidemark_engine::binary_struct;
use tidemark_engine::data::NodeId;

use crate::data::{ClusterMeta, NodeInfo};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovery {
    pub former_cluster: u64,
    /// The term and index of the survivor's last log entry, which order logs as an election does.
    pub last_entry: (u64, u64),
    /// The first metadata index of the recovered cluster.
    pub index: u64,
    /// The node on which the command ran.
    pub survivor: NodeId,
    /// The other nodes that stayed members.
    pub kept: Vec<NodeId>,
    pub removed: Vec<NodeInfo>,
}

binary_struct!(Recovery { former_cluster, last_entry, index, survivor, kept, removed });

impl ClusterMeta {
    /// Returns the recovery that replaced `cluster`, if this cluster descends from it.
    pub fn recovery_of(&self, cluster: u64) -> Option<&Recovery> {
        self.recoveries.iter().find(|recovery| recovery.former_cluster == cluster)
    }
}
