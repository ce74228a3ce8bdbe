//! Pins the legacy formats, and tests format 5 with a sample message.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::Message;
use tidemark_engine::data::{DatabaseId, RetentionPolicyId, ShardGroupId, ShardId, TagFilter, Version};
use tidemark_model::TimeRange;

use super::*;
use crate::{
    CatchUp, DurableSubscription, ExistingResults, LossCause, LossReport, Losses, LostShard, Recovery,
    SeriesLimit, Stop, SubscriptionId, Topology, WriteLimits,
};

/// [`full_meta`] in format 4. It must never change, because releases have written this format.
const GOLDEN: &[u8] = include_bytes!("golden/format4.meta");

fn version(timestamp: u64) -> Version {
    Version::new(timestamp, 1)
}

fn node(id: u64) -> NodeInfo {
    let (http_address, tcp_address) = (format!("h{id}:1"), format!("h{id}:2"));
    NodeInfo { id: NodeId(id), http_address, tcp_address, is_meta: true, is_data: false, cores: 8 }
}

fn full_database() -> DatabaseInfo {
    let owners = [(1, OwnerState::Joining), (2, OwnerState::Serving), (3, OwnerState::Leaving)]
        .map(|(node, state)| ShardOwner { node: NodeId(node), slot: node + 10, state });
    let group = ShardGroupInfo {
        id: ShardGroupId(20),
        start: -21,
        end: 22,
        deleted_at: Some(23),
        type_authority: NodeId(2),
        shards: vec![ShardInfo { id: ShardId(24), epoch: 25, owners: owners.to_vec() }],
        last_delete: version(26),
        fingerprint: 0,
    };
    let destinations = vec!["udp://h:1".into()];
    let policy = RetentionPolicyInfo {
        id: RetentionPolicyId(5),
        name: "rp".into(),
        duration: 27,
        shard_group_duration: 28,
        replica_n: 3,
        shard_groups: [Arc::new(group)].into_iter().collect(),
        subscriptions: vec![SubscriptionInfo { name: "s".into(), mode: SubscriptionMode::Any, destinations }],
        durable_subscriptions: Vec::new(),
        bucket: Default::default(),
        write_limits: WriteLimits { future: 29, past: 30 },
    };
    let query = ContinuousQueryInfo { name: "cq".into(), query: "SELECT".into(), created_at: Some(31) };
    DatabaseInfo {
        id: DatabaseId(4),
        name: "db".into(),
        default_retention_policy: "rp".into(),
        retention_policies: vec![Arc::new(policy)],
        continuous_queries: vec![query],
        series_limit: SeriesLimit::default(),
    }
}

fn full_run() -> ContinuousQueryRun {
    let ranges = |start: i64| vec![TimeRange::new(start, start + 1)];
    ContinuousQueryRun {
        database: DatabaseId(4),
        name: "cq".into(),
        last_run: 40,
        recompute: ranges(41),
        replica_ranges: vec![(TimeRange::new(43, 44), version(45))],
        error: "failed".into(),
        rewind: Some(Rewind { last_run: 46, expired_before: 47, released: ranges(48) }),
        catch_up: Some(CatchUp {
            id: 50,
            request: Some(ExistingResults::Recompute),
            missed: ranges(51),
            kept: ranges(53),
            released: ranges(55),
            is_held: true,
            failures: 57,
        }),
    }
}

fn full_delete() -> PendingDelete {
    let target = DeleteTarget {
        database: DatabaseId(4),
        retention_policy: Some(RetentionPolicyId(5)),
        measurements: Some(vec![b"m".to_vec()]),
        series: Some(TagFilter::Constant(true)),
        time: TimeRange::new(60, 61),
        drops_measurements: false,
        pattern: None,
        fields: Some([b"f".to_vec()].into_iter().collect()),
    };
    let (coordinator, remaining) = (NodeId(1), vec![NodeId(2)]);
    PendingDelete { id: 6, version: version(62), coordinator, target, remaining, is_acknowledged: true }
}

