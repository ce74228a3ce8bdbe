//! Tests of individual commands on small states.

use tidemark_model::TimeRange;

use super::*;

const HOUR: i64 = 3_600 * 1_000_000_000;

fn single_node_cluster() -> ClusterMeta {
    let mut meta = ClusterMeta::default();
    let node = Command::SetNode {
        id: NodeId(1),
        http_address: String::new(),
        tcp_address: String::new(),
        is_meta: true,
        is_data: true,
        cores: 2,
    };
    apply(&mut meta, &node).expect("failed to add the node");
    meta
}

fn create_db(meta: &mut ClusterMeta, name: &str) -> Result<Outcome, MetaError> {
    apply(meta, &Command::CreateDatabase { name: name.to_owned(), spec: None, autocreate: true })
}

fn create_group(meta: &mut ClusterMeta, timestamp: i64) -> u64 {
    let command = Command::CreateShardGroup {
        database: "db".to_owned(),
        retention_policy: String::new(),
        timestamp,
        shards_per_node: 0,
        unreachable: Vec::new(),
    };
    apply(meta, &command).expect("failed to create the shard group").id
}

#[test]
fn create_database_adds_autogen_and_is_idempotent() {
    let mut meta = single_node_cluster();
    create_db(&mut meta, "db").expect("failed to apply the create command");
    create_db(&mut meta, "db").expect("repeating CREATE DATABASE failed");
    assert_eq!(meta.databases.len(), 1);
    let policy = meta.retention_policy("db", "").expect("no default retention policy");
    assert_eq!((policy.name.as_str(), policy.duration, policy.replica_n), ("autogen", 0, 1));
    assert_eq!(policy.shard_group_duration, 7 * 24 * HOUR);
}

#[test]
fn join_with_the_same_token_keeps_the_node_id() {
    let mut meta = single_node_cluster();
    let mut join = |id, token, member| {
        let node = NodeInfo { id: NodeId(id), cores: member as u32, ..meta.nodes[0].clone() };
        let command = Command::Join { node, token, member, version: "1".to_owned() };
        (apply(&mut meta, &command).map(|outcome| outcome.id), meta.nodes.len(), meta.members.len())
    };
    assert_eq!(join(1, 100, 4), (Ok(1), 1, 1), "a node that predates tokens");
    assert_eq!(join(0, 200, 5), (Ok(2), 2, 2));
    assert_eq!(join(0, 200, 5), (Ok(2), 2, 2), "a retry after a lost response");
    assert_eq!(join(2, 200, 6), (Ok(2), 2, 2), "the meta directory was recreated");
    assert_eq!(join(2, 300, 7), (Err(MetaError::NodeNotFound), 2, 2), "the id belongs to another token");
    assert_eq!(join(0, 300, 7), (Ok(3), 3, 3));
    let members: Vec<u64> = meta.members.iter().map(|info| info.member).collect();
    assert_eq!((members, meta.nodes[1].cores), (vec![4, 6, 7], 6));
}

#[test]
fn names_that_could_escape_a_directory_are_rejected() {
    let mut meta = single_node_cluster();
    for name in ["..", ".", "a/b", "a\\b", "a\u{0}", "tab\t"] {
        assert_eq!(create_db(&mut meta, name), Err(MetaError::InvalidName), "{name:?}");
    }
    assert_eq!(create_db(&mut meta, &"x".repeat(256)), Err(MetaError::NameTooLong));
    assert_eq!(create_db(&mut meta, ""), Err(MetaError::InvalidName));
    assert!(meta.databases.is_empty());
}

#[test]
fn shard_group_is_created_once_with_a_shard_per_core() {
    let mut meta = single_node_cluster();
    create_db(&mut meta, "db").expect("failed to apply the create command");
    let first = create_group(&mut meta, 0);
    assert_eq!(create_group(&mut meta, 1), first);
    let policy = meta.retention_policy("db", "autogen").expect("retention policy not found");
    assert_eq!(policy.live_groups().next().expect("no shard group").shards.len(), 2);
    assert_ne!(create_group(&mut meta, 8 * 24 * HOUR), first);
}

#[test]
fn groups_do_not_overlap_after_shard_duration_changes() {
    let mut meta = single_node_cluster();
    create_db(&mut meta, "db").expect("failed to apply the create command");
    create_group(&mut meta, 0);
    let change = RetentionPolicyChange {
        shard_group_duration: Some(30 * 24 * HOUR),
        ..RetentionPolicyChange::default()
    };
    let alter =
        Command::AlterRetentionPolicy { database: "db".to_owned(), name: "autogen".to_owned(), change };
    apply(&mut meta, &alter).expect("failed to alter the retention policy");
    create_group(&mut meta, 10 * 24 * HOUR);
    create_group(&mut meta, -10 * 24 * HOUR);
    let policy = meta.retention_policy("db", "autogen").expect("retention policy not found");
    assert_eq!(policy.live_groups().count(), 3);
    for pair in Vec::from_iter(policy.live_groups()).windows(2) {
        assert!(pair[0].end <= pair[1].start, "shard groups overlap: {pair:?}");
    }
}

