//! `/query`: executes statements and streams their results.
//!
//! A request passes through these stages: read the parameters → authenticate → parse → authorize → execute →
//! encode → send. A response that fits in one buffer is not streamed.
//!
//! If the client disconnects, the query is canceled, but only after its last statement that changes data or
//! metadata has run.

use std::borrow::Cow;
use std::rc::Rc;

use http::Method;
use http::header::HeaderValue;
use tidemark_calendar::time_zone::Zone;
use tidemark_influxql::{Query, ResolvedStatement, Statement, bounded_name};
use tidemark_memory::Reservation;
use tidemark_net::http1::{Cancellation, RequestBody};
use tidemark_query::encode::{Epoch, Options};
use tidemark_query::error::QueryError;
use tidemark_query::result::DiscardSink;
use tidemark_runtime::{Priority, Runtime};

use super::audit::describe_statements;
use super::chunks::respond_in_chunks;
use super::encode_sink::EncodeSink;
use super::head::Change;
use super::parameters::{SafetyParameter, trim_query};
use super::query_text::{ParsedQuery, TOO_MANY_LARGE_QUERIES};
use super::reply::HttpResult;
use super::{Head, Http, Parameters, reply};
use crate::auth::privilege;
use crate::cores::counters;
use crate::error::ApiError;
use crate::statement::executor::{Executor, RequestContext, is_mutation};

/// The default `chunk_size`.
const CHUNK_ROWS: usize = 10_000;

/// After this many statements, a request moves to the scheduler's task queue for long queries. Normally a
/// query moves there once it has used enough CPU time, but statements do most of their work in other tasks,
/// which are not counted. Without this limit, a request with 2,000 statements tripled the scheduling delay of
/// writes for a third of a second.
const SHORT_STATEMENTS_MAX: usize = 16;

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
        let mut memory = self.pools.queries.empty();
        self.refuse_if_fenced()?;
        let (parameters, caller) = match head.parts.method {
            Method::POST => self.authenticate_form(head, body, &mut memory).await?,
            _ => (Cow::Borrowed(&head.parameters), self.authenticate(head).await?),
        };
        let text = trim_query(parameters.get("q"));
        if text.is_empty() {
            return Err(ApiError::bad_request("missing required parameter \"q\""));
        }
        let ParsedQuery { query, is_large, regex_bytes } =
            self.parse_statements(head, text, &parameters, &mut memory).await?;
        let database = parameters.get("db").to_owned();
        let context = RequestContext {
            database,
            retention_policy: parameters.get("rp").to_owned(),
            client: Some(head.client(caller)),
            read_only: head.parts.method == Method::GET,
            received_ns: Some(self.cores.runtime().monotonic_ns()),
            needs_current_replicas: false,
            is_detached: parameters.is_true("async"),
            wants_advice: parameters.is_true("advice"),
            keeps_stored_types: parameters.is_true("stored_types"),
            regex_bytes,
            remote_read: None,
        };
        let statements = self.resolve_statements(query, &context, is_large).await?;
        head.change.replace(describe_statements(&statements));
        self.authorize_changes(head, &parameters, context.user().is_some(), &statements)?;
        if self.config.http.auth_enabled {
            privilege::authorize(&statements, context.user(), &self.cores.view().current())
                .map_err(|error| ApiError::forbidden(format!("error authorizing query: {error}")))?;
        }
        if let Err(reason) = self.cores.refuse_if_draining()
            && statements.iter().any(|statement| is_mutation(statement.original()))
        {
            return Err(ApiError::overload(reason));
        }
        let creates_token =
            statements.iter().any(|it| matches!(it.original(), Statement::CreateToken { .. }));
        if context.is_detached {
            if creates_token {
                return Err(ApiError::bad_request(
                    "CREATE TOKEN returns its secret only once: omit async=true",
                ));
            }
            head.change.replace(Change::None);
            let executor = self.executor.clone();
            let runtime = self.cores.runtime();
            runtime
                .spawn(Priority::Query, run_detached(runtime.clone(), executor, statements, memory, context));
            return Ok(reply::no_content());
        }
        let mut options = self.encoding_options(head, &parameters)?;
        if creates_token {
            // A secret is returned only once, so the response must be complete.
            options.row_max = 0;
        }
        head.change.replace(Change::None);
        let keeps_stored_types = context.keeps_stored_types;
        let mut response =
            self.execute_and_stream(statements, memory, is_large, context, options, cancellation).await?;
        if keeps_stored_types {
            // Servers that lack the parameter ignore it, so the client needs a confirmation.
            response.headers_mut().insert("x-tidemark-stored-types", HeaderValue::from_static("true"));
        }
        Ok(response)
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
        let is_for_spreadsheet = parameters.is_enabled(SafetyParameter::Spreadsheet)?;
        let spreadsheet_zone = match parameters.get("spreadsheet_tz") {
            "" => None,
            _ if !is_for_spreadsheet => {
                return Err(ApiError::bad_request("spreadsheet_tz requires spreadsheet=true"));
            }
            name => Some(Zone::from_name(name).ok_or_else(|| {
                let name = bounded_name(name);
                ApiError::bad_request(format!(
                    "unknown time zone {name:?}; use UTC or a name like Asia/Tokyo"
                ))
            })?),
        };
        Ok(Options {
            format: head.format(),
            epoch: Epoch::from_parameter(parameters.get("epoch")).filter(|_| !has_string_times),
            has_string_times,
            is_typed: parameters.is_true("typed"),
            chunk_size,
            is_for_spreadsheet,
            spreadsheet_zone,
            row_max: if chunk_size.is_some() { 0 } else { self.config.http.max_row_limit as usize },
        })
    }

    /// Starts executing the statements and returns the response once its first bytes are ready. `is_large` is
    /// whether the statements were parsed on the helper thread.
    async fn execute_and_stream(
        self: &Rc<Self>,
        statements: Vec<ResolvedStatement>,
        memory: Reservation,
        is_large: bool,
        context: RequestContext,
        options: Options,
        cancellation: Cancellation,
    ) -> HttpResult {
        let (executor, http) = (self.executor.clone(), Rc::clone(self));
        let query = |chunks, cancelled: flume::Receiver<()>| async move {
            let sink = EncodeSink::new(options, chunks, http.cores.clone(), Rc::clone(&http.spills));
            let run = run_statements(&executor, &statements, &context, sink, cancellation);
            let cancelled = async {
                let _ = cancelled.recv_async().await;
            };
            futures_lite::future::or(run, cancelled).await;
            if is_large {
                // Free the many small allocations on the helper thread, which allocated them.
                http.cores.runtime().offload(move || drop(statements)).await;
            }
            drop(memory);
        };
        let content_type = HeaderValue::from_static(options.format.content_type());
        respond_in_chunks(self.cores.runtime(), content_type, query).await
    }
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
                sink.fail_statement(&error);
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
    _memory: Reservation,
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
