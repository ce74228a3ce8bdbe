//! Prometheus remote read.
//!
//! [`request`] translates each query into a selector, and the executor runs them in turn. [`sink`] passes the
//! series to one of two encoders: [`chunked`] streams them through [`output`], and [`sampled`] builds one
//! message in memory.

mod chunked;
mod output;
mod request;
mod sampled;
mod sink;

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use http::header::{CONTENT_ENCODING, HeaderValue};
use tidemark_influxql::bounded_name;
use tidemark_memory::Reservation;
use tidemark_meta::Feature;
use tidemark_net::http1::{RequestBody, ResponseBody};
use tidemark_query::error::QueryError;

use self::chunked::{CLIENT_FRAME_BYTES_MAX, ChunkedResponse, LargeFrames};
use self::output::Output;
use self::request::{Form, ReadRequest, Target};
use self::sampled::SampledResponse;
use self::sink::{Encoder, Failure, ReadSink};
use crate::auth::privilege;
use crate::cores::counters;
use crate::error::ApiError;
use crate::http::chunks::respond_in_chunks;
use crate::http::memory::{grow_query, query_claim, query_too_large};
use crate::http::reply::HttpResult;
use crate::http::{Head, Http, reply};
use crate::statement::executor::RequestContext;

const PROTOBUF: HeaderValue = HeaderValue::from_static("application/x-protobuf");
const STREAMED_PROTOBUF: HeaderValue =
    HeaderValue::from_static("application/x-streamed-protobuf; proto=prometheus.ChunkedReadResponse");

type Reply = http::Response<ResponseBody>;

/// A decoded and authorized request.
struct Read {
    request: ReadRequest,
    context: RequestContext,
    /// The protocol has no warnings, so one fails the read, unless the URL has `partial=true`.
    may_be_partial: bool,
    _memory: Reservation,
}

impl Http {
    pub(crate) async fn prometheus_read(self: &Rc<Self>, head: &Head, body: RequestBody) -> HttpResult {
        counters::add(&self.cores.counters().prometheus_reads, 1);
        let has_label_sets = self.cores.view().current().supports(Feature::LabelSetScans);
        let read = Rc::new(self.decode_read(head, body, has_label_sets).await?);
        let accepts_samples = read.request.accepts_samples;
        // Without label sets, chunks would have to be sorted in memory.
        if accepts_samples && (read.request.preferred == Form::Samples || !has_label_sets) {
            return self.read_sampled(&read).await.map_err(ApiError::from);
        }
        // With less memory, a series of that size fits in neither form.
        let has_memory = !(1..CLIENT_FRAME_BYTES_MAX).contains(&self.executor.query_bytes_max());
        let large_frames =
            if accepts_samples && has_memory { LargeFrames::Refuse } else { LargeFrames::Send };
        let result = match self.read_chunked(&read, large_frames).await {
            Err(Failure::LargeFrame) => match self.read_sampled(&read).await {
                // The series may compress well, or the client may have raised its limit.
                Err(failure) if failure.exceeds_memory() => self.read_chunked(&read, LargeFrames::Send).await,
                result => result,
            },
            // Samples need no sorting, and their labels are compressed, so many short series take far less.
            Err(failure) if failure.exceeds_memory() && accepts_samples => self.read_sampled(&read).await,
            result => result,
        };
        result.map_err(ApiError::from)
    }

