//! Prometheus remote write and read (`/api/v1/prom/write`, `/api/v1/prom/read`), in Snappy-compressed
//! protobuf.
//!
//! As in InfluxDB, each sample becomes a point in the measurement named after its metric. Every label,
//! including the name, becomes a tag, and the value is stored in the float field `value`.

mod message;
mod read;
mod samples;

use std::rc::Rc;

use http::header::CONTENT_TYPE;
use tidemark_line_protocol::{Points, Precision};
use tidemark_memory::{Pool, Reservation};
use tidemark_net::http1::{RequestBody, content_length};

use super::rejects::senders;
use super::reply::HttpResult;
use super::write_target::WriteTarget;
use super::{Head, Http, reply};
use crate::cores::counters;
use crate::error::ApiError;
use crate::write::{WriteError, WriteRequest, WriteSummary};
use samples::{batch_bytes, for_each_batch};

#[cfg(feature = "sim")]
pub use read::fuzz_read;

/// The message type of remote write 1.0, as named in `Content-Type`.
const WRITE_REQUEST: &str = "prometheus.WriteRequest";

/// A compression ratio that messages rarely exceed.
const EXPECTED_RATIO: u64 = 16;

impl Http {
    /// Handles a remote write. As in InfluxDB, NaN, infinities and native histograms are dropped and counted.
    pub(crate) async fn prometheus_write(self: &Rc<Self>, head: &Head, body: RequestBody) -> HttpResult {
        let _permit = self.throttle.acquire(self.cores.runtime()).await?;
        let counters = self.cores.counters();
        counters::add(&counters.prometheus_writes, 1);
        let caller = self.authenticate(head).await?;
        check_content_type(head.header(CONTENT_TYPE))?;
        let mut target =
            WriteTarget::new(head.parameters.get("db"), head.parameters.get("rp"), Precision::Nanosecond);
        let authorized = self.authorize_target(head, &mut target, caller).await?;
        let (message, mut memory) = self.snappy_body(&self.pools.writes, head, body, batch_bytes).await?;
        let request = self.write_request(&target, authorized, head);
        let mut totals = WriteTotals::default();
        let write = async |points: Points| {
            // The text of rejected points can exceed the estimate.
            memory.set(memory.bytes().max((message.len() + points.bytes()) as u64));
            totals.add(self.write_batch(head, &request, points).await);
        };
        let skipped = for_each_batch(&message, request.validate_keys, write).await?;
        counters::add(&counters.prometheus_samples_dropped, skipped.unsupported);
        if skipped.with_long_key > 0 {
            let reason = "max key length exceeded".to_owned();
            totals.add(Err(WriteError::Partial { reason, dropped: skipped.with_long_key, written: 0 }));
        }
        self.record_write_result(head, totals.into_result())?;
        Ok(reply::no_content())
    }

    async fn write_batch(
        &self,
        head: &Head,
        request: &WriteRequest<'_>,
        points: Points,
    ) -> Result<WriteSummary, WriteError> {
        let written = self.writer.write_points(request, &points).await;
        self.writer.rejects.record_points(request, &written, points, || senders(head));
        written
    }

    /// Reads and decompresses a body. Also reserves `decoding_bytes` of the message's size.
    async fn snappy_body(
        &self,
        pool: &Pool,
        head: &Head,
        body: RequestBody,
        decoding_bytes: fn(usize) -> usize,
    ) -> Result<(Vec<u8>, Reservation), ApiError> {
        let needed = |length: u64| length + decoding_bytes(length as usize) as u64;
        let expected = content_length(&head.parts.headers).unwrap_or(u64::MAX).saturating_mul(EXPECTED_RATIO);
        let body = body.with_headroom(needed(expected.min(pool.limit() / 2)));
        let (compressed, mut memory) = self.read_body_in(pool, head, body, u64::MAX).await?.into_parts();
        let decompress_error = |error: snap::Error| ApiError::bad_request(error.to_string());
        let length = snap::raw::decompress_len(&compressed).map_err(decompress_error)? as u64;
        if length > self.body_limit(head)? {
            return Err(ApiError::body_too_large());
        }
        // Half of the limit is left for what the message decodes into.
        if memory.bytes() + 2 * length > memory.limit() {
            return Err(ApiError::exceeds_memory(memory.limit()));
        }
        let total = (memory.bytes() + needed(length)).min(memory.limit());
        memory.grow_to(total, total).await?;
        Ok((snap::raw::Decoder::new().decompress_vec(&compressed).map_err(decompress_error)?, memory))
    }
}

/// Decodes a remote write. Returns the memory that the request is charged for that.
#[cfg(feature = "sim")]
pub fn fuzz_write(message: &[u8]) -> u64 {
    let mut charged = batch_bytes(message.len());
    let write = async |points: Points| charged = charged.max(points.bytes());
    let _ = futures_lite::future::block_on(for_each_batch(message, true, write));
    charged as u64
}

/// The combined outcome of a request's batches.
#[derive(Default)]
struct WriteTotals {
    written: u64,
    dropped: u64,
    /// The reason for the first partial write.
    reason: Option<String>,
    /// The first error other than a partial write. If set, it is unknown which points were stored.
    failure: Option<WriteError>,
}

impl WriteTotals {
    fn add(&mut self, batch: Result<WriteSummary, WriteError>) {
        match batch {
            Ok(batch) => self.written += batch.points,
            Err(WriteError::Partial { reason, dropped, written }) => {
                self.written += written;
                self.dropped += dropped;
                self.reason.get_or_insert(reason);
            }
            Err(error) => _ = self.failure.get_or_insert(error),
        }
    }

    fn into_result(self) -> Result<WriteSummary, WriteError> {
        let Self { written, dropped, reason, failure } = self;
        match (failure, reason) {
            (Some(error), _) => Err(error),
            (None, None) => Ok(WriteSummary { points: written }),
            (None, Some(reason)) => Err(WriteError::Partial { reason, dropped, written }),
        }
    }
}

/// Rejects remote write 2.0, which uses the same headers but would decode as an empty 1.0 message.
fn check_content_type(content_type: &str) -> Result<(), ApiError> {
    let mut parameters = content_type.split(';').skip(1).filter_map(|parameter| parameter.split_once('='));
    let proto = parameters.find(|(name, _)| name.trim().eq_ignore_ascii_case("proto"));
    match proto.map(|(_, value)| value.trim().trim_matches('"')) {
        None | Some(WRITE_REQUEST) => Ok(()),
        Some(other) => Err(ApiError::new(
            415,
            format!(
                "{other} is not supported: set `protobuf_message: {WRITE_REQUEST}` in the sender's \
                 remote_write"
            ),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_write_v2_is_rejected() {
        for content_type in
            ["", "application/x-protobuf", "application/x-protobuf; proto=\"prometheus.WriteRequest\""]
        {
            assert_eq!(check_content_type(content_type), Ok(()), "{content_type}");
        }
        let error =
            check_content_type("application/x-protobuf;proto=io.prometheus.write.v2.Request").unwrap_err();
        assert_eq!(error.status, 415);
        assert!(error.text.contains("protobuf_message: prometheus.WriteRequest"), "{error}");
    }
}