/// Returns metadata in which every part of format 4 is present, with values that tell the fields apart.
fn full_meta() -> ClusterMeta {
    let privileges = vec![Grant::new("db", Privilege::Write)];
    let user =
        UserInfo { name: "u".into(), hash: "hash".into(), admin: true, privileges, tokens: Vec::new() };
    let time = TimeRange::new(70, 71);
    let shards =
        vec![LostShard { id: ShardId(24), database: "db".into(), retention_policy: "rp".into(), time }];
    let report =
        LossReport { id: 72, node: NodeId(2), cause: LossCause::WrongClock, detected_at: 73, shards };
    ClusterMeta {
        index: 1000,
        cluster_id: 99,
        nodes: vec![node(1)],
        databases: vec![Arc::new(full_database())],
        users: Users::from_iter([user]),
        pending_deletes: vec![full_delete()],
        continuous_query_runs: vec![full_run()],
        last_id: 7,
        last_shard_group_id: 20,
        last_shard_id: 24,
        members: vec![MemberInfo {
            node: NodeId(1),
            token: 74,
            member: 75,
            version: "0.2.0".into(),
            incarnation: 76,
            superseded: vec![77],
            feature_level: 6,
        }],
        feature_level: 5,
        losses: Arc::new(Losses { reports: vec![report], unlisted_shards: 78, last_id: 79 }),
        removals: Arc::new(vec![Removal {
            database: "db".into(),
            retention_policy: Some("rp".into()),
            measurement: Some(b"m".to_vec()),
            time: TimeRange::new(80, 81),
            version: version(82),
            last_shard: Some(ShardId(24)),
        }]),
        last_backup: 83,
        repositories: vec![RepositoryPlace { path: 84, mount_point: 85 }],
        topology: Topology {
            zones: vec![(NodeId(1), "z".into())],
            decommissioning: vec![NodeId(2)],
            is_rebalancing_paused: true,
            draining: vec![(NodeId(2), 86)],
            decommissioned: vec![node(3)],
        },
        recoveries: Arc::new(vec![Recovery {
            former_cluster: 87,
            last_entry: (88, 89),
            index: 90,
            survivor: NodeId(1),
            kept: vec![NodeId(2)],
            removed: vec![node(7)],
        }]),
        unconfirmed_types: Arc::new(BTreeSet::from([(NodeId(2), ShardGroupId(20))])),
        last_type_resets: BTreeMap::from([(NodeId(1), 91)]),
        former_names: Arc::new(vec![FormerName { hash: 92, policy: RetentionPolicyId(5), lost_at: 93 }]),
        last_forced_removal: 0,
    }
}

#[test]
fn format_4_matches_the_golden_file() {
    let written = encode_meta(&full_meta());
    if std::env::var_os("TIDEMARK_GOLDEN").is_some() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/codec/golden/format4.meta");
        return std::fs::write(path, written).expect("failed to write the golden file");
    }
    assert_eq!(written, GOLDEN);
    assert_eq!(decode_meta(GOLDEN), Ok(full_meta()));
}

#[test]
fn level_6_alone_changes_no_format() {
    let meta = ClusterMeta { feature_level: 6, ..full_meta() };
    assert_eq!(encode_meta(&meta)[0], 4);
    assert_eq!(encode_meta_for(&meta, 5, 6), encode_meta(&meta));
    assert_eq!(encode_backup_meta(&meta), encode_backup_meta(&full_meta()));
}

#[test]
fn forced_removal_is_in_snapshots_but_not_in_backups() {
    let meta = ClusterMeta { last_forced_removal: 94, ..full_meta() };
    assert_eq!(decode_meta(&encode_meta(&meta)), Ok(meta.clone()));
    assert_eq!(encode_backup_meta(&meta), encode_backup_meta(&full_meta()));
    assert_eq!(encode_meta_for(&meta, 5, 5), GOLDEN);
    assert!(!omits_tagged_fields(&meta, 4, 5));
}

#[test]
fn tools_of_level_4_get_nothing_of_level_5() {
    let read = |level| decode_meta(&encode_meta_for(&full_meta(), 4, level)).expect("failed to decode");
    assert_eq!(read(5), full_meta());
    let meta = read(4);
    let run = &meta.continuous_query_runs[0];
    assert!(meta.repositories.is_empty() && meta.former_names.is_empty());
    assert!(run.rewind.is_none() && run.catch_up.is_none());
    assert_eq!(meta.losses.reports[0].cause, LossCause::DroppedHints);
    assert_eq!(read(0), meta);
}

