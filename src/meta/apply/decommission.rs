//! The stages of a decommission. It can be canceled until the last one has committed.
//!
//! ```text
//! member ── start ──► decommissioning ── drain ──► draining ── finish ──► removed
//! ```

use tidemark_engine::data::NodeId;

use super::owners;
use crate::data::NODES_MAX;
use crate::{ClusterMeta, MetaError, NodeInfo, PendingDelete};

impl ClusterMeta {
    /// Fails unless a data node and a meta node remain after `node` and the other leaving nodes have gone.
    pub fn check_decommission(&self, node: NodeId) -> Result<(), MetaError> {
        let leaving = self.node(node).ok_or(MetaError::NodeNotFound)?;
        let is_last = |has_role: fn(&NodeInfo) -> bool| {
            has_role(leaving) && !self.staying_nodes().any(|other| other.id != node && has_role(other))
        };
        if is_last(|it| it.is_data) {
            return Err(MetaError::LastNode { node, role: "data" });
        }
        if is_last(|it| it.is_meta) {
            return Err(MetaError::LastNode { node, role: "meta" });
        }
        Ok(())
    }

    /// Returns the nodes that are not being decommissioned.
    pub fn staying_nodes(&self) -> impl Iterator<Item = &NodeInfo> {
        self.nodes.iter().filter(|node| !self.topology.is_decommissioning(node.id))
    }

    /// Returns whether `node` is being decommissioned and has no replicas left.
    pub fn is_vacated(&self, node: NodeId) -> bool {
        self.topology.is_decommissioning(node) && self.shards_on(node).next().is_none()
    }

    /// Returns whether a delete must finish before `node` is removed. Only its coordinator knows the outcome.
    /// A single node stores no versions, so a delete that it applied later would remove newer rows.
    pub fn has_delete_awaiting(&self, node: NodeId) -> bool {
        let is_coordinated = |delete: &PendingDelete| delete.coordinator == node && !delete.is_acknowledged;
        let is_behind = |other: &NodeInfo| other.id != node && self.missed_delete(other.id).is_some();
        self.pending_deletes.iter().any(is_coordinated)
            || self.nodes.len() == 2 && self.nodes.iter().any(is_behind)
    }
}

pub(super) fn start(meta: &mut ClusterMeta, node: NodeId) -> Result<(), MetaError> {
    meta.check_decommission(node)?;
    if let Err(at) = meta.topology.decommissioning.binary_search(&node) {
        meta.topology.decommissioning.insert(at, node);
    }
    Ok(())
}

pub(super) fn cancel(meta: &mut ClusterMeta, node: NodeId) -> Result<(), MetaError> {
    meta.node(node).ok_or(MetaError::NodeNotFound)?;
    meta.topology.end_decommission(node);
    Ok(())
}

pub(super) fn drain(meta: &mut ClusterMeta, node: NodeId) -> Result<(), MetaError> {
    if !meta.is_vacated(node) || meta.topology.drain_index(node).is_some() {
        return Err(MetaError::Conflict);
    }
    meta.topology.draining.push((node, meta.index));
    Ok(())
}

pub(super) fn finish(
    meta: &mut ClusterMeta,
    node: NodeId,
    drain_index: u64,
    incarnation: u64,
) -> Result<(), MetaError> {
    meta.check_decommission(node)?;
    if meta.topology.drain_index(node) != Some(drain_index)
        || meta.member(node).map_or(0, |member| member.incarnation) != incarnation
        || !meta.is_vacated(node)
        || meta.has_delete_awaiting(node)
    {
        return Err(MetaError::Conflict);
    }
    let info = meta.node(node).cloned();
    let history = &mut meta.topology.decommissioned;
    history.extend(info);
    history.drain(..history.len().saturating_sub(NODES_MAX));
    owners::remove_node(meta, node)
}

#[cfg(test)]
mod tests {
    use tidemark_engine::data::Version;
    use tidemark_model::TimeRange;

    use super::super::apply;
    use super::super::owners::tests::{add_node, cluster};
    use super::*;
    use crate::codec::{decode_meta, encode_meta};
    use crate::{Command, DeleteTarget};

    const LEAVING: NodeId = NodeId(2);

    /// Returns two nodes, of which [`LEAVING`] has no shards.
    fn two_nodes() -> ClusterMeta {
        let mut meta = cluster(1);
        add_node(&mut meta, LEAVING.0);
        meta
    }

    /// Returns the command that finishes the decommission.
    fn start_draining(meta: &mut ClusterMeta) -> Command {
        for command in [Command::StartDecommission { node: LEAVING }, Command::DrainNode { node: LEAVING }] {
            assert!(apply(meta, &command).is_ok());
        }
        Command::FinishDecommission { node: LEAVING, drain_index: meta.index, incarnation: 0 }
    }

    #[test]
    fn last_data_node_and_last_meta_node_must_stay() {
        let (mut meta, node) = (cluster(3), NodeId(1));
        meta.nodes[2].is_meta = false;
        assert!(start(&mut meta, NodeId(2)).is_ok());
        assert_eq!(start(&mut meta, node), Err(MetaError::LastNode { node, role: "meta" }));
        assert!(start(&mut meta, NodeId(3)).is_ok());
        assert_eq!(start(&mut meta, node), Err(MetaError::LastNode { node, role: "data" }));
        assert_eq!(drain(&mut meta, NodeId(2)), Err(MetaError::Conflict), "it still has shards");
    }

    #[test]
    fn evidence_from_before_a_cancel_or_restart_removes_nothing() {
        let mut meta = two_nodes();
        let outdated = start_draining(&mut meta);
        assert!(cancel(&mut meta, LEAVING).is_ok());
        assert_eq!(apply(&mut meta, &outdated), Err(MetaError::Conflict));
        let (current, index) = (start_draining(&mut meta), meta.index);
        assert_eq!(apply(&mut meta, &outdated), Err(MetaError::Conflict));
        assert_eq!(finish(&mut meta, LEAVING, index, 7), Err(MetaError::Conflict));

        let mut meta = decode_meta(&encode_meta(&meta)).expect("failed to decode the metadata");
        assert!(apply(&mut meta, &current).is_ok());
        assert!(meta.topology.was_decommissioned(LEAVING) && meta.losses.count() == 0);
        assert_eq!(cancel(&mut meta, LEAVING), Err(MetaError::NodeNotFound));
    }

    #[test]
    fn removal_waits_for_deletes() {
        let mut meta = two_nodes();
        let removal = start_draining(&mut meta);
        let target = DeleteTarget {
            database: meta.databases[0].id,
            retention_policy: None,
            measurements: None,
            series: None,
            time: TimeRange::ALL,
            drops_measurements: false,
            pattern: None,
            fields: None,
        };
        let delete = Command::StartDelete { version: Version::new(9, 2), coordinator: LEAVING, target };
        let id = apply(&mut meta, &delete).expect("failed to start the delete").id;
        for applied_by in [vec![], vec![NodeId(1)]] {
            assert_eq!(apply(&mut meta, &removal), Err(MetaError::Conflict));
            assert!(apply(&mut meta, &Command::AcknowledgeDelete { id, applied_by }).is_ok());
        }
        assert!(apply(&mut meta, &removal).is_ok());
    }
}
