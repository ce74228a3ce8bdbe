//! Encodes series as frames of `prometheus.ChunkedReadResponse`.
//!
//! ```text
//! frame    length of the message (varint) | its CRC-32C (big-endian) | message
//! message  query index | one series: labels, then XOR chunks with their first and last times
//! ```
//!
//! Prometheus takes each frame for a whole series, and trusts their order. So a series stays in memory until
//! it is complete, unordered series stay until all are, and one that is out of order fails the read.

use std::collections::BTreeMap;

use prost::encoding::{bytes, encode_varint, int32, int64};
use tidemark_engine::scan::label_set::Labels;
use tidemark_engine::task::YieldBudget;
use tidemark_memory::{QueryAccount, Reservation};
use tidemark_query::error::{QueryError, Result};
use tidemark_query::samples::xor::{self, CHUNK_SAMPLES};

use super::output::{Output, PART_BYTES};
use super::sink::{Encoder, Failure, field_header, put_labels};

/// The default of Prometheus's `chunked_read_limit`.
pub(super) const CLIENT_FRAME_BYTES_MAX: u64 = 50_000_000;

/// The samples that surely fit in such a frame, with a megabyte left for the labels.
const CLIENT_FRAME_SAMPLES: u64 = (CLIENT_FRAME_BYTES_MAX - 1_000_000) / xor::SAMPLE_BYTES_MAX;

/// What to do if a series may exceed [`CLIENT_FRAME_BYTES_MAX`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LargeFrames {
    /// Fail with [`Failure::LargeFrame`].
    Refuse,
    Send,
}

/// Field numbers: in the message, in `ChunkedSeries`, and in `Chunk`.
const QUERY_INDEX: u32 = 2;
const CHUNKS: u32 = 2;
const MIN_TIME: u32 = 1;
const MAX_TIME: u32 = 2;
const ENCODING: u32 = 3;
const DATA: u32 = 4;

const XOR_ENCODING: i32 = 1;

/// The memory of an unordered series besides its frame and labels, and of a label besides its text.
const HELD_SERIES_BYTES: usize = 256;
const LABEL_BYTES: usize = 96;

/// A `ChunkedSeries`, in parts of about [`PART_BYTES`], so that growing it copies nothing.
#[derive(Default)]
struct EncodedSeries {
    parts: Vec<Vec<u8>>,
    length: usize,
}

/// Encodes one series at a time, and keeps its buffers.
#[derive(Default)]
struct SeriesBuilder {
    series: EncodedSeries,
    /// The bytes that follow `series`.
    open_part: Vec<u8>,
    /// The samples that do not fill a chunk yet.
    times: Vec<i64>,
    values: Vec<f64>,
    data: Vec<u8>,
    chunk: Vec<u8>,
}

impl SeriesBuilder {
    fn add(&mut self, mut times: &[i64], mut values: &[f64]) {
        while !times.is_empty() {
            let count = times.len().min(CHUNK_SAMPLES - self.times.len());
            self.times.extend_from_slice(&times[..count]);
            self.values.extend_from_slice(&values[..count]);
            (times, values) = (&times[count..], &values[count..]);
            if self.times.len() == CHUNK_SAMPLES {
                self.end_chunk(PART_BYTES);
            }
        }
    }

    /// Encodes the waiting samples, and ends the open part if it has at least `part_bytes_min`.
    fn end_chunk(&mut self, part_bytes_min: usize) {
        if let (Some(first), Some(last)) = (self.times.first(), self.times.last()) {
            xor::encode(&self.times, &self.values, &mut self.data);
            int64::encode(MIN_TIME, first, &mut self.chunk);
            int64::encode(MAX_TIME, last, &mut self.chunk);
            int32::encode(ENCODING, &XOR_ENCODING, &mut self.chunk);
            bytes::encode(DATA, &self.data, &mut self.chunk);
            bytes::encode(CHUNKS, &self.chunk, &mut self.open_part);
            self.times.clear();
            self.values.clear();
            self.data.clear();
            self.chunk.clear();
        }
        if self.open_part.len() >= part_bytes_min {
            self.series.length += self.open_part.len();
            self.series.parts.push(self.open_part.clone());
            self.open_part.clear();
        }
    }

    fn finish(&mut self) -> EncodedSeries {
        self.end_chunk(1);
        std::mem::take(&mut self.series)
    }

