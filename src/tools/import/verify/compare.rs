//! Compares one retention policy, in windows that lie within one shard group of each side.
//!
//! Both sides divide a [`Part`] into slices, and sum the hashes of each slice's values. A slice whose sums
//! differ is divided again until its values fit in memory. Those are then compared one by one.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;

use tidemark_line_protocol::format::{put_field_key, put_value};
use tidemark_model::{TimeRange, Value};
use xxhash_rust::xxh3::xxh3_64_with_seed as hash;

use super::Mode;
use super::policy::PolicyReader;
use super::report::{EXAMPLE_BYTES, Report};
use super::server::Server;
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::server_clock::ServerClock;

/// Together, these limit the sums in memory to about 30 MB.
const SLICES: u64 = 128;
const PARTS_MAX: usize = 512;

/// Memory for one reading of the values that are compared one by one, and the overhead of each value.
const BATCH_BYTES: u64 = 32 << 20;
const ENTRY_BYTES: u64 = 128;

/// One value. `key` is its canonical series key.
pub(super) struct Point<'a> {
    pub key: &'a [u8],
    pub field: &'a [u8],
    pub time: i64,
    pub value: &'a Value,
}

/// A value's `series field` in line protocol, and its time.
pub(super) type Name = (Vec<u8>, i64);

/// Values in line protocol, which shows their exact type and bits.
pub(super) type Values = HashMap<Name, Vec<u8>>;

/// The values of a measurement within a time range.
#[derive(Clone)]
pub(super) struct Part {
    pub measurement: Vec<u8>,
    pub time: Range<i64>,
    /// A range of hashes of series, field and time. It divides a part that has a single timestamp.
    ids: Range<i64>,
}

impl Part {
    /// Adds a value to `collector` if it belongs to this part.
    pub(super) fn offer(&self, point: &Point<'_>, collector: &mut impl Collector) {
        let id = (hash(point.field, hash(point.key, point.time as u64)) >> 2) as i64;
        if self.ids.contains(&id) && self.time.contains(&point.time) {
            collector.add(self, point, id);
        }
    }

    fn is_instant(&self) -> bool {
        self.time.start + 1 == self.time.end
    }
}

pub(super) trait Collector: Clone + Default + Send {
    fn add(&mut self, part: &Part, point: &Point<'_>, id: i64);
}

pub(super) trait Side {
    /// Whether its values stay the same, so that a range that only one side has needs no closer look.
    const IS_STATIC: bool = false;

    /// Reads each part. An inner error means that this part cannot be compared.
    fn read<T: Collector>(&mut self, parts: &[Part]) -> Result<Vec<Result<T>>>;
}

impl Collector for Values {
    fn add(&mut self, _: &Part, point: &Point<'_>, _: i64) {
        let (mut start, mut text) = ([point.key, b" "].concat(), Vec::new());
        put_field_key(&mut start, point.field);
        match point.value {
            Value::Float(value) if !value.is_finite() => text.extend(value.to_string().bytes()),
            value => put_value(&mut text, value),
        }
        self.insert((start, point.time), text);
    }
}

#[derive(Clone, Default)]
struct Slice {
    count: u64,
    sum: u64,
    bytes: u64,
    /// The range of its times, or of its ids if the part has a single timestamp.
    extent: Range<i64>,
    /// Its first value.
    example: Values,
}

impl Collector for Vec<Slice> {
    fn add(&mut self, part: &Part, point: &Point<'_>, id: i64) {
        let (range, at) = match part.is_instant() {
            true => (&part.ids, id),
            false => (&part.time, point.time),
        };
        let bytes: &[u8] = match point.value {
            Value::Float(value) => &value.to_le_bytes(),
            Value::Integer(value) => &value.to_le_bytes(),
            Value::Unsigned(value) => &value.to_le_bytes(),
            Value::Boolean(value) => &[u8::from(*value)],
            Value::String(value) => value,
        };
        self.resize_with(SLICES as usize, Slice::default);
        let width = range.end.abs_diff(range.start).div_ceil(SLICES);
        let slice = &mut self[(at.abs_diff(range.start) / width) as usize];
        if slice.count == 0 {
            let start = Value::String(bytes[..bytes.len().min(EXAMPLE_BYTES)].to_vec());
            let value = if bytes.len() > EXAMPLE_BYTES { &start } else { point.value };
            slice.example.add(part, &Point { value, ..*point }, id);
        }
        slice.count += 1;
        slice.sum = slice.sum.wrapping_add(hash(bytes, hash(&[point.value.field_type() as u8], id as u64)));
        slice.bytes += (point.key.len() + point.field.len() + bytes.len()) as u64 + ENTRY_BYTES;
        slice.extent = span(&slice.extent, &(at..at + 1));
    }
}

/// Returns the smallest range that covers both.
pub(super) fn span(a: &Range<i64>, b: &Range<i64>) -> Range<i64> {
    match (a.is_empty(), b.is_empty()) {
        (true, _) => b.clone(),
        (_, true) => a.clone(),
        _ => a.start.min(b.start)..a.end.max(b.end),
    }
}

pub(super) struct Comparison<'a> {
    pub target: PolicyReader<'a>,
    pub report: &'a mut Report,
    /// The starts and ends of both sides' shard groups.
    pub boundaries: BTreeSet<i64>,
    /// The measurements of both sides.
    pub measurements: BTreeSet<Vec<u8>>,
    client: &'a AdminClient,
    /// The retention periods of the source and the target. 0 means infinite.
    durations: [i64; 2],
}

