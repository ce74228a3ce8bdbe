//! `/query`: executes statements and streams their results.
//!
//! A request passes through these stages: read the parameters → authenticate → parse → authorize → execute →
//! encode → send. A response that fits in one buffer is not streamed.
//!
//! If the client disconnects, the query is canceled, but only after its last statement that changes data or
//! metadata has run.
//!
//! Large inputs are parsed on the helper thread, a background thread for CPU work that would otherwise stall
//! the core's other tasks.

use std::borrow::Cow;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_lite::{Stream, StreamExt};
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Method, Response};
use tidemark_influxql::{Parameter, Query, ResolvedStatement, parse_query};
use tidemark_net::http1::{Cancellation, RequestBody, ResponseBody};
use tidemark_query::encode::{Epoch, Options};
use tidemark_query::error::QueryError;
use tidemark_query::result::DiscardSink;
use tidemark_runtime::{Priority, Runtime};

use super::encode_sink::{EncodeSink, ResponseChunk};
use super::parameters::SafetyParameter;
use super::reply::HttpResult;
use super::{Head, Http, Parameters, reply};
use crate::auth::privilege;
use crate::cores::counters;
use crate::error::ApiError;
use crate::statement::executor::{Executor, RequestContext, is_mutation};

/// The default `chunk_size`.
const CHUNK_ROWS: usize = 10_000;

/// Maximum response chunks queued for the connection.
const QUEUED_CHUNKS_MAX: usize = 2;

/// Queries up to this size parse in well under a millisecond, so they are parsed on the core.
pub(crate) const INLINE_PARSE_BYTES_MAX: usize = 32 << 10;

/// After this many statements, a request moves to the scheduler's task queue for long queries. Normally a
/// query moves there once it has used enough CPU time, but statements do most of their work in other tasks,
/// which are not counted. Without this limit, a request with 2,000 statements tripled the scheduling delay of
/// writes for a third of a second.
const SHORT_STATEMENTS_MAX: usize = 16;

/// Maximum parameters in a long URL or form. Even an empty parameter takes 48 bytes, which are not reserved
/// from any memory pool.
const PARAMETERS_MAX: usize = 10_000;

const TOO_MANY_LARGE_QUERIES: &str = "too many large queries are being parsed; retry later";

type BoundParameters = tidemark_influxql::Parameters;

/// Returns the text to parse. A query sent from a file may start with a byte order mark. Whitespace is
/// trimmed so that error positions match InfluxDB's.
pub(super) fn trim_query(value: &str) -> &str {
    value.trim_start_matches('\u{feff}').trim()
}

impl Http {
    pub(crate) async fn query(self: &Rc<Self>, head: &Head, body: RequestBody) -> HttpResult {
        let counters = self.cores.counters();
        counters::add(&counters.query_requests, 1);
        let started_ns = self.cores.runtime().monotonic_ns();
        self.cores.prewake_scan_cores();
        let response = self.handle_query(head, body).await;
        counters::add(&counters.query_requests_ns, self.cores.runtime().monotonic_ns() - started_ns);
        response
    }

