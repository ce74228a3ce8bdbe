//! Tests of late point tracking.

use tidemark_engine::data::BatchBuilder;
use tidemark_line_protocol::{Options, Parser, Precision, Scratch};
use tidemark_model::point::put_value;
use tidemark_model::{FieldType, Value, series_key};

use super::*;
use crate::write::Backend;
use crate::write::tests::{POLICY, fake_backend};

fn ranges(pairs: &[(i64, i64)]) -> Vec<TimeRange> {
    pairs.iter().map(|(start, end)| TimeRange::new(*start, *end)).collect()
}

/// Returns a report of late points that their coordinator recorded.
fn written(watch_id: u32, pairs: &[(i64, i64)]) -> LatePointRanges {
    LatePointRanges { watch_id, ranges: ranges(pairs), replica_ranges: Vec::new() }
}

#[test]
fn adjacent_ranges_are_merged() {
    let mut set = TimeRangeSet::default();
    for (start, end) in [(10, 20), (40, 50), (20, 30), (0, 5), (45, 60), (7, 7)] {
        set.add(TimeRange::new(start, end));
    }
    assert_eq!(set.0, ranges(&[(0, 5), (10, 30), (40, 60)]));
    set.remove(TimeRange::new(15, 45));
    assert_eq!(set.0, ranges(&[(0, 5), (10, 15), (45, 60)]));
    set.remove(TimeRange::new(i64::MIN, 12));
    assert_eq!(set.0, ranges(&[(12, 15), (45, 60)]));
}

#[test]
fn excess_ranges_are_merged_without_losing_coverage() {
    let mut set = TimeRangeSet::default();
    for at in 0..10_000 {
        set.add(TimeRange::new(at * 10, at * 10 + 1 + at % 7));
    }
    assert_eq!(set.0.len(), RANGES_MAX);
    assert!((0..10_000).all(|at| set.0.iter().any(|range| range.contains(at * 10))));
}

/// Returns a watch on measurement `m` with buckets of 10 ns.
pub(crate) fn watch(before: i64) -> LatePointsWatch {
    LatePointsWatch {
        id: 0,
        policy: Some(POLICY),
        database: "db".into(),
        retention_policy: "rp".into(),
        measurement: Some("m".into()),
        before,
        granularity_ns: 10,
    }
}

pub(crate) fn write(tracker: &LateTracker, body: &str, now: i64) {
    let options = Options { precision: Precision::Nanosecond, now: 0, unsigned: false, validate_keys: false };
    let mut parser = Parser::new(options, Scratch::default());
    parser.step(body.as_bytes(), &mut tracker.recorder(POLICY, now), usize::MAX);
}

#[test]
fn only_late_points_of_watched_sources_are_recorded() {
    let watch = |id, measurement: Option<&str>| LatePointsWatch {
        id,
        policy: Some(POLICY),
        database: "db".into(),
        retention_policy: "rp".into(),
        measurement: measurement.map(Into::into),
        before: 100,
        granularity_ns: 10,
    };
    let tracker = LateTracker::default();
    assert_eq!(tracker.replace_watches(vec![watch(0, Some("m")), watch(1, None)]), vec![]);
    assert!(tracker.may_be_late(POLICY, 99, 0));
    assert!(!tracker.may_be_late(POLICY, 100, 0) && !tracker.may_be_late(RetentionPolicyId(0), 0, 0));
    write(&tracker, "m v=1 5\nm v=1 7\nm v=1 42\nm v=1 100\nother v=1 61\n", 0);
    let mut late_ranges = tracker.replace_watches(vec![]);
    late_ranges.sort_by_key(|late| late.watch_id);
    assert_eq!(
        late_ranges,
        vec![written(0, &[(0, 10), (40, 50)]), written(1, &[(0, 10), (40, 50), (60, 70)]),]
    );
    write(&tracker, "m v=1 5\n", 0);
    assert_eq!(tracker.replace_watches(vec![]), vec![]);
}

#[test]
fn replica_checks_rows_against_the_watch_at_the_time_they_are_stored() {
    let tracker = LateTracker::default();
    tracker.replace_watches(vec![watch(100)]);
    let mut recorder =
        ReplicaRecorder { tracker: &tracker, written: vec![(watch(100), VersionedRanges::default())] };
    recorder.add_rows(
        b"m",
        &[
            (5, Version::new(1, 0)),
            (7, Version::new(3, 0)),
            (105, Version::new(2, 0)),
            (115, Version::new(4, 0)),
        ],
    );
    recorder.add_rows(b"other", &[(50, Version::new(1, 0))]);
    assert_eq!(tracker.replace_watches(vec![watch(110)]), []);
    recorder.on_stored(0);
    let replica_ranges =
        vec![(TimeRange::new(0, 10), Version::new(3, 0)), (TimeRange::new(100, 110), Version::new(2, 0))];
    assert_eq!(
        tracker.replace_watches(vec![]),
        [LatePointRanges { watch_id: 0, ranges: Vec::new(), replica_ranges }]
    );
}

#[test]
fn replica_does_not_record_markers() {
    let tracker = LateTracker::default();
    tracker.replace_watches(vec![watch(100)]);
    let mut builder = BatchBuilder::new();
    let series = builder.add_series(series_key::hash(b"m"), b"m");
    for (field, time) in [(MARKER_FIELD, 5), (b"value", 25)] {
        let (layout, mut value) =
            (builder.add_layout(b"m", [(FieldType::Integer, field)].into_iter()), Vec::new());
        put_value(&mut value, &Value::Integer(1));
        builder.add_row(series, layout, time, &value);
    }
    let (batch, written) = (builder.finish(1, 1), vec![(watch(100), VersionedRanges::default())]);
    let mut recorder = ReplicaRecorder { tracker: &tracker, written };
    recorder.add_batch(&batch);
    recorder.on_stored(0);
    let replica_ranges = vec![(TimeRange::new(20, 30), batch.version())];
    assert_eq!(
        tracker.replace_watches(vec![]),
        [LatePointRanges { watch_id: 0, ranges: Vec::new(), replica_ranges }]
    );
}

#[test]
fn outdated_watch_records_points_of_ended_windows() {
    let (database, retention_policy) = ("db".into(), "rp".into());
    let tracker = LateTracker::default();
    tracker.replace_watches(vec![LatePointsWatch {
        id: 0,
        policy: Some(POLICY),
        database,
        retention_policy,
        measurement: None,
        before: 103,
        granularity_ns: 10,
    }]);
    assert!(tracker.may_be_late(POLICY, 152, 155) && !tracker.may_be_late(POLICY, 153, 155));
    write(&tracker, "m v=1 125\nm v=1 152\nm v=1 154\n", 155);
    assert_eq!(tracker.replace_watches(vec![]), [written(0, &[(123, 133), (143, 153)])]);
}

#[test]
fn watch_follows_its_name_only_after_a_drop() {
    for is_dropped in [false, true] {
        let (tracker, backend) = (LateTracker::default(), fake_backend(0));
        tracker.replace_watches(vec![LatePointsWatch { retention_policy: "autogen".into(), ..watch(100) }]);
        if is_dropped {
            backend.drop_all();
        }
        backend.rename_and_reuse_name();
        let meta = backend.metadata();
        tracker.resolve_missing_sources(&meta);
        let new = meta.retention_policy("db", "").expect("retention policy not found").id;
        assert_eq!([POLICY, new].map(|id| tracker.may_be_late(id, 5, 0)), [!is_dropped, is_dropped]);
    }
}
