//! Routes each request to its handler, and runs the steps that are common to all requests.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;

use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Method, Request, Response};
use tidemark_net::budget::Usage;
use tidemark_net::http1::{RequestBody, ResponseBody};
use tidemark_net::socket::{BoxStream, Peer};
use tidemark_runtime::{Priority, allocator};

use super::access_log::loggable_user;
use super::audit::RequestAudit;
use super::head::{Change, Login};
use super::reply::HttpResult;
use super::v2::{self, BUCKET_PATH, MAPPING_PATH, ORGANIZATION_PATH};
use super::{Head, Http, Parameters, console, reply};
use crate::cores::counters::{self, GaugeGuard};
use crate::error::ApiError;
use crate::write::forward_path::DURABLE;

const MISSING_HOST_MESSAGE: &str = "400 Bad Request: missing required Host header";

/// Buffered responses smaller than this are not worth compressing.
const GZIP_BYTES_MIN: u64 = 512;

/// Identifies the handler for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Route {
    Options,
    Write,
    WriteV2,
    WriteV3,
    Buckets,
    Mappings,
    DeleteV2,
    Organizations,
    Query,
    Ping,
    Status,
    Health,
    Ready,
    Metrics,
    DebugVars,
    DebugRequests,
    ProcessContinuousQueries,
    PrometheusWrite,
    PrometheusRead,
    Transfer,
    ClusterStatus,
    Rebalance,
    Repair,
    CanStop,
    Decommission,
    RemoveNode,
    FluxUnsupported,
    V2Unsupported,
    Console,
    ConsoleApi,
}

impl Route {
    /// Returns what the audit log says about a request. There is no wildcard, so a new route must choose.
    fn change(self, parts: &Parts, parameters: &Parameters) -> Change {
        use Route::*;
        let path = parts.uri.path();
        match self {
            Write | WriteV2 | WriteV3 | PrometheusWrite => Change::None,
            // Only its statements show whether it makes a change.
            Query => Change::None,
            Options | Organizations | Ping | Status | Health | Ready | Metrics | DebugVars
            | DebugRequests | PrometheusRead | ClusterStatus | CanStop | FluxUnsupported | V2Unsupported
            | Console | ConsoleApi => Change::None,
            _ if parts.method == Method::GET => Change::None,
            Transfer
                if path == "/move/fields"
                    || (path == "/move/file" && parameters.find("offset").is_some()) =>
            {
                Change::Step
            }
            Buckets
            | Mappings
            | DeleteV2
            | ProcessContinuousQueries
            | Transfer
            | Rebalance
            | Repair
            | Decommission
            | RemoveNode => Change::Url,
        }
    }
}