    async fn decode_read(
        self: &Rc<Self>,
        head: &Head,
        body: RequestBody,
        has_label_sets: bool,
    ) -> Result<Read, ApiError> {
        let client = Some(head.client(self.authenticate(head).await?));
        let (database, policy) =
            (bounded_name(head.parameters.get("db")), bounded_name(head.parameters.get("rp")));
        let target = Target { database, policy, has_label_sets };
        let mut context =
            RequestContext { database: database.to_owned(), client, ..RequestContext::default() };
        if self.config.http.auth_enabled {
            // The body cannot name a database, so every query needs the same privilege as an empty one.
            privilege::authorize(&[target.empty_statement()], context.user(), &self.cores.view().current())
                .map_err(|error| ApiError::forbidden(format!("error authorizing query: {error}")))?;
        }
        let cancellation = body.cancellation();
        let (message, mut memory) = self.snappy_body(&self.pools.queries, head, body, |_| 0).await?;
        cancellation.allow();
        cancellation.mark_holding_memory();
        // As for InfluxQL, statements are charged when their size is known, and are dropped during a wait.
        let request = loop {
            let mut budget = self.parse_budget(self.pools.allowance, 0);
            let request = ReadRequest::decode(&message, target, &mut budget).map_err(|error| {
                if budget.is_exceeded() { query_too_large(memory.limit().min(budget.limit())) } else { error }
            })?;
            let total = (message.len() + budget.held_bytes()) as u64;
            if memory.try_grow_to(total, query_claim(&memory, total)) {
                context.regex_bytes = budget.regex_bytes();
                break request;
            }
            drop(request);
            grow_query(&mut memory, total).await?;
        };
        context.received_ns = Some(self.cores.runtime().monotonic_ns());
        Ok(Read { request, context, may_be_partial: head.parameters.is_true("partial"), _memory: memory })
    }

    async fn run_queries(&self, read: &Read, encoder: &mut impl Encoder) -> Result<(), Failure> {
        for (statement, selector) in &read.request.queries {
            let context = RequestContext { remote_read: Some(Arc::clone(selector)), ..read.context.clone() };
            let mut sink = ReadSink::new(encoder, read.may_be_partial);
            let result = self.executor.execute(statement, &context, &mut sink).await;
            sink.finish(result).await?;
        }
        Ok(())
    }

    async fn read_sampled(&self, read: &Read) -> Result<Reply, Failure> {
        let mut response = SampledResponse::default();
        self.run_queries(read, &mut response).await?;
        let mut reply = reply::with_body(200, PROTOBUF, response.into_body()?);
        reply.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("snappy"));
        Ok(reply)
    }

    /// Returns the response once its first bytes are ready.
    async fn read_chunked(
        self: &Rc<Self>,
        read: &Rc<Read>,
        large_frames: LargeFrames,
    ) -> Result<Reply, Failure> {
        let early_failure = Rc::new(Cell::new(None));
        let (http, read, failure_slot) = (Rc::clone(self), Rc::clone(read), Rc::clone(&early_failure));
        let query = |chunks, cancelled: flume::Receiver<()>| async move {
            let output = Output::new(chunks, http.cores.runtime().clone(), Rc::clone(&http.spills));
            let mut response = ChunkedResponse::new(output, large_frames);
            let run = async {
                http.run_queries(&read, &mut response).await?;
                Ok(response.output.finish().await?)
            };
            let cancelled = async {
                let _ = cancelled.recv_async().await;
                Ok(())
            };
            match futures_lite::future::or(run, cancelled).await {
                Ok(()) | Err(Failure::Query(QueryError::Aborted)) => {}
                Err(failure) if response.output.has_sent() => http.log_broken_read(&read, failure),
                Err(failure) => failure_slot.set(Some(failure)),
            }
        };
        let reply = respond_in_chunks(self.cores.runtime(), STREAMED_PROTOBUF, query).await;
        reply.map_err(|error| early_failure.take().unwrap_or(Failure::Refused(error)))
    }

    /// Logs why a stream has ended early, which the protocol cannot tell the client.
    fn log_broken_read(&self, read: &Read, failure: Failure) {
        if self.log_limiter.try_acquire("/api/v1/prom/read", self.cores.runtime().wall_ns()) {
            let (database, error) = (read.context.database.as_str(), ApiError::from(failure));
            tracing::warn!(database, %error, "a Prometheus remote read failed after its response had begun");
        }
    }
}

/// Decodes a remote read. Returns the result and the memory that the request is charged for it.
#[cfg(feature = "sim")]
pub fn fuzz_read(message: &[u8], allowance: usize) -> Option<(impl Sized + use<>, usize)> {
    let mut budget = tidemark_influxql::MemoryBudget::new(allowance, 0);
    let target = Target { database: "d", policy: "", has_label_sets: true };
    Some((ReadRequest::decode(message, target, &mut budget).ok()?, budget.held_bytes()))
}
