//! Tests of writes that are too large for some or all owners.

use super::*;

#[test]
fn oversized_point_returns_413_only_if_level_cannot_be_met() {
    let check = |owners: &[u64], conditions: &[(u64, Condition)], statuses: [u16; 4], hinted: &[u64]| {
        for (level, status) in LEVELS.into_iter().zip(statuses) {
            let report = write_to(metadata_with_serving_owners(owners), conditions, level, "m v=1 1");
            assert_eq!(report.status, status, "{level:?} of {owners:?} with {conditions:?}");
            report.cluster.hinted.borrow_mut().sort_unstable();
            assert_eq!(*report.cluster.hinted.borrow(), hinted);
        }
    };
    check(&[1, 2, 3], &[(3, Condition::RejectsAsTooLarge)], [204, 204, 204, 413], &[3]);
    check(
        &[1, 2, 3],
        &[(1, Condition::RejectsAsTooLarge), (3, Condition::RejectsAsTooLarge)],
        [204, 204, 413, 413],
        &[1, 3],
    );
    check(&[1, 2], &[(1, Condition::RejectsAsTooLarge), (2, Condition::Full)], [204, 503, 413, 413], &[1, 2]);
    check(&[2, 3], &[(2, Condition::RejectsAsTooLarge), (3, Condition::RejectsAsTooLarge)], [413; 4], &[]);
    check(&[3], &[(3, Condition::RejectsAsTooLarge)], [413; 4], &[]);
}

/// Each case lists the rows that are too large for nodes 1, 2 and 3.
#[test]
fn batch_too_large_for_all_owners_gets_no_hints() {
    let check = |rejected: [&'static [i64]; 3]| {
        let conditions: Vec<_> = (1..).zip(rejected.map(Condition::RejectsRows)).collect();
        for level in LEVELS {
            let meta = metadata_with_serving_owners(&[1, 2, 3]);
            let report = write_to(meta, &conditions, level, "m v=1 1\nm v=2 2\nm v=3 3");
            assert_eq!(report.status, 413, "{level:?} with {rejected:?}");
            assert!(report.cluster.hinted.borrow().is_empty(), "such a hint could never be delivered");
        }
    };
    check([&[3], &[3], &[3]]);
    check([&[1, 2, 3], &[2, 3], &[3]]);
    check([&[1], &[2], &[3]]);
}