/// Path, methods and handler of each route.
const ROUTES: [(&str, &[Method], Route); 51] = [
    ("/write", &[Method::OPTIONS], Route::Options),
    ("/query", &[Method::OPTIONS], Route::Options),
    ("/write", &[Method::POST], Route::Write),
    ("/query", &[Method::GET, Method::POST], Route::Query),
    ("/api/v2/write", &[Method::POST], Route::WriteV2),
    ("/api/v3/write_lp", &[Method::POST], Route::WriteV3),
    ("/api/v2/delete", &[Method::POST], Route::DeleteV2),
    ("/api/v2/buckets", &[Method::GET, Method::POST], Route::Buckets),
    (BUCKET_PATH, &[Method::GET, Method::PATCH, Method::DELETE], Route::Buckets),
    ("/api/v2/dbrps", &[Method::GET, Method::POST], Route::Mappings),
    (MAPPING_PATH, &[Method::GET], Route::Mappings),
    ("/api/v2/orgs", &[Method::GET], Route::Organizations),
    (ORGANIZATION_PATH, &[Method::GET], Route::Organizations),
    ("/api/v1/prom/write", &[Method::POST], Route::PrometheusWrite),
    ("/api/v1/prom/read", &[Method::POST], Route::PrometheusRead),
    ("/api/v2/query", &[Method::GET, Method::POST], Route::FluxUnsupported),
    ("/api/v2/query/analyze", &[Method::POST], Route::FluxUnsupported),
    ("/api/v2/query/ast", &[Method::POST], Route::FluxUnsupported),
    ("/data/process_continuous_queries", &[Method::POST], Route::ProcessContinuousQueries),
    ("/move/catalogue", &[Method::GET, Method::POST], Route::Transfer),
    ("/move/complete", &[Method::POST], Route::Transfer),
    ("/move/fields", &[Method::POST], Route::Transfer),
    ("/move/file", &[Method::GET, Method::POST], Route::Transfer),
    ("/move/files", &[Method::GET], Route::Transfer),
    ("/move/moment", &[Method::GET], Route::Transfer),
    ("/move/restore", &[Method::POST], Route::Transfer),
    ("/move/expiry", &[Method::GET], Route::Transfer),
    ("/move/room", &[Method::GET], Route::Transfer),
    ("/ping", &[Method::GET, Method::HEAD], Route::Ping),
    ("/status", &[Method::GET, Method::HEAD], Route::Status),
    ("/health", &[Method::GET, Method::HEAD], Route::Health),
    ("/ready", &[Method::GET, Method::HEAD], Route::Ready),
    ("/metrics", &[Method::GET], Route::Metrics),
    ("/cluster/status", &[Method::GET], Route::ClusterStatus),
    ("/cluster/rebalance", &[Method::POST], Route::Rebalance),
    ("/cluster/repair", &[Method::POST], Route::Repair),
    ("/cluster/can-stop", &[Method::GET], Route::CanStop),
    ("/cluster/decommission", &[Method::GET, Method::POST, Method::DELETE], Route::Decommission),
    ("/cluster/remove", &[Method::GET, Method::POST], Route::RemoveNode),
    ("/debug/vars", &[Method::GET], Route::DebugVars),
    ("/debug/requests", &[Method::GET], Route::DebugRequests),
    ("/debug/vars/", &[Method::GET], Route::DebugVars),
    ("/health", &[Method::OPTIONS], Route::Options),
    ("/api/v2/write", &[Method::OPTIONS], Route::Options),
    ("/api/v3/write_lp", &[Method::OPTIONS], Route::Options),
    ("/api/v2/delete", &[Method::OPTIONS], Route::Options),
    ("/api/v2/buckets", &[Method::OPTIONS], Route::Options),
    (BUCKET_PATH, &[Method::OPTIONS], Route::Options),
    ("/api/v2/dbrps", &[Method::OPTIONS], Route::Options),
    (MAPPING_PATH, &[Method::OPTIONS], Route::Options),
    ("/api/v2/orgs", &[Method::OPTIONS], Route::Options),
];

/// Finds the handler for a request. The error is the 404 or 405 response to send.
fn route(parts: &Parts, has_console: bool) -> Result<Route, Response<ResponseBody>> {
    let (method, path) = (&parts.method, parts.uri.path());
    let mut allowed = Vec::new();
    if has_console && console::serves(path, &parts.headers) {
        let methods = console::methods(path);
        if methods.contains(method) {
            return Ok(if path.starts_with(console::API_PREFIX) {
                Route::ConsoleApi
            } else {
                Route::Console
            });
        }
        allowed.extend(methods.iter().map(Method::as_str));
    }
    // The rest of these paths is an ID. That of a bucket contains a slash.
    let path = match path.strip_prefix(ORGANIZATION_PATH) {
        Some(id) if !id.contains('/') => ORGANIZATION_PATH,
        _ if path.starts_with(BUCKET_PATH) => BUCKET_PATH,
        _ if path.starts_with(MAPPING_PATH) => MAPPING_PATH,
        _ => path,
    };
    for &(route_path, methods, route) in &ROUTES {
        if route_path == path {
            if methods.contains(method) {
                return Ok(route);
            }
            allowed.extend(methods.iter().map(Method::as_str));
        }
    }
    if allowed.is_empty() && path.starts_with("/api/v2/") {
        return Ok(Route::V2Unsupported);
    }
    if allowed.is_empty() {
        return Err(reply::text_error(404, not_found_text(path)));
    }
    let mut response = reply::text_error(405, "Method Not Allowed\n");
    if let Ok(value) = HeaderValue::from_bytes(allowed.join(", ").as_bytes()) {
        response.headers_mut().insert(header::ALLOW, value);
    }
    Err(response)
}