    async fn handle_query(self: &Rc<Self>, head: &Head, body: RequestBody) -> HttpResult {
        let cancellation = body.cancellation();
        let mut parameters = Cow::Borrowed(&head.parameters);
        if head.parts.method == Method::POST
            && let Some(form) = self.read_form(head, body).await?
        {
            let _ = head.form.set(form.clone());
            parameters.to_mut().prepend(form);
        }
        self.refuse_if_fenced()?;
        let user = self.authenticate_with(head, &parameters).await?;
        let text = trim_query(parameters.get("q"));
        if text.is_empty() {
            return Err(ApiError::bad_request("missing required parameter \"q\""));
        }
        let bound = parse_bound_parameters(parameters.get("params"))
            .map_err(|error| ApiError::bad_request(format!("error parsing query parameters: {error}")))?;
        let is_large = text.len() > INLINE_PARSE_BYTES_MAX;
        let query = self.parse_statements(head, text, bound).await?;
        let database = parameters.get("db").to_owned();
        self.authorize_changes(head, &parameters, user.as_ref(), &query.statements)?;
        let context = RequestContext {
            database,
            retention_policy: parameters.get("rp").to_owned(),
            user,
            read_only: head.parts.method == Method::GET,
            received_ns: Some(self.cores.runtime().monotonic_ns()),
            needs_current_replicas: false,
            is_detached: parameters.is_true("async"),
        };
        let statements = self.resolve_statements(query, &context, is_large).await?;
        if self.config.http.auth_enabled {
            privilege::authorize(&statements, context.user.as_ref(), &self.cores.view().current())
                .map_err(|error| ApiError::forbidden(format!("error authorizing query: {error}")))?;
        }
        if let Err(reason) = self.cores.refuse_if_draining()
            && statements.iter().any(|statement| is_mutation(statement.original()))
        {
            return Err(ApiError::overload(reason));
        }
        if context.is_detached {
            let executor = self.executor.clone();
            let runtime = self.cores.runtime();
            runtime.spawn(Priority::Query, run_detached(runtime.clone(), executor, statements, context));
            return Ok(reply::no_content());
        }
        let options = self.encoding_options(head, &parameters)?;
        self.execute_and_stream(statements, is_large, context, options, cancellation).await
    }

    /// Parses a query. A large query is parsed on the helper thread, because it would delay this core's
    /// writes by milliseconds.
    async fn parse_statements(
        &self,
        head: &Head,
        text: &str,
        bound: BoundParameters,
    ) -> Result<Query, ApiError> {
        let parsed = if text.len() <= INLINE_PARSE_BYTES_MAX {
            parse_query(text, &bound)
        } else {
            let text = text.to_owned();
            let parsed = self.cores.runtime().offload(move || parse_query(&text, &bound)).await;
            parsed.ok_or_else(|| ApiError::overload(TOO_MANY_LARGE_QUERIES))?
        };
        let _ = head
            .valid_query_bytes
            .set(parsed.as_ref().map_or_else(|error| error.valid_bytes(), |_| text.len()));
        parsed.map_err(|error| ApiError::bad_request(format!("error parsing query: {error}")))
    }

    /// Resolves the statements of a query against the request's default database and retention policy.
    /// Resolving copies the statements, so a large query is resolved on the helper thread.
    async fn resolve_statements(
        &self,
        query: Query,
        context: &RequestContext,
        is_large: bool,
    ) -> Result<Vec<ResolvedStatement>, ApiError> {
        let resolve = |context: &RequestContext| {
            query.statements.into_iter().map(|statement| context.resolve(statement)).collect()
        };
        if !is_large {
            return Ok(resolve(context));
        }
        let context = context.clone();
        let resolved = self.cores.runtime().offload(move || resolve(&context)).await;
        resolved.ok_or_else(|| ApiError::overload(TOO_MANY_LARGE_QUERIES))
    }

    fn encoding_options(&self, head: &Head, parameters: &Parameters) -> Result<Options, ApiError> {
        let chunk_size = parameters.is_true("chunked").then(|| {
            parameters.get("chunk_size").parse().ok().filter(|&rows: &usize| rows > 0).unwrap_or(CHUNK_ROWS)
        });
        let has_string_times = match parameters.get("time_format").trim() {
            "" | "epoch" => false,
            "rfc3339" => true,
            _ => {
                return Err(ApiError::bad_request("Time format must be one of the following: rfc3339,epoch"));
            }
        };
        Ok(Options {
            format: head.format(),
            epoch: Epoch::from_parameter(parameters.get("epoch")).filter(|_| !has_string_times),
            has_string_times,
            chunk_size,
            is_for_spreadsheet: parameters.is_enabled(SafetyParameter::Spreadsheet)?,
            row_max: if chunk_size.is_some() { 0 } else { self.config.http.max_row_limit as usize },
        })
    }

