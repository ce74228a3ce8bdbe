//! The server's time. It decides what has expired and which snapshot is newer, so a tool must not substitute
//! the clock of its own machine, which may be wrong.

use std::time::Instant;

use super::units::format_time;
use crate::Result;

/// Five minutes, the usual tolerance of Kerberos. Synchronized clocks differ by far less.
const SKEW_NS_MAX: u64 = 300 * 1_000_000_000;

/// A reading of the server's wall clock, advanced by the local monotonic clock.
#[derive(Clone, Copy)]
pub(crate) struct ServerClock {
    read_at: Instant,
    time_ns: i64,
}

impl ServerClock {
    /// Returns the clock of a server on this machine.
    pub(crate) fn local() -> Self {
        Self { time_ns: chrono::Utc::now().timestamp_nanos_opt().unwrap_or(0), read_at: Instant::now() }
    }

    /// Returns the clock that `request` reads. The local one only places the reading within the round trip.
    pub(crate) fn remote(request: impl FnOnce() -> Result<i64>) -> Result<Self> {
        let Self { read_at, time_ns } = Self::local();
        let latest = request()?;
        let earliest = latest.saturating_sub(read_at.elapsed().as_nanos() as i64);
        Ok(Self { read_at, time_ns: time_ns.clamp(earliest, latest) })
    }

    /// Returns the current time in Unix nanoseconds.
    pub(crate) fn now_ns(self) -> i64 {
        self.time_ns.saturating_add(self.read_at.elapsed().as_nanos() as i64)
    }
}

/// Returns the time of a new snapshot, and a message if the clocks disagree. Either may be the wrong one, so
/// the earlier is used unless it is before the `previous` snapshot.
pub(crate) fn snapshot_time(server: i64, local: i64, previous: Option<i64>) -> (i64, Option<String>) {
    if server.abs_diff(local) <= SKEW_NS_MAX {
        return (server, None);
    }
    let earlier = server.min(local);
    let time = if previous.is_some_and(|it| earlier < it) { server.max(local) } else { earlier };
    let [server, local, chosen] = [server, local, time].map(format_time);
    let message = format!(
        "the server's clock shows {server}, but this machine's shows {local}; correct the wrong one; the \
         backup is dated {chosen}, and if that is wrong, replace it, or a restore may choose the wrong backup"
    );
    (time, Some(message))
}

#[cfg(test)]
mod tests {
    use super::snapshot_time;

    #[test]
    fn one_wrong_clock_is_reported_and_keeps_snapshots_in_order() {
        let ns = |minutes: i64| minutes * 60_000_000_000;
        for (server, local, previous, expected, is_reported) in [
            (55, 50, Some(40), 55, false),
            (56, 50, None, 50, true),
            (90, 50, Some(40), 50, true),
            (10, 50, Some(40), 50, true),
            (50, 90, Some(40), 50, true),
            (50, 10, Some(40), 50, true),
        ] {
            let (time, message) = snapshot_time(ns(server), ns(local), previous.map(ns));
            assert_eq!((time, message.is_some()), (ns(expected), is_reported), "{server}, {local}");
        }
    }
}