/// Returns [`full_meta`] with a token, an `APPEND` grant, a series limit that has stopped a measurement, and
/// a durable subscription.
fn tagged_meta() -> ClusterMeta {
    let mut meta = full_meta();
    let user = Arc::make_mut(&mut meta.users.edit()[0]);
    let token = TokenInfo { name: "t".into(), hash: TokenHash([7; 32]), created_at: 1, expires_at: Some(0) };
    (user.privileges, user.tokens) = (vec![Grant::append("db")], vec![Arc::new(token)]);
    let stop = Stop::new(b"m".to_vec(), Some(b"k".to_vec()), 9);
    Arc::make_mut(&mut meta.databases[0]).series_limit = SeriesLimit { max: 8, stops: vec![stop] };
    let subscription =
        DurableSubscription { id: SubscriptionId(9), name: "d".into(), destinations: vec!["a".into()] };
    let policy = &mut Arc::make_mut(&mut meta.databases[0]).retention_policies[0];
    Arc::make_mut(policy).durable_subscriptions.push(subscription);
    meta
}

/// The tagged fields of [`tagged_meta`]. They must never change, because releases have written them.
fn tagged_fields() -> [Vec<u8>; 4] {
    [
        [&[0x0a, 46, 0x0a, 1, b'u', 0x12, 41, 0x0a, 1, b't', 0x12, 32][..], &[7; 32], &[0x18, 1, 0x20, 0]]
            .concat(),
        vec![0x12, 7, 0x0a, 1, b'u', 0x12, 2, b'd', b'b'],
        vec![0x1a, 14, 0x08, 4, 0x10, 8, 0x1a, 8, 0x0a, 1, b'm', 0x12, 1, b'k', 0x18, 9],
        vec![0x22, 10, 0x08, 5, 0x10, 9, 0x1a, 1, b'd', 0x22, 1, b'a'],
    ]
}

#[test]
fn additions_of_level_6_are_tagged_fields() {
    let meta = tagged_meta();
    assert_eq!(encode_meta(&meta), format_5(&encode_format_4(&meta), &tagged_fields().concat()));
    assert_eq!(decode_meta(&encode_meta(&meta)).as_ref(), Ok(&meta));

    let backup = decode_meta(&encode_backup_meta(&meta)).unwrap();
    assert_eq!(backup.users, meta.users);
    assert_eq!(backup.databases[0].series_limit, SeriesLimit { max: 8, stops: Vec::new() });
    let subscriptions =
        |meta: &ClusterMeta| Vec::from_iter(meta.durable_subscriptions().map(|it| it.2.clone()));
    assert_eq!(subscriptions(&backup), subscriptions(&meta));

    assert_eq!(encode_meta_for(&meta, 5, 5), encode_meta_for(&meta, 4, 5));
    let earlier = decode_meta(&encode_meta_for(&meta, 4, 5)).unwrap();
    assert_eq!(earlier.users[0].privileges, [Grant::new("db", Privilege::None)]);
    assert_eq!(earlier.databases[0].retention_policies, full_meta().databases[0].retention_policies);
}

#[test]
fn omitted_tagged_fields_are_detected() {
    for (format, level, expected) in [(0, 0, true), (4, 5, true), (4, 6, true), (5, 5, true), (5, 6, false)] {
        assert_eq!(omits_tagged_fields(&tagged_meta(), format, level), expected, "{format} {level}");
        assert!(!omits_tagged_fields(&full_meta(), format, level));
    }
}

#[test]
fn repeated_or_ownerless_tagged_fields_are_rejected() {
    let (legacy, empty) = (encode_format_4(&tagged_meta()), encode_format_4(&ClusterMeta::default()));
    for field in tagged_fields() {
        assert!(decode_meta(&format_5(&legacy, &field)).is_ok());
        assert!(decode_meta(&format_5(&legacy, &field.repeat(2))).is_err());
        assert!(decode_meta(&format_5(&empty, &field)).is_err());
    }
    // APPEND on top of WRITE.
    assert!(decode_meta(&format_5(GOLDEN, &tagged_fields()[1])).is_err());
}

/// Stands for later fields by repeating parts of the metadata.
#[derive(Clone, PartialEq, Message)]
struct Sample {
    /// Of level 6, and restorable.
    #[prost(message, repeated, tag = "1")]
    users: Vec<SampleUser>,
    /// Of level 7, and not restorable.
    #[prost(int64, tag = "2")]
    last_backup: i64,
}

#[derive(Clone, PartialEq, Message)]
struct SampleUser {
    #[prost(string, tag = "1")]
    name: String,
}

/// The hash of a user after [`Sample::add_to`].
const TAGGED: &str = "tagged";

