//! The shell's blocking HTTP client for ping, query and write requests. A [`Connection`] is cheap to clone,
//! and clones share a socket pool and the choice of a node (see [`failover`]).

mod address;
mod decoder;
mod endpoint;
mod error;
mod message_pack;
mod replaced_bytes;
mod requests;
mod response_stream;
mod rows;
#[cfg(test)]
mod tests;
mod typed;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub(crate) use self::address::reject_embedded_password;
pub use self::address::{Address, DEFAULT_PORT, Target};
pub(crate) use self::decoder::Token;
use self::endpoint::Endpoint;
pub(crate) use self::endpoint::PROBE_TIMEOUT;
pub use self::error::RequestError;
pub use self::message_pack::Node;
pub(crate) use self::requests::VERSION_HEADER;
pub use self::requests::{QueryRequest, WriteTarget, percent_decode, percent_encode};
pub(crate) use self::response_stream::ResponseStream;
pub(crate) use self::rows::{ListedRow, Listing, Results, RowVisitor, Tags};
use crate::failover::{self, NodeCheck, Selection};
use crate::socket::WaitHooks;

/// Passes arbitrary bytes to the readers of MessagePack responses, which must not panic.
pub fn fuzz(bytes: &[u8]) {
    let _ = message_pack::read_series(200, bytes, |_| Ok(()));
    let _ = Results::new(200, false, bytes, 1).read_next(&mut Listing::default());
    let _ = typed::read_document(&mut decoder::Decoder::new(bytes), &[]);
}

#[derive(Clone)]
pub struct Connection {
    /// Never empty.
    endpoints: Arc<[Endpoint]>,
    pub(crate) selection: Arc<Mutex<Selection>>,
    /// Overrides `selection`.
    pub(crate) pinned_index: Option<usize>,
    pub(crate) node_check: Option<NodeCheck>,
    /// The time limit of requests that do not have their own. It applies to each node separately.
    timeout: Option<Duration>,
    /// False if a POST waits for a hung node.
    watches_posts: bool,
    /// The `Accept` header of requests.
    accept: Option<&'static str>,
    /// Shared by all clones.
    has_exchanged: Arc<AtomicBool>,
    pub wait_hooks: WaitHooks,
}

impl Connection {
    pub fn new(target: Target, wait_hooks: WaitHooks) -> Self {
        Self::with_targets(vec![target], wait_hooks)
    }

    /// Creates a connection that fails over between the nodes of a cluster. Panics if `targets` is empty.
    pub fn with_targets(targets: Vec<Target>, wait_hooks: WaitHooks) -> Self {
        assert!(!targets.is_empty(), "BUG: a connection needs an address");
        let is_single = targets.len() == 1;
        let endpoints = targets.into_iter().map(|target| match is_single {
            true => Endpoint::new(target, &wait_hooks, None),
            false => Endpoint::watched(target, &wait_hooks),
        });
        Self::with_endpoints(endpoints.collect(), wait_hooks)
    }

    fn with_endpoints(endpoints: Arc<[Endpoint]>, wait_hooks: WaitHooks) -> Self {
        Self {
            endpoints,
            selection: Arc::default(),
            pinned_index: None,
            node_check: None,
            timeout: None,
            watches_posts: true,
            accept: None,
            has_exchanged: Arc::default(),
            wait_hooks,
        }
    }

    /// Returns the node in use.
    pub fn target(&self) -> &Target {
        &self.endpoints[self.index()].target
    }

    /// Returns all nodes, starting with the one in use.
    pub fn targets(&self) -> impl Iterator<Item = &Target> {
        let (earlier, later) = self.endpoints.split_at(self.index());
        later.iter().chain(earlier).map(|endpoint| &endpoint.target)
    }

    pub fn node_count(&self) -> usize {
        self.endpoints.len()
    }

    /// Returns a separate connection to each node.
    pub fn nodes(&self) -> impl Iterator<Item = Self> {
        (0..self.node_count()).map(|index| self.node(index))
    }

    pub(crate) fn node(&self, index: usize) -> Self {
        let endpoints = Arc::new([self.endpoints[index].clone()]);
        Self {
            timeout: self.timeout,
            watches_posts: self.watches_posts,
            ..Self::with_endpoints(endpoints, self.wait_hooks.clone())
        }
    }

    pub(crate) fn index(&self) -> usize {
        self.pinned_index.unwrap_or_else(|| failover::lock(&self.selection).index)
    }

    /// Returns a connection to the same server with different credentials.
    pub(crate) fn with_user(&self, username: &str, password: &str) -> Self {
        let mut endpoints = self.endpoints.to_vec();
        for Endpoint { target, .. } in &mut endpoints {
            (target.username, target.password) = (username.to_owned(), password.to_owned());
        }
        Self { endpoints: endpoints.into(), ..self.clone() }
    }

    /// Returns a connection to the same server whose requests fail after `timeout`.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self.clone() }
    }

    /// Returns a connection whose requests have no time limit, but fail if the node ignores pings.
    pub fn with_watchdog_only(&self) -> Self {
        let endpoints =
            self.endpoints.iter().map(|it| Endpoint::watched(it.target.clone(), &self.wait_hooks));
        Self { endpoints: endpoints.collect(), timeout: None, ..self.clone() }
    }

    /// Returns a connection whose POST requests wait for a hung node, as they do with one address.
    pub fn with_unwatched_posts(self) -> Self {
        Self { watches_posts: false, ..self }
    }

    /// Returns whether the server has accepted an [`exchange`](Self::exchange) of this connection or a clone.
    pub fn has_exchanged(&self) -> bool {
        self.has_exchanged.load(Ordering::Relaxed)
    }
}
