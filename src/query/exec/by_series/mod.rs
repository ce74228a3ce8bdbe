//! Reads the rows for `percentile` or `mode` one series at a time, and merges them in memory.
//!
//! The result of these functions can depend on the order of all rows of a tag set. A normal scan merges them
//! twice, on the cores and on the coordinator, and tracks the series of every row. Here the scan groups by
//! additional tags, so that the cores only decode. The rows and their order are the same.
//!
//! A tag set is loaded before any of it is returned. If it is too large, a normal scan takes over.

mod interleave;

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use hashbrown::HashSet;
use tidemark_engine::data::{Column, ColumnData};
use tidemark_engine::scan::request::{ScanChunk, ScanGroup, ScanOutput};
use tidemark_engine::task::YieldBudget;
use tidemark_engine::task::sort::drop_gradually;
use tidemark_memory::Reservation;
use tidemark_model::{FieldType, TimeRange, series_key};

use self::interleave::{Block, Interleaver, SeriesRows, SharedBlock};
use super::input_batch::{InputBatch, series_id};
use super::merge::MergedScan;
use super::pushed::Pushed;
use super::read_ahead::StepSource;
use super::read_mode::shares_a_tag_set;
use super::scan::{scan_request, start_scan};
use super::tie_order::TIED_SERIES_MAX;
use crate::context::QueryContext;
use crate::error::{QueryError, Result};
use crate::functions::reduce::Reduce;
use crate::functions::steps::PASS_NS;
use crate::plan::{CallInput, CallNode, MeasurementScan, Plan};
use crate::rows::{RowBatch, SeriesId};
use crate::source::DataSource;

/// The most series per core. More series fit in memory only if they are short, and then grouping them costs
/// more than merging them.
const SERIES_MAX: u64 = 16 << 10;
/// A normal scan also takes over if this many series of a tag set average fewer rows than [`ROWS_MIN`].
const SHORT_SERIES_MAX: usize = 256;
const ROWS_MIN: usize = 16;
/// The number of series keys from which the additional tags are chosen.
const SAMPLE_KEYS: usize = 256;
/// Approximate memory of a block and its series, apart from the rows and the key.
const BLOCK_BYTES: usize = 256;
/// A row has 16 bytes here, and as many in the function's buffer.
const ROW_BYTES: usize = 32;
/// Estimated costs of storing a block and of merging a row, in nanoseconds.
const BLOCK_NS: u64 = 500;
const ROW_NS: u64 = 20;

/// Returns the plan's scan if it should be read this way. `has_tie` indicates that the cores' summaries did
/// not determine the result.
pub(super) fn suitable_scan<'a>(
    plan: &'a Plan,
    has_tie: bool,
    context: &QueryContext,
) -> Option<&'a MeasurementScan> {
    let ([call], [input]) = (plan.calls.as_slice(), plan.inputs.as_slice()) else { return None };
    let CallNode::Reduce { function, input: CallInput::Column(_), uses_window_time, .. } = &call.node else {
        return None;
    };
    let shows_order = match function {
        Reduce::Percentile(_) => !uses_window_time,
        Reduce::Mode => has_tie,
        _ => false,
    };
    let is_supported =
        plan.ascending && plan.aux.is_empty() && input.kind.is_number() && !plan.has_empty_result;
    // `max-select-point` must stop a query before it has read everything.
    let is_suitable = shows_order && is_supported && context.limits().points_max == 0;
    plan.only_scan().filter(|scan| is_suitable && scan.columns.len() == 1)
}

/// Reads one measurement, one tag set after the other.
pub(super) struct BySeriesSource<'a, D: DataSource> {
    plan: &'a Plan,
    scan: &'a MeasurementScan,
    context: QueryContext,
    merged: MergedScan<D::Stream>,
    /// Set if equal timestamps must be in InfluxDB's order.
    shard_groups: Option<Vec<TimeRange>>,
    current: Option<(Rc<SeriesId>, Interleaver)>,
    /// The memory of the rows that remain in `current`.
    memory: Reservation<QueryContext>,
}

