//! Prometheus remote write (`/api/v1/prom/write`), versions 1.0 and 2.0.
//!
//! Both store the same points. They differ in how they report native histograms and exemplars, which are not
//! stored: 1.0 succeeds, as in InfluxDB. The specification of 2.0 forbids that, so it stores the rest and
//! fails with 400. Its responses also count what was stored. Metadata and start times are ignored.

use std::rc::Rc;

use http::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderName, HeaderValue};
use tidemark_line_protocol::remote_write::NonFinite;
use tidemark_line_protocol::{Points, Precision};
use tidemark_meta::Feature;
use tidemark_net::http1::RequestBody;

use super::samples::{Options, Skipped, batch_bytes, for_each_batch};
use super::write_message::WriteMessage;
use crate::auth::caller::Caller;
use crate::cores::counters;
use crate::error::ApiError;
use crate::http::rejects::senders;
use crate::http::reply::HttpResult;
use crate::http::write_target::WriteTarget;
use crate::http::{Head, Http, reply};
use crate::write::{WriteError, WriteRequest, WriteSummary};

/// The message types, as named in `Content-Type`.
const V1_MESSAGE: &str = "prometheus.WriteRequest";
const V2_MESSAGE: &str = "io.prometheus.write.v2.Request";

/// Only 2.0 gets these. With them, Prometheus logs an error for each 1.0 request that had an exemplar.
const SAMPLES_WRITTEN: HeaderName = HeaderName::from_static("x-prometheus-remote-write-samples-written");
const HISTOGRAMS_WRITTEN: HeaderName =
    HeaderName::from_static("x-prometheus-remote-write-histograms-written");
const EXEMPLARS_WRITTEN: HeaderName = HeaderName::from_static("x-prometheus-remote-write-exemplars-written");

/// How much a 2.0 message is expected to grow when its labels are written out. Beyond that, its request may
/// have to wait for memory a second time.
const EXPECTED_EXPANSION: usize = 8;

const HISTOGRAMS_UNSUPPORTED: &str =
    "native histograms are not supported: scrape classic histograms, and turn off send_native_histograms";
const EXEMPLARS_UNSUPPORTED: &str = "exemplars are not supported: turn off send_exemplars";
const NON_FINITE_UNSUPPORTED: &str =
    "stale markers, NaN and infinities are not stored until all nodes are upgraded";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Version {
    V1,
    V2,
}

impl Version {
    /// Returns the version that a request's headers select, or fails with 415.
    fn negotiate(content_type: &str, content_encoding: &str) -> Result<Self, ApiError> {
        let mut parameters =
            content_type.split(';').skip(1).filter_map(|parameter| parameter.split_once('='));
        let proto = parameters.find(|(name, _)| name.trim().eq_ignore_ascii_case("proto"));
        let is_snappy = content_encoding.is_empty() || content_encoding.eq_ignore_ascii_case("snappy");
        match proto.map(|(_, value)| value.trim().trim_matches('"')) {
            None | Some(V1_MESSAGE) => Ok(Self::V1),
            Some(V2_MESSAGE) if is_snappy => Ok(Self::V2),
            Some(V2_MESSAGE) => Err(ApiError::new(415, "unsupported Content-Encoding (use snappy)")),
            Some(other) => Err(ApiError::new(
                415,
                format!(
                    "{other} is not supported: set protobuf_message in the sender's remote_write to \
                     {V1_MESSAGE} or {V2_MESSAGE}"
                ),
            )),
        }
    }
}

impl Http {
    /// Handles a remote write.
    pub(crate) async fn prometheus_write(self: &Rc<Self>, head: &Head, body: RequestBody) -> HttpResult {
        let _permit = self.throttle.acquire(self.cores.runtime()).await?;
        counters::add(&self.cores.counters().prometheus_writes, 1);
        let caller = self.authenticate(head).await?;
        let version = Version::negotiate(head.header(CONTENT_TYPE), head.header(CONTENT_ENCODING))?;
        let mut written = 0;
        let mut reply = match self.store_samples(head, body, caller, version, &mut written).await {
            Ok(()) => reply::no_content(),
            // The router audits a 401.
            Err(error) if version == Version::V1 || error.status == 401 => return Err(error),
            Err(error) => reply::error(&error, &self.config.http.realm, head.format()),
        };
        if version == Version::V2 {
            for (name, count) in [(SAMPLES_WRITTEN, written), (HISTOGRAMS_WRITTEN, 0), (EXEMPLARS_WRITTEN, 0)]
            {
                reply.headers_mut().insert(name, HeaderValue::from(count));
            }
        }
        Ok(reply)
    }

