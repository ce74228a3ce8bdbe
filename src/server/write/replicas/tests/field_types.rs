//! Tests of how a write agrees on the types of its fields.

use super::*;
use crate::write::durable::tests::{subscribe, text_of, with_queue};

#[test]
fn write_that_waits_for_a_field_type_is_queued_where_it_gets_its_version() {
    let meta = metadata_with_serving_owners(&[1, 3]);
    let text = simulate(meta, &[], async |cluster, writer| {
        let request = request(Consistency::One);
        writer.write_lines(&request, b"m v=1 1").await.expect("write failed");
        let outbox = subscribe(&mut cluster.meta.borrow_mut(), &cluster.outboxes);
        cluster.conditions.borrow_mut().insert(2, Condition::BrieflyUnreachable);
        let waiting = writer.write_lines(&request, b"m v=2 1\nm v=9i 2\nm new=1 1");
        let passing = writer.write_lines(&request, b"m v=3 1");
        text_of(&with_queue(&outbox, futures_lite::future::zip(waiting, passing)).await.1)
    });
    assert_eq!(text, "m v=3 1\nm v=2 1\nm new=1 1\n");
}

#[test]
fn type_conflicts_are_dropped_and_reported_at_every_level() {
    let conflict = "partial write: field type conflict: input field \"v\" on measurement \"m\" is type \
        integer, already exists as type float dropped=1";
    for level in LEVELS {
        let report =
            write_to(metadata_with_serving_owners(&[1, 2, 3]), &[], level, "m v=1 1\nm v=2i 2\nm v=3 3");
        assert_eq!((report.status, report.result), (400, Err(conflict.to_owned())), "{level:?}");
        let stored = report.cluster.stored.borrow();
        assert_eq!(stored.len(), 3);
        assert!(stored.iter().all(|(_, types)| *types == [FieldType::Float; 2]), "{stored:?}");
    }
}

#[test]
fn rejected_point_does_not_give_the_authority_its_type() {
    simulate(metadata_with_serving_owners(&[1, 2]), &[], async |cluster, writer| {
        let request = request(Consistency::One);
        cluster.has_lease.set(false);
        writer.write_lines(&request, b"m v=1 1").await.expect("write failed");
        for (has_lease, expected) in [(false, None), (true, Some(FieldType::Float))] {
            cluster.has_lease.set(has_lease);
            let error = writer.write_lines(&request, b"m v=true 2").await.expect_err("it was written");
            let registered = cluster.registered_types.borrow().field_type(ShardGroupId(1), b"m", b"v");
            assert_eq!((error.status(), registered), (400, expected), "{error}");
        }
    });
}

#[test]
fn type_authority_fails_over_after_a_delay() {
    let report = write_to(
        metadata_with_serving_owners(&[1, 3]),
        &[(2, Condition::BrieflyUnreachable)],
        Consistency::One,
        "m v=1 1",
    );
    assert_eq!(report.result, Ok(WriteSummary { points: 1 }));
    assert_eq!(report.elapsed.as_secs(), 3, "failover must wait in case the node recovers");

    let report = write_to(
        metadata_with_serving_owners(&[2]),
        &[(2, Condition::BrieflyUnreachable)],
        Consistency::One,
        "m v=1 1",
    );
    let message = "failed to register new field types on node 2: the node is unreachable";
    assert_eq!(
        (report.status, report.result),
        (503, Err(message.to_owned())),
        "the only holder has not been down for long"
    );
    assert!(report.cluster.stored.borrow().is_empty() && report.cluster.hinted.borrow().is_empty());

    for condition in [Condition::Unreachable, Condition::Stopped] {
        let report =
            write_to(metadata_with_serving_owners(&[1, 3]), &[(2, condition)], Consistency::One, "m v=1 1");
        assert_eq!(report.result, Ok(WriteSummary { points: 1 }));
        assert!(report.elapsed < Duration::from_millis(10), "the write took {:?}", report.elapsed);
        let authority =
            report.cluster.meta.borrow().live_group(ShardGroupId(1)).map(|group| group.type_authority);
        assert_eq!((authority, report.cluster.nodes_with_data()), (Some(NodeId(3)), vec![1, 3]));
    }
}

#[test]
fn types_are_assigned_locally_only_without_a_lease_or_a_holder() {
    let check = |owners: &[u64], conditions: &[(u64, Condition)], level, expected: (u16, u64)| {
        let report = write_to(metadata_with_serving_owners(owners), conditions, level, "m v=1 1");
        assert_eq!((report.status, report.elapsed.as_secs()), expected, "{:?}", report.result);
        assert_eq!(*report.cluster.hinted.borrow(), [2]);
    };
    let stopped = (2, Condition::Stopped);
    check(&[2], &[stopped], Consistency::Any, (204, 0));
    check(&[2], &[stopped], Consistency::One, (503, 0));
    check(&[1, 2], &[stopped, (1, Condition::WithoutMajority)], Consistency::One, (204, 5));
}

/// Returns metadata with two groups of 16 shards, which meet at time 1000. Each has one of `owners` as its
/// only owner and its type authority.
fn metadata_with_wide_groups(owners: [u64; 2]) -> Arc<ClusterMeta> {
    let mut meta = (*metadata_with_serving_owners(&[2])).clone();
    let policy = Arc::make_mut(&mut Arc::make_mut(&mut meta.databases[0]).retention_policies[0]);
    let groups = [(1, i64::MIN, 1_000, owners[0]), (2, 1_000, i64::MAX, owners[1])];
    let groups = groups.map(|(id, start, end, owner)| {
        let owners = vec![ShardOwner { node: NodeId(owner), slot: 0, state: OwnerState::Serving }];
        let shard = |at| ShardInfo { id: ShardId(100 * id + at), epoch: 1, owners: owners.clone() };
        let (shards, type_authority) = ((0..16).map(shard).collect(), NodeId(owner));
        let (id, last_delete) = (ShardGroupId(id), Version::default());
        Arc::new(ShardGroupInfo {
            id,
            start,
            end,
            deleted_at: None,
            type_authority,
            last_delete,
            shards,
            fingerprint: 0,
        })
    });
    policy.shard_groups = groups.into_iter().collect();
    Arc::new(meta)
}

fn write_to_wide_groups(conditions: &[(u64, Condition)], line: fn(i64) -> String) -> WriteReport {
    let lines = String::from_iter((0..200).map(line)).leak();
    write_to(metadata_with_wide_groups([2, 3]), conditions, Consistency::One, lines)
}

#[test]
fn types_are_agreed_once_per_write_and_group() {
    let report = write_to_wide_groups(&[], |at| format!("m{at} v=1 {}\n", at % 2 * 1_000));
    assert_eq!((report.status, report.cluster.type_requests.get()), (204, 2));
    assert!(report.cluster.stored.borrow().len() > 20, "the write reached too few shards");

    // One more request confirms the type before it rejects rows.
    let report = write_to_wide_groups(&[], |at| format!("m,h={at} v=1{} 1\n", ["", "i"][at as usize % 2]));
    assert_eq!((report.status, report.cluster.type_requests.get()), (400, 2));
    let types = Vec::from_iter(report.cluster.stored.take().into_iter().flat_map(|(_, types)| types));
    assert_eq!(types, [types[0]; 100]);
}

#[test]
fn unresolved_types_fail_only_their_group() {
    let report = write_to_wide_groups(&[(2, Condition::Hung)], |at| format!("m v=1 {}\n", at * 10));
    assert_eq!((report.status, report.cluster.nodes_with_data()), (503, vec![3]));
}