#[test]
fn explicit_group_range_is_clipped_to_existing_groups() {
    let mut meta = single_node_cluster();
    create_db(&mut meta, "db").expect("failed to apply the create command");
    let mut create_range = |start: i64, end: i64| {
        let command = Command::CreateShardGroupWithRange {
            database: "db".to_owned(),
            retention_policy: String::new(),
            time: TimeRange::new(start, end),
            shards_per_node: 1,
        };
        let id = ShardGroupId(apply(&mut meta, &command).expect("failed to create the shard group").id);
        let group = meta.live_group(id).expect("shard group not found");
        (id.0, group.start, group.end)
    };
    assert_eq!(create_range(100, 200), (1, 100, 200));
    assert_eq!(create_range(50, 150), (2, 50, 100));
    assert_eq!(create_range(150, 900), (1, 100, 200), "the group that contains the start is returned");
    assert_eq!(create_range(i64::MAX - 5, i64::MAX), (3, i64::MAX - 5, i64::MAX));
}

#[test]
fn retention_policy_durations_are_validated() {
    let mut meta = single_node_cluster();
    create_db(&mut meta, "db").expect("failed to apply the create command");
    let create_policy = |meta: &mut ClusterMeta, duration, group_duration| {
        let spec = RetentionPolicySpec {
            name: "rp".to_owned(),
            duration: Some(duration),
            replica_n: Some(1),
            shard_group_duration: group_duration,
        };
        apply(meta, &Command::CreateRetentionPolicy { database: "db".to_owned(), spec, make_default: false })
    };
    assert_eq!(create_policy(&mut meta, 60, None), Err(MetaError::RetentionPolicyDurationTooLow));
    assert_eq!(create_policy(&mut meta, 2 * HOUR, Some(3 * HOUR)), Err(MetaError::IncompatibleDurations));
    create_policy(&mut meta, 2 * HOUR, None).expect("failed to apply the create command");
    create_policy(&mut meta, 2 * HOUR, None).expect("repeating CREATE RETENTION POLICY failed");
    assert_eq!(create_policy(&mut meta, 3 * HOUR, None), Err(MetaError::RetentionPolicyExists));
}

#[test]
fn drop_database_returns_the_dropped_shards() {
    let mut meta = single_node_cluster();
    create_db(&mut meta, "db").expect("failed to apply the create command");
    create_group(&mut meta, 0);
    let outcome = apply(&mut meta, &Command::DropDatabase { name: "db".to_owned() })
        .expect("failed to apply the drop command");
    assert_eq!(outcome.dropped_shards.len(), 2);
    assert_eq!(meta.live_shards().count(), 0);
}

#[test]
fn dropping_a_continuous_query_removes_its_progress() {
    let mut meta = single_node_cluster();
    create_db(&mut meta, "db").expect("failed to apply the create command");
    let database = meta.databases[0].id;
    let run = |name: &str| ContinuousQueryRun {
        database,
        name: name.to_owned(),
        last_run: 60,
        recompute: Vec::new(),
        replica_ranges: Vec::new(),
        error: String::new(),
        rewind: None,
        catch_up: None,
    };
    let create_query = Command::CreateContinuousQuery {
        database: "db".to_owned(),
        name: "cq".to_owned(),
        query: "CREATE".to_owned(),
    };
    apply(&mut meta, &create_query).expect("failed to apply the create command");
    let record = Command::RecordContinuousQueryRuns { runs: vec![run("cq"), run("gone")] };
    apply(&mut meta, &record).expect("failed to record the runs");
    apply(&mut meta, &record).expect("failed to record the runs again");
    assert_eq!(meta.continuous_query_runs, vec![run("cq")]);
    let drop = Command::DropContinuousQuery { database: "db".to_owned(), name: "cq".to_owned() };
    apply(&mut meta, &drop).expect("failed to apply the drop command");
    assert_eq!(meta.continuous_query_runs, vec![]);

    // Neither the progress of the dropped query nor a second restore replaces a starting point.
    let restore = |run| {
        let query =
            crate::RestoredQuery::new("db", "cq", "CREATE".to_owned(), run, crate::ExistingResults::Keep);
        Command::RestoreContinuousQueries { queries: vec![query], now: 7 }
    };
    apply(&mut meta, &restore(None)).expect("failed to restore the query");
    let restored = meta.clone();
    for command in [record, restore(Some(&run("cq")))] {
        apply(&mut meta, &command).expect("failed to apply the command");
        assert_eq!(ClusterMeta { index: restored.index, ..meta.clone() }, restored);
    }
    assert!(meta.unfinished_catch_up("db", "cq").is_some());
}

