//! Builds a `prometheus.ReadResponse`. The message starts with its length, so it cannot be streamed. It is
//! compressed as it grows, and is charged to its query until the client has read it.

use bytes::Bytes;
use prost::encoding::{encode_varint, message};
use tidemark_memory::{QueryAccount, Reservation, ReservedBytes};
use tidemark_query::error::{QueryError, Result};
use tidemark_query::result::{Cell, ResultSink, Sending, Series};

use super::{NameMatcher, labels};
use crate::http::prometheus::message::{Label, Sample};

/// Snappy compresses blocks of this size independently, so they can be concatenated.
const BLOCK_BYTES: usize = 64 << 10;

/// The field numbers of `prometheus.TimeSeries`.
const LABELS: u32 = 1;
const SAMPLES: u32 = 2;

/// Returns the header of field 1, which holds both the results of a response and the series of a result.
fn field_header(length: usize) -> Vec<u8> {
    let mut header = vec![0x0a];
    encode_varint(length as u64, &mut header);
    header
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
pub(super) struct ResponseSink {
    name_matchers: Vec<NameMatcher>,
    charge: Reservation<QueryAccount>,
    finished: Blocks,
    /// The series that may get more samples.
    current: Blocks,
    current_labels: Vec<Label>,
    /// The warning that `/query` would return.
    pub warning: Option<String>,
}

impl ResponseSink {
    pub(super) fn new(name_matchers: Vec<NameMatcher>) -> Self {
        Self { name_matchers, ..Self::default() }
    }

    fn end_series(&mut self) -> Result<()> {
        let series = std::mem::take(&mut self.current);
        if series.len() == 0 { Ok(()) } else { self.finished.append_field(series) }
    }

    fn add(&mut self, chunk: &Series) -> Result<()> {
        let [times, values] = chunk.values.as_slice() else { return Ok(()) };
        if !self.name_matchers.iter().all(|matcher| matcher.matches(&chunk.name)) {
            return Ok(());
        }
        let labels = labels(chunk);
        if labels != self.current_labels {
            self.end_series()?;
            message::encode_repeated(LABELS, &labels, &mut self.current.tail);
            self.current_labels = labels;
        }
        for row in 0..times.len() {
            if let (Cell::Time(time), Cell::Float(value)) = (times.get(row), values.get(row)) {
                let sample = Sample { value, timestamp: time.div_euclid(1_000_000) };
                message::encode(SAMPLES, &sample, &mut self.current.tail);
            }
        }
        self.current.compress(BLOCK_BYTES)?;
        let bytes = |blocks: &Blocks| (blocks.compressed.len() + blocks.tail.capacity()) as u64;
        Ok(self.charge.cover(bytes(&self.finished) + bytes(&self.current))?)
    }

    pub(super) fn into_body(mut self) -> Result<Bytes> {
        self.end_series()?;
        let mut response = Blocks::default();
        let length = field_header(self.finished.len()).len() + self.finished.len();
        encode_varint(length as u64, &mut response.compressed);
        self.finished.compress(1)?;
        response.append_field(self.finished)?;
        response.compress(1)?;
        Ok(Bytes::from_owner(ReservedBytes(response.compressed, self.charge)))
    }
}

impl ResultSink for ResponseSink {
    fn attach(&mut self, charge: Reservation<QueryAccount>) {
        self.charge = charge;
    }

    fn rewind(&mut self) -> bool {
        *self = Self::new(std::mem::take(&mut self.name_matchers));
        true
    }

    fn series(&mut self, chunk: Series) -> Sending<'_> {
        Box::pin(async move { self.add(&chunk) })
    }

    fn message<'a>(&'a mut self, level: &'a str, text: &'a str) -> Sending<'a> {
        if level == "warning" {
            self.warning = Some(text.to_owned());
        }
        Box::pin(async move { Ok(()) })
    }
}