impl<'a, D: DataSource> BySeriesSource<'a, D> {
    /// Starts the scan, unless a normal one is better. `keys` are the
    /// [first series](super::read_mode::overlap_sample) of the measurement.
    pub(super) async fn start(
        plan: &'a Plan,
        scan: &'a MeasurementScan,
        keys: &[Vec<u8>],
        storage: &D,
        context: &QueryContext,
    ) -> Result<Option<Self>> {
        let sample = &keys[..keys.len().min(SAMPLE_KEYS)];
        if !shares_a_tag_set(sample, &plan.dimensions) {
            return Ok(None);
        }
        let output = ScanOutput::Rows { limit: 0, lookahead: false };
        let mut request = scan_request(scan, plan, context, plan.read_range, output);
        for tag in separating_tags(&scan.measurement.schema.tag_keys, sample) {
            if !request.dimensions.contains(tag) {
                request.dimensions.push(tag.clone());
            }
        }
        request.series_max = SERIES_MAX;
        let merged = match start_scan(scan, plan, &StepSource::direct(storage), context, &request).await {
            Err(error) if is_too_large(&error) => return Ok(None),
            merged => merged?,
        };
        let shard_groups = (keys.len() as u64 <= TIED_SERIES_MAX)
            .then(|| storage.group_ranges(&scan.measurement.policy, request.time));
        let memory = Reservation::new(context);
        Ok(Some(Self { plan, scan, context: context.clone(), merged, shard_groups, current: None, memory }))
    }

    pub(super) async fn next(&mut self) -> Result<Pushed> {
        loop {
            if let Some((series, interleaver)) = &mut self.current
                && let Block { times, values } = interleaver.next()
                && !times.is_empty()
            {
                self.context.consume_cpu_budget(ROW_NS * times.len() as u64).await?;
                let columns = vec![from_bits(values, self.scan.columns[0].field_type())];
                let series = series.clone();
                self.memory.shrink((times.len() * ROW_BYTES / 2) as u64);
                return Ok(Pushed::Batch(InputBatch::Rows(RowBatch::new(series, times, columns))));
            }
            let mut loaded = LoadedSeries::default();
            let result = Box::pin(self.load_tag_set(&mut loaded)).await;
            let is_short = loaded.has_short_series();
            let (Ok(Some(group)), false) = (&result, is_short) else {
                self.context.record_scan_peak(self.merged.peak_bytes());
                drop_gradually(loaded.by_key, &YieldBudget::new()).await;
                return match result {
                    Err(error) if is_too_large(&error) => Ok(Pushed::NeedsRows),
                    Ok(_) if is_short => Ok(Pushed::NeedsRows),
                    result => result.map(|_| Pushed::End),
                };
            };
            self.memory.grow((loaded.rows * ROW_BYTES / 2) as u64)?;
            let mut interleaver = Interleaver::new(self.shard_groups.clone(), loaded.by_key.len());
            for series in loaded.by_key.into_values().flatten() {
                let rows = interleaver.add(series);
                self.context.consume_cpu_budget(BLOCK_NS + PASS_NS * rows as u64).await?;
            }
            self.current = Some((series_id(self.scan, group.clone()), interleaver));
        }
    }

    /// Reads all groups of the scan that belong to the query's next tag set, and returns that tag set.
    async fn load_tag_set(&mut self, loaded: &mut LoadedSeries) -> Result<Option<ScanGroup>> {
        let Some(first) = self.merged.peek_group().await? else { return Ok(None) };
        let values: Vec<_> = first.iter().take(self.plan.dimensions.len()).map(<[u8]>::to_vec).collect();
        let (group, mut memory) = (ScanGroup { values }, Reservation::new(&self.context));
        while !loaded.has_short_series()
            && let Some(blocks) = self.merged.read_unmerged(&group, split_by_series).await?
        {
            for (key, block) in blocks {
                memory.grow((BLOCK_BYTES + key.len() + ROW_BYTES * block.times.len()) as u64)?;
                self.context.consume_cpu_budget(BLOCK_NS + block.times.len() as u64).await?;
                loaded.add(key, block);
            }
        }
        Ok(Some(group))
    }
}

