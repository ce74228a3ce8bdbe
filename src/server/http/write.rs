//! `/write` and `/api/v2/write`. A success response means that the points are durable.

use std::rc::Rc;

use http::header::CONTENT_ENCODING;
use tidemark_line_protocol::Precision;
use tidemark_memory::Pool;
use tidemark_meta::{ContainerId, UserInfo};
use tidemark_net::http1::{Body, Encoding, RequestBody, content_length, is_length_missing};

use super::rejects::reserve_for_checks;
use super::reply::HttpResult;
use super::write_report::WriteReport;
use super::write_target::WriteTarget;
use super::{Head, Http, reply};
use crate::auth::caller::Caller;
use crate::cores::counters::{self, GaugeGuard};
use crate::error::ApiError;
use crate::write::forward_path::{DURABLE, FORWARDED_BY, ForwardPath};
use crate::write::rejects::classify::check_bytes;
use crate::write::{self, Consistency, StreamingWrite, WriteBackend, WriteError, WriteRequest, WriteSummary};

/// Bytes of a body that `write-tracing` logs.
const TRACED_BYTES_MAX: usize = 64 << 10;

/// Bodies of at least this size are parsed as they stream in. Shorter ones usually arrive all at once.
const STREAMING_BYTES_MIN: u64 = 64 << 10;

/// The parser stores offsets in 32 bits, which limits bodies regardless of `max-body-size`.
const BODY_BYTES_MAX: u64 = u32::MAX as u64;

/// Parts of the names of compression formats. Other values of `Content-Encoding` are ignored, as in InfluxDB,
/// because some clients send a charset or a media type.
const COMPRESSIONS: [&str; 10] =
    ["zip", "gz", "flate", "zlib", "compress", "br", "zst", "snappy", "lz", "xz"];

/// Enough of a body to tell compressed data from text.
const SAMPLE_BYTES: usize = 4 << 10;

/// The destination for which a write was authorized, and the write's consistency level.
#[derive(Clone, Copy)]
pub(crate) struct AuthorizedWrite {
    destination_id: ContainerId,
    consistency: Consistency,
}

impl Http {
    /// Handles a 1.x write, with the parameters `db`, `rp`, `precision`, `consistency` and `report`.
    pub(crate) async fn write(self: &Rc<Self>, head: &Head, body: RequestBody) -> HttpResult {
        let mut report = head.parameters.is_true("report").then(Box::<WriteReport>::default);
        match (self.write_v1(head, body, report.as_deref_mut()).await, report) {
            // The router adds the challenge to a 401.
            (Err(error), Some(report)) if error.status != 401 => Ok(report.into_response(&error)),
            (result, _) => result,
        }
    }

    async fn write_v1(
        self: &Rc<Self>,
        head: &Head,
        body: RequestBody,
        report: Option<&mut WriteReport>,
    ) -> HttpResult {
        let _permit = self.throttle.acquire(self.cores.runtime()).await.inspect_err(|_| {
            counters::add(&self.cores.counters().writes_throttled, 1);
        })?;
        let caller = self.authenticate(head).await?;
        let parameters = &head.parameters;
        let precision = match parameters.get("precision") {
            // InfluxDB 1.x does not recognize these units and uses nanoseconds. Client libraries that send
            // them also send nanosecond timestamps.
            "us" | "µ" => Some(Precision::Nanosecond),
            token => Precision::from_token(token),
        };
        let precision =
            precision.ok_or_else(|| WriteError::InvalidPrecision(parameters.get("precision").to_owned()))?;
        let target = WriteTarget::new(parameters.get("db"), parameters.get("rp"), precision);
        self.write_to(head, target, caller, body, report).await
    }

    /// Handles a 2.x write, which names a bucket.
    pub(crate) async fn write_v2(self: &Rc<Self>, head: &Head, body: RequestBody) -> HttpResult {
        let caller = self.authenticate(head).await?;
        let token = head.parameters.get("precision");
        let precision = match token {
            "" | "ns" => Precision::Nanosecond,
            "us" => Precision::Microsecond,
            "ms" => Precision::Millisecond,
            "s" => Precision::Second,
            _ => {
                return Err(ApiError::bad_request(format!(
                    "invalid precision \"{token}\" (use ns, us, ms or s)"
                )));
            }
        };
        let bucket = head.parameters.get("bucket");
        if bucket.is_empty() {
            return Err(ApiError::not_found(
                "bucket name \"\" is missing a slash; not in \"database/retention-policy\" format",
            ));
        }
        let target = WriteTarget::of_bucket(bucket, precision);
        if target.lacks_database(self.cores.view()) {
            return Err(ApiError::not_found(format!(
                "bucket name \"{bucket}\" is in db/rp form but has an empty database"
            )));
        }
        self.write_to(head, target, caller, body, None).await
    }

