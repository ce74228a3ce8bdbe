//! Admits nodes to the cluster, and registers the process that runs each of them.

use tidemark_engine::data::NodeId;

use super::access::next_id;
use super::{losses, owners};
use crate::command::{DataDirectory, Outcome, Registration};
use crate::data::*;
use crate::error::MetaError;
use crate::loss::LossCause;

/// How many superseded incarnations are kept for each node. An older process still fences itself.
const SUPERSEDED_MAX: usize = 8;

/// Adds `node`, or replaces the one with its id.
pub(super) fn set_node(meta: &mut ClusterMeta, node: NodeInfo) {
    meta.last_id = meta.last_id.max(node.id.0);
    meta.nodes.retain(|existing| existing.id != node.id);
    meta.nodes.push(node);
    meta.nodes.sort_by_key(|node| node.id);
}

/// Adds a node or updates an existing one, and returns its id. `token` identifies the node across retries and
/// restarts, `member` is its Raft member id, and `version` is the release that it runs.
pub(super) fn join(
    meta: &mut ClusterMeta,
    node: &NodeInfo,
    token: u64,
    member: u64,
    version: &str,
) -> Result<Outcome, MetaError> {
    let existing = meta.members.iter().find(|info| info.token == token).map(|info| info.node);
    let is_id_in_use = meta.members.iter().any(|info| info.node == node.id);
    let id = match existing {
        Some(id) => id,
        None if node.id == NodeId(0) && meta.nodes.len() >= NODES_MAX => return Err(MetaError::TooManyNodes),
        None if node.id == NodeId(0) => NodeId(next_id(meta)),
        // The first node may keep its id, because its shard data may refer to that id from before the
        // metadata was recreated.
        None if meta.nodes.is_empty() => node.id,
        None if is_id_in_use || meta.node(node.id).is_none() => return Err(MetaError::NodeNotFound),
        None => node.id,
    };
    set_node(meta, NodeInfo { id, ..node.clone() });
    meta.members.retain(|info| info.node != id);
    meta.members.push(MemberInfo {
        node: id,
        token,
        member,
        version: version.to_owned(),
        incarnation: 0,
        superseded: Vec::new(),
        feature_level: 0,
    });
    meta.members.sort_by_key(|info| info.node);
    Ok(Outcome { id: id.0, ..Outcome::default() })
}

/// Applies [`Command::Register`](crate::Command::Register). Repeating it changes nothing.
pub(super) fn register(
    meta: &mut ClusterMeta,
    registration: &Registration,
    replaces: (u64, u64),
    now: i64,
) -> Result<Outcome, MetaError> {
    let Registration { token, member, incarnation, feature_level, .. } = *registration;
    if feature_level < meta.feature_level {
        return Err(MetaError::FeatureLevel { supported: feature_level, required: meta.feature_level });
    }
    let mut superseded = Vec::new();
    if let Some(previous) = meta.members.iter().find(|info| info.token == token).cloned() {
        if ![replaces, (incarnation, member)].contains(&(previous.incarnation, previous.member)) {
            return Err(MetaError::Conflict);
        }
        if previous.incarnation != incarnation {
            check_data_directory(meta, &previous, registration, now)?;
        }
        superseded = previous.superseded;
        superseded.push(previous.incarnation);
        superseded.retain(|old| ![0, incarnation].contains(old));
        superseded.drain(..superseded.len().saturating_sub(SUPERSEDED_MAX));
    }
    let outcome = join(meta, &registration.node, token, member, &registration.version)?;
    for info in meta.members.iter_mut().filter(|info| info.token == token) {
        (info.incarnation, info.feature_level) = (incarnation, feature_level);
        info.superseded.clone_from(&superseded);
    }
    Ok(outcome)
}

