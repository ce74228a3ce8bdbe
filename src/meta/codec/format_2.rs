//! Decodes metadata from releases without clustering, in which a shard only has a list of node ids.

use std::sync::Arc;

use tidemark_engine::binary_struct;
use tidemark_engine::model::{DatabaseId, NodeId, RetentionPolicyId, ShardGroupId, ShardId};

use super::super::data::*;
use super::super::shard_group::assign_slots;

pub(crate) struct State {
    index: u64,
    cluster_id: u64,
    nodes: Vec<NodeInfo>,
    databases: Vec<Database>,
    users: Vec<UserInfo>,
    pending_deletes: Vec<Delete>,
    last_id: u64,
    last_shard_group_id: u64,
    last_shard_id: u64,
    continuous_query_runs: Vec<ContinuousQueryRun>,
}

/// A pending delete in format 2. It is discarded at the next startup.
struct Delete {
    id: u64,
    target: DeleteTarget,
}

struct Database {
    id: DatabaseId,
    name: String,
    default_retention_policy: String,
    retention_policies: Vec<Policy>,
    continuous_queries: Vec<ContinuousQueryInfo>,
}

struct Policy {
    id: RetentionPolicyId,
    name: String,
    duration: i64,
    shard_group_duration: i64,
    replica_n: u32,
    shard_groups: Vec<Group>,
    subscriptions: Vec<SubscriptionInfo>,
}

struct Group {
    id: ShardGroupId,
    start: i64,
    end: i64,
    deleted_at: Option<i64>,
    shards: Vec<Shard>,
}

struct Shard {
    id: ShardId,
    owners: Vec<NodeId>,
}

binary_struct!(State {
    index,
    cluster_id,
    nodes,
    databases,
    users,
    pending_deletes,
    last_id,
    last_shard_group_id,
    last_shard_id,
    continuous_query_runs
});
binary_struct!(Delete { id, target });
binary_struct!(Database { id, name, default_retention_policy, retention_policies, continuous_queries });
binary_struct!(Policy { id, name, duration, shard_group_duration, replica_n, shard_groups, subscriptions });
binary_struct!(Group { id, start, end, deleted_at, shards });
binary_struct!(Shard { id, owners });

impl From<State> for ClusterMeta {
    fn from(state: State) -> Self {
        Self {
            index: state.index,
            cluster_id: state.cluster_id,
            nodes: state.nodes,
            databases: state.databases.into_iter().map(|database| Arc::new(database.into())).collect(),
            users: state.users,
            pending_deletes: state.pending_deletes.into_iter().map(PendingDelete::from).collect(),
            continuous_query_runs: state.continuous_query_runs,
            last_id: state.last_id,
            last_shard_group_id: state.last_shard_group_id,
            last_shard_id: state.last_shard_id,
            ..Self::default()
        }
    }
}

impl From<Delete> for PendingDelete {
    fn from(delete: Delete) -> Self {
        let (coordinator, remaining) = (NodeId(1), vec![NodeId(1)]);
        Self {
            id: delete.id,
            version: (0, 0),
            coordinator,
            target: delete.target,
            remaining,
            is_acknowledged: false,
        }
    }
}

impl From<Database> for DatabaseInfo {
    fn from(database: Database) -> Self {
        Self {
            id: database.id,
            name: database.name,
            default_retention_policy: database.default_retention_policy,
            retention_policies: database
                .retention_policies
                .into_iter()
                .map(|policy| Arc::new(policy.into()))
                .collect(),
            continuous_queries: database.continuous_queries,
        }
    }
}

impl From<Policy> for RetentionPolicyInfo {
    fn from(policy: Policy) -> Self {
        Self {
            id: policy.id,
            name: policy.name,
            duration: policy.duration,
            shard_group_duration: policy.shard_group_duration,
            replica_n: policy.replica_n,
            shard_groups: policy.shard_groups.into_iter().map(|group| Arc::new(group.into())).collect(),
            subscriptions: policy.subscriptions,
            write_limits: Default::default(),
        }
    }
}

impl From<Group> for ShardGroupInfo {
    fn from(group: Group) -> Self {
        let (ids, placement): (Vec<_>, Vec<_>) =
            group.shards.into_iter().map(|shard| (shard.id, shard.owners)).unzip();
        let type_authority = placement.iter().flatten().next().copied().unwrap_or_default();
        let owners = assign_slots(group.id, placement);
        let shards = ids.into_iter().zip(owners).map(|(id, owners)| ShardInfo { id, epoch: 0, owners });
        Self {
            id: group.id,
            start: group.start,
            end: group.end,
            deleted_at: group.deleted_at,
            type_authority,
            shards: shards.collect(),
            last_delete: (0, 0),
        }
    }
}

#[cfg(test)]
mod tests {
    use tidemark_engine::model::TimeRange;

    use super::super::super::apply::apply;
    use super::super::tests::commands;
    use super::super::{decode_command, decode_meta, encode_meta};
    use super::*;
    use crate::Command;

