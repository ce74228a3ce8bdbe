//! The shell's policy for choosing the node of each request, if a connection has several addresses.
//!
//! A connection stays with a node until a request to it fails. A node is probed before its first request, and
//! before each request that cannot be resent, so that such a request is not spent on a node that is down.
//! [`try_nodes`] decides the order of the nodes, and when a request is resent.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tidemark_client::internal::{Fault, Health, Outcome, Policy, Resend, try_nodes};

use super::connection::{Connection, PROBE_TIMEOUT, RequestError, VERSION_HEADER};
use super::error::{Error, ErrorKind};

/// Decides whether a node may be used. Its argument is a connection to that node alone.
pub type NodeCheck = Arc<dyn Fn(&Connection) -> Result<(), RequestError> + Send + Sync>;

/// The node in use, shared by the clones of a connection.
#[derive(Default)]
pub(crate) struct Selection {
    pub index: usize,
    /// True if the node has passed the probe and the [`NodeCheck`], and has not failed since.
    is_verified: bool,
}

/// Returns whether a status means that the node, or the node behind a proxy, cannot serve.
pub(crate) fn is_unavailable(status: u16) -> bool {
    matches!(status, 502..=504)
}

pub(crate) fn lock(selection: &Mutex<Selection>) -> MutexGuard<'_, Selection> {
    selection.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Connection {
    /// Returns a connection that uses a node only after `check` has accepted it, and checks again after each
    /// failure. Pings are exempt, and so is a connection with one address.
    pub fn with_node_check(mut self, check: NodeCheck) -> Self {
        self.node_check = Some(check);
        self
    }

    /// Returns a connection that sends every request to the node that is in use now.
    pub fn pinned(&self) -> Self {
        let mut pinned = self.clone();
        pinned.pinned_index = Some(self.index());
        pinned
    }

    /// If this connection is pinned and another node is in better health, makes the unpinned clones continue
    /// there and returns true.
    pub fn abandon_pinned_node(&self) -> bool {
        let Some(pinned) = self.pinned_index.filter(|_| self.node_count() > 1) else { return false };
        // Down (`None`) sorts first.
        let health = |index| self.node(index).probe().ok();
        let own_health = health(pinned);
        if own_health == Some(Health::Ready) {
            return false;
        }
        let better = (0..self.node_count()).find(|index| *index != pinned && health(*index) > own_health);
        better.inspect(|index| self.select(*index, false)).is_some()
    }

    /// Calls `request` with a connection to one node at a time, until one serves it or `resend` forbids
    /// another attempt. Each node gets the request at most once.
    pub(crate) fn with_failover<T>(
        &self,
        resend: impl FnOnce() -> Resend,
        request: impl Fn(&Self) -> Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        if self.node_count() == 1 {
            return request(self);
        }
        let (first, count) = (self.index(), self.node_count());
        let order = (first..count).chain(0..first).take(if self.pinned_index.is_some() { 1 } else { count });
        match try_nodes(self, order, resend(), |index| request(&self.node(index))) {
            Outcome::Finished(_, result) => result,
            Outcome::InDoubt(index, failure) => {
                self.select((index + 1) % count, false);
                Err(self.explain_unknown_outcome(index, failure))
            }
            Outcome::Exhausted(failures) => Err(self.combine_failures(failures)),
        }
    }

    /// Pings the first available node. The node check is skipped, because it may need privileges.
    pub(crate) fn ping_any(&self) -> Result<Option<String>, RequestError> {
        let mut unchecked = self.clone();
        unchecked.node_check = None;
        unchecked.selection = Arc::new(Mutex::new(Selection { index: self.index(), is_verified: false }));
        let version = unchecked.with_failover(|| Resend::Always, Self::ping)?;
        if unchecked.index() != self.index() {
            self.select(unchecked.index(), false);
        }
        Ok(version)
    }

    fn select(&self, index: usize, is_verified: bool) {
        *lock(&self.selection) = Selection { index, is_verified };
    }

    /// Probes a single node. InfluxDB lacks the route, and counts as ready.
    pub(crate) fn probe(&self) -> Result<Health, RequestError> {
        let mut response = self.send("GET", "ready", &[], None, Some(PROBE_TIMEOUT))?;
        // Reading the body makes the socket reusable.
        let _ = response.body_mut().read_to_vec();
        Ok(match response.headers().contains_key(VERSION_HEADER) {
            false => Health::Unidentified,
            true if is_unavailable(response.status().as_u16()) => Health::NotReady,
            true => Health::Ready,
        })
    }

    fn explain_unknown_outcome(&self, index: usize, mut failure: RequestError) -> RequestError {
        let risk = if is_hang(&failure) { "may still execute it" } else { "may have executed it" };
        let url = self.node(index).target().address.url();
        let advice = format!("the request was not resent, because {url} {risk}");
        match &mut failure {
            RequestError::Unreachable(cause) => *cause = cause.clone().advice(advice),
            RequestError::Hung(message) | RequestError::Rejected { message, .. } => {
                *message = format!("{message}; {advice}");
            }
            RequestError::Interrupted | RequestError::NoNode(_) => {}
        }
        failure
    }

    /// Returns the first response from a server, or else the failure of each address. The result is
    /// temporary if any of the failures is.
    fn combine_failures(&self, failures: Vec<(usize, RequestError)>) -> RequestError {
        let is_any_temporary = failures.iter().any(|(_, failure)| is_temporary(failure));
        // A bad certificate is permanent, so it does not describe a list in which another node may recover.
        let kinds = [
            ErrorKind::BadCertificate,
            ErrorKind::TlsUnsupported,
            ErrorKind::ConnectionRefused,
            ErrorKind::UnknownHost,
        ];
        let kind = (kinds.into_iter())
            .filter(|kind| !is_any_temporary || *kind != ErrorKind::BadCertificate)
            .find(|kind| failures.iter().any(|(_, failure)| failure.kind() == *kind));
        let mut reasons = Vec::new();
        for (index, failure) in failures {
            if matches!(failure, RequestError::Rejected { .. }) && is_temporary(&failure) == is_any_temporary
            {
                // Callers attribute the response to `target()`.
                self.select(index, false);
                return failure;
            }
            let url = self.node(index).target().address.url();
            reasons.push(match failure {
                RequestError::Rejected { status, .. } => format!("{url}: status {status}"),
                _ => format!("{url}: {failure}"),
            });
        }
        let message = format!("no node is available ({})", reasons.join("; "));
        let error = Error::new(kind.unwrap_or(ErrorKind::Other), message);
        if is_any_temporary { RequestError::NoNode(error) } else { RequestError::Unreachable(error) }
    }
}

