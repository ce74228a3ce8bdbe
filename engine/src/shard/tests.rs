//! Tests of cache reads during concurrent changes, and of new-series detection.
//!
//! A *row layout* is a measurement and the ordered list of fields that a row has.

use futures_lite::future::{block_on, poll_once};
use tidemark_model::point::put_value;
use tidemark_model::{FieldType, SeriesKey, TimeRange, Value};

use super::*;
use crate::cache::{Cache, ReadSelection, SeriesReader};
use crate::data::{BatchBuilder, ShardGroupId};
use crate::disk::sim::SimDisk;
use crate::task::YieldBudget;

fn insert(view: &CacheView, cache: &RefCell<Cache>, times: impl Iterator<Item = i64>, sign: i64) {
    let (key, mut builder) = (SeriesKey::build(b"m", &[]), BatchBuilder::new());
    let series = builder.add_series(key.hash(), &key.0);
    let fields = [(FieldType::Integer, &b"a"[..]), (FieldType::Integer, b"b")];
    for time in times {
        let fields = &fields[..1 + usize::from(time % 2 == 0)];
        let layout = builder.add_layout(b"m", fields.iter().copied());
        let mut values = Vec::new();
        fields.iter().for_each(|_| put_value(&mut values, &Value::Integer(sign * time)));
        builder.add_row(series, layout, time, &values);
    }
    cache.borrow_mut().insert(&mut view.index.borrow_mut(), &builder.finish(1, 1));
}

/// Builds two generations of unsorted rows with some timestamps in common.
fn view() -> CacheView {
    let mut view = CacheView::new();
    let sealed = Rc::new(RefCell::new(Cache::new()));
    insert(&view, &sealed, (0..50_000).map(|row| row * 7_919 % 50_021), 1);
    view.sealed = Some(sealed);
    insert(&view, &view.hot, (0..20_000).map(|row| 40_000 + row * 7_919 % 20_011), -1);
    view
}

#[test]
fn yielding_read_ignores_concurrent_changes() {
    let view = view();
    let subrange = TimeRange::new(1_000, 58_000);
    for (time, fields) in [(TimeRange::ALL, None), (subrange, None), (subrange, Some([b"b".to_vec()]))] {
        let fields = fields.as_ref().map(|fields| fields.as_slice());
        let expected = block_on(view.read(0, ReadSelection::new(time, fields), &YieldBudget::new()))
            .expect("read returned no rows");
        let yield_budget = YieldBudget::new();
        let mut reading = Box::pin(view.read(0, ReadSelection::new(time, fields), &yield_budget));
        let (mut polls, mut read) = (0, None);
        while read.is_none() {
            read = block_on(poll_once(&mut reading));
            polls += 1;
            if polls == 3 {
                insert(&view, &view.hot, 1..50_000, 7);
                view.hot.borrow_mut().delete(&view.index.borrow(), 0, TimeRange::ALL, None);
                insert(&view, &view.hot, (0..20_000).map(|row| 40_000 + row * 7_919 % 20_011), -1);
            }
        }
        assert!(polls > 10, "only {polls} polls");
        assert!(read.flatten() == Some(expected));
    }
}

#[test]
fn read_without_yielding_refuses_long_ranges_and_keeps_little_memory() {
    let (view, mut reader, mut rows) = (CacheView::new(), SeriesReader::default(), Default::default());
    insert(&view, &view.hot, (0..40_000).rev().map(|row| 2 * row), 1);
    for (count, is_read) in [(40_000, false), (1_200, true), (5, true), (0, true)] {
        let selection = ReadSelection::new(TimeRange::new(0, 2 * count), None);
        assert_eq!(view.try_read(&mut reader, 0, selection, &mut rows), is_read);
        assert_eq!(rows.len() as i64, if is_read { count } else { 0 });
        assert!(reader.bytes() <= cache_view::IDLE_READER_BYTES_MAX);
    }
}

#[test]
fn small_unsorted_read_does_not_yield() {
    let view = CacheView::new();
    insert(&view, &view.hot, (0..1_000).rev(), 1);
    let read = block_on(poll_once(view.read(0, ReadSelection::ALL, &YieldBudget::new())));
    assert_eq!(read.flatten().map(|rows| rows.len()), Some(1_000));
}

#[test]
fn series_and_fields_are_new_once_and_again_after_delete() {
    let shard: Shard<SimDisk> = Shard::new(ShardRef { shard: ShardId(1), group: ShardGroupId(1) });
    let is_new = |tag: &[u8], field: &[u8]| {
        let (key, mut builder) = (SeriesKey::build(b"m", &[(b"t", tag)]), BatchBuilder::new());
        let series = builder.add_series(key.hash(), &key.0);
        let layout = builder.add_layout(b"m", [(FieldType::Integer, field)].into_iter());
        let mut values = Vec::new();
        put_value(&mut values, &Value::Integer(1));
        builder.add_row(series, layout, 1, &values);
        shard.insert(&builder.finish(1, 1), 0, 1).1
    };
    assert!(is_new(b"a", b"f"));
    assert!(is_new(b"b", b"f"), "new series");
    assert!(is_new(b"b", b"g"), "new field");
    assert!(!is_new(b"a", b"g"), "both are known");

    shard.seal(None);
    assert!(!is_new(b"a", b"f"), "seen series must carry over to the next generation");

    let (cache, all) = (shard.cache(), TimeRange::ALL);
    cache.delete(0, all, None);
    shard.reset_seen();
    assert!(is_new(b"a", b"f"), "a deleted series must count as new");
    assert!(!is_new(b"a", b"f"));
    assert!(is_new(b"b", b"f"), "a delete must reset all series");

    // A delete reinserts the surviving rows of a series. That must not report the series as first seen,
    // because index positions may change before the next insert collects the report.
    let row_at = |time| {
        let (key, mut builder) = (SeriesKey::build(b"m", &[(b"t", b"c")]), BatchBuilder::new());
        let (series, fields) = (builder.add_series(key.hash(), &key.0), [(FieldType::Integer, &b"f"[..])]);
        let layout = builder.add_layout(b"m", fields.into_iter());
        let mut values = Vec::new();
        put_value(&mut values, &Value::Integer(1));
        builder.add_row(series, layout, time, &values);
        builder.finish(1, 1)
    };
    shard.insert(&row_at(1), 0, 2);
    shard.insert(&row_at(2), 0, 3);
    cache.delete(2, TimeRange::new(0, 2), None);
    let first_seen = cache.hot.borrow_mut().take_first_seen();
    assert_eq!((cache.row_count(2), first_seen.series.len()), (1, 0));
}