impl<'a> Comparison<'a> {
    pub(super) fn new(
        (client, server): (&'a AdminClient, &'a Server),
        [database, policy]: [&str; 2],
        source_duration: i64,
        report: &'a mut Report,
    ) -> Result<Self> {
        let info = client.metadata()?.retention_policy(database, policy).cloned();
        let target = PolicyReader::open(server, info.is_some().then_some([database, policy]))?;
        let groups = info.iter().flat_map(|it| it.live_groups());
        let boundaries = groups.flat_map(|group| [group.start, group.end]).collect();
        let durations = [source_duration, info.as_ref().map_or(0, |it| it.duration)];
        let measurements = target.measurements.keys().cloned().collect();
        report.begin_policy(format!("{database}.{policy}"), durations);
        Ok(Self { target, report, boundaries, measurements, client, durations })
    }

    /// Returns windows that cover all time, oldest first.
    pub(super) fn windows(&self) -> Vec<TimeRange> {
        let TimeRange { start, end } = TimeRange::ALL;
        let ends = self.boundaries.range(start + 1..end).copied().chain([end]);
        ends.scan(start, |start, end| Some(TimeRange::new(std::mem::replace(start, end), end))).collect()
    }

    /// Returns a part for each measurement, without the times that have expired on both sides.
    pub(super) fn parts(&mut self, window: TimeRange) -> Vec<Part> {
        let now = self.client.now_ns().min(ServerClock::local().now_ns());
        let [source, target] =
            self.durations.map(|it| if it == 0 { i64::MIN } else { now.saturating_sub(it) });
        // InfluxDB deletes expired shard groups while Tidemark's retention is paused.
        self.report.allows_extra = self.report.mode == Mode::Superset || window.end <= source;
        let time = window.start.max(source.min(target))..window.end;
        let part = |name: &Vec<u8>| Part { measurement: name.clone(), time: time.clone(), ids: 0..1 << 62 };
        self.measurements.iter().map(part).collect()
    }

    /// Passes the ranges whose checksums differ to `examine`, in batches that fit in memory.
    pub(super) fn narrow<S: Side>(
        &mut self,
        source: &mut S,
        mut queue: Vec<Part>,
        examine: impl Fn(&mut Self, &mut S, &[Part]) -> Result<()>,
    ) -> Result<()> {
        let (mut batch, mut batch_bytes) = (Vec::new(), 0);
        queue.retain(|part| !part.time.is_empty());
        while !queue.is_empty() {
            let parts = queue.split_off(queue.len().saturating_sub(PARTS_MAX));
            for (part, old, new) in self.read_both(source, &parts)? {
                for (part, bytes) in self.differing_ranges(part, [old, new], S::IS_STATIC, &mut queue) {
                    if batch_bytes + bytes > BATCH_BYTES {
                        examine(self, source, &std::mem::take(&mut batch))?;
                        batch_bytes = 0;
                    }
                    batch.push(part);
                    batch_bytes += bytes;
                }
            }
        }
        if !batch.is_empty() {
            examine(self, source, &batch)?;
        }
        self.report.end_window();
        Ok(())
    }

    /// Returns the runs of differing slices, with their sizes. Queues a slice that is too large instead.
    fn differing_ranges(
        &mut self,
        part: &Part,
        [old, new]: [Vec<Slice>; 2],
        is_static: bool,
        queue: &mut Vec<Part>,
    ) -> Vec<(Part, u64)> {
        let (mut runs, mut is_in_run, empty) = (Vec::<(Part, u64)>::new(), false, Slice::default());
        let pairs = (0..SLICES as usize).map(|at| [&old, &new].map(|it| it.get(at).unwrap_or(&empty)));
        for [old, new] in pairs.filter(|[old, new]| old.count + new.count > 0) {
            let (mut slice, bytes) = (part.clone(), old.bytes.max(new.bytes));
            *(if part.is_instant() { &mut slice.ids } else { &mut slice.time }) =
                span(&old.extent, &new.extent);
            let was_in_run = std::mem::take(&mut is_in_run);
            if old.count == 0 && self.report.allows_extra || is_static && old.count.min(new.count) == 0 {
                for name in old.example.keys().chain(new.example.keys()) {
                    let values = [old.example.get(name), new.example.get(name)];
                    self.report.add(&slice, old.count + new.count, name, values);
                }
            } else if (old.count, old.sum) != (new.count, new.sum) {
                if bytes > BATCH_BYTES && slice.ids.end - slice.ids.start > 1 {
                    queue.push(slice);
                    continue;
                }
                is_in_run = true;
                match runs.last_mut().filter(|run| was_in_run && run.1 + bytes <= BATCH_BYTES) {
                    Some((run, size)) => {
                        (run.time.end, run.ids.end, *size) = (slice.time.end, slice.ids.end, *size + bytes)
                    }
                    None => runs.push((slice, bytes)),
                }
            }
            self.report.compared += old.count;
        }
        runs
    }

    /// Reads both sides at once. Reports and omits the parts that one of them cannot read.
    pub(super) fn read_both<'p, T: Collector>(
        &mut self,
        source: &mut impl Side,
        parts: &'p [Part],
    ) -> Result<Vec<(&'p Part, T, T)>> {
        let (old, new) = std::thread::scope(|scope| {
            let new = scope.spawn(|| self.target.read(parts));
            (source.read(parts), new.join().expect("BUG: reading the target panicked"))
        });
        let read = parts.iter().zip(old?.into_iter().zip(new?)).filter_map(|(part, (old, new))| {
            Some((part, self.report.check(part, old)?, self.report.check(part, new)?))
        });
        Ok(read.collect())
    }
}
