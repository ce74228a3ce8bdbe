//! Checks the cache against a simple map, with points written in any order.

use std::collections::BTreeMap;

use proptest::prelude::*;
use tidemark_model::point::put_value;
use tidemark_model::{FieldType, SeriesKey, Value};

use super::*;
use crate::data::{BatchBuilder, Column, ColumnData};

/// Series number, timestamp, and the arguments to [`value`] for each field.
type Point = (u8, i64, Vec<(u8, i64)>);

/// Returns a value of type `kind`: 0 float, 1 integer, 2 string, 3 boolean, 4 unsigned. Each type has its own
/// field name.
fn value(kind: u8, seed: i64) -> Value {
    match kind {
        0 => Value::Float(seed as f64 / 3.0),
        1 => Value::Integer(seed),
        2 => Value::String(vec![b's'; seed.unsigned_abs() as usize % 300]),
        3 => Value::Boolean(seed % 2 == 0),
        _ => Value::Unsigned(seed as u64),
    }
}

fn key(series: u8) -> SeriesKey {
    SeriesKey::build(b"m", &[(b"t", &[b'a' + series])])
}

fn batch(points: &[Point]) -> Batch {
    let mut builder = BatchBuilder::new();
    for (series, time, fields) in points {
        let key = key(*series);
        let series = builder.add_series(key.hash(), &key.0);
        let names: Vec<[u8; 1]> = fields.iter().map(|(kind, _)| [b'a' + kind]).collect();
        let layout = builder.add_layout(
            b"m",
            fields
                .iter()
                .zip(&names)
                .map(|((kind, seed), name)| (value(*kind, *seed).field_type(), name.as_slice())),
        );
        let mut values = Vec::new();
        for (kind, seed) in fields {
            put_value(&mut values, &value(*kind, *seed));
        }
        builder.add_row(series, layout, *time, &values);
    }
    builder.finish(1, 1)
}

fn point() -> impl Strategy<Value = Point> {
    let fields = prop::collection::btree_map(0u8..5, any::<i64>(), 1..4)
        .prop_map(|fields| fields.into_iter().collect::<Vec<_>>());
    (0u8..4, prop_oneof![0i64..40, any::<i64>()], fields)
}

impl Cache {
    pub(crate) fn is_out_of_order(&self, position: SeriesIndex) -> bool {
        self.lists[position].is_out_of_order()
    }
}

proptest! {
    /// Reads match a map that received the same operations. `Ok` is a write of points, and `Err` is a delete
    /// of (series, start, end).
    #[test]
    fn rows_read_back_merged_and_in_order(
        steps in prop::collection::vec(
            prop_oneof![
                4 => prop::collection::vec(point(), 1..40).prop_map(Ok),
                1 => (0u8..4, 0i64..40, 0i64..40).prop_map(Err),
            ],
            1..24,
        ),
    ) {
        let mut index = ActiveIndex::new();
        let mut cache = Cache::new();
        let mut model: BTreeMap<u8, BTreeMap<i64, BTreeMap<u8, Value>>> = BTreeMap::new();
        for step in &steps {
            match step {
                Ok(points) => {
                    let inserted = cache.insert(&mut index, &batch(points));
                    prop_assert_eq!(inserted.rows, points.len() as u64);
                    for (series, time, fields) in points {
                        let row = model.entry(*series).or_default().entry(*time).or_default();
                        row.extend(fields.iter().map(|(kind, seed)| (*kind, value(*kind, *seed))));
                    }
                }
                Err((series, start, end)) => {
                    let range = TimeRange::new(*start, *end);
                    let key = key(*series);
                    if let Some(position) = index.find(key.hash(), &key.0) {
                        cache.delete(&index, position, range, None);
                    }
                    model.entry(*series).or_default().retain(|time, _| !range.contains(*time));
                }
            }
        }
        for series in 0..4u8 {
            let key = key(series);
            let rows = index
                .find(key.hash(), &key.0)
                .and_then(|at| cache.read(&index, at, ReadSelection::ALL))
                .unwrap_or_default();
            let expected_rows = model.remove(&series).unwrap_or_default();
            prop_assert_eq!(rows.times.clone(), expected_rows.keys().copied().collect::<Vec<_>>());
            for (at, row) in expected_rows.values().enumerate() {
                for (field, column) in rows.fields.iter().zip(&rows.columns) {
                    prop_assert_eq!(column.get(at), row.get(&(field.name[0] - b'a')).cloned());
                }
            }
        }
    }
}

