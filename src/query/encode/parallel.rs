//! Lets other cores encode the rows of a large response.
//!
//! Series are grouped into jobs, which any core may take. Instead of waiting, the coordinator takes jobs
//! itself, so a busy core delays nothing. Series leave the queue in their original order.

use std::collections::VecDeque;
use std::mem::take;

use tidemark_calendar::time_zone::Zone;
use tidemark_engine::task::yield_budget::YieldBudget;

use super::encoded_rows::EncodedRows;
use super::json_rows::RowWriter;
use super::options::{Format, Options};
use super::{csv, msgpack};
use crate::error::{QueryError, Result};
use crate::result::{Cells, Series};
use crate::rows::column_bytes;

/// Beyond this many other cores, the coordinator cannot produce and send rows fast enough.
pub const WORKERS_MAX: usize = 3;

/// The input of one job, which takes about 0.2 ms to encode.
const JOB_BYTES: u64 = 128 << 10;

/// The input that may be queued. The queue exceeds this by at most one job.
const QUEUED_BYTES_MAX: u64 = 4 << 20;
const QUEUED_JOBS_MAX: usize = 2 * WORKERS_MAX + 2;

/// The input is also limited to `budget_bytes` divided by this. Escaping can make text six times as long.
const BUDGET_DIVISOR: u64 = 16;

/// For fewer rows, most of the work is in the header of the series.
const SERIES_ROWS_MIN: usize = 16;

/// The estimated memory overhead of a column or a tag.
const ITEM_BYTES: u64 = 96;

/// A job returns its input too, so that the core that allocated it also frees it.
type JobOutput = Vec<(Vec<Cells>, EncodedRows)>;

/// The rows of consecutive series, which can be encoded on any core.
pub struct EncodeJob {
    options: Options,
    inputs: Vec<(Vec<Cells>, Option<Zone>)>,
    bytes: u64,
    output: flume::Sender<JobOutput>,
}

impl EncodeJob {
    async fn run(self, yield_budget: &YieldBudget) {
        let output = self.inputs.into_iter().map(|(values, zone)| {
            let encoded = encode_rows(self.options, &values, zone);
            (values, encoded)
        });
        // The query may have been canceled.
        let _ = self.output.try_send(output.collect());
        // A byte takes about two nanoseconds.
        yield_budget.consume_at_least(2 * self.bytes).await;
    }
}

/// Runs jobs until their queue is dropped.
pub async fn run_worker(jobs: flume::Receiver<EncodeJob>) {
    let yield_budget = YieldBudget::new();
    while let Ok(job) = jobs.recv_async().await
        && !jobs.is_disconnected()
    {
        job.run(&yield_budget).await;
    }
}

pub(super) fn encode_rows(options: Options, values: &[Cells], zone: Option<Zone>) -> EncodedRows {
    let rows = values.first().map_or(0, Cells::len);
    let bytes = Vec::with_capacity(rows * (24 + 8 * values.len()));
    let mut encoded = EncodedRows { bytes, ends: Vec::with_capacity(rows) };
    match options.format {
        _ if rows == 0 => {}
        Format::Json { .. } => {
            let on_row_end = |end| encoded.ends.push(end);
            RowWriter::new(options.epoch).write(&mut encoded.bytes, values, zone, 0..rows, on_row_end);
        }
        Format::Csv => encoded.extend(rows, |out, row| csv::put_row(out, options, values, zone, row)),
        Format::MessagePack => {
            encoded.extend(rows, |out, row| msgpack::put_row(out, options, values, zone, row))
        }
    }
    encoded
}

#[derive(Default)]
struct Batch {
    series: Vec<Series>,
    bytes: u64,
}

/// The series of a response that are waiting for their rows to be encoded.
pub struct EncodeQueue {
    options: Options,
    bytes_max: u64,
    /// The jobs that no core has taken yet.
    jobs: (flume::Sender<EncodeJob>, flume::Receiver<EncodeJob>),
    /// Series whose values are in a job.
    submitted: VecDeque<(Batch, flume::Receiver<JobOutput>)>,
    /// The series that follow those, and do not fill a job yet.
    open: Batch,
    yield_budget: YieldBudget,
}

