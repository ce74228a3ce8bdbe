//! Prometheus remote write and read (`/api/v1/prom/write`, `/api/v1/prom/read`), in Snappy-compressed
//! protobuf.
//!
//! As in InfluxDB, each sample becomes a point in the measurement named after its metric. Every label,
//! including the name, becomes a tag, and the value is stored in the float field `value`.

mod message;

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderValue};
use prost::Message;
use tidemark_engine::model::Value;
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_influxql::ast::*;
use tidemark_influxql::check_size;
use tidemark_line_protocol::{Points, Precision};
use tidemark_net::http1::RequestBody;
use tidemark_net::pool::Reservation;
use tidemark_query::error::QueryError;
use tidemark_query::result::{Cell, ResultSink, Sending, Series};

use super::rejects::senders;
use super::reply::HttpResult;
use super::write::WriteTarget;
use super::{Head, Http, reply};
use crate::auth::privilege;
use crate::cores::counters;
use crate::error::ApiError;
use crate::statement::executor::RequestContext;
use crate::write::{WriteError, WriteRequest, WriteSummary};
use message::{Label, LabelMatcher, MatcherKind, Query, ReadRequest, ReadResponse, Sample, TimeSeries};

/// The label that holds a metric's name.
const METRIC_NAME_LABEL: &str = "__name__";

/// Measurement of samples without a name.
const UNNAMED_METRIC_MEASUREMENT: &str = "prom_metric_not_specified";

const FIELD: &[u8] = b"value";

/// Approximate size of the batches in which samples are written.
const BATCH_BYTES: usize = 1 << 20;

/// Estimated CPU time to convert one series and its samples, in nanoseconds. It determines how often a write
/// yields to other tasks.
const SERIES_NS: u64 = 1_000;

/// The message type of remote write 1.0, as named in `Content-Type`.
const WRITE_REQUEST: &str = "prometheus.WriteRequest";

/// Memory per sample or label of a response, including its encoded form.
const SAMPLE_BYTES: u64 = 48;

const PROTOBUF: HeaderValue = HeaderValue::from_static("application/x-protobuf");

impl Http {
    /// Handles a remote write. As in InfluxDB, NaN, infinities and native histograms are dropped and counted.
    pub(crate) async fn prometheus_write(self: &Rc<Self>, head: &Head, body: RequestBody) -> HttpResult {
        let _permit = self.throttle.acquire(self.cores.runtime()).await?;
        let counters = self.cores.counters();
        counters::add(&counters.prometheus_writes, 1);
        let user = self.authenticate(head).await?;
        check_content_type(head.header(CONTENT_TYPE))?;
        let target = WriteTarget {
            database: head.parameters.get("db"),
            retention_policy: head.parameters.get("rp"),
            precision: Precision::Nanosecond,
        };
        let authorized = self.authorize_target(head, &target, user).await?;
        let (bytes, _reservation) = self.snappy_body(head, body).await?;
        let message = message::WriteRequest::decode(bytes).map_err(decode_error)?;
        let request = self.write_request(&target, authorized, head);
        self.record_write_result(self.write_series(head, &request, &message.timeseries).await)?;
        Ok(reply::no_content())
    }

