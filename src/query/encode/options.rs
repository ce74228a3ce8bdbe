//! The request parameters that determine how a response is encoded.

use tidemark_calendar::time_zone::Zone;

/// The format of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    Json { pretty: bool },
    Csv,
    MessagePack,
}

impl Default for Format {
    fn default() -> Self {
        Self::Json { pretty: false }
    }
}

impl Format {
    /// Returns the first supported format in an `Accept` header, or JSON if there is none.
    pub fn from_accept(accept: &str) -> Self {
        for item in accept.split(',') {
            match item.split(';').next().unwrap_or_default().trim() {
                "application/json" | "*/*" | "application/*" => return Self::Json { pretty: false },
                "application/csv" | "text/csv" | "text/*" => return Self::Csv,
                "application/x-msgpack" => return Self::MessagePack,
                _ => {}
            }
        }
        Self::Json { pretty: false }
    }

    pub fn content_type(self) -> &'static str {
        match self {
            Self::Json { .. } => "application/json",
            Self::Csv => "text/csv",
            Self::MessagePack => "application/x-msgpack",
        }
    }
}

/// The `epoch` request parameter: the unit of integer timestamps. Without it, each format uses its default,
/// which is RFC 3339 strings in JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Epoch {
    /// The unit in nanoseconds.
    pub unit_ns: i64,
}

impl Epoch {
    /// Parses the `epoch` parameter. An unknown value means nanoseconds, and an empty one returns `None`.
    pub fn from_parameter(epoch: &str) -> Option<Self> {
        let unit = match epoch {
            "" => return None,
            "u" | "us" | "µ" | "µs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            _ => 1,
        };
        Some(Self { unit_ns: unit })
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct Options {
    pub format: Format,
    pub epoch: Option<Epoch>,
    /// Writes times as RFC 3339 strings in every format. `epoch` must then be `None`.
    pub has_string_times: bool,
    /// Makes MessagePack tell small integers from small unsigned integers.
    pub is_typed: bool,
    /// Rows per chunk, or `None` if the response is not chunked.
    pub chunk_size: Option<usize>,
    /// Maximum rows in an unchunked response, or 0 for no limit.
    pub row_max: usize,
    /// Adapts CSV output for spreadsheet applications. See [`super::csv`].
    pub is_for_spreadsheet: bool,
    /// The zone of a spreadsheet's dates, for statements without `tz()`. `None` is UTC.
    pub spreadsheet_zone: Option<Zone>,
}