    /// Starts executing the statements and returns the response once its first bytes are ready. `is_large` is
    /// whether the statements were parsed on the helper thread.
    async fn execute_and_stream(
        self: &Rc<Self>,
        statements: Vec<ResolvedStatement>,
        is_large: bool,
        context: RequestContext,
        options: Options,
        cancellation: Cancellation,
    ) -> HttpResult {
        let (chunks, receiver) = flume::bounded(QUEUED_CHUNKS_MAX);
        let (cancel_guard, cancelled) = flume::bounded::<()>(1);
        let (executor, http) = (self.executor.clone(), Rc::clone(self));
        let query = async move {
            let sink = EncodeSink::new(options, chunks, http.cores.clone());
            let run = run_statements(&executor, &statements, &context, sink, cancellation);
            let cancelled = async {
                let _ = cancelled.recv_async().await;
            };
            futures_lite::future::or(run, cancelled).await;
            if is_large {
                // Free the many small allocations on the helper thread, which allocated them.
                http.cores.runtime().offload(move || drop(statements)).await;
            }
        };
        let output = receiver.clone();
        self.cores.runtime().begin_query(query, move || !output.is_empty()).await;
        let first = receiver.recv_async().await;
        let content_type = HeaderValue::from_static(options.format.content_type());
        match first {
            Ok(ResponseChunk::Last(bytes)) => Ok(reply::with_body(200, content_type, bytes)),
            Ok(ResponseChunk::More(bytes)) => {
                let rest = ChunkStream {
                    receiver: receiver.into_stream(),
                    is_finished: false,
                    _cancel_guard: cancel_guard,
                };
                let body_stream = futures_lite::stream::once(Ok(bytes)).chain(rest);
                let mut reply = Response::new(ResponseBody::chunks(body_stream));
                reply.headers_mut().insert(CONTENT_TYPE, content_type);
                Ok(reply)
            }
            Ok(ResponseChunk::Overloaded) => Err(ApiError::overload(QueryError::Overloaded.to_string())),
            Err(_) => Err(ApiError::internal("the query ended without a response")),
        }
    }

    /// Parses a query string or a form. Long input is copied to the helper thread, while the caller holds the
    /// memory reservation for the original.
    pub(crate) async fn parse_parameters(&self, text: &[u8]) -> Result<Parameters, ApiError> {
        if text.len() <= INLINE_PARSE_BYTES_MAX {
            return Ok(Parameters::parse(&String::from_utf8_lossy(text)));
        }
        if memchr::memchr_iter(b'&', text).nth(PARAMETERS_MAX).is_some() {
            return Err(ApiError::bad_request(format!("more than {PARAMETERS_MAX} parameters")));
        }
        let text = text.to_vec();
        let parse = move || Parameters::parse(&String::from_utf8_lossy(&text));
        self.cores.runtime().offload(parse).await.ok_or_else(|| ApiError::overload(TOO_MANY_LARGE_QUERIES))
    }

    /// Reads the form parameters, or returns `None` if the body is not a form.
    pub(crate) async fn read_form(
        &self,
        head: &Head,
        body: RequestBody,
    ) -> Result<Option<Parameters>, ApiError> {
        let content_type = head.header(CONTENT_TYPE);
        let kind = content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
        match kind.as_str() {
            "application/x-www-form-urlencoded" => {
                let body = self.read_body(head, body).await?;
                self.parse_parameters(&body).await.map(Some)
            }
            "multipart/form-data" => {
                let boundary = content_type.split("boundary=").nth(1).unwrap_or_default().trim_matches('"');
                let boundary = boundary.to_owned();
                let body = self.read_body(head, body).await?;
                Ok(Some(parse_multipart(&body, &boundary)))
            }
            _ => Ok(None),
        }
    }
}

