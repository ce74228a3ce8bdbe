//! Chooses the node for each request. A client stays with a node until a request to it fails.
//!
//! A request that cannot be resent follows a probe, so that it is not spent on a node that is down. Nodes
//! that are not ready are tried last, because a statement such as `DROP DATABASE` may be the remedy.

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::Error;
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
        let index = match resend() {
            Resend::Always => return Ok(self.try_each(request).1?),
            Resend::Never => return Ok(request(&self.urls[self.current.load(Ordering::Relaxed)])?),
            Resend::IfUnsent => match self.try_each(probe) {
                (_, Err(error)) if is_unreachable(&error) => return Err(error.into()),
                (index, _) => index,
            },
        };
        request(&self.urls[index]).map_err(|mut error| {
            if is_node_failure(&error) {
                self.current.store((index + 1) % self.urls.len(), Ordering::Relaxed);
            }
            let may_resend = matches!(error, Error::Unavailable { status: Some(429), .. });
            if !may_resend && let Error::Unavailable { message, .. } = &mut error {
                message.push_str("; the request was not resent, because it may have been executed");
            }
            Failure { error, may_resend }
        })
    }

    /// Returns the first node that serves `request`, and its result. If all fail, prefers a node that has
    /// responded, and then a retryable error.
    fn try_each<T>(&self, request: impl Fn(&str) -> Result<T, Error>) -> (usize, Result<T, Error>) {
        let (first, mut failures) = (self.current.load(Ordering::Relaxed), Vec::new());
        for index in (first..self.urls.len()).chain(0..first) {
            match request(&self.urls[index]) {
                Err(error) if is_node_failure(&error) => failures.push((index, error)),
                result => {
                    // A slow request must not undo a move that another request has made since.
                    let _ = self.current.compare_exchange(first, index, Ordering::Relaxed, Ordering::Relaxed);
                    return (index, result);
                }
            }
        }
        let best =
            failures.into_iter().min_by_key(|(_, error)| (is_unreachable(error), !error.is_retryable()));
        let (index, error) = best.expect("BUG: a client has no address");
        (index, Err(error))
    }
}

/// Returns whether there was no response. `Invalid` covers a node whose certificate has expired.
fn is_unreachable(error: &Error) -> bool {
    matches!(error, Error::Unavailable { status: None, .. } | Error::Invalid(_))
}

fn is_node_failure(error: &Error) -> bool {
    is_unreachable(error) || matches!(error, Error::Unavailable { status: Some(502..=504), .. })
}