    async fn write_to(
        self: &Rc<Self>,
        head: &Head,
        mut target: WriteTarget<'_>,
        caller: Option<Caller>,
        body: RequestBody,
        report: Option<&mut WriteReport>,
    ) -> HttpResult {
        let counters = self.cores.counters();
        counters::add(&counters.write_requests, 1);
        let _active = GaugeGuard::new(&counters.write_requests_active_now);
        let started_ns = self.cores.runtime().monotonic_ns();

        self.authorize_console_change(head)?;
        let authorized = self.authorize_target(head, &mut target, caller).await?;
        let path = forward_path(head)?;
        if path.contains(self.cores.view().current().cluster_id) {
            return self.discard_looped_write(head, &target, &path, body).await;
        }
        let is_long = content_length(&head.parts.headers).is_none_or(|bytes| bytes >= STREAMING_BYTES_MIN);
        if is_long
            && report.is_none()
            && Encoding::from_headers(&head.parts.headers) == Encoding::Identity
            && !may_be_compressed(head)
            && !self.config.http.write_tracing
            && !self.should_buffer_bodies(&target.database)
            && let Some(streaming) = self
                .writer
                .begin_streaming(self.write_request(&target, authorized, head), &path)
                .map(Box::new)
        {
            let written = self.boxed(head, self.write_streaming(head, body, streaming)).await?;
            self.record_rejects(head, &self.write_request(&target, authorized, head), None, &written);
            let written = self.record_write_result(head, written);
            counters.record_write_duration(self.cores.runtime().monotonic_ns() - started_ns);
            return written.map(|()| reply::no_content());
        }
        // The memory for a report is reserved first, because a client can repeat only what was not stored.
        let length = content_length(&head.parts.headers).unwrap_or(u64::MAX);
        let body = body.with_headroom(if report.is_some() { check_bytes(length) } else { 0 });
        let (body, mut memory) = self.read_lines(head, &target.database, body).await?.into_parts();
        if report.is_some() {
            self.boxed(head, reserve_for_checks(&body, &mut memory)).await?;
        }
        let (request, mut may_be_stored) = (self.write_request(&target, authorized, head), false);
        let written = self.writer.write(&request, write::Body::Lines(&body), path, &mut may_be_stored).await;
        if let Some(report) = report {
            report.may_be_stored = may_be_stored;
            report.rejected = self.boxed(head, self.list_rejected_lines(&request, &body, &written)).await;
        }
        self.record_rejects(head, &request, Some(&*body), &written);
        let written = self.record_write_result(head, written);
        counters.record_write_duration(self.cores.runtime().monotonic_ns() - started_ns);
        written.map(|()| reply::no_content())
    }

    /// Reads a whole body of line protocol, counts it, and logs it if `write-tracing` is set.
    pub(super) async fn read_lines(
        &self,
        head: &Head,
        database: &str,
        body: RequestBody,
    ) -> Result<Body, ApiError> {
        let body = self.read_body(head, body).await?;
        // Parts of a compressed body can parse as points.
        if may_be_compressed(head) && !starts_as_text(&body) {
            return Err(ApiError::new(415, "unsupported Content-Encoding (use gzip or identity)"));
        }
        if self.config.http.write_tracing {
            let text = String::from_utf8_lossy(&body[..body.len().min(TRACED_BYTES_MAX)]);
            tracing::info!(database, bytes = body.len(), body = %text, "write body received");
        }
        counters::add(&self.cores.counters().write_request_bytes, body.len() as u64);
        Ok(body)
    }

    /// Discards a write that this cluster has already stored and forwarded. The response is a success,
    /// because two clusters may subscribe to each other on purpose, unless a durable subscription of this
    /// cluster has sent the write.
    pub(super) async fn discard_looped_write(
        &self,
        head: &Head,
        target: &WriteTarget<'_>,
        path: &ForwardPath,
        body: RequestBody,
    ) -> HttpResult {
        // Read the body, so that the connection can be reused.
        self.read_body(head, body).await?;
        let is_own = path.sender() == Some(self.cores.view().current().cluster_id);
        if is_own && head.parts.headers.contains_key(DURABLE) {
            let text = "the destination has the subscription's own cluster ID; use another cluster, whose \
                        metadata is not a copy of this one's";
            return Err(ApiError::new(508, text));
        }
        if self.log_limiter.try_acquire(&target.database, self.cores.runtime().wall_ns()) {
            tracing::warn!(
                database = &*target.database,
                retention_policy = &*target.retention_policy,
                "discarding writes that a subscription sent back to this cluster; check SHOW SUBSCRIPTIONS"
            );
        }
        Ok(reply::no_content())
    }