/// Returns the named parts of a multipart body, including files.
fn parse_multipart(body: &[u8], boundary: &str) -> Parameters {
    let mut parameters = Parameters::default();
    if boundary.is_empty() {
        return parameters;
    }
    let text = String::from_utf8_lossy(body);
    let delimiter = format!("--{boundary}");
    for part in text.split(delimiter.as_str()).skip(1) {
        let Some((head, value)) = part.trim_start_matches("\r\n").split_once("\r\n\r\n") else { continue };
        let name = head.split("name=\"").nth(1).and_then(|rest| rest.split('"').next());
        if let Some(name) = name {
            parameters.push(name, value.strip_suffix("\r\n").unwrap_or(value).to_owned());
        }
    }
    parameters
}

/// Parses bound parameters from a JSON object.
pub(crate) fn parse_bound_parameters(text: &str) -> Result<BoundParameters, String> {
    if text.is_empty() {
        return Ok(BoundParameters::new());
    }
    let value: serde_json::Value = serde_json::from_str(text).map_err(|error| json_error(text, &error))?;
    let kind = match value {
        serde_json::Value::Object(values) => return bound_values(values),
        serde_json::Value::Null => return Ok(BoundParameters::new()),
        serde_json::Value::Array(_) => "array",
        serde_json::Value::String(_) => "string",
        serde_json::Value::Number(_) => "number",
        serde_json::Value::Bool(_) => "bool",
    };
    Err(format!("json: cannot unmarshal {kind} into Go value of type map[string]interface {{}}"))
}

/// Formats a JSON error, matching Go's message for truncated input and for an invalid first character.
fn json_error(text: &str, error: &serde_json::Error) -> String {
    let first = text.trim_start().chars().next().unwrap_or(' ');
    match (error.classify(), first) {
        (serde_json::error::Category::Eof, _) => "unexpected EOF".to_owned(),
        (_, '{' | '[' | '"' | '-' | '0'..='9' | 't' | 'f' | 'n') => error.to_string(),
        (_, first) => format!("invalid character '{first}' looking for beginning of value"),
    }
}

fn bound_values(values: serde_json::Map<String, serde_json::Value>) -> Result<BoundParameters, String> {
    values.into_iter().map(|(name, value)| Ok((name, bound_value(value)?))).collect()
}

fn bound_value(value: serde_json::Value) -> Result<Parameter, String> {
    use serde_json::Value;
    Ok(match value {
        Value::String(text) => Parameter::String(text),
        Value::Bool(boolean) => Parameter::Boolean(boolean),
        Value::Number(number) => match number.as_i64() {
            Some(integer) => Parameter::Integer(integer),
            None => Parameter::Number(number.as_f64().ok_or("number is out of range")?),
        },
        Value::Object(object) if object.len() == 1 => {
            let (kind, value) = object.into_iter().next().ok_or("parameter object is empty")?;
            Parameter::typed(&kind, bound_value(value)?)
        }
        Value::Object(_) => Parameter::Invalid("expected json object with a single key".to_owned()),
        // The error text matches InfluxDB's.
        Value::Null => Parameter::Invalid("unable to bind parameter with type <nil>".to_owned()),
        Value::Array(_) => Parameter::Invalid("unable to bind parameter with type []interface {}".to_owned()),
    })
}

/// Executes the statements in order and encodes their results. After a statement fails, the remaining ones
/// are reported as "not executed".
async fn run_statements(
    executor: &Executor,
    statements: &[ResolvedStatement],
    context: &RequestContext,
    mut sink: EncodeSink,
    cancellation: Cancellation,
) {
    cancellation.mark_holding_memory();
    let (mut is_failed, mut has_mutated) = (false, false);
    let first_cancelable_id = statements
        .iter()
        .rposition(|statement| is_mutation(statement.statement()))
        .map_or(0, |last| last + 1);
    for (id, statement) in statements.iter().enumerate() {
        if id == first_cancelable_id {
            cancellation.allow();
        }
        if id == SHORT_STATEMENTS_MAX {
            sink.cores.runtime().mark_long_query().await;
        }
        sink.encoder.begin_statement(id as u64);
        if is_failed {
            sink.encoder.end_statement(Some("not executed"));
            continue;
        }
        let outcome = executor.execute(statement, context, &mut sink).await;
        sink.discard_queue();
        match outcome {
            Ok(()) => sink.encoder.end_statement(None),
            // `max-row-limit` was reached, so later results would not be sent.
            Err(QueryError::Aborted) if sink.encoder.is_full() => {
                sink.encoder.end_statement(None);
                break;
            }
            // The client has disconnected.
            Err(QueryError::Aborted) => return,
            // The client will repeat the whole request.
            Err(QueryError::Overloaded)
                if !has_mutated && sink.refuse(is_mutation(statement.statement())) =>
            {
                return;
            }
            Err(error) => {
                is_failed = true;
                sink.encoder.end_statement(Some(&error.to_string()));
            }
        }
        has_mutated |= is_mutation(statement.statement());
        if sink.flush(id + 1 == statements.len()).await.is_err() {
            return;
        }
    }
    sink.finish().await;
}