    /// Writes the samples in batches, continuing after a failed batch.
    async fn write_series(
        &self,
        head: &Head,
        request: &WriteRequest<'_>,
        timeseries: &[TimeSeries],
    ) -> Result<WriteSummary, WriteError> {
        let (mut totals, mut points, yield_budget) =
            (WriteTotals::default(), Points::new(request.validate_keys), YieldBudget::new());
        let mut dropped = 0;
        for series in timeseries {
            let series_id =
                points.series(metric_name(&series.labels).as_bytes(), series.labels.iter().map(Label::tag));
            for sample in &series.samples {
                if sample.value.is_finite() {
                    let timestamp = sample.timestamp.saturating_mul(1_000_000);
                    points.add(series_id, timestamp, [(FIELD, Value::Float(sample.value))]);
                } else {
                    dropped += 1;
                }
            }
            dropped += series.histograms.len() as u64;
            if points.bytes() >= BATCH_BYTES {
                let batch = std::mem::replace(&mut points, Points::new(request.validate_keys));
                totals.add(self.write_batch(head, request, batch).await);
            }
            yield_budget.consume(SERIES_NS).await;
        }
        counters::add(&self.cores.counters().prometheus_samples_dropped, dropped);
        totals.add(self.write_batch(head, request, points).await);
        totals.into_result()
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

    /// Handles a remote read with a single query.
    pub(crate) async fn prometheus_read(self: &Rc<Self>, head: &Head, body: RequestBody) -> HttpResult {
        counters::add(&self.cores.counters().prometheus_reads, 1);
        let user = self.authenticate(head).await?;
        let (database, policy) = (head.parameters.get("db"), head.parameters.get("rp"));
        let context = RequestContext { database: database.to_owned(), user, ..RequestContext::default() };
        let translate = |query: &Query| -> Result<_, ApiError> {
            let (statement, name_matchers) =
                to_select_statement(query, database, policy).map_err(ApiError::bad_request)?;
            Ok((context.resolve(statement), name_matchers))
        };
        if self.config.http.auth_enabled {
            // The body cannot name a database, so every query needs the same privilege as an empty one.
            let (statement, _) = translate(&Query::default())?;
            privilege::authorize(&[statement], context.user.as_ref(), &self.cores.view().current())
                .map_err(|error| ApiError::forbidden(format!("error authorizing query: {error}")))?;
        }
        let cancellation = body.cancellation();
        let (bytes, reservation) = self.snappy_body(head, body).await?;
        cancellation.allow();
        let request = ReadRequest::decode(bytes).map_err(decode_error)?;
        drop(reservation);
        let [query] = request.queries.as_slice() else {
            return Err(ApiError::bad_request(
                "Prometheus read endpoint currently only supports one query at a time",
            ));
        };
        let (statement, name_matchers) = translate(query)?;
        let mut sink =
            SeriesSink { name_matchers, reservation: self.pools.queries.empty(), series: Vec::new() };
        self.executor
            .execute(&statement, &context, &mut sink)
            .await
            .map_err(|error| ApiError::bad_request(error.to_string()))?;
        let SeriesSink { reservation: _reservation, series, .. } = sink;
        let response = ReadResponse { results: vec![message::QueryResult { timeseries: series }] };
        let compressed = snap::raw::Encoder::new()
            .compress_vec(&response.encode_to_vec())
            .map_err(|error| ApiError::internal(error.to_string()))?;
        let mut reply = reply::with_body(200, PROTOBUF, compressed);
        reply.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("snappy"));
        Ok(reply)
    }

    /// Decompresses the body, after reserving memory for its declared size.
    async fn snappy_body(&self, head: &Head, body: RequestBody) -> Result<(Bytes, Reservation), ApiError> {
        let compressed = self.read_body(head, body).await?;
        let decompress_error = |error: snap::Error| ApiError::bad_request(error.to_string());
        let length = snap::raw::decompress_len(&compressed).map_err(decompress_error)?;
        let limit = self.config.http.max_body_size.0;
        // The decoded message needs about as much memory again as its bytes.
        let needed = 2 * length as u64;
        if (limit > 0 && length as u64 > limit) || compressed.len() as u64 + needed > self.pools.allowance {
            return Err(ApiError::body_too_large());
        }
        let reservation = self.pools.writes.try_reserve(needed)?;
        let bytes = snap::raw::Decoder::new().decompress_vec(&compressed).map_err(decompress_error)?;
        Ok((bytes.into(), reservation))
    }
}