    /// Metadata written by the last format 2 release. It is the state after applying the [`commands`] that
    /// existed in that release, followed by the `CreateShardGroup` in the test below.
    const FORMAT_2_HEX: &str = "\
        020c63010103683a3103683a3201010201020264620272700203076175746f67656e008080c892ff839302010102ffff\
        e7beb6ef758080e0d3c8949d010003030101040101050101000402727080808a978ca3038080c58bc6d101010101ffff\
        c48bc6d1010000020101010201010101730101097564703a2f2f683a31010263710653454c4543540101750a24617267\
        6f6e32696424010102646201010502000101016d0104020004686f73740161050203026463025e780601fbffffffffff\
        ffffff01feffffffffffffffff0100050205010202637178021300283c156461746162617365206e6f7420666f756e64\
        3a2078";

    fn format_2_bytes() -> Vec<u8> {
        let digits = FORMAT_2_HEX.as_bytes().chunks(2);
        let byte = |pair: &[u8]| {
            u8::from_str_radix(std::str::from_utf8(pair).expect("the text is not UTF-8"), 16)
                .expect("invalid hex digits")
        };
        digits.map(byte).collect()
    }

    #[test]
    fn format_2_decodes_as_a_single_node_cluster() {
        let meta = decode_meta(&format_2_bytes()).expect("failed to decode format 2");
        let mut expected = ClusterMeta::default();
        let is_newer_than_format_2 = |one: &&Command| {
            matches!(
                one,
                Command::DeleteShardGroup { .. }
                    | Command::MoveTypeAuthority { .. }
                    | Command::Join { .. }
                    | Command::CreateShardGroupWithRange { .. }
            )
        };
        for command in commands().iter().filter(|one| !is_newer_than_format_2(one)) {
            apply(&mut expected, command).expect("failed to apply the command");
        }
        let group = Command::CreateShardGroup {
            database: "db".to_owned(),
            retention_policy: "autogen".to_owned(),
            timestamp: 5,
            shards_per_node: 3,
            unreachable: Vec::new(),
        };
        apply(&mut expected, &group).expect("failed to apply the command");
        // Format 2 has no epochs.
        for policy in &mut Arc::make_mut(&mut expected.databases[0]).retention_policies {
            for mut group in Vec::from_iter(policy.shard_groups.iter().cloned()) {
                Arc::make_mut(&mut group).shards.iter_mut().for_each(|shard| shard.epoch = 0);
                Arc::make_mut(policy).shard_groups.insert(group);
            }
        }
        assert_eq!(meta, expected);
        assert_eq!(meta.shards_on(NodeId(1)).count(), 5);
        assert_eq!(decode_meta(&encode_meta(&meta)), Ok(meta));
    }

    #[test]
    fn format_3_has_no_feature_level_or_losses() {
        // Index, cluster id, eight empty lists and counters, and one member.
        let meta = decode_meta(&[3, 1, 7, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1, 5, 6, 0]).expect("failed to decode");
        let (node, version) = (NodeId(1), String::new());
        let members = vec![MemberInfo {
            node,
            token: 5,
            member: 6,
            version,
            incarnation: 0,
            superseded: Vec::new(),
            feature_level: 0,
        }];
        assert_eq!(meta, ClusterMeta { index: 1, cluster_id: 7, members, ..ClusterMeta::default() });
    }

    #[test]
    fn format_2_is_the_oldest_that_decodes() {
        let mut meta = ClusterMeta::default();
        apply(&mut meta, &Command::Bootstrap { cluster_id: 7 }).expect("failed to apply the command");
        // Format, index and cluster id; no nodes, databases, users or deletes; all id counters zero; no runs.
        assert_eq!(decode_meta(&[2, 1, 7, 0, 0, 0, 0, 0, 0, 0, 0]), Ok(meta));
        assert!(decode_meta(&[1, 1, 7, 0, 0, 0, 0, 0, 0, 0]).is_err());
    }

    #[test]
    fn legacy_create_shard_group_has_no_unreachable_nodes() {
        let encoded = [8, 2, b'd', b'b', 0, 10, 3];
        let group = Command::CreateShardGroup {
            database: "db".to_owned(),
            retention_policy: String::new(),
            timestamp: 5,
            shards_per_node: 3,
            unreachable: Vec::new(),
        };
        assert_eq!(decode_command(&encoded), Ok(group));
    }

    #[test]
    fn legacy_start_delete_has_no_version() {
        let target = DeleteTarget {
            database: DatabaseId(2),
            retention_policy: None,
            measurements: None,
            series: None,
            time: TimeRange::new(0, 5),
            drops_measurements: true,
            pattern: None,
            fields: None,
        };
        let expected = Command::LegacyStartDelete { version: (0, 0), coordinator: NodeId(1), target };
        assert_eq!(decode_command(&[20, 2, 0, 0, 0, 0, 10, 1]), Ok(expected));
    }

    #[test]
    fn truncated_metadata_is_rejected() {
        let bytes = format_2_bytes();
        for length in 0..bytes.len() {
            assert!(
                decode_meta(&bytes[..length]).is_err(),
                "metadata truncated to {length} bytes was accepted"
            );
        }
    }
}