fn is_too_large(error: &QueryError) -> bool {
    matches!(error, QueryError::MemoryLimitExceeded { .. } | QueryError::TooManySeries { .. })
}

/// Returns one tag that differs in all of `keys`, or else all tags. The choice affects only speed.
fn separating_tags<'a>(tags: &'a [Vec<u8>], keys: &[Vec<u8>]) -> &'a [Vec<u8>] {
    let is_unique = |tag: &&Vec<u8>| {
        let mut seen = HashSet::new();
        keys.iter().all(|key| seen.insert(series_key::tag_value(key, tag)))
    };
    tags.iter().find(is_unique).map_or(tags, std::slice::from_ref)
}

/// The rows of one tag set.
#[derive(Default)]
struct LoadedSeries {
    /// A series can have several ascending parts, because its shard groups may be on different cores.
    by_key: BTreeMap<Vec<u8>, Vec<SeriesRows>>,
    rows: usize,
    /// The timestamps of the last block, which the next one usually repeats.
    times: Rc<[i64]>,
}

impl LoadedSeries {
    fn has_short_series(&self) -> bool {
        self.by_key.len() >= SHORT_SERIES_MAX && self.rows < ROWS_MIN * self.by_key.len()
    }

    fn add(&mut self, key: Vec<u8>, block: Block) {
        self.rows += block.times.len();
        let parts = self.by_key.entry(key).or_insert_with(|| Vec::with_capacity(1));
        if *self.times != *block.times {
            self.times = block.times.into();
        }
        let block = SharedBlock { times: self.times.clone(), values: block.values };
        match parts.last_mut().filter(|part| part.last_time() < block.times.first()) {
            Some(part) => part.push(block),
            None => parts.push(SeriesRows::new(block)),
        }
    }
}

/// Returns the key and the rows of each series in a part of a chunk. A scan of one field returns no nulls.
fn split_by_series(chunk: &ScanChunk, rows: Range<usize>) -> Vec<(Vec<u8>, Block)> {
    let ScanChunk::Rows { times, columns, series, series_keys, .. } = chunk else { return Vec::new() };
    let (times, series) = (&times[rows.clone()], &series[rows.clone()]);
    let values: Vec<u64> = match columns.last().map(|column| &column.data) {
        Some(ColumnData::Float(values)) => values[rows].iter().map(|value| value.to_bits()).collect(),
        Some(ColumnData::Integer(values)) => values[rows].iter().map(|value| value.cast_unsigned()).collect(),
        Some(ColumnData::Unsigned(values)) => values[rows].to_vec(),
        _ => return Vec::new(),
    };
    let key = |index: u32| series_keys.get(index as usize).to_vec();
    let (first, last) =
        series.iter().fold((u32::MAX, u32::MIN), |(min, max), at| (min.min(*at), max.max(*at)));
    if first == last {
        return vec![(key(first), Block { times: times.to_vec(), values })];
    }
    let mut blocks: Vec<(_, Block)> = (first..=last).map(|index| (key(index), Block::default())).collect();
    for ((index, time), value) in series.iter().zip(times).zip(values) {
        let (_, block) = &mut blocks[(index - first) as usize];
        block.times.push(*time);
        block.values.push(value);
    }
    blocks.retain(|(_, block)| !block.times.is_empty());
    blocks
}

fn from_bits(bits: Vec<u64>, field_type: FieldType) -> Column {
    let data = match field_type {
        FieldType::Float => ColumnData::Float(bits.into_iter().map(f64::from_bits).collect()),
        FieldType::Integer => ColumnData::Integer(bits.into_iter().map(u64::cast_signed).collect()),
        _ => ColumnData::Unsigned(bits),
    };
    Column { data, present: None }
}