fn decode_error(error: prost::DecodeError) -> ApiError {
    ApiError::bad_request(error.to_string())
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

/// Returns the metric name.
fn metric_name(labels: &[Label]) -> &str {
    labels
        .iter()
        .rev()
        .find(|label| label.name == METRIC_NAME_LABEL)
        .map_or(UNNAMED_METRIC_MEASUREMENT, |label| &label.value)
}

impl Label {
    fn tag(&self) -> (&[u8], &[u8]) {
        (self.name.as_bytes(), self.value.as_bytes())
    }
}

/// A matcher on the metric name.
enum NameMatcher {
    /// The flag is true for `=` and false for `!=`.
    Text(String, bool),
    /// The flag is true for `=~` and false for `!~`.
    Pattern(regex::bytes::Regex, bool),
}

impl NameMatcher {
    fn new(matcher: &LabelMatcher, kind: MatcherKind) -> Result<Self, String> {
        let pattern = || {
            regex::bytes::Regex::new(&anchored(&matcher.value)?.pattern).map_err(|error| error.to_string())
        };
        Ok(match kind {
            MatcherKind::Equal => Self::Text(matcher.value.clone(), true),
            MatcherKind::NotEqual => Self::Text(matcher.value.clone(), false),
            MatcherKind::Matches => Self::Pattern(pattern()?, true),
            MatcherKind::NotMatches => Self::Pattern(pattern()?, false),
        })
    }

    fn matches(&self, name: &[u8]) -> bool {
        match self {
            Self::Text(text, expected) => (text.as_bytes() == name) == *expected,
            Self::Pattern(pattern, expected) => pattern.is_match(name) == *expected,
        }
    }
}

/// Translates a remote read query into a SELECT statement. Also returns the matchers on the metric name,
/// because the FROM clause can express only one of them; the caller must filter the result by all of them.
fn to_select_statement(
    query: &Query,
    database: &str,
    policy: &str,
) -> Result<(Statement, Vec<NameMatcher>), String> {
    let regex_kinds = [MatcherKind::Matches as i32, MatcherKind::NotMatches as i32];
    let regexes = query.matchers.iter().filter(|matcher| regex_kinds.contains(&matcher.kind)).count();
    check_size(2 * query.matchers.len(), regexes).map_err(|_| {
        format!(
            "query is too large: it has {} matchers, {regexes} of them with regexes",
            query.matchers.len()
        )
    })?;
    let mut name = MeasurementName::Regex(Regex { pattern: ".*".to_owned() });
    let (mut conditions, mut name_matchers) = (Vec::new(), Vec::new());
    for matcher in &query.matchers {
        let kind = MatcherKind::try_from(matcher.kind)
            .map_err(|_| format!("unknown match type {}", matcher.kind))?;
        if matcher.name != METRIC_NAME_LABEL {
            conditions.push(condition(matcher, kind)?);
            continue;
        }
        // One name matcher determines the FROM clause. An exact name is preferred.
        match (kind, &name) {
            (MatcherKind::Equal, _) => name = MeasurementName::Name(matcher.value.clone()),
            (MatcherKind::Matches, MeasurementName::Regex(_)) => {
                name = MeasurementName::Regex(anchored(&matcher.value)?);
            }
            _ => {}
        }
        name_matchers.push(NameMatcher::new(matcher, kind)?);
    }
    let time = |op, ms: i64| Expr::binary(op, Expr::var("time"), Expr::Time(ms.saturating_mul(1_000_000)));
    conditions.push(time(BinaryOp::GreaterEqual, query.start_timestamp_ms));
    conditions.push(time(BinaryOp::LessEqual, query.end_timestamp_ms));
    let value = VarRef { name: "value".to_owned(), data_type: Some(DataType::Float) };
    let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let measurement =
        Measurement { database: non_empty(database), retention_policy: non_empty(policy), name };
    let statement = Statement::Select(Box::new(SelectStatement {
        fields: vec![Field { expr: Expr::VarRef(value), alias: None }],
        sources: vec![Source::Measurement(measurement)],
        condition: Expr::chain(BinaryOp::And, conditions).map(Arc::new),
        dimensions: vec![Dimension { expr: Expr::Wildcard(WildcardKind::All) }],
        ..SelectStatement::default()
    }));
    Ok((statement, name_matchers))
}

fn condition(matcher: &LabelMatcher, kind: MatcherKind) -> Result<Expr, String> {
    let tag = Expr::VarRef(VarRef { name: matcher.name.clone(), data_type: Some(DataType::Tag) });
    let text = || Expr::String(matcher.value.clone());
    Ok(match kind {
        MatcherKind::Equal => Expr::binary(BinaryOp::Equal, tag, text()),
        MatcherKind::NotEqual => Expr::binary(BinaryOp::NotEqual, tag, text()),
        MatcherKind::Matches => Expr::binary(BinaryOp::Matches, tag, Expr::Regex(anchored(&matcher.value)?)),
        MatcherKind::NotMatches => {
            Expr::binary(BinaryOp::NotMatches, tag, Expr::Regex(anchored(&matcher.value)?))
        }
    })
}

/// Anchors a pattern, because Prometheus matches entire values.
fn anchored(pattern: &str) -> Result<Regex, String> {
    let regex = Regex { pattern: format!("^(?:{pattern})$") };
    regex.compile()?;
    Ok(regex)
}

/// Collects query results as Prometheus series. Their memory is reserved from the request buffer pool.
struct SeriesSink {
    name_matchers: Vec<NameMatcher>,
    reservation: Reservation,
    series: Vec<TimeSeries>,
}

impl ResultSink for SeriesSink {
    fn series(&mut self, chunk: Series) -> Sending<'_> {
        Box::pin(async move {
            let [times, values] = chunk.values.as_slice() else { return Ok(()) };
            if !self.name_matchers.iter().all(|matcher| matcher.matches(&chunk.name)) {
                return Ok(());
            }
            let labels = labels(&chunk);
            let label_bytes: usize = labels.iter().map(|label| label.name.len() + label.value.len()).sum();
            let bytes = SAMPLE_BYTES * (times.len() + labels.len()) as u64 + 2 * label_bytes as u64;
            let (requested, limit) = (self.reservation.bytes() + bytes, self.reservation.limit());
            self.reservation.grow(bytes).map_err(|_| {
                QueryError::statement(format!(
                    "not enough memory for the remote read response: need {requested} bytes, request \
                 buffer pool limit {limit} bytes"
                ))
            })?;
            let samples = (0..times.len()).filter_map(|row| match (times.get(row), values.get(row)) {
                (Cell::Time(time), Cell::Float(value)) => {
                    Some(Sample { value, timestamp: time.div_euclid(1_000_000) })
                }
                _ => None,
            });
            match self.series.last_mut() {
                Some(last) if last.labels == labels => last.samples.extend(samples),
                _ => self.series.push(TimeSeries {
                    samples: samples.collect(),
                    labels,
                    ..TimeSeries::default()
                }),
            }
            Ok(())
        })
    }

    fn message<'a>(&'a mut self, _: &'a str, _: &'a str) -> Sending<'a> {
        Box::pin(async move { Ok(()) })
    }
}