    /// Stores the samples of a request. Sets `written` to the number that are durable, even if it fails.
    async fn store_samples(
        &self,
        head: &Head,
        body: RequestBody,
        caller: Option<Caller>,
        version: Version,
        written: &mut u64,
    ) -> Result<(), ApiError> {
        let mut target =
            WriteTarget::new(head.parameters.get("db"), head.parameters.get("rp"), Precision::Nanosecond);
        let authorized = self.authorize_target(head, &mut target, caller).await?;
        let decoding_bytes: fn(usize) -> usize = match version {
            Version::V1 => batch_bytes,
            Version::V2 => |length| batch_bytes(EXPECTED_EXPANSION * length),
        };
        let (bytes, mut memory) = self.snappy_body(&self.pools.writes, head, body, decoding_bytes).await?;
        let message = match version {
            Version::V1 => WriteMessage::v1(&bytes),
            Version::V2 => WriteMessage::v2(&bytes, self.body_limit(head)?, &mut memory).await?,
        };
        let total = ((message.held_bytes + batch_bytes(message.expanded_bytes)) as u64).min(memory.limit());
        if total > memory.bytes() {
            memory.grow_to(total, total).await?;
        }
        let request = self.write_request(&target, authorized, head);
        let non_finite = match self.cores.view().current().supports(Feature::NonFiniteSamples) {
            true => NonFinite::Store,
            false => NonFinite::Skip,
        };
        let mut totals = WriteTotals::default();
        let write = async |points: Points| {
            // The text of rejected points can exceed the estimate.
            memory.set(memory.bytes().max((message.held_bytes + points.bytes()) as u64));
            totals.add(self.write_batch(head, &request, points).await);
        };
        let has_exact_labels = self.cores.view().current().supports(Feature::LabelSetScans);
        let options = Options { validate_keys: request.validate_keys, non_finite, has_exact_labels };
        let skipped = for_each_batch(&message, options, write).await?;
        *written = totals.written;
        let dropped = skipped.non_finite + skipped.histograms;
        counters::add(&self.cores.counters().prometheus_samples_dropped, dropped);
        let metrics = skipped.histogram_metrics.iter().copied();
        self.writer.rejects.record_recurring(&request, metrics, HISTOGRAMS_UNSUPPORTED, || senders(head));
        if skipped.with_long_key > 0 {
            let reason = "max key length exceeded".to_owned();
            totals.add(Err(WriteError::Partial { reason, dropped: skipped.with_long_key, written: 0 }));
        }
        self.record_write_result(head, totals.into_result())?;
        match version {
            Version::V1 => Ok(()),
            Version::V2 => Ok(check_supported(&skipped, *written)?),
        }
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
}

/// Fails with a partial write if a request had anything that is not supported.
fn check_supported(skipped: &Skipped<'_>, written: u64) -> Result<(), WriteError> {
    let kinds = [
        (skipped.histograms, HISTOGRAMS_UNSUPPORTED),
        (skipped.exemplars, EXEMPLARS_UNSUPPORTED),
        (skipped.non_finite, NON_FINITE_UNSUPPORTED),
    ];
    let reasons = Vec::from_iter(kinds.iter().filter(|(count, _)| *count > 0).map(|(_, reason)| *reason));
    match kinds.iter().map(|(count, _)| count).sum() {
        0 => Ok(()),
        dropped => Err(WriteError::Partial { reason: reasons.join("; "), dropped, written }),
    }
}

/// Decodes a remote write 1.0. Returns the memory that the request is charged for that.
#[cfg(feature = "sim")]
pub fn fuzz_write(request: &[u8]) -> u64 {
    fuzz_batches(&WriteMessage::v1(request))
}

/// Like [`fuzz_write`], for 2.0. The request may expand to `bytes_max`.
#[cfg(feature = "sim")]
pub fn fuzz_write_v2(request: &[u8], bytes_max: u64) -> u64 {
    let mut memory = tidemark_memory::Pool::new("write bodies", 1 << 30).charge(request.len() as u64);
    let message = futures_lite::future::block_on(WriteMessage::v2(request, bytes_max, &mut memory));
    memory.bytes() - request.len() as u64 + message.map_or(0, |message| fuzz_batches(&message))
}

#[cfg(feature = "sim")]
fn fuzz_batches(message: &WriteMessage<'_>) -> u64 {
    let mut charged = batch_bytes(message.expanded_bytes);
    let write = async |points: Points| charged = charged.max(points.bytes());
    let options = Options { validate_keys: true, non_finite: NonFinite::Store, has_exact_labels: true };
    let _ = futures_lite::future::block_on(for_each_batch(message, options, write));
    charged as u64
}

/// The combined outcome of a request's batches.
#[derive(Default)]
struct WriteTotals {
    written: u64,
    dropped: u64,
    /// The reason for the first partial write.
    reason: Option<String>,
    /// The first error other than a partial write. A 5xx takes precedence, because only that makes the sender
    /// retry. If set, more than `written` points may have been stored.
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
            Err(error) => {
                self.failure.take_if(|first| first.status() < 500 && error.status() >= 500);
                self.failure.get_or_insert(error);
            }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_type_selects_the_version() {
        let check = |parameters: &str, encoding, expected| {
            let version = Version::negotiate(&format!("application/x-protobuf{parameters}"), encoding);
            assert_eq!(version.map_err(|error| error.status), expected, "{parameters} {encoding}");
        };
        check("", "", Ok(Version::V1));
        check("; proto=\"prometheus.WriteRequest\"", "other", Ok(Version::V1));
        check(";proto=io.prometheus.write.v2.Request", "snappy", Ok(Version::V2));
        check("; charset=x; Proto=io.prometheus.write.v2.Request", "", Ok(Version::V2));
        check(";proto=io.prometheus.write.v2.Request", "zstd", Err(415));
        check(";proto=io.prometheus.write.v3.Request", "snappy", Err(415));
    }

    #[test]
    fn retryable_failure_takes_precedence_and_keeps_the_count() {
        let mut totals = WriteTotals::default();
        totals.add(Err(WriteError::Partial { reason: "old".to_owned(), dropped: 1, written: 2 }));
        totals.add(Err(WriteError::TooLarge("large".to_owned())));
        totals.add(Err(WriteError::Timeout));
        totals.add(Err(WriteError::Failed("later".to_owned())));
        totals.add(Ok(WriteSummary { points: 3 }));
        assert_eq!((totals.written, totals.into_result()), (5, Err(WriteError::Timeout)));
    }
}
