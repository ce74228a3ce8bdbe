//! The state that all request handlers of a core share.

use std::rc::Rc;

use http::header::{HeaderName, HeaderValue};
use tidemark_config::Config;
use tidemark_net::http1::Connections;

use super::access_log::AccessLog;
use super::memory::RequestPools;
use super::reject_watch::RejectWatch;
use super::request_track::RequestTracker;
use super::spill::SpillDirectory;
use super::throttle::Throttle;
use crate::auth::credentials::Credentials;
use crate::cluster::rpc::log_limit::LogRateLimiter;
use crate::cores::Cores;
use crate::statement::executor::Executor;
use crate::write::{WriteBackend, Writer};

/// The services that the HTTP API uses. The server builds them and shares them with the other listeners.
pub(crate) struct HttpDependencies {
    pub cores: Cores,
    pub config: Rc<Config>,
    pub writer: Rc<Writer<WriteBackend>>,
    pub executor: Executor,
    pub credentials: Rc<Credentials>,
    pub connections: Connections,
    pub pools: RequestPools,
}

/// The HTTP service of one core.
pub(crate) struct Http {
    pub(super) cores: Cores,
    pub(super) config: Rc<Config>,
    pub(super) connections: Connections,
    pub(super) pools: RequestPools,
    pub(super) spills: Rc<SpillDirectory>,
    pub(super) access_log: Option<AccessLog>,
    /// Configured headers that are added to every response.
    pub(super) extra_headers: Vec<(HeaderName, HeaderValue)>,
    pub(super) throttle: Throttle,
    pub(super) credentials: Rc<Credentials>,
    pub request_tracker: RequestTracker,
    pub(super) reject_watch: RejectWatch,
    /// Limits the warnings about outdated tools, and about subscription loops by database.
    pub(super) log_limiter: LogRateLimiter,
    pub(super) writer: Rc<Writer<WriteBackend>>,
    pub(super) executor: Executor,
    /// Wall-clock time of startup, in nanoseconds.
    pub(super) started_ns: i64,
}

impl Http {
    pub(crate) fn new(
        dependencies: HttpDependencies,
        access_log: Option<AccessLog>,
        spills: SpillDirectory,
    ) -> Self {
        let HttpDependencies { cores, config, writer, executor, credentials, connections, pools } =
            dependencies;
        let extra_headers = config.http.headers.iter().filter_map(|(name, value)| {
            let name = HeaderName::from_bytes(name.as_bytes()).ok()?;
            Some((name, HeaderValue::from_bytes(value.as_bytes()).ok()?))
        });
        Self {
            extra_headers: extra_headers.collect(),
            throttle: Throttle::new(&config.http, cores.count()),
            request_tracker: RequestTracker::default(),
            reject_watch: RejectWatch::default(),
            log_limiter: LogRateLimiter::default(),
            started_ns: cores.runtime().wall_ns(),
            spills: Rc::new(spills),
            cores,
            config,
            writer,
            executor,
            credentials,
            connections,
            pools,
            access_log,
        }
    }
}