    /// Checks the database, privilege and consistency level, in InfluxDB's order. The caller must
    /// authenticate first, so that anonymous clients cannot discover which databases exist. Gives `target`
    /// the real names of its destination.
    pub(crate) async fn authorize_target(
        &self,
        head: &Head,
        target: &mut WriteTarget<'_>,
        caller: Option<Caller>,
    ) -> Result<AuthorizedWrite, ApiError> {
        let view = self.cores.view();
        if target.lacks_database(view) {
            return Err(WriteError::DatabaseRequired.into());
        }
        // This comes before the lookups, because clients discard a batch whose database is not found.
        let consistency = Consistency::from_token(head.parameters.get("consistency"));
        self.writer.admit(consistency.unwrap_or_default()).await?;
        let (mut found, mut is_current) = (target.find_exact(view), true);
        if found.is_none() {
            // Another node may have just created the database or policy, so wait for the latest metadata.
            is_current = self.cores.try_catch_up().await;
            found = target.find(view);
        }
        let (meta, database) = (view.current(), &*target.database);
        // Prometheus discards a batch that gets 404.
        let not_found = |error: WriteError| match is_current {
            true => ApiError::not_found(error.to_string()),
            false => ApiError::overload(format!(
                "{error}, but this node cannot confirm that its cluster metadata is current"
            )),
        };
        let Some(destination_id) = found else {
            let error = WriteError::DatabaseNotFound(database.to_owned());
            let is_prometheus = head.parts.uri.path() == "/api/v1/prom/write";
            return Err(if is_prometheus { not_found(error) } else { error.into() });
        };
        // Read the grants again, because a rename may have changed them since the user was authenticated.
        let user = caller.map(|caller| caller.current_user(&meta, self.cores.runtime().wall_ns()));
        self.authorize_write(user.transpose()?, database)?;
        if destination_id.retention_policy.is_none() {
            match head.parts.uri.path() {
                // As in InfluxDB, the write fails later, with 500.
                "/write" => {}
                "/api/v2/write" => {
                    let bucket = head.parameters.get("bucket");
                    return Err(ApiError::not_found(format!("bucket not found: {bucket:?}")));
                }
                _ => {
                    let name = match (&*target.retention_policy, meta.database(database)) {
                        ("", Some(database)) => database.default_retention_policy.as_str(),
                        (name, _) => name,
                    };
                    return Err(not_found(WriteError::RetentionPolicyNotFound(name.to_owned())));
                }
            }
        }
        Ok(AuthorizedWrite {
            destination_id,
            consistency: consistency.ok_or(WriteError::InvalidConsistency)?,
        })
    }

