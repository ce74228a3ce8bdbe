//! The client's policy for [`failover`](crate::failover). A client stays with a node until a request to it
//! fails. Only a request that cannot be resent follows a probe, so that it is not spent on a node that is
//! down.

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::Error;
use crate::failover::{Fault, Health, Outcome, Policy, try_nodes};
use crate::resend::Resend;

/// The addresses of a client and its clones.
pub(crate) struct Nodes {
    /// At least one base URL, each without a trailing slash.
    pub urls: Vec<String>,
    current: AtomicUsize,
}

/// A request that no node has served.
pub(crate) struct Failure {
    pub error: Error,
    /// False if another attempt could execute the request a second time, with a different effect.
    pub may_resend: bool,
}

impl Failure {
    /// Returns the failure of a request that a node has received, and that must not be executed twice.
    fn not_resent(mut error: Error) -> Self {
        let may_resend = matches!(error, Error::Unavailable { status: Some(429), .. });
        if !may_resend && let Error::Unavailable { message, .. } = &mut error {
            message.push_str("; the request was not resent, because it may have been executed");
        }
        Self { error, may_resend }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self { error, may_resend: true }
    }
}

impl Nodes {
    pub fn new(urls: Vec<String>) -> Self {
        Self { urls, current: AtomicUsize::new(0) }
    }

    /// Calls `request` with one URL at a time, and at most once with each. `probe` requests `/ready`.
    pub fn send<T>(
        &self,
        resend: impl FnOnce() -> Resend,
        probe: impl Fn(&str) -> Result<(), Error>,
        request: impl Fn(&str) -> Result<T, Error>,
    ) -> Result<T, Failure> {
        if let [url] = &self.urls[..] {
            return Ok(request(url)?);
        }
        let (resend, first) = (resend(), self.current.load(Ordering::Relaxed));
        let (attempt, order) =
            (Attempt { nodes: self, first, probe }, (first..self.urls.len()).chain(0..first));
        match try_nodes(&attempt, order, resend, |index| request(&self.urls[index])) {
            Outcome::Finished(_, result) if resend == Resend::IfUnsent => result.map_err(Failure::not_resent),
            Outcome::Finished(index, result) => {
                attempt.stay_with(index);
                Ok(result?)
            }
            Outcome::InDoubt(index, error) => {
                self.current.store((index + 1) % self.urls.len(), Ordering::Relaxed);
                Err(Failure::not_resent(error))
            }
            Outcome::Exhausted(failures) => {
                // Prefer a node that has responded, and then a retryable error.
                let errors = failures.into_iter().map(|(_, error)| error);
                let best = errors.min_by_key(|error| (is_unreachable(error), !error.is_retryable()));
                Err(best.expect("BUG: a client has no address").into())
            }
        }
    }
}

/// One pass over the nodes, which starts at `first`.
struct Attempt<'a, Probe> {
    nodes: &'a Nodes,
    first: usize,
    probe: Probe,
}

impl<Probe> Attempt<'_, Probe> {
    fn stay_with(&self, index: usize) {
        // A slow request must not undo a move that another request has made since.
        let _ = self.nodes.current.compare_exchange(self.first, index, Ordering::Relaxed, Ordering::Relaxed);
    }
}

impl<Probe: Fn(&str) -> Result<(), Error>> Policy for Attempt<'_, Probe> {
    type Error = Error;

    fn fault(error: &Error) -> Fault {
        if is_node_failure(error) { Fault::Unavailable } else { Fault::Request }
    }

    fn admit(&self, index: usize, resend: Resend, expected: Health) -> Result<Option<Health>, Error> {
        if resend != Resend::IfUnsent || expected != Health::Ready {
            return Ok(None);
        }
        match (self.probe)(&self.nodes.urls[index]) {
            Err(error) if is_unreachable(&error) => Err(error),
            Err(error) if is_node_failure(&error) => Ok(Some(Health::NotReady)),
            _ => {
                self.stay_with(index);
                Ok(None)
            }
        }
    }
}

/// Returns whether there was no response. `Invalid` covers a node whose certificate has expired.
fn is_unreachable(error: &Error) -> bool {
    matches!(error, Error::Unavailable { status: None, .. } | Error::Invalid(_))
}

fn is_node_failure(error: &Error) -> bool {
    is_unreachable(error) || matches!(error, Error::Unavailable { status: Some(502..=504), .. })
}