proptest! {
    /// Writes runs with random start times, enough of them to produce long chunks.
    #[test]
    fn long_chunk_header_has_min_and_max_timestamp(
        runs in prop::collection::vec((-500i64..500, 1i64..60), 1..40),
    ) {
        let times = runs.iter().flat_map(|(start, length)| *start..start + length);
        let points: Vec<Point> = times.map(|time| (0, time, vec![(1, time)])).collect();
        let (mut index, mut cache) = (ActiveIndex::new(), Cache::new());
        cache.insert(&mut index, &batch(&points));
        let list = cache.lists[0];
        let mut address = list.tail;
        while let Some((previous, _)) = cache.earlier_chunks(address) {
            let (mut min, mut max) = (i64::MAX, i64::MIN);
            let mut cursor = cache.cursor_at(list, address, (i64::MIN, i64::MAX));
            cache.visit_chunk(&mut cursor, |time, _| (min, max) = (min.min(time), max.max(time)));
            let tail_span = cache.tail_span(&list).filter(|_| address == list.tail);
            prop_assert_eq!(tail_span.unwrap_or(encoding::read_span(cache.chunk(address))), (min, max));
            address = previous;
        }
    }
}

#[test]
fn unsorted_rows_get_versions_only_on_overwrite() {
    // Covers a slightly late row and a very late row in short series, and a late row in a long series.
    for (count, late) in [(10, 16), (500, 2), (3_000, 5_900)] {
        for overwrites in [false, true] {
            let (mut index, mut cache) = (ActiveIndex::new(), Cache::new());
            cache.track_versions();
            let time = late + i64::from(!overwrites);
            let newer: Vec<Point> = (0..count).map(|at| (0, 2 * at, vec![(1, 9)])).collect();
            for (points, hlc_timestamp) in [(newer, 9), (vec![(0, time, vec![(1, 5)])], 5)] {
                let mut batch = batch(&points);
                batch.set_version(Version::new(hlc_timestamp, 1));
                cache.insert(&mut index, &batch);
            }
            let rows = cache.read(&index, 0, ReadSelection::ALL).expect("series has no rows");
            let at = rows.times.binary_search(&time).expect("written timestamp is missing");
            let winner = Value::Integer(if overwrites { 9 } else { 5 });
            assert_eq!(
                (rows.columns[0].get(at), rows.has_versions()),
                (Some(winner), overwrites),
                "series of {count} rows"
            );
            assert_eq!(rows.len() as i64, count + i64::from(!overwrites));
        }
    }
}

#[test]
fn only_requested_fields_and_times_are_read() {
    let mut index = ActiveIndex::new();
    let mut cache = Cache::new();
    let points: Vec<Point> = (0..500).map(|n| (0, n, vec![(0, n), (1, n), (2, n)])).collect();
    cache.insert(&mut index, &batch(&points));
    let rows = cache
        .read(&index, 0, ReadSelection::new(TimeRange::new(10, 13), Some(&[b"b".to_vec()])))
        .expect("series has no rows");
    assert_eq!(rows.times, [10, 11, 12]);
    assert_eq!(rows.columns, [Column { data: ColumnData::Integer(vec![10, 11, 12]), present: None }]);
}

#[test]
fn single_row_series_uses_under_100_bytes() {
    let mut index = ActiveIndex::new();
    let mut cache = Cache::new();
    for n in 0..100_000u32 {
        let key = format!("m,t={n}");
        let mut builder = BatchBuilder::new();
        let series = builder.add_series(tidemark_model::series_key::hash(key.as_bytes()), key.as_bytes());
        let layout = builder.add_layout(b"m", [(FieldType::Float, b"v".as_slice())].into_iter());
        builder.add_row(series, layout, 1_700_000_000_000_000_000 + i64::from(n), &1.5f64.to_le_bytes());
        cache.insert(&mut index, &builder.finish(1, 1));
    }
    let per_series = cache.bytes() as f64 / 1e5;
    assert!(per_series < 100.0, "{per_series} B per series");
}
