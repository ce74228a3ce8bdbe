//! The options for parsing a body, and the precision of its timestamps.

use tidemark_model::{TIME_MAX, TIME_MIN};

/// The unit of timestamps in a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Precision {
    #[default]
    Nanosecond,
    Microsecond,
    Millisecond,
    Second,
    Minute,
    Hour,
    /// Seconds, milliseconds, microseconds or nanoseconds, depending on the magnitude of each timestamp.
    Auto,
}

impl Precision {
    /// Parses the `precision` parameter of a write. An empty string means nanoseconds.
    pub fn from_token(token: &str) -> Option<Self> {
        Some(match token {
            "" | "n" | "ns" => Self::Nanosecond,
            "u" | "us" | "µ" => Self::Microsecond,
            "ms" => Self::Millisecond,
            "s" => Self::Second,
            "m" => Self::Minute,
            "h" => Self::Hour,
            "auto" => Self::Auto,
            _ => return None,
        })
    }

    /// Returns the token that [`from_token`](Self::from_token) parses to this precision.
    pub fn token(self) -> &'static str {
        match self {
            Self::Nanosecond => "ns",
            Self::Microsecond => "u",
            Self::Millisecond => "ms",
            Self::Second => "s",
            Self::Minute => "m",
            Self::Hour => "h",
            Self::Auto => "auto",
        }
    }

    /// Returns the length of one unit in nanoseconds.
    #[inline]
    pub fn nanoseconds(self) -> i64 {
        match self {
            Self::Nanosecond | Self::Auto => 1,
            Self::Microsecond => 1_000,
            Self::Millisecond => 1_000_000,
            Self::Second => 1_000_000_000,
            Self::Minute => 60_000_000_000,
            Self::Hour => 3_600_000_000_000,
        }
    }

    /// Converts `units` to a nanosecond timestamp. Returns `None` if it is out of range.
    #[inline]
    pub fn timestamp(self, units: i64) -> Option<i64> {
        let unit = if self == Self::Auto { Self::guess(units) } else { self };
        let timestamp = units.checked_mul(unit.nanoseconds())?;
        (TIME_MIN..=TIME_MAX).contains(&timestamp).then_some(timestamp)
    }

    /// Returns the largest unit that puts a timestamp before June 2128, as InfluxDB 3 does.
    #[cold]
    fn guess(units: i64) -> Self {
        match units.unsigned_abs() / 5_000_000_000 {
            0 => Self::Second,
            1..1_000 => Self::Millisecond,
            1_000..1_000_000 => Self::Microsecond,
            _ => Self::Nanosecond,
        }
    }

    /// Rounds `now`, in nanoseconds, down to a whole unit. The result is the timestamp for points without
    /// one.
    pub(crate) fn truncate(self, now: i64) -> i64 {
        now - now.rem_euclid(self.nanoseconds())
    }
}

/// Options for parsing a body.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    pub precision: Precision,
    /// The receive time in nanoseconds, used for points without a timestamp.
    pub now: i64,
    /// Accept unsigned integers such as `1u`. InfluxDB's release builds reject them as invalid numbers.
    pub unsigned: bool,
    /// Drop points whose key is not printable text (`validate-keys`).
    pub validate_keys: bool,
}