impl Policy for Connection {
    type Error = RequestError;

    fn fault(failure: &RequestError) -> Fault {
        match failure {
            RequestError::Interrupted => Fault::Interrupted,
            _ if is_hang(failure) => Fault::Hung,
            _ if is_node_failure(failure) => Fault::Unavailable,
            RequestError::Rejected { status: 300..=399 | 401..=405 | 501, .. } => Fault::MaybeWrongServer,
            _ => Fault::Request,
        }
    }

    /// Probes and checks a node as needed, and selects it.
    fn admit(&self, index: usize, resend: Resend, expected: Health) -> Result<Option<Health>, RequestError> {
        let is_verified = {
            let selection = lock(&self.selection);
            selection.index == index && selection.is_verified
        };
        if is_verified && resend <= Resend::UnlessHung {
            return Ok(None);
        }
        let node = self.node(index);
        if expected == Health::Ready
            && let health @ (Health::NotReady | Health::Unidentified) = node.probe()?
        {
            return Ok(Some(health));
        }
        if !is_verified && let Some(check) = &self.node_check {
            check(&node)?;
        }
        // The next request looks for a better node if nothing has identified this one.
        self.select(index, expected != Health::Unidentified || self.node_check.is_some());
        Ok(None)
    }

    fn leave_node(&self) {
        lock(&self.selection).is_verified = false;
    }
}

/// Returns whether the watchdog or a proxy has given up waiting for the node.
pub(crate) fn is_hang(failure: &RequestError) -> bool {
    matches!(failure, RequestError::Hung(_) | RequestError::Rejected { status: 504, .. })
}

fn is_temporary(failure: &RequestError) -> bool {
    is_node_failure(failure) && !failure.is_bad_certificate()
        || matches!(failure, RequestError::Rejected { status: 429, .. })
}

fn is_node_failure(failure: &RequestError) -> bool {
    match failure {
        RequestError::Interrupted => false,
        RequestError::Unreachable(_) | RequestError::Hung(_) | RequestError::NoNode(_) => true,
        RequestError::Rejected { status, .. } => is_unavailable(*status),
    }
}