/// Returns the response to an unknown path. For another product's API, it names the routes to use.
fn not_found_text(path: &str) -> &'static str {
    if path.starts_with("/api/v1/") {
        "404 page not found: the Prometheus endpoints are /api/v1/prom/write and /api/v1/prom/read. For \
         PromQL, query a Prometheus that has the latter as its remote_read, or send InfluxQL to /query.\n"
    } else if path.starts_with("/api/v3/") {
        "404 page not found: the only InfluxDB 3 endpoint is /api/v3/write_lp. Send InfluxQL to /query.\n"
    } else {
        "404 page not found\n"
    }
}

impl Http {
    /// Serves a connection until it closes. For each request, it sets `priority` according to the path, so
    /// that the connection's task is scheduled as a query or as a write.
    pub(crate) async fn serve(self: &Rc<Self>, stream: BoxStream, priority: &Cell<Priority>) {
        let peer = stream.peer();
        let served = self.connections.serve(stream, |peer, request| {
            match request.uri().path() {
                "/query" | "/api/v1/prom/read" | "/api/v2/delete" | "/api/v2/buckets" | "/api/v2/dbrps" => {
                    priority.set(Priority::Interactive)
                }
                // Console requests must not delay writes.
                path if path.starts_with(console::PATH_PREFIX) => priority.set(Priority::Interactive),
                _ => priority.set(Priority::Ingest),
            }
            let http = Rc::clone(self);
            async move { http.respond(peer, request).await }
        });
        match served.await {
            Ok(()) => {}
            Err(tidemark_net::Error::StalledReader(cause)) => {
                tracing::warn!(%peer, cause, "disconnected a client that stopped reading its response");
            }
            Err(error) => tracing::debug!(%peer, %error, "connection ended"),
        }
    }