#[test]
fn type_authority_moves_to_a_reachable_owner() {
    let mut meta = single_node_cluster();
    for id in 2..=3 {
        let node = Command::SetNode {
            id: NodeId(id),
            http_address: String::new(),
            tcp_address: String::new(),
            is_meta: true,
            is_data: true,
            cores: 1,
        };
        apply(&mut meta, &node).expect("failed to add the node");
    }
    create_db(&mut meta, "db").expect("failed to apply the create command");
    let id = ShardGroupId(create_group(&mut meta, 0));
    let mut move_authority = |unreachable: &[u64]| {
        let unreachable = unreachable.iter().copied().map(NodeId).collect();
        apply(&mut meta, &Command::MoveTypeAuthority { group: id, unreachable })
            .expect("failed to move the type authority");
        meta.live_group(id).expect("shard group not found").type_authority.0
    };
    assert_eq!(move_authority(&[]), 2, "group 1 starts with the second of three owners");
    assert_eq!(move_authority(&[3]), 2);
    assert_eq!(move_authority(&[2]), 3);
    assert_eq!(move_authority(&[2, 3]), 1);
    assert_eq!(move_authority(&[2, 3]), 1, "repeating the command changes nothing");
}

#[test]
fn dropped_shard_keeps_its_position_with_a_new_id() {
    let mut meta = single_node_cluster();
    create_db(&mut meta, "db").expect("failed to apply the create command");
    create_group(&mut meta, 0);
    apply(&mut meta, &Command::DropShard { id: ShardId(1), now: 5 })
        .expect("failed to apply the drop command");
    let policy = meta.retention_policy("db", "").expect("retention policy not found");
    let shards = &policy.live_groups().next().expect("no shard group").shards;
    assert_eq!((shards[0].id, shards[1].id), (ShardId(3), ShardId(2)));
    assert_eq!(shards[0].epoch, meta.index, "writers to the old shard must see a new epoch");
    assert!(shards[1].epoch < meta.index);
}

#[test]
fn delete_is_pending_until_every_owner_has_applied_it() {
    let mut meta = single_node_cluster();
    let node = Command::SetNode {
        id: NodeId(2),
        http_address: String::new(),
        tcp_address: String::new(),
        is_meta: true,
        is_data: true,
        cores: 1,
    };
    apply(&mut meta, &node).unwrap();
    let database = DatabaseId(create_db(&mut meta, "db").unwrap().id);
    create_group(&mut meta, 0);
    let start = |meta: &mut ClusterMeta, time| {
        let target = DeleteTarget {
            database,
            retention_policy: None,
            measurements: None,
            series: None,
            time,
            drops_measurements: false,
            pattern: None,
            fields: None,
        };
        apply(meta, &Command::StartDelete { version: Version::new(7, 2), coordinator: NodeId(2), target })
            .unwrap()
            .id
    };
    let id = start(&mut meta, TimeRange::new(i64::MAX / 2, i64::MAX));
    assert_eq!(meta.pending_deletes[0].remaining, [], "no node has data in that range");
    apply(&mut meta, &Command::AcknowledgeDelete { id, applied_by: Vec::new() }).unwrap();
    let id = start(&mut meta, TimeRange::ALL);
    assert_eq!(meta.pending_deletes[0].remaining, [NodeId(1), NodeId(2)]);
    for (node, pending) in [(1, 1), (2, 0)] {
        apply(&mut meta, &Command::AcknowledgeDelete { id, applied_by: vec![NodeId(node)] }).unwrap();
        assert_eq!(meta.pending_deletes.len(), pending);
        assert!(meta.pending_deletes.iter().all(|delete| delete.is_acknowledged));
    }
    let id = start(&mut meta, TimeRange::ALL);
    apply(&mut meta, &Command::FinishDelete { id }).unwrap();
    assert!(meta.pending_deletes.is_empty());
}

#[test]
fn dropped_default_keeps_its_name_only_after_the_upgrade() {
    for (feature_level, expected) in [(4, ""), (5, "autogen")] {
        let mut meta = ClusterMeta { feature_level, ..ClusterMeta::default() };
        super::create_database(&mut meta, "db", None, true).unwrap();
        super::drop_retention_policy(&mut meta, "db", "autogen");
        assert_eq!(meta.databases[0].default_retention_policy, expected);
    }
}
