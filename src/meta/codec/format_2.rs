//! Decodes metadata from releases without clustering, in which a shard only has a list of node ids.
//!
//! The fields of each struct literal are in the order of the encoding.

use std::sync::Arc;

use tidemark_engine::data::binary::{BinaryCodec, Malformed};
use tidemark_engine::data::{NodeId, ShardGroupId, ShardId, Version};

use super::super::data::*;
use super::super::shard_group::assign_slots;

pub(super) fn decode(mut bytes: &[u8]) -> Result<ClusterMeta, Malformed> {
    let bytes = &mut bytes;
    let meta = ClusterMeta {
        index: BinaryCodec::take(bytes)?,
        cluster_id: BinaryCodec::take(bytes)?,
        nodes: BinaryCodec::take(bytes)?,
        databases: take_list(bytes, take_database)?,
        users: BinaryCodec::take(bytes)?,
        pending_deletes: take_list(bytes, take_delete)?,
        last_id: BinaryCodec::take(bytes)?,
        last_shard_group_id: BinaryCodec::take(bytes)?,
        last_shard_id: BinaryCodec::take(bytes)?,
        continuous_query_runs: BinaryCodec::take(bytes)?,
        ..ClusterMeta::default()
    };
    if bytes.is_empty() { Ok(meta) } else { Err(Malformed("unexpected trailing bytes")) }
}

fn take_list<T>(
    bytes: &mut &[u8],
    take_item: fn(&mut &[u8]) -> Result<T, Malformed>,
) -> Result<Vec<T>, Malformed> {
    let count = u64::take(bytes)?;
    if count > bytes.len() as u64 {
        return Err(Malformed("item count exceeds the data length"));
    }
    (0..count).map(|_| take_item(bytes)).collect()
}

/// A pending delete in format 2 is discarded at the next startup.
fn take_delete(bytes: &mut &[u8]) -> Result<PendingDelete, Malformed> {
    let (id, target) = BinaryCodec::take(bytes)?;
    let (coordinator, remaining) = (NodeId(1), vec![NodeId(1)]);
    Ok(PendingDelete {
        id,
        version: Version::default(),
        coordinator,
        target,
        remaining,
        is_acknowledged: false,
    })
}

fn take_database(bytes: &mut &[u8]) -> Result<Arc<DatabaseInfo>, Malformed> {
    Ok(Arc::new(DatabaseInfo {
        id: BinaryCodec::take(bytes)?,
        name: BinaryCodec::take(bytes)?,
        default_retention_policy: BinaryCodec::take(bytes)?,
        retention_policies: take_list(bytes, take_policy)?,
        continuous_queries: BinaryCodec::take(bytes)?,
        series_limit: Default::default(),
    }))
}

fn take_policy(bytes: &mut &[u8]) -> Result<Arc<RetentionPolicyInfo>, Malformed> {
    Ok(Arc::new(RetentionPolicyInfo {
        id: BinaryCodec::take(bytes)?,
        name: BinaryCodec::take(bytes)?,
        duration: BinaryCodec::take(bytes)?,
        shard_group_duration: BinaryCodec::take(bytes)?,
        replica_n: BinaryCodec::take(bytes)?,
        shard_groups: take_list(bytes, take_group)?.into_iter().collect(),
        subscriptions: BinaryCodec::take(bytes)?,
        durable_subscriptions: Vec::new(),
        bucket: Default::default(),
        write_limits: Default::default(),
    }))
}

fn take_group(bytes: &mut &[u8]) -> Result<Arc<ShardGroupInfo>, Malformed> {
    let (id, start, end): (ShardGroupId, _, _) = BinaryCodec::take(bytes)?;
    let deleted_at = BinaryCodec::take(bytes)?;
    let shards: Vec<(ShardId, Vec<NodeId>)> = BinaryCodec::take(bytes)?;
    let (ids, placement): (Vec<_>, Vec<_>) = shards.into_iter().unzip();
    let type_authority = placement.iter().flatten().next().copied().unwrap_or_default();
    let owners = assign_slots(placement, |count| id.0.wrapping_mul(count));
    let shards = ids.into_iter().zip(owners).map(|(id, owners)| ShardInfo { id, epoch: 0, owners }).collect();
    Ok(Arc::new(ShardGroupInfo {
        id,
        start,
        end,
        deleted_at,
        type_authority,
        shards,
        last_delete: Version::default(),
        fingerprint: 0,
    }))
}

#[cfg(test)]
mod tests {
    use tidemark_engine::data::{DatabaseId, Version};
    use tidemark_model::TimeRange;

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
        let expected =
            Command::LegacyStartDelete { version: Version::default(), coordinator: NodeId(1), target };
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
