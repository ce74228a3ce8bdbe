//! Refused lines of requests. They are kept as those of all listeners are ([`crate::write::rejects`]); what HTTP adds is that a long body
//! is read while it comes in, so that nothing is left to look through: once lines for a database were refused, its bodies are read whole.

use std::cell::RefCell;
use std::time::Duration;

use hashbrown::HashMap;

use super::{Head, Http, auth};
use crate::cores::CoreRequest;
use crate::runtime::Priority;
use crate::write::rejects::is_refusal;
use crate::write::{Senders, WriteError, WriteRequest, Written};

/// So long after a refusal a database is watched: the long bodies for it are read whole.
const WATCHED: Duration = Duration::from_secs(3600);

/// A watch lasts so much longer than it must, and is begun anew when that has passed: all cores are told of it, and a flood of refusals
/// must not become one of messages.
const TOLD_EVERY: Duration = Duration::from_secs(60);

/// Databases watched. Of more, refused lines are kept that come in short bodies.
const DATABASES_MAX: usize = 1_000;

/// The databases that had refused lines lately, each with the time (monotonic, ns) until which it is watched. All cores watch the same
/// ones: the next body may come over any of them.
#[derive(Default)]
pub struct Watch(RefCell<HashMap<String, u64>>);

impl Watch {
    fn covers(&self, database: &str, now_ns: u64) -> bool {
        self.0.borrow().get(database).is_some_and(|until| now_ns < *until)
    }

    /// Watches a database from now on. `false`: it is watched for long enough already, or too many are.
    fn begin(&self, database: &str, now_ns: u64) -> bool {
        let mut databases = self.0.borrow_mut();
        let until = now_ns + WATCHED.as_nanos() as u64;
        if databases.get(database).is_some_and(|known| until <= *known) {
            return false;
        }
        if databases.len() >= DATABASES_MAX {
            databases.retain(|_, until| now_ns < *until);
        }
        if databases.len() >= DATABASES_MAX && !databases.contains_key(database) {
            return false;
        }
        databases.insert(database.to_owned(), until + TOLD_EVERY.as_nanos() as u64);
        true
    }
}

impl Http {
    /// Whether the bodies for a database have to be whole, because lines of others were refused.
    pub(super) fn wants_whole_bodies(&self, database: &str) -> bool {
        self.watch.covers(database, self.cores.runtime().monotonic_ns())
    }

    /// Lines for a database were refused, here or on another core; whether that is news.
    pub fn watch_rejects(&self, database: &str) -> bool {
        self.watch.begin(database, self.cores.runtime().monotonic_ns())
    }

    /// Looks at how a write went. `body`: what is left of it.
    pub(super) fn note_rejects(
        &self,
        head: &Head,
        request: &WriteRequest<'_>,
        body: Option<&[u8]>,
        written: &Result<Written, WriteError>,
    ) {
        if is_refusal(written) && self.watch_rejects(request.database) {
            let (cores, database) = (self.cores.clone(), request.database.to_owned());
            self.cores.runtime().spawn(Priority::Control, async move {
                cores.ask_others(|| CoreRequest::WatchRejects(database.clone())).await;
            });
        }
        if let Some(body) = body {
            self.writer.rejects.note_lines(request, written, body, || senders(head));
        }
    }
}

/// Address, and user if one is named.
pub(super) fn senders(head: &Head) -> Senders {
    match head.parameters.get("u") {
        "" => Senders::one(&auth::basic_user(&head.parts.headers).unwrap_or_default(), head.peer),
        user => Senders::one(user, head.peer),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_refusals_is_told_once_a_minute_and_a_watch_lasts_an_hour() {
        let (watch, second) = (Watch::default(), 1_000_000_000);
        let told = (0..600).filter(|at| watch.begin("db", at * second)).count();
        assert_eq!(told, 10);
        assert!(watch.covers("db", (599 + 3_599) * second) && !watch.covers("other", 0));
        assert!(!watch.covers("db", (599 + 3_661) * second));
    }

    #[test]
    fn of_too_many_databases_those_that_are_watched_stay() {
        let (watch, hours) = (Watch::default(), 3_600_000_000_000);
        assert!((0..DATABASES_MAX).all(|at| watch.begin(&at.to_string(), 0)));
        assert!(!watch.begin("more", 1) && !watch.covers("more", 2) && watch.covers("0", 2));
        assert!(watch.begin("0", hours), "a known one goes on");
        assert!(watch.begin("more", 2 * hours) && watch.covers("0", 2 * hours), "what is over makes room");
    }
}