/// Reports a data directory that was lost or rolled back since `previous` was registered.
fn check_data_directory(
    meta: &mut ClusterMeta,
    previous: &MemberInfo,
    registration: &Registration,
    now: i64,
) -> Result<(), MetaError> {
    let node = previous.node;
    if registration.data == DataDirectory::Present {
        if previous.incarnation != 0 && !registration.predecessors.contains(&previous.incarnation) {
            losses::report_node(meta, node, LossCause::RolledBack, now);
        }
        return Ok(());
    }
    if registration.data == DataDirectory::Missing {
        owners::refuse_only_replicas(node, meta.irreplaceable_shards_on(node))?;
    }
    losses::report_node(meta, node, LossCause::LostDataDirectory, now);
    owners::restart_copies(meta, node);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::apply;
    use super::super::owners::tests::{cluster, owners};
    use super::*;
    use crate::Command;

    /// Returns the registration of a process of `node` that follows the process `incarnation - 1`.
    fn process(meta: &ClusterMeta, node: u64, incarnation: u64) -> Registration {
        Registration {
            node: meta.node(NodeId(node)).cloned().expect("the node does not exist"),
            token: node,
            member: node,
            version: String::new(),
            incarnation,
            feature_level: 1,
            data: DataDirectory::Present,
            predecessors: vec![incarnation - 1],
        }
    }

    fn start(meta: &mut ClusterMeta, registration: Registration) -> Result<(), MetaError> {
        let replaces = (registration.incarnation - 1, registration.member);
        apply(meta, &Command::Register { registration, replaces, now: 0 }).map(drop)
    }

    fn registered_cluster(nodes: u64) -> ClusterMeta {
        let mut meta = cluster(nodes);
        for node in 1..=nodes {
            let first = process(&meta, node, 1);
            assert_eq!(start(&mut meta, first), Ok(()));
        }
        meta
    }

    fn causes(meta: &ClusterMeta) -> Vec<LossCause> {
        meta.losses.reports.iter().map(|report| report.cause).collect()
    }

    #[test]
    fn delayed_registration_does_not_displace_a_later_one() {
        let mut meta = registered_cluster(2);
        let (second, third) = (process(&meta, 1, 2), process(&meta, 1, 3));
        for registration in [&second, &second, &third] {
            assert_eq!(start(&mut meta, registration.clone()), Ok(()));
        }
        assert_eq!(start(&mut meta, second), Err(MetaError::Conflict));
        assert_eq!(causes(&meta), []);
    }

    #[test]
    fn directory_of_a_superseded_process_is_reported() {
        let mut meta = registered_cluster(2);
        let restored = Registration { predecessors: vec![77], ..process(&meta, 1, 2) };
        assert_eq!(start(&mut meta, restored), Ok(()));
        assert_eq!(causes(&meta), [LossCause::RolledBack]);
    }

    #[test]
    fn node_without_data_copies_the_shards_that_others_serve() {
        let mut meta = registered_cluster(2);
        let empty = |meta: &ClusterMeta, node, data| Registration { data, ..process(meta, node, 2) };
        let first = empty(&meta, 1, DataDirectory::Missing);
        assert_eq!(start(&mut meta, first), Ok(()));
        let expected = vec![vec![(1, OwnerState::Joining), (2, OwnerState::Serving)]; 2];
        assert_eq!((owners(&meta), causes(&meta)), (expected.clone(), vec![LossCause::LostDataDirectory]));

        let unmounted = empty(&meta, 2, DataDirectory::Missing);
        assert!(matches!(start(&mut meta, unmounted), Err(MetaError::OnlyReplica { .. })));
        let abandoned = empty(&meta, 2, DataDirectory::Abandoned);
        assert_eq!(start(&mut meta, abandoned), Ok(()));
        assert_eq!((owners(&meta), causes(&meta).len()), (expected, 2));
    }

    #[test]
    fn feature_level_needs_every_node_and_then_excludes_older_ones() {
        let mut meta = registered_cluster(2);
        for (node, expected) in [(1, 0), (2, 2)] {
            let upgraded = Registration { feature_level: 2, ..process(&meta, node, 2) };
            assert_eq!(start(&mut meta, upgraded), Ok(()));
            assert!(apply(&mut meta, &Command::RaiseFeatureLevel { level: 2 }).is_ok());
            assert_eq!(meta.feature_level, expected);
        }
        let downgraded = process(&meta, 1, 3);
        assert_eq!(start(&mut meta, downgraded), Err(MetaError::FeatureLevel { supported: 1, required: 2 }));
    }
}