    pub(crate) fn write_request<'t>(
        &self,
        target: &'t WriteTarget<'_>,
        authorized: AuthorizedWrite,
        head: &Head,
    ) -> WriteRequest<'t> {
        WriteRequest {
            database: &target.database,
            retention_policy: &target.retention_policy,
            destination_id: Some(authorized.destination_id),
            precision: target.precision,
            consistency: authorized.consistency,
            now: self.cores.runtime().wall_ns(),
            // InfluxDB 1.x rejects integers with a `u` suffix, but exports contain them.
            unsigned: head.parts.uri.path() != "/write" || head.parameters.is_true("unsigned"),
            validate_keys: self.config.data.validate_keys,
        }
    }

    /// Parses a body as it streams in. The outer error means that reading the body failed and nothing was
    /// stored.
    async fn write_streaming(
        &self,
        head: &Head,
        body: RequestBody,
        mut streaming: Box<StreamingWrite<'_, '_, WriteBackend>>,
    ) -> Result<Result<WriteSummary, WriteError>, ApiError> {
        let mut chunks = body.into_chunks(self.body_limit(head)?, self.pools.writes.empty())?;
        while let Some(chunk) =
            streaming.next(chunks.next()).await.inspect_err(|error| self.record_body_error(error))?
        {
            streaming.push(&chunk).await;
        }
        counters::add(&self.cores.counters().write_request_bytes, chunks.bytes());
        Ok(streaming.finish().await)
    }

    /// Updates the write counters and converts a failure to an HTTP error.
    pub(crate) fn record_write_result(
        &self,
        head: &Head,
        written: Result<WriteSummary, WriteError>,
    ) -> Result<(), ApiError> {
        let (counters, caller) = (self.cores.counters(), head.logged_caller());
        let count_accepted = |points| {
            counters::add(&counters.points_written_ok, points);
            self.executor.usage().add_points(caller.as_ref().map(|caller| &*caller.user), points);
        };
        match written {
            Ok(written) => {
                count_accepted(written.points);
                Ok(())
            }
            Err(error) => {
                match &error {
                    WriteError::Partial { dropped, written, .. } => {
                        count_accepted(*written);
                        counters::add(&counters.points_written_dropped, *dropped);
                    }
                    WriteError::Timeout => counters::add(&counters.write_timeouts, 1),
                    _ => counters::add(&counters.points_written_fail, 1),
                }
                Err(error.into())
            }
        }
    }

    /// Reads and decompresses the whole body of a write, waiting for memory if necessary.
    pub(crate) async fn read_body(&self, head: &Head, body: RequestBody) -> Result<Body, ApiError> {
        self.read_body_in(&self.pools.writes, head, body, u64::MAX).await
    }

    /// Like [`read_body`](Self::read_body), but charges `pool`, and also fails with 413 beyond `bytes_max`.
    pub(super) async fn read_body_in(
        &self,
        pool: &Pool,
        head: &Head,
        body: RequestBody,
        bytes_max: u64,
    ) -> Result<Body, ApiError> {
        let limit = self.body_limit(head)?.min(bytes_max);
        let collected = body.collect(Encoding::from_headers(&head.parts.headers), limit, pool.empty()).await;
        Ok(collected.inspect_err(|error| self.record_body_error(error))?)
    }

    /// Returns the configured limit on the size of a body, or fails if its end cannot be determined.
    pub(super) fn body_limit(&self, head: &Head) -> Result<u64, ApiError> {
        if is_length_missing(&head.parts) {
            return Err(ApiError::new(411, "Length Required"));
        }
        Ok(match self.config.http.max_body_size.0 {
            0 => BODY_BYTES_MAX,
            limit => limit.min(BODY_BYTES_MAX),
        })
    }

    fn record_body_error(&self, error: &tidemark_net::Error) {
        if matches!(error, tidemark_net::Error::PoolFull { .. }) {
            counters::add(&self.cores.counters().bodies_refused, 1);
        }
    }

    fn authorize_write(&self, user: Option<&UserInfo>, database: &str) -> Result<(), ApiError> {
        if !self.config.http.auth_enabled {
            return Ok(());
        }
        let Some(user) = user else {
            return Err(ApiError::forbidden(format!("user is required to write to database \"{database}\"")));
        };
        if user.may_append(database) {
            return Ok(());
        }
        counters::add(&self.cores.counters().auth_failures, 1);
        Err(ApiError::forbidden(format!(
            "\"{}\" user is not authorized to write to database \"{database}\"",
            user.name
        )))
    }
}

/// Returns the clusters whose subscriptions have forwarded the write.
pub(super) fn forward_path(head: &Head) -> Result<ForwardPath, ApiError> {
    match head.parts.headers.get(FORWARDED_BY) {
        Some(value) => ForwardPath::parse(value.as_bytes()).map_err(ApiError::bad_request),
        None => Ok(ForwardPath::default()),
    }
}

/// Returns whether `Content-Encoding` suggests an unsupported compression. The body may be plain anyway.
fn may_be_compressed(head: &Head) -> bool {
    let headers = &head.parts.headers;
    let decoded = usize::from(Encoding::from_headers(headers) != Encoding::Identity);
    headers.get_all(CONTENT_ENCODING).iter().skip(decoded).any(|value| {
        let name = String::from_utf8_lossy(value.as_bytes()).to_ascii_lowercase();
        COMPRESSIONS.iter().any(|compression| name.contains(compression))
    })
}

fn starts_as_text(body: &[u8]) -> bool {
    let sample = &body[..body.len().min(SAMPLE_BYTES)];
    // Snappy has no magic number, and a length below 128 is one byte, which can be printable.
    let is_snappy = snap::raw::Decoder::new().decompress(body, &mut [0; 128]).is_ok();
    !is_snappy
        && str::from_utf8(sample).err().is_none_or(|error| error.error_len().is_none())
        && sample.iter().all(|byte| !byte.is_ascii_control() || byte.is_ascii_whitespace())
}

impl From<WriteError> for ApiError {
    fn from(error: WriteError) -> Self {
        Self { retry_after_seconds: error.retry_after(), ..Self::new(error.status(), error.to_string()) }
    }
}
