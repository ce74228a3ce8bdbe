//! What operators have decided about the placement of replicas. It is empty at feature level 0.

use tidemark_engine::data::NodeId;

use crate::data::{ClusterMeta, NodeInfo};

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Topology {
    /// The nodes that have a zone, sorted by id.
    pub zones: Vec<(NodeId, String)>,
    /// The nodes that are being decommissioned, sorted by id.
    pub decommissioning: Vec<NodeId>,
    pub is_rebalancing_paused: bool,
    /// The nodes in `decommissioning` that refuse writes, each with the metadata index at which that began.
    pub draining: Vec<(NodeId, u64)>,
    /// The most recent nodes whose decommission has finished, oldest first.
    pub decommissioned: Vec<NodeInfo>,
}

impl Topology {
    pub fn zone(&self, node: NodeId) -> Option<&str> {
        self.zones.iter().find(|(other, _)| *other == node).map(|(_, zone)| zone.as_str())
    }

    /// A node without a zone shares one with no other node.
    pub fn share_zone(&self, first: NodeId, second: NodeId) -> bool {
        self.zone(first).is_some_and(|zone| self.zone(second) == Some(zone))
    }

    pub fn is_decommissioning(&self, node: NodeId) -> bool {
        self.decommissioning.contains(&node)
    }

    /// Returns the metadata index since which `node` has been draining.
    pub fn drain_index(&self, node: NodeId) -> Option<u64> {
        self.draining.iter().find(|(other, _)| *other == node).map(|(_, index)| *index)
    }

    pub fn was_decommissioned(&self, node: NodeId) -> bool {
        self.decommissioned.iter().any(|other| other.id == node)
    }

    pub(crate) fn set_zone(&mut self, node: NodeId, zone: &str) {
        self.zones.retain(|(other, _)| *other != node);
        if !zone.is_empty() {
            let at = self.zones.partition_point(|(other, _)| *other < node);
            self.zones.insert(at, (node, zone.to_owned()));
        }
    }

    pub(crate) fn remove_node(&mut self, node: NodeId) {
        self.set_zone(node, "");
        self.end_decommission(node);
    }

    pub(crate) fn end_decommission(&mut self, node: NodeId) {
        self.draining.retain(|(other, _)| *other != node);
        self.decommissioning.retain(|other| *other != node);
    }
}

impl ClusterMeta {
    /// Returns the data nodes that may get new replicas: those that are not being decommissioned, or all if
    /// no others are left.
    pub fn placement_nodes(&self) -> Vec<NodeId> {
        let nodes = || self.nodes.iter().filter(|node| node.is_data);
        let is_staying = |node: &NodeInfo| !self.topology.is_decommissioning(node.id);
        let is_any_staying = nodes().any(is_staying);
        nodes().filter(|node| is_staying(node) || !is_any_staying).map(|node| node.id).collect()
    }
}
