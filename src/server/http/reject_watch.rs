//! Tracks the databases that recently rejected lines. While a database is on this list ("watched"), its write
//! bodies are buffered instead of streamed, so that the text of rejected lines can be recorded.

use std::cell::RefCell;
use std::time::Duration;

use hashbrown::HashMap;

/// How long after a rejection a database's bodies are buffered.
const WATCH_DURATION: Duration = Duration::from_secs(3600);

/// Minimum time between renewals of a watch, because each renewal is broadcast to all cores. Every watch
/// lasts this much longer than [`WATCH_DURATION`], so that skipping a renewal never ends it early.
const RENEW_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of watched databases. For further databases, rejected lines are recorded only from short
/// bodies, which are always buffered.
const DATABASES_MAX: usize = 1_000;

/// Databases with recent rejections, and when each watch expires (monotonic ns). All cores watch the same
/// databases, because the next body may arrive on any of them.
#[derive(Default)]
pub(crate) struct RejectWatch(RefCell<HashMap<String, u64>>);

impl RejectWatch {
    pub(crate) fn is_watched(&self, database: &str, now_ns: u64) -> bool {
        self.0.borrow().get(database).is_some_and(|until| now_ns < *until)
    }

    /// Starts or renews a watch. Returns `false` if it was renewed recently or too many databases are
    /// watched.
    pub(crate) fn start_or_renew(&self, database: &str, now_ns: u64) -> bool {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_renews_once_a_minute_and_lasts_an_hour() {
        let (watch, second) = (RejectWatch::default(), 1_000_000_000);
        let renewals = (0..600).filter(|at| watch.start_or_renew("db", at * second)).count();
        assert_eq!(renewals, 10);
        assert!(watch.is_watched("db", (599 + 3_599) * second) && !watch.is_watched("other", 0));
        assert!(!watch.is_watched("db", (599 + 3_661) * second));
    }

    #[test]
    fn existing_watches_survive_the_database_limit() {
        let (watch, hours) = (RejectWatch::default(), 3_600_000_000_000);
        assert!((0..DATABASES_MAX).all(|at| watch.start_or_renew(&at.to_string(), 0)));
        assert!(!watch.start_or_renew("more", 1) && !watch.is_watched("more", 2) && watch.is_watched("0", 2));
        assert!(watch.start_or_renew("0", hours), "an existing watch is renewed");
        assert!(
            watch.start_or_renew("more", 2 * hours) && watch.is_watched("0", 2 * hours),
            "expired watches are evicted"
        );
    }
}