/// Returns the sorted labels of a series: its tags, plus its measurement as the metric name.
fn labels(series: &Series) -> Vec<Label> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let tags =
        series.tags.iter().filter(|(name, value)| !value.is_empty() && name != METRIC_NAME_LABEL.as_bytes());
    let mut labels: Vec<_> =
        tags.map(|(name, value)| Label { name: text(name), value: text(value) }).collect();
    labels.push(Label { name: METRIC_NAME_LABEL.to_owned(), value: text(&series.name) });
    labels.sort();
    labels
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

    #[test]
    fn matchers_become_conditions_on_tags() {
        let matcher = |kind: MatcherKind, name: &str, value: &str| LabelMatcher {
            kind: kind as i32,
            name: name.to_owned(),
            value: value.to_owned(),
        };
        let query = |matchers| Query { start_timestamp_ms: 1000, end_timestamp_ms: 2000, matchers };
        let text = |matchers| {
            to_select_statement(&query(matchers), "db", "").map(|(statement, _)| statement.to_string())
        };
        assert_eq!(
            text(vec![
                matcher(MatcherKind::Equal, METRIC_NAME_LABEL, "up"),
                matcher(MatcherKind::NotEqual, "job", "x"),
                matcher(MatcherKind::Matches, "instance", "a|b"),
            ])
            .expect("failed to translate the query"),
            "SELECT value::float FROM db..up WHERE job::tag != 'x' AND instance::tag =~ /^(?:a|b)$/ AND \
             time >= '1970-01-01T00:00:01Z' AND time <= '1970-01-01T00:00:02Z' GROUP BY *"
        );
        assert!(text(vec![matcher(MatcherKind::Matches, "a", "(")]).is_err());
    }
}