impl EncodeQueue {
    pub fn new(options: Options, budget_bytes: u64) -> Self {
        let bytes_max = QUEUED_BYTES_MAX.min(budget_bytes / BUDGET_DIVISOR);
        let (submitted, open, yield_budget) = Default::default();
        Self { options, bytes_max, jobs: flume::unbounded(), submitted, open, yield_budget }
    }

    /// Returns the approximate memory of a full queue. Numbers take about twice their size as text.
    pub fn capacity_bytes(&self) -> u64 {
        3 * (self.bytes_max + JOB_BYTES)
    }

    /// Returns the argument for [`run_worker`].
    pub fn jobs(&self) -> flume::Receiver<EncodeJob> {
        self.jobs.1.clone()
    }

    /// Returns whether it is worth encoding a series on another core.
    pub fn is_worthwhile(series: &Series) -> bool {
        series.rows() >= SERIES_ROWS_MIN
    }

    /// Queues a series, or returns it if the caller should drain the queue and then encode it directly. The
    /// caller must then call [`pop`](Self::pop) until it returns `None`, which bounds the queue.
    pub fn push(&mut self, series: Series) -> Option<Series> {
        if self.submitted.is_empty() && self.open.series.is_empty() && !Self::is_worthwhile(&series) {
            return Some(series);
        }
        let Some(bytes) = series_bytes(&series).filter(|bytes| *bytes <= self.bytes_max) else {
            return Some(series);
        };
        self.open.series.push(series);
        self.open.bytes += bytes;
        if self.open.bytes >= JOB_BYTES {
            self.submit();
        }
        None
    }

    fn submit(&mut self) {
        let (mut batch, (output, receiver)) = (take(&mut self.open), flume::bounded(1));
        let inputs = batch.series.iter_mut().map(|series| (take(&mut series.values), series.zone)).collect();
        // This cannot fail, because the queue has a receiver of its own.
        let _ = self.jobs.0.send(EncodeJob { options: self.options, inputs, bytes: batch.bytes, output });
        self.submitted.push_back((batch, receiver));
    }

    /// Removes the oldest series if they are ready. Waits for them if the queue is full or `is_draining`.
    pub async fn pop(&mut self, is_draining: bool) -> Result<Option<Vec<(Series, EncodedRows)>>> {
        if is_draining && !self.open.series.is_empty() {
            self.submit();
        }
        let is_full = self.submitted.len() > QUEUED_JOBS_MAX
            || self.submitted.iter().map(|(batch, _)| batch.bytes).sum::<u64>() > self.bytes_max;
        let Some((_, output)) = self.submitted.front() else { return Ok(None) };
        if output.is_empty() && !is_draining && !is_full {
            return Ok(None);
        }
        while output.is_empty()
            && let Ok(job) = self.jobs.1.try_recv()
        {
            job.run(&self.yield_budget).await;
        }
        let output = output.recv_async().await.map_err(|_| QueryError::Aborted)?;
        let series = self.submitted.pop_front().into_iter().flat_map(|(batch, _)| batch.series);
        let joined = series.zip(output).map(|(series, (values, rows))| (Series { values, ..series }, rows));
        Ok(Some(joined.collect()))
    }
}

/// Returns the approximate memory use of a series, or `None` if that would take a pass over its cells.
fn series_bytes(series: &Series) -> Option<u64> {
    let columns = series.values.iter().map(|cells| match cells {
        Cells::Times(times) => Some(ITEM_BYTES + 8 * times.len() as u64),
        Cells::Typed(column) => Some(ITEM_BYTES + column_bytes(column)),
        Cells::Mixed(_) => None,
    });
    let tags = series.tags.iter().map(|(key, value)| ITEM_BYTES + (key.len() + value.len()) as u64);
    let names = series.name.len() + series.run.as_ref().map_or(0, |run| run.bytes());
    Some(ITEM_BYTES + names as u64 + tags.sum::<u64>() + columns.sum::<Option<u64>>()?)
}