    async fn respond(self: Rc<Self>, peer: Peer, request: Request<RequestBody>) -> Response<ResponseBody> {
        let runtime = self.cores.runtime();
        let counters = self.cores.counters();
        let started_ns = runtime.monotonic_ns();
        counters::add(&counters.requests, 1);
        let _active = GaugeGuard::new(&counters.requests_active_now);

        let (parts, body) = request.into_parts();
        let request_id = reply::request_id(&parts.headers, runtime);
        let ((parameters, _memory), malformed) = match self.parse_url(&parts).await {
            Ok(parsed) => (parsed, None),
            Err(error) => ((Parameters::default(), None), Some(error)),
        };
        let head = Head {
            parts,
            parameters,
            peer,
            request_id,
            form: OnceCell::new(),
            valid_query_bytes: OnceCell::new(),
            login: RefCell::new(Login::None),
            change: RefCell::new(Change::None),
        };

        if head.is_write() || matches!(head.parts.uri.path(), "/query" | "/api/v1/prom/read") {
            let sender = || match head.parameters.get("u") {
                "" => format!("{}", head.peer),
                user => format!("{}:{}", loggable_user(user), head.peer),
            };
            self.request_tracker.record(sender, head.is_write());
        }
        let audit = RequestAudit { http: &self, head: &head };
        let handled = match (route(&head.parts, self.config.http.console_enabled), malformed) {
            _ if is_host_missing(&head.parts) => Ok(reply::with_body(400, reply::TEXT, MISSING_HOST_MESSAGE)),
            (Err(response), _) => Ok(response),
            (Ok(_), Some(error)) => Err(error),
            (Ok(route), None) => self.handle(route, &head, body).await,
        };
        audit.finish(&handled);
        let realm = &self.config.http.realm;
        let mut reply = handled.unwrap_or_else(|error| match head.parts.uri.path().starts_with("/api/v2/") {
            true => reply::error_with_body(&error, realm, reply::JSON, v2::error_body(&error)),
            false => reply::error(&error, realm, head.format()),
        });
        self.add_response_headers(&head, &mut reply);

        let elapsed_ns = runtime.monotonic_ns() - started_ns;
        counters::add(&counters.requests_ns, elapsed_ns);
        match reply.status().as_u16() {
            401 => counters::add(&counters.auth_failures, 1),
            400..=499 => counters::add(&counters.client_errors, 1),
            500..=599 => counters::add(&counters.server_errors, 1),
            _ => {}
        }
        if head.is_write() && head.parts.method == Method::POST && reply.status().is_client_error() {
            counters::add(&counters.write_requests_rejected, 1);
        }
        // Console requests are logged only if they fail with 4xx, because an open console polls every second.
        let skip_log =
            head.parts.uri.path().starts_with(console::PATH_PREFIX) && !reply.status().is_client_error();
        if let Some(log) = self.access_log.as_ref().filter(|_| !skip_log) {
            log.write(&self.config.http, &head, &reply, runtime.wall_ns(), elapsed_ns);
        }
        if should_gzip(&head.parts.headers, head.parts.uri.path(), &reply)
            && self.connections.budget().has_room_for_encoder()
        {
            let (mut parts, response_body) = reply.into_parts();
            parts.headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
            parts.headers.insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
            return Response::from_parts(parts, response_body.gzip());
        }
        reply
    }

    async fn handle(self: &Rc<Self>, route: Route, head: &Head, body: RequestBody) -> HttpResult {
        let is_probe = matches!(route, Route::Ping | Route::Health | Route::Ready);
        let is_refused = match head.is_write() {
            // One write at a time still passes, because the memory may stay exhausted.
            true => allocator::is_exhausted() && self.pools.writes.used() > 0,
            false => !body.admit_refusable() && !is_probe,
        };
        if is_refused {
            return Err(ApiError::overload(
                "too many concurrent requests for the memory budget; retry later",
            ));
        }
        head.change.replace(route.change(&head.parts, &head.parameters));
        // A GET request changes nothing, so it can be canceled when the client disconnects. `/query` decides
        // this itself, because its statements may make changes.
        if head.parts.method == Method::GET && route != Route::Query {
            body.cancellation().allow();
        }
        match route {
            Route::Options => Ok(reply::with_body(200, reply::TEXT, "")),
            Route::Query => self.boxed(head, self.query(head, body)).await,
            Route::Write => self.write(head, body).await,
            Route::WriteV2 => self.write_v2(head, body).await,
            Route::WriteV3 => self.boxed(head, self.write_v3(head, body)).await,
            Route::Buckets => self.boxed(head, self.buckets(head, body)).await,
            Route::Mappings => self.boxed(head, self.mappings(head, body)).await,
            Route::DeleteV2 => self.boxed(head, self.delete_v2(head, body)).await,
            Route::Organizations => self.boxed(head, self.organizations(head)).await,
            Route::Ping => self.ping(head).await,
            Route::Status => self.status(),
            Route::Health => self.boxed(head, self.health(head)).await,
            Route::Ready => self.boxed(head, self.ready(head)).await,
            Route::Metrics => self.boxed(head, self.metrics(head)).await,
            Route::DebugVars => self.boxed(head, self.debug_vars(head)).await,
            Route::DebugRequests => self.boxed(head, self.debug_requests(head)).await,
            Route::ProcessContinuousQueries => self.boxed(head, self.process_continuous_queries(head)).await,
            Route::PrometheusWrite => self.boxed(head, self.prometheus_write(head, body)).await,
            Route::PrometheusRead => self.boxed(head, self.prometheus_read(head, body)).await,
            Route::Console => self.console_file(head),
            Route::ConsoleApi => self.boxed(head, self.console_api(head, body)).await,
            Route::Transfer => self.boxed(head, self.transfer(head, body)).await,
            Route::ClusterStatus => self.boxed(head, self.cluster_status(head)).await,
            Route::Rebalance => self.boxed(head, self.rebalance(head)).await,
            Route::Repair => self.boxed(head, self.repair(head)).await,
            Route::CanStop => self.boxed(head, self.can_stop(head)).await,
            Route::Decommission => self.boxed(head, self.decommission(head)).await,
            Route::RemoveNode => self.boxed(head, self.remove_node(head)).await,
            // Chronograf takes any JSON response to mean that Flux is enabled.
            Route::FluxUnsupported => Ok(reply::text_error(
                403,
                "Flux query service disabled. Flux is not supported; send InfluxQL to /query.\n",
            )),
            Route::V2Unsupported => Err(ApiError::not_found(format!(
                "{} is not supported: the InfluxDB 2 endpoints are write, delete, buckets, dbrps and orgs",
                head.parts.uri.path()
            ))),
        }
    }

