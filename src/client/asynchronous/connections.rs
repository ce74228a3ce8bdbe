//! Connections that can be closed from another thread to cancel a request.
//!
//! ureq can only interrupt all requests of an agent at once. Each asynchronous request therefore leases an
//! agent of its own, and returns it, with its open connection, when the response has been read.

use std::mem;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use tidemark_trust::TlsConnector;
use ureq::Agent;
use ureq::config::Config;
use ureq::http::Uri;
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::NextTimeout;

use super::threads::{THREADS_MAX, Task, ThreadPool};
use crate::{Error, transport};

/// The threads and idle connections that a client and its clones use for asynchronous requests.
pub(crate) struct Connections {
    config: Config,
    tls: TlsConnector,
    idle: Mutex<Vec<Agent>>,
    threads: ThreadPool,
}

impl Connections {
    pub fn new(config: Config, tls: TlsConnector) -> Arc<Self> {
        Arc::new(Self { config, tls, idle: Mutex::default(), threads: ThreadPool::default() })
    }
}

/// One request's use of a connection, shared between its future and the thread that does its I/O.
pub(super) struct ConnectionLease {
    connections: Arc<Connections>,
    state: Mutex<LeaseState>,
}

enum LeaseState {
    Unused,
    Active(Agent),
    Cancelled,
}

impl ConnectionLease {
    /// Returns an agent for this request alone, or `None` if the request was cancelled.
    pub fn acquire(&self) -> Option<Agent> {
        let mut state = lock(&self.state);
        if matches!(*state, LeaseState::Cancelled) {
            return None;
        }
        let agent = lock(&self.connections.idle).pop().unwrap_or_else(|| {
            let connector = transport::connector(self.connections.tls.clone());
            Agent::with_parts(self.connections.config.clone(), connector, InlineResolver)
        });
        *state = LeaseState::Active(agent.clone());
        Some(agent)
    }

    /// Ends the request and makes its connection available to others.
    pub fn release(&self) {
        let mut state = lock(&self.state);
        if let LeaseState::Active(agent) = &*state {
            let mut idle = lock(&self.connections.idle);
            if idle.len() < THREADS_MAX {
                idle.push(agent.clone());
            }
            *state = LeaseState::Unused;
        }
    }
}

/// A request in progress. Dropping it closes its connection, unless the lease was released.
pub(super) struct Request(Arc<ConnectionLease>);

impl Request {
    pub fn new(connections: &Arc<Connections>) -> Self {
        Self(Arc::new(ConnectionLease {
            connections: Arc::clone(connections),
            state: Mutex::new(LeaseState::Unused),
        }))
    }

    /// Runs `job`, a blocking part of the request, on a pool thread at `start` or later.
    pub fn spawn<T: Send + 'static>(
        &self,
        start: Instant,
        job: impl FnOnce(&ConnectionLease) -> T + Send + 'static,
    ) -> Result<Task<T>, Error> {
        let lease = Arc::clone(&self.0);
        let task = self.0.connections.threads.spawn(start, move || job(&lease));
        task.map_err(|error| Error::unavailable(format!("failed to start a thread: {error}")))
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        if let LeaseState::Active(agent) = mem::replace(&mut *lock(&self.0.state), LeaseState::Cancelled) {
            agent.shutdown();
        }
    }
}

/// Resolves names on the calling thread, within the system resolver's own timeout. It does not pass on the
/// request's timeout, because ureq's resolver would then start a thread for every request.
#[derive(Debug)]
struct InlineResolver;

impl Resolver for InlineResolver {
    fn resolve(
        &self,
        uri: &Uri,
        config: &Config,
        _: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        DefaultResolver::default().resolve(uri, config, NextTimeout::default())
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
