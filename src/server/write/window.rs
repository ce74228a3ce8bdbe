//! The timestamps that a retention policy accepts, given its duration, `FUTURE LIMIT` and `PAST LIMIT`.

use std::fmt;

use tidemark_influxql::display::rfc3339;
use tidemark_influxql::duration::format_duration_go;
use tidemark_meta::{RetentionPolicyInfo, WriteLimits};

use crate::cores::Now;

/// The timestamps that one write request may have.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct WriteWindow {
    /// Both bounds are inclusive.
    earliest: i64,
    latest: i64,
    retention_cutoff: i64,
    duration: i64,
    pub limits: WriteLimits,
}

impl WriteWindow {
    pub(super) fn new(policy: &RetentionPolicyInfo, now: Now) -> Self {
        let (limits, retention_cutoff) =
            (policy.write_limits, policy.retention_cutoff(now.possible.earliest));
        let (earliest, latest) = (now.write_cutoff(policy), limits.latest(now.possible.latest));
        Self { earliest, latest, retention_cutoff, duration: policy.duration, limits }
    }

    #[inline]
    pub(super) fn contains(&self, timestamp: i64) -> bool {
        self.earliest <= timestamp && timestamp <= self.latest
    }

    /// Returns why a timestamp outside the window is rejected.
    pub(super) fn reason(&self, timestamp: i64) -> &'static str {
        match timestamp < self.retention_cutoff {
            true => "points beyond retention policy",
            false => "points outside write window",
        }
    }
}

/// The points of a request that are outside a window with limits. Displays as InfluxDB 1.12's message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Violations {
    window: WriteWindow,
    beyond_retention: u64,
    beyond_limits: u64,
    /// A timestamp and a series key.
    oldest: (i64, Vec<u8>),
    newest: (i64, Vec<u8>),
}

impl Violations {
    pub(super) fn new(window: WriteWindow) -> Self {
        let (oldest, newest) = ((i64::MAX, Vec::new()), (i64::MIN, Vec::new()));
        Self { window, beyond_retention: 0, beyond_limits: 0, oldest, newest }
    }

    pub(super) fn record(&mut self, timestamp: i64, key: &[u8]) {
        match timestamp < self.window.retention_cutoff {
            true => self.beyond_retention += 1,
            false => self.beyond_limits += 1,
        }
        if timestamp < self.oldest.0 {
            self.oldest = (timestamp, key.to_vec());
        }
        if timestamp > self.newest.0 {
            self.newest = (timestamp, key.to_vec());
        }
    }

    fn describe(&self, (timestamp, key): &(i64, Vec<u8>)) -> String {
        let WriteWindow { earliest, latest, retention_cutoff, .. } = self.window;
        let (name, bound) = match *timestamp {
            time if time < retention_cutoff => ("Retention Policy Lower Bound", retention_cutoff),
            time if time < earliest => ("Write Window Lower Bound", earliest),
            _ => ("Write Window Upper Bound", latest),
        };
        let (key, time, bound) = (String::from_utf8_lossy(key), rfc3339(*timestamp), rfc3339(bound));
        format!("point {key} at {time} dropped because it violates a {name} at {bound}")
    }
}

impl fmt::Display for Violations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let WriteLimits { past, future } = self.window.limits;
        let limits = [("-", past), ("", future)].into_iter().filter(|(_, limit)| *limit > 0);
        let limits = limits.map(|(sign, limit)| format!("{sign}{}", format_duration_go(limit)));
        write!(
            f,
            "dropped {} points outside retention policy of duration {} and {} points outside write window \
             ({}) - oldest {}, newest {}",
            self.beyond_retention,
            format_duration_go(self.window.duration),
            self.beyond_limits,
            Vec::from_iter(limits).join(" to "),
            self.describe(&self.oldest),
            self.describe(&self.newest)
        )
    }
}