/// Runs statements for `async=true`. Results are discarded and errors are logged.
async fn run_detached(
    runtime: Runtime,
    executor: Executor,
    statements: Vec<ResolvedStatement>,
    context: RequestContext,
) {
    for (id, statement) in statements.iter().enumerate() {
        if id == SHORT_STATEMENTS_MAX {
            runtime.mark_long_query().await;
        }
        if let Err(error) = executor.execute(statement, &context, &mut DiscardSink).await {
            tracing::info!(%error, "error while running an async query");
            return;
        }
    }
}

/// The response stream after its first chunk. It fails if the query ends without a last chunk.
struct ChunkStream {
    receiver: flume::r#async::RecvStream<'static, ResponseChunk>,
    is_finished: bool,
    /// Dropping this cancels the query.
    _cancel_guard: flume::Sender<()>,
}

impl Stream for ChunkStream {
    type Item = std::io::Result<Bytes>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.is_finished {
            return Poll::Ready(None);
        }
        Poll::Ready(match ready!(Pin::new(&mut self.receiver).poll_next(cx)) {
            Some(ResponseChunk::More(bytes)) => Some(Ok(bytes)),
            Some(ResponseChunk::Last(bytes)) => {
                self.is_finished = true;
                (!bytes.is_empty()).then_some(Ok(bytes))
            }
            Some(ResponseChunk::Overloaded) | None => {
                Some(Err(std::io::Error::other("the query ended before its response was complete")))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bound_parameters_come_as_values_or_typed_objects() {
        let bound =
            parse_bound_parameters(r#"{"s":"x","i":5,"f":1.5,"b":true,"id":{"identifier":"a b"},"bad":[1]}"#)
                .unwrap();
        assert_eq!(bound["s"], Parameter::String("x".into()));
        assert_eq!(bound["i"], Parameter::Integer(5));
        assert_eq!(bound["f"], Parameter::Number(1.5));
        assert_eq!(bound["b"], Parameter::Boolean(true));
        assert_eq!(bound["id"], Parameter::Identifier("a b".into()));
        assert!(matches!(bound["bad"], Parameter::Invalid(_)));
        for (text, expected) in [
            ("[1]", "json: cannot unmarshal array into Go value of type map[string]interface {}"),
            ("zz", "invalid character 'z' looking for beginning of value"),
            ("{\"a\":", "unexpected EOF"),
        ] {
            assert_eq!(super::parse_bound_parameters(text).unwrap_err(), expected);
        }
        assert!(super::parse_bound_parameters("null").unwrap().is_empty());
    }

    #[test]
    fn query_is_read_from_a_multipart_file() {
        let body = b"--X\r\nContent-Disposition: form-data; name=\"q\"; filename=\"q.txt\"\r\n\
            Content-Type: application/octet-stream\r\n\r\nSHOW DATABASES\r\n--X\r\n\
            Content-Disposition: form-data; name=\"db\"\r\n\r\nd\r\n--X--\r\n";
        let parameters = parse_multipart(body, "X");
        assert_eq!((parameters.get("q"), parameters.get("db")), ("SHOW DATABASES", "d"));
    }
}
