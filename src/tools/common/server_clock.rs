//! The server's time. It decides what has expired and which snapshot is newer, so a tool must not substitute
//! the clock of its own machine, which may be wrong.

use std::time::Instant;

use crate::Result;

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

/// Returns the time that both the server's clock and the local one have reached. Points are left out as
/// expired only by this time, so that one wrong clock cannot cause that.
pub(crate) fn agreed_time(server_now: i64) -> i64 {
    server_now.min(ServerClock::local().now_ns())
}
