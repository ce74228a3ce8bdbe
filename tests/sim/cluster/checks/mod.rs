//! One checker per guarantee. Where the evidence leaves any doubt, a checker decides for the server.

pub mod g1;
pub mod g2;
pub mod g3;
pub mod g4;
pub mod g5;
pub mod g6;
pub mod g7;
pub mod g8;
pub mod health;
pub mod placement;
pub mod survivor;

use std::fmt;

use tidemark_influxql::display::rfc3339;
use tidemark_meta::ShardInfo;

use super::history::{Values, Written};

/// The description of a violation, if there is one.
pub type Verdict = Result<(), String>;

/// The result of [`History::durable`](super::history::History::durable).
type DurablePoints<'a> = [(Written<'a>, &'a ShardInfo)];

/// The time that G3 and G7 allow for news to spread.
const GRACE_NS: u64 = 5_000_000_000;

/// The response to a query for all data.
pub struct Response {
    pub node: usize,
    pub process: u64,
    pub start_ns: u64,
    pub end_ns: u64,
    pub values: Values,
    pub warnings: Vec<String>,
    pub error: Option<String>,
}

impl Response {
    /// Returns whether the response claims to be complete at a timestamp, which must be a whole second.
    fn vouches_for(&self, time: i64) -> bool {
        self.error.is_none() && !self.warnings.iter().any(|warning| warning_covers(warning, time))
    }

    fn is_clean(&self) -> bool {
        self.error.is_none() && self.warnings.is_empty()
    }
}

impl fmt::Display for Response {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "the query on node {} at {} ms", self.node + 1, self.start_ns / 1_000_000)?;
        self.warnings.iter().chain(&self.error).try_for_each(|text| write!(formatter, " [{text}]"))
    }
}

/// Returns whether a warning's range, "from START to END" without END, contains `time`. A warning without a
/// range covers all time.
fn warning_covers(warning: &str, time: i64) -> bool {
    let words: Vec<&str> = warning.split([' ', '(', ')', ',', ';']).collect();
    let is_range = |words: &&[&str]| words[0] == "from" && words[1].ends_with('Z') && words[2] == "to";
    let mut ranges = words.windows(4).filter(is_range).peekable();
    // RFC 3339 timestamps in UTC sort like their text.
    let time = rfc3339(time);
    ranges.peek().is_none() || ranges.any(|words| (words[1]..words[3]).contains(&time.as_str()))
}

#[test]
fn warning_covers_only_the_range_that_it_names() {
    const SECOND: i64 = 1_000_000_000;
    let warning = "rows may be missing (from 1970-01-01T00:00:10Z to 1970-01-01T00:00:20Z)";
    assert_eq!(
        [9, 10, 19, 20].map(|time| warning_covers(warning, time * SECOND)),
        [false, true, true, false]
    );
    assert!(warning_covers("rows may be missing from this result", 0));
}
