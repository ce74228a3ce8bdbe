//! Records rejected lines of HTTP writes in [`crate::write::rejects`].
//!
//! Long bodies are normally parsed as they stream in, which leaves no text to record. After a rejection,
//! bodies for that database are therefore buffered for a while.

use std::cell::RefCell;
use std::time::Duration;

use hashbrown::HashMap;
use tidemark_runtime::Priority;

use super::{Head, Http, auth};
use crate::cores::CoreRequest;
use crate::write::rejects::is_rejection;
use crate::write::{Senders, WriteError, WriteRequest, Written};

/// How long after a rejection a database's bodies are buffered.
const WATCH_DURATION: Duration = Duration::from_secs(3600);

/// Minimum time between renewals of a watch, which lasts this much longer to compensate. Each renewal is
/// broadcast to all cores, so it must be rate-limited.
const RENEW_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum watched databases. For others, rejected lines are recorded only from short bodies.
const DATABASES_MAX: usize = 1_000;

/// Databases with recent rejections, and when each watch expires (monotonic ns). All cores watch the same
/// databases, because the next body may arrive on any of them.
#[derive(Default)]
pub struct RejectWatch(RefCell<HashMap<String, u64>>);

impl RejectWatch {
    fn covers(&self, database: &str, now_ns: u64) -> bool {
        self.0.borrow().get(database).is_some_and(|until| now_ns < *until)
    }

    /// Starts or renews a watch. Returns `false` if it was renewed recently or too many databases are
    /// watched.
    fn begin(&self, database: &str, now_ns: u64) -> bool {
        let mut databases = self.0.borrow_mut();
        let until = now_ns + WATCH_DURATION.as_nanos() as u64;
        if databases.get(database).is_some_and(|expiry| until <= *expiry) {
            return false;
        }
        if databases.len() >= DATABASES_MAX {
            databases.retain(|_, until| now_ns < *until);
        }
        if databases.len() >= DATABASES_MAX && !databases.contains_key(database) {
            return false;
        }
        databases.insert(database.to_owned(), until + RENEW_INTERVAL.as_nanos() as u64);
        true
    }
}

impl Http {
    /// Returns whether bodies for `database` must be buffered because of recent rejections.
    pub(crate) fn should_buffer_bodies(&self, database: &str) -> bool {
        self.reject_watch.covers(database, self.cores.runtime().monotonic_ns())
    }

    /// Watches `database` after a rejection on any core. Returns whether the watch was started or renewed.
    pub fn watch_rejects(&self, database: &str) -> bool {
        self.reject_watch.begin(database, self.cores.runtime().monotonic_ns())
    }

    /// Records the rejected lines of a write, if any. `body` is `None` if it was streamed.
    pub(crate) fn record_rejects(
        &self,
        head: &Head,
        request: &WriteRequest<'_>,
        body: Option<&[u8]>,
        written: &Result<Written, WriteError>,
    ) {
        if is_rejection(written) && self.watch_rejects(request.database) {
            let (cores, database) = (self.cores.clone(), request.database.to_owned());
            self.cores.runtime().spawn(Priority::Control, async move {
                cores.broadcast(|| CoreRequest::WatchRejects(database.clone())).await;
            });
        }
        if let Some(body) = body {
            self.writer.rejects.record_lines(request, written, body, || senders(head));
        }
    }
}

/// Returns the client's address and its username, if given.
pub(crate) fn senders(head: &Head) -> Senders {
    match head.parameters.get("u") {
        "" => Senders::single(&auth::basic_user(&head.parts.headers).unwrap_or_default(), head.peer),
        user => Senders::single(user, head.peer),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_renews_once_a_minute_and_lasts_an_hour() {
        let (watch, second) = (RejectWatch::default(), 1_000_000_000);
        let renewals = (0..600).filter(|at| watch.begin("db", at * second)).count();
        assert_eq!(renewals, 10);
        assert!(watch.covers("db", (599 + 3_599) * second) && !watch.covers("other", 0));
        assert!(!watch.covers("db", (599 + 3_661) * second));
    }

    #[test]
    fn existing_watches_survive_the_database_limit() {
        let (watch, hours) = (RejectWatch::default(), 3_600_000_000_000);
        assert!((0..DATABASES_MAX).all(|at| watch.begin(&at.to_string(), 0)));
        assert!(!watch.begin("more", 1) && !watch.covers("more", 2) && watch.covers("0", 2));
        assert!(watch.begin("0", hours), "an existing watch is renewed");
        assert!(
            watch.begin("more", 2 * hours) && watch.covers("0", 2 * hours),
            "expired watches are evicted"
        );
    }
}