    /// Runs a large future on the heap and charges it, so that small writes need not allocate and copy it.
    pub(super) fn boxed<F: Future>(
        &self,
        head: &Head,
        future: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let usage = if head.is_write() { Usage::Request } else { Usage::Refusable };
        let (charge, future) = (self.connections.budget().charge(usage, size_of::<F>()), Box::pin(future));
        async move {
            let _charge = charge;
            future.await
        }
    }

    fn add_response_headers(&self, head: &Head, reply: &mut Response<ResponseBody>) {
        let headers = reply.headers_mut();
        reply::add_common(headers, &head.request_id);
        // This tells a durable subscription that a partial write hides no other error, unlike InfluxDB's.
        if let Some(value) = head.parts.headers.get(DURABLE) {
            headers.insert(DURABLE, value.clone());
        }
        if let Some(origin) = head.parts.headers.get(header::ORIGIN) {
            reply::add_cors(headers, origin);
        }
        for (name, value) in &self.extra_headers {
            headers.insert(name.clone(), value.clone());
        }
    }
}

/// Returns whether the Host header, which HTTP/1.1 requires, is missing.
fn is_host_missing(parts: &Parts) -> bool {
    parts.version == http::Version::HTTP_11
        && parts.uri.authority().is_none()
        && !parts.headers.contains_key(header::HOST)
}

/// Returns whether to compress the response.
fn should_gzip(headers: &HeaderMap, path: &str, reply: &Response<ResponseBody>) -> bool {
    use tidemark_net::http1::response_length;
    let accepts = headers
        .get(header::ACCEPT_ENCODING)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|value| value.contains("gzip"));
    let compressible = path == "/query"
        || path == "/metrics"
        || path == "/debug/vars"
        || path.starts_with("/api/")
        || path.starts_with(console::API_PREFIX);
    accepts
        && compressible
        && !reply.headers().contains_key(header::CONTENT_ENCODING)
        && response_length(reply.body()).is_none_or(|length| length >= GZIP_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_route_that_is_not_a_read_or_a_write_is_audited() {
        let mut unaudited = Vec::new();
        for (path, methods, route) in ROUTES {
            for method in methods.iter().filter(|method| !method.is_safe()) {
                let (parts, ()) = Request::builder().method(method).uri(path).body(()).unwrap().into_parts();
                if matches!(route.change(&parts, &Parameters::default()), Change::None) {
                    unaudited.push(route);
                }
            }
        }
        unaudited.dedup();
        use Route::*;
        assert_eq!(
            unaudited,
            [Write, Query, WriteV2, WriteV3, PrometheusWrite, PrometheusRead, FluxUnsupported]
        );
    }
}
