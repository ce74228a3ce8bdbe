//! Checks the reader against a list of writes, and bounds the work and memory of its steps.

use std::collections::BTreeMap;

use tidemark_model::point::put_value;
use tidemark_model::{SeriesKey, Value};
use xxhash_rust::xxh3::xxh3_64;

use super::read::STEP_NS;
use super::*;
use crate::data::{BatchBuilder, Rows, versions};
use crate::limits::CELLS_MAX;

type Fields = Vec<(Vec<u8>, Value)>;
type Table = Vec<(i64, BTreeMap<Vec<u8>, Value>)>;

/// One series in two generations, and its model: the version, timestamp and fields of every write.
#[derive(Default)]
struct Series {
    index: ActiveIndex,
    caches: [Cache; 2],
    writes: Vec<(u64, i64, Fields)>,
}

impl Series {
    fn with_times(times: impl Iterator<Item = i64>) -> Self {
        let mut series = Self::default();
        series.write(
            1,
            0,
            (0..).zip(times).map(|(at, time)| (time, vec![(b"f".to_vec(), Value::Integer(at))])),
        );
        series
    }

    /// Inserts a batch. A version of 0 is not tracked.
    fn write(&mut self, generation: usize, version: u64, rows: impl IntoIterator<Item = (i64, Fields)>) {
        let (key, mut builder) = (SeriesKey::build(b"m", &[]), BatchBuilder::new());
        let series = builder.add_series(key.hash(), &key.0);
        for (time, fields) in rows {
            let layout =
                builder.add_layout(b"m", fields.iter().map(|(name, value)| (value.field_type(), &name[..])));
            let mut values = Vec::new();
            fields.iter().for_each(|(_, value)| put_value(&mut values, value));
            builder.add_row(series, layout, time, &values);
            self.writes.push((version, time, fields));
        }
        self.writes.sort_by_key(|(version, ..)| *version);
        if version > 0 {
            self.caches[generation].track_versions();
        }
        self.caches[generation].insert(&mut self.index, &builder.finish(version, 1));
    }

    fn expected(&self, selection: ReadSelection<'_>, version_min: u64) -> Table {
        let mut table = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (version, time, fields) in &self.writes {
            if *version >= version_min && selection.time.is_none_or(|range| range.contains(*time)) {
                let fields =
                    fields.iter().filter(|(name, _)| selection.fields.is_none_or(|all| all.contains(name)));
                table.entry(*time).or_default().extend(fields.cloned());
            }
        }
        table.into_iter().collect()
    }

    /// Compares a read with the model. Returns its parts and its estimated cost.
    fn check(
        &self,
        (reader, out): &mut (SeriesReader, Rows),
        selection: ReadSelection<'_>,
    ) -> (Vec<Rows>, u64) {
        let (caches, mut parts, mut total_ns) = (self.caches.each_ref(), Vec::new(), reader.take_spent_ns());
        reader.begin(&caches, 0, selection);
        loop {
            let (progress, step_ns) = (reader.step(&self.index, &caches, out), reader.take_spent_ns());
            assert!(step_ns < 8 * STEP_NS, "a step took {step_ns} ns");
            total_ns += step_ns;
            parts.extend((progress != ReadProgress::Pending).then(|| out.clone()));
            if progress == ReadProgress::Done {
                assert_eq!(table(&parts), self.expected(selection, 0), "{selection:?}");
                return (parts, total_ns);
            }
        }
    }
}

fn table(parts: &[Rows]) -> Table {
    let mut table = Table::new();
    for part in parts {
        let start = table.len();
        table.extend(part.times.iter().map(|time| (*time, BTreeMap::new())));
        for (field, column) in part.fields.iter().zip(&part.columns) {
            assert_eq!((column.len(), column.field_type()), (part.len(), field.field_type));
            for at in (0..part.len()).filter(|_| !versions::is_version_column(&field.name)) {
                let replaced =
                    column.get(at).and_then(|value| table[start + at].1.insert(field.name.clone(), value));
                assert_eq!(replaced, None, "a field has values of two types");
            }
        }
    }
    table
}

struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = xxh3_64(&self.0.to_le_bytes());
        self.0 % end
    }

    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.below(items.len() as u64) as usize].clone()
    }

    fn names(&mut self) -> Vec<Vec<u8>> {
        let (first, count) = (self.below(8), 1 + self.below(8));
        (0..count).map(|at| vec![b'a' + ((first + 3 * at) % 8) as u8]).collect()
    }

    fn value(&mut self, kind: u64) -> Value {
        let bits = self.below(u64::MAX) >> self.below(64);
        match kind {
            0 => Value::Float(bits as f64),
            1 => Value::Boolean(bits.is_multiple_of(2)),
            2 => Value::String(vec![
                bits as u8;
                if self.below(500) == 0 { 70_000 } else { bits as usize % 150 }
            ]),
            3 => Value::Unsigned(bits),
            _ => Value::Integer(bits as i64),
        }
    }

    fn range(&mut self, series: &Series) -> TimeRange {
        let mut time = || {
            let at = self.below(series.writes.len() as u64 + 1) as usize;
            series.writes.get(at).map_or(0, |write| write.1) + self.pick(&[0, 1])
        };
        let (start, end) = (time(), time());
        TimeRange::new(
            self.pick(&[start, start.min(end), i64::MIN]),
            self.pick(&[end, start.max(end), i64::MAX]),
        )
    }

    fn series(&mut self) -> Series {
        let layouts: Vec<Vec<_>> = (0..self.pick(&[1, 1, 3]))
            .map(|_| self.names().into_iter().map(|name| (name, self.below(7))).collect())
            .collect();
        let (interval, jitter) = self.pick(&[(1, 1), (1 << 33, 1), (1 << 33, 1 << 24)]);
        let (late_one_in, batch_rows) = (self.pick(&[2, 60, u64::MAX]), self.pick(&[2, 20, 100]));
        let (first_hot, first_tracked, skew) =
            (self.pick(&[0, 4, 8]), self.pick(&[0, 2, 8]), self.pick(&[1, 6]));
        let (mut series, mut now) = (Series::default(), -50);
        for batch in 0..8 {
            let version = if batch < first_tracked { 0 } else { 1 + batch + self.below(skew) };
            let rows = (0..=self.below(batch_rows)).map(|_| {
                now += 1;
                let lag = if self.below(late_one_in) == 0 { self.pick(&[1, 1, 2, 30, -30]) } else { 0 };
                let fields =
                    self.pick(&layouts).into_iter().map(|(name, kind)| (name, self.value(kind))).collect();
                ((now - lag) * interval + self.below(jitter) as i64, fields)
            });
            series.write(usize::from(batch >= first_hot), version, rows);
            if self.below(20) == 0 {
                let time = self.range(&series);
                series.caches.iter_mut().for_each(|cache| _ = cache.delete(&series.index, 0, time, None));
                series.writes.retain(|write| !time.contains(write.1));
            }
        }
        series
    }
}