    fn length(&self) -> usize {
        self.series.length + self.open_part.len()
    }
}

/// The state of the current query.
#[derive(Default)]
struct QueryState {
    /// Those of the series in `builder`, if there is one.
    labels: Option<Labels>,
    builder: SeriesBuilder,
    is_unordered: bool,
    held: BTreeMap<Labels, EncodedSeries>,
    held_bytes: usize,
    /// The labels of the last frame.
    previous: Labels,
}

pub(super) struct ChunkedResponse {
    pub output: Output,
    large_frames: LargeFrames,
    query_index: i64,
    query: QueryState,
    yield_budget: YieldBudget,
}

impl ChunkedResponse {
    pub(super) fn new(output: Output, large_frames: LargeFrames) -> Self {
        let (query, yield_budget) = (QueryState::default(), YieldBudget::new());
        Self { output, large_frames, query_index: 0, query, yield_budget }
    }

    async fn end_series(&mut self) -> Result<()> {
        let query = &mut self.query;
        let Some(labels) = query.labels.take() else { return Ok(()) };
        let series = query.builder.finish();
        if !query.is_unordered && query.held.is_empty() {
            return self.write_frame(labels, series).await;
        }
        let label_bytes = labels.iter().map(|(name, value)| LABEL_BYTES + name.len() + value.len());
        query.held_bytes += HELD_SERIES_BYTES + series.length + label_bytes.sum::<usize>();
        if query.held.insert(labels, series).is_some() {
            return Err(out_of_order());
        }
        Ok(())
    }

    async fn write_held(&mut self) -> Result<()> {
        while let Some((labels, series)) = self.query.held.pop_first() {
            self.write_frame(labels, series).await?;
        }
        self.query.held_bytes = 0;
        Ok(())
    }

    async fn write_frame(&mut self, labels: Labels, series: EncodedSeries) -> Result<()> {
        if labels <= self.query.previous {
            return Err(out_of_order());
        }
        self.query.previous = labels;
        let mut start = Vec::new();
        int64::encode(QUERY_INDEX, &self.query_index, &mut start);
        start.extend(field_header(series.length));
        let mut checksum = crc32c::crc32c(&start);
        for part in &series.parts {
            checksum = crc32c::crc32c_append(checksum, part);
            self.yield_budget.consume(part.len() as u64 / 4).await;
        }
        let mut header = Vec::new();
        encode_varint((start.len() + series.length) as u64, &mut header);
        header.extend(checksum.to_be_bytes());
        header.extend(start);
        self.output.begin_frame(&header);
        for part in series.parts {
            self.output.write(&part).await?;
            self.yield_budget.consume(part.len() as u64 / 4).await;
        }
        Ok(())
    }
}

/// A label that sorts before `__name__` has appeared during the read, or names differ only in invalid UTF-8.
fn out_of_order() -> QueryError {
    QueryError::statement("the series cannot be sent in label order; retry, or select one metric name")
}

impl Encoder for ChunkedResponse {
    fn attach(&mut self, charge: Reservation<QueryAccount>) {
        self.output.attach(charge);
    }

    fn rewind(&mut self) -> bool {
        self.query = QueryState::default();
        self.output.rewind()
    }

    fn set_ordered(&mut self, is_ordered: bool) {
        self.query.is_unordered = !is_ordered;
    }

    fn series_samples_max(&self) -> Option<u64> {
        (self.large_frames == LargeFrames::Refuse && !self.output.has_sent()).then_some(CLIENT_FRAME_SAMPLES)
    }

    async fn add(&mut self, labels: Labels, times: &[i64], values: &[f64]) -> Result<(), Failure> {
        if self.query.labels.as_ref() != Some(&labels) {
            self.end_series().await?;
            if !self.query.is_unordered {
                self.write_held().await?;
            }
            put_labels(&labels, &mut self.query.builder.open_part);
            self.query.labels = Some(labels);
        }
        self.query.builder.add(times, values);
        Ok(self.output.cover(self.query.builder.length() + self.query.held_bytes)?)
    }

    async fn end_query(&mut self) -> Result<(), Failure> {
        self.end_series().await?;
        self.write_held().await?;
        (self.query, self.query_index) = (QueryState::default(), self.query_index + 1);
        Ok(self.output.end_query().await?)
    }
}