impl Fields for Sample {
    fn of(meta: &ClusterMeta, level: u32) -> Self {
        let users = meta.users.iter().filter(|_| level >= 6);
        let users = users.map(|user| SampleUser { name: user.name.clone() }).collect();
        Self { users, last_backup: if level >= 7 { meta.last_backup } else { 0 } }
    }

    fn into_restorable(self) -> Self {
        Self { users: self.users, last_backup: 0 }
    }

    fn add_to(self, meta: &mut ClusterMeta) -> Result<(), Malformed> {
        for SampleUser { name } in self.users {
            let user = meta.users.edit().iter_mut().find(|user| user.name == name).map(Arc::make_mut);
            user.ok_or(Malformed("unknown user"))?.hash = TAGGED.into();
        }
        Ok(())
    }
}

/// The encoding of a [`Sample`] with the user `u`.
const USER_FIELD: &[u8] = &[0x0a, 3, 0x0a, 1, b'u'];

fn format_5(legacy: &[u8], message: &[u8]) -> Vec<u8> {
    [vec![5], binary::encode(&(legacy.to_vec(), message.to_vec()))].concat()
}

#[test]
fn reader_gets_the_newest_format_and_the_fields_that_it_knows() {
    let meta = full_meta();
    let check = |format, level, expected: &[u8]| {
        assert_eq!(encode_for::<Sample>(&meta, format, level), expected, "format {format}, level {level}");
    };
    let (format_3, format_4) = (encode_format_3(&meta), encode_format_4(&meta));
    check(3, 6, &format_3);
    check(4, 5, &format_4);
    check(4, 6, &format_4);
    check(5, 5, &format_4);
    check(5, 6, &format_5(&format_4, USER_FIELD));
    check(6, 6, &format_5(&format_4, USER_FIELD));
    check(5, 7, &format_5(&format_4, &[USER_FIELD, &[0x10, 83]].concat()));
}

#[test]
fn tagged_fields_are_added_to_the_legacy_metadata() {
    let mut expected = full_meta();
    Arc::make_mut(&mut expected.users.edit()[0]).hash = TAGGED.into();
    assert_eq!(decode::<Sample>(&encode_for::<Sample>(&full_meta(), 5, 6)), Ok(expected));
}

#[test]
fn backup_needs_format_5_only_for_restorable_fields() {
    // The database has write limits.
    for (databases, legacy_format) in [(full_meta().databases, 4), (Vec::new(), 3)] {
        let mut meta = ClusterMeta { databases, ..full_meta() };
        let (legacy, tagged) = (encode_backup_meta(&meta), encode_backup::<Sample>(&meta, 7));
        assert_eq!(legacy[0], legacy_format);
        assert_eq!(tagged, format_5(&legacy, USER_FIELD));
        assert_eq!(decode::<Sample>(&tagged).expect("failed to decode").users[0].hash, TAGGED);
        meta.users.edit().clear();
        assert_eq!(encode_backup::<Sample>(&meta, 7), encode_backup_meta(&meta));
    }
}

#[test]
fn unknown_or_invalid_fields_are_rejected() {
    let legacy = encode_format_4(&full_meta());
    let check = |message: &[u8], expected| {
        assert_eq!(decode::<Sample>(&format_5(&legacy, message)), Err(Malformed(expected)), "{message:?}");
    };
    let unknown = "unknown metadata field; use the release that wrote it";
    // Tag 3: alone, after a known field, and inside one.
    check(&[0x18, 1], unknown);
    check(&[USER_FIELD, &[0x18, 0]].concat(), unknown);
    check(&[0x0a, 5, 0x0a, 1, b'u', 0x18, 1], unknown);
    check(&[0x0a, 9], "invalid tagged metadata");
    check(&[0x0a, 3, 0x0a, 1, b'x'], "unknown user");
    // Tag 2047, in the real message.
    assert_eq!(decode_meta(&format_5(&legacy, &[0xf8, 0x7f, 1])), Err(Malformed(unknown)));
}

#[test]
fn format_5_that_is_truncated_extended_or_nested_is_rejected() {
    let bytes = encode_for::<Sample>(&full_meta(), 5, 7);
    for length in 0..bytes.len() {
        assert!(decode::<Sample>(&bytes[..length]).is_err(), "accepted {length} bytes");
    }
    assert!(decode::<Sample>(&[&bytes[..], &[0]].concat()).is_err());
    assert_eq!(decode::<Sample>(&format_5(&bytes, USER_FIELD)), Err(Malformed("unknown metadata format")));
}
