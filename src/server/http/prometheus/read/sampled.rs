//! Builds a `prometheus.ReadResponse`. The message starts with its length, so it cannot be streamed. It is
//! compressed as it grows, and is charged to its query until the client has read it.

use bytes::Bytes;
use prost::encoding::{encode_varint, message};
use tidemark_engine::scan::label_set::Labels;
use tidemark_memory::{QueryAccount, Reservation, ReservedBytes};
use tidemark_query::error::{QueryError, Result};

use super::sink::{Encoder, Failure, field_header, put_labels};

/// Snappy compresses blocks of this size independently, so they can be concatenated.
const BLOCK_BYTES: usize = 64 << 10;

/// The field number of the samples in `prometheus.TimeSeries`.
const SAMPLES: u32 = 2;

/// A query may wait for memory and start over while the results of earlier ones are at most this large.
const WAITING_BYTES_MAX: u64 = 256 << 10;

/// A `prometheus.Sample`. As a `double`, negative zero would be omitted, and read as zero.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Sample {
    #[prost(fixed64, tag = "1")]
    bits: u64,
    #[prost(int64, tag = "2")]
    time_ms: i64,
}

/// A part of the message: compressed blocks, then bytes that do not fill a block yet.
#[derive(Default)]
struct Blocks {
    compressed: Vec<u8>,
    /// The original length of `compressed`.
    consumed: usize,
    tail: Vec<u8>,
}

impl Blocks {
    fn len(&self) -> usize {
        self.consumed + self.tail.len()
    }

    fn bytes(&self) -> u64 {
        (self.compressed.len() + self.tail.capacity()) as u64
    }

    /// Compresses the tail if it has at least `bytes_min`.
    fn compress(&mut self, bytes_min: usize) -> Result<()> {
        if self.tail.len() >= bytes_min {
            let block = snap::raw::Encoder::new().compress_vec(&self.tail);
            let block = block.map_err(|error| QueryError::statement(error.to_string()))?;
            self.compressed.extend_from_slice(&block[prost::length_delimiter_len(self.tail.len())..]);
            self.consumed += self.tail.len();
            self.tail.clear();
        }
        Ok(())
    }

    fn append_field(&mut self, field: Self) -> Result<()> {
        self.tail.extend(field_header(field.len()));
        if field.consumed > 0 {
            self.compress(1)?;
            self.compressed.extend(field.compressed);
            self.consumed += field.consumed;
        }
        self.tail.extend(field.tail);
        self.compress(BLOCK_BYTES)
    }
}

#[derive(Default)]
pub(super) struct SampledResponse {
    charge: Reservation<QueryAccount>,
    /// Covers `results` until `charge` does.
    earlier_charge: Option<Reservation<QueryAccount>>,
    /// Those of the finished queries, and their memory.
    results: Vec<Blocks>,
    result_bytes: u64,
    /// The finished series of the current query.
    finished: Blocks,
    /// The series that may get more samples, and its labels.
    current: Blocks,
    labels: Labels,
}

impl SampledResponse {
    fn end_series(&mut self) -> Result<()> {
        self.labels.clear();
        let series = std::mem::take(&mut self.current);
        if series.len() == 0 { Ok(()) } else { self.finished.append_field(series) }
    }

    pub(super) fn into_body(self) -> Result<Bytes> {
        let length: usize = self.results.iter().map(|it| field_header(it.len()).len() + it.len()).sum();
        let mut response = Blocks::default();
        encode_varint(length as u64, &mut response.compressed);
        self.results.into_iter().try_for_each(|result| response.append_field(result))?;
        response.compress(1)?;
        Ok(Bytes::from_owner(ReservedBytes(response.compressed, self.earlier_charge.unwrap_or(self.charge))))
    }
}

impl Encoder for SampledResponse {
    fn attach(&mut self, charge: Reservation<QueryAccount>) {
        let earlier = std::mem::replace(&mut self.charge, charge);
        self.earlier_charge.get_or_insert(earlier);
    }

    fn rewind(&mut self) -> bool {
        (self.finished, self.current, self.labels) = Default::default();
        self.result_bytes <= WAITING_BYTES_MAX && self.charge.cover(0).is_ok()
    }

    /// The client sorts the series.
    fn set_ordered(&mut self, _: bool) {}

    async fn add(&mut self, labels: Labels, times: &[i64], values: &[f64]) -> Result<(), Failure> {
        if labels != self.labels {
            self.end_series()?;
            put_labels(&labels, &mut self.current.tail);
            self.labels = labels;
        }
        for (&time_ms, value) in times.iter().zip(values) {
            message::encode(SAMPLES, &Sample { bits: value.to_bits(), time_ms }, &mut self.current.tail);
        }
        self.current.compress(BLOCK_BYTES)?;
        self.earlier_charge = None;
        let bytes = self.result_bytes + self.finished.bytes() + self.current.bytes();
        Ok(self.charge.cover(bytes).map_err(QueryError::from)?)
    }

    async fn end_query(&mut self) -> Result<(), Failure> {
        self.end_series()?;
        let mut result = std::mem::take(&mut self.finished);
        result.compress(1)?;
        result.tail = Vec::new();
        self.result_bytes += result.bytes();
        self.results.push(result);
        Ok(())
    }
}
