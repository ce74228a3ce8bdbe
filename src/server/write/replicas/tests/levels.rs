//! Tests of what each consistency level waits for, and of the hints for owners that miss a write.

use super::*;

/// Each case lists the owners, the unreachable nodes, and the expected errors at any, one, quorum and all.
#[test]
fn levels_count_acks_and_missed_writes_are_hinted() {
    let unreachable_error = "write failed: node 3 is unreachable";
    let [needs_two, needs_three] =
        [2, 3].map(|count| WriteError::too_few_replicas(count, "node 3 is unreachable").to_string());
    let check = |owners: &[u64], unreachable: &[u64], expected: [&str; 4]| {
        for (level, expected) in LEVELS.into_iter().zip(expected) {
            let conditions: Vec<_> = unreachable.iter().map(|node| (*node, Condition::Unreachable)).collect();
            let meta =
                metadata_with(&owners.iter().map(|node| (*node, OwnerState::Serving)).collect::<Vec<_>>(), 1);
            let report = write_to(meta, &conditions, level, "m v=1 1");
            let message = report.result.as_ref().map_or_else(String::as_str, |_| "");
            // The error may name either of two unreachable nodes.
            let message = match unreachable {
                [2, 3] => message.replace("node 2", "node 3"),
                _ => message.to_owned(),
            };
            assert_eq!(
                message, expected,
                "{level:?} with owners {owners:?} and unreachable nodes {unreachable:?}"
            );
            assert_eq!(report.status, if expected.is_empty() { 204 } else { 503 });
            assert!(report.elapsed < Duration::from_millis(10), "the write took {:?}", report.elapsed);
            let reachable: Vec<u64> =
                owners.iter().copied().filter(|node| !unreachable.contains(node)).collect();
            assert_eq!(
                report.cluster.nodes_with_data(),
                reachable,
                "reachable owners must store the write even if it fails"
            );
            let mut hinted = report.cluster.hinted.borrow().clone();
            hinted.sort_unstable();
            assert_eq!(hinted, unreachable);
        }
    };
    check(&[1, 2, 3], &[], ["", "", "", ""]);
    check(&[1, 2, 3], &[3], ["", "", "", &needs_three]);
    check(&[1, 2, 3], &[2, 3], ["", "", &needs_two, &needs_three]);
    check(&[2, 3], &[3], ["", "", &needs_two, &needs_two]);
    check(&[3], &[3], ["", unreachable_error, unreachable_error, unreachable_error]);
}

#[test]
fn hung_owner_delays_only_levels_that_need_it() {
    for (level, expected, elapsed_ms_max) in [
        (Consistency::Any, Ok(WriteSummary { points: 1 }), 10),
        (Consistency::Quorum, Ok(WriteSummary { points: 1 }), 10),
        (Consistency::All, Err("timeout".to_owned()), 10_001),
    ] {
        let report =
            write_to(metadata_with_serving_owners(&[1, 2, 3]), &[(3, Condition::Hung)], level, "m v=1 1");
        assert_eq!(report.result, expected, "{level:?}");
        assert!(
            report.elapsed <= Duration::from_millis(elapsed_ms_max),
            "{level:?} took {:?}",
            report.elapsed
        );
        assert_eq!(*report.cluster.hinted.borrow(), [3], "{level:?}");
    }
    // At `any`, a hint is enough even if the only owner is hung.
    let report = write_to(
        metadata_with(&[(3, OwnerState::Serving)], 1),
        &[(3, Condition::Hung)],
        Consistency::Any,
        "m v=1 1",
    );
    assert_eq!(report.result, Ok(WriteSummary { points: 1 }));
    assert!(report.elapsed <= Duration::from_millis(60), "took {:?}", report.elapsed);
    assert_eq!(*report.cluster.hinted.borrow(), [3], "the write must be hinted exactly once");
}

#[test]
fn write_is_acknowledged_only_once_the_new_owner_has_it() {
    let meta = || metadata_with(&[(2, OwnerState::Serving)], 1);
    let replaced = (2, Condition::ReplacedBy(3));
    let report = write_to(meta(), &[replaced], Consistency::One, "m v=1 1");
    assert_eq!((report.status, report.cluster.nodes_with_data()), (204, vec![2, 3]));
    let report = write_to(meta(), &[replaced, (3, Condition::Unreachable)], Consistency::One, "m v=1 1");
    assert_eq!((report.status, &report.cluster.hinted.borrow()[..]), (503, &[3][..]));
}

#[test]
fn full_owner_gets_a_hint_even_if_local() {
    for full_node in [1, 2] {
        let report = write_to(
            metadata_with_serving_owners(&[1, 2, 3]),
            &[(full_node, Condition::Full)],
            Consistency::Quorum,
            "m v=1 1",
        );
        assert_eq!(report.result, Ok(WriteSummary { points: 1 }));
        assert_eq!(*report.cluster.hinted.borrow(), [full_node]);
    }
    let single_owner = metadata_with(&[(1, OwnerState::Serving)], 2);
    let report = write_to(single_owner, &[(1, Condition::Full)], Consistency::One, "m v=1 1");
    assert_eq!((report.status, report.result), (503, Err("write pool is full".to_owned())));
    assert!(report.cluster.hinted.borrow().is_empty(), "a write rejected by its only owner needs no hint");
}

#[test]
fn joining_and_leaving_owners_get_writes_but_count_only_at_all() {
    for state in [OwnerState::Joining, OwnerState::Leaving] {
        let owners = metadata_with(&[(1, OwnerState::Serving), (2, state)], 1);
        let write = |level| write_to(Arc::clone(&owners), &[(2, Condition::Unreachable)], level, "m v=1 1");
        assert_eq!(write(Consistency::All).status, 503);
        let report = write(Consistency::Quorum);
        assert_eq!(report.result, Ok(WriteSummary { points: 1 }));
        assert_eq!(
            (report.cluster.nodes_with_data(), report.cluster.hinted.borrow().clone()),
            (vec![1], vec![2])
        );
    }
    // A leaving owner still counts until its successor has all the data.
    let owners = metadata_with(&[(2, OwnerState::Leaving), (3, OwnerState::Joining)], 1);
    assert!(write_to(owners, &[(2, Condition::Unreachable)], Consistency::One, "m v=1 1").result.is_err());
}