#[test]
fn one_reader_matches_the_model_across_shards_and_selections() {
    let mut buffers = Default::default();
    for seed in 0..150 {
        println!("seed {seed}");
        let mut random = Random(seed);
        let series = random.series();
        series.check(&mut buffers, ReadSelection::ALL);
        let (mut parts, _) =
            series.check(&mut buffers, ReadSelection { with_versions: true, ..ReadSelection::ALL });
        parts.iter_mut().for_each(|part| part.retain_versions_since(Version::new(5, 0)));
        assert_eq!(table(&parts), series.expected(ReadSelection::ALL, 5));
        for _ in 0..3 {
            let (time, names, with_versions) = (random.range(&series), random.names(), random.below(4) == 0);
            let selection = |time| ReadSelection { time: Some(time), fields: Some(&names), with_versions };
            series.check(&mut buffers, selection(time));
            let (rows, descending) = (random.pick(&[1, 1, 7]), random.below(3) > 0);
            let first = buffers.0.limit_range(&series.caches.each_ref(), 0, time, rows, descending);
            assert!(if descending { first.end == time.end } else { first.start == time.start });
            assert_eq!(first, first.intersect(&time));
            assert!(
                first == time || series.writes.iter().filter(|write| first.contains(write.1)).count() >= rows
            );
            series.check(&mut buffers, selection(first));
        }
        // Leave a read unfinished.
        buffers.0.begin(&series.caches.each_ref(), 0, ReadSelection::ALL);
        buffers.0.step(&series.index, &series.caches.each_ref(), &mut buffers.1);
    }
}

#[test]
fn columns_are_reused_for_a_layout_that_another_shard_numbers_differently() {
    let row = |time, name: &[u8]| (time, vec![(name.to_vec(), Value::Integer(time))]);
    let (first, mut second, mut buffers) =
        (Series::with_times(0..100), Series::default(), Default::default());
    second.write(1, 0, [row(2, b"g"), row(1, b"f")]);
    first.check(&mut buffers, ReadSelection::ALL);
    buffers.1.fields[0].name.reserve(100);
    second.check(&mut buffers, ReadSelection::ALL);
    assert!(buffers.1.fields[0].name.capacity() > 100);
}

#[test]
fn few_rows_of_a_long_series_cost_little() {
    let check = |series: &Series, end: i64, rows: usize, descending: bool, cost_max_ns: u64| {
        let mut buffers: (SeriesReader, _) = Default::default();
        let time =
            buffers.0.limit_range(&series.caches.each_ref(), 0, TimeRange::new(0, end), rows, descending);
        let (parts, cost_ns) = series.check(&mut buffers, ReadSelection::new(time, None));
        assert_eq!(parts[0].len(), rows);
        assert!(cost_ns < cost_max_ns, "{rows} rows before {end} took {cost_ns} ns");
    };
    for series in [Series::with_times(0..20_000), Series::with_times([1, 0].into_iter().chain(2..20_000))] {
        check(&series, i64::MAX, 1, true, 300);
        check(&series, i64::MAX, 10, true, 20_000);
        check(&series, 10_000, 1, true, 20_000);
        check(&series, i64::MAX, 10, false, 5_000);
    }
    check(&Series::with_times((50_000..50_010).chain(0..20_000)), i64::MAX, 4, true, 20_000);
}

#[test]
fn shuffled_and_repeated_rows_are_read_in_short_steps() {
    let series =
        Series::with_times((0..20_000).map(|row| row * 7_919 % 9_001).chain((0..10_000).map(|_| 77)));
    series.check(&mut Default::default(), ReadSelection::ALL);
}

#[test]
fn parts_are_bounded_and_never_split_a_timestamp() {
    let sparse = |at: i64| (at / 3, vec![(at.to_string().into_bytes(), Value::Integer(at))]);
    let long = |at: i64| (at / 3, vec![(vec![b'a' + at as u8 % 2], Value::String(vec![at as u8; 1 << 16]))]);
    for rows in [Vec::from_iter((0..1_000).map(sparse)), Vec::from_iter((0..150).map(long))] {
        let mut series = Series::default();
        series.write(1, 1, rows);
        for with_versions in [false, true] {
            let (parts, _) =
                series.check(&mut Default::default(), ReadSelection { with_versions, ..ReadSelection::ALL });
            assert!(parts.len() > 1 && parts.iter().all(|part| part.len() * part.fields.len() <= CELLS_MAX));
        }
    }
}
