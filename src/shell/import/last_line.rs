//! Decides whether a last line without a line break is complete. One that is cut off in its timestamp, or in
//! its last value, is still a valid point.

use tidemark_csv::plausible_times;
use tidemark_line_protocol::Precision;

use super::times::{self, TimeSpan, YEAR_NS};

pub(crate) const EXPORT_ENDING: &str = "it has no line break, with which an export always ends";

#[derive(Debug)]
pub(crate) enum LastLine {
    Complete,
    /// The line is written, because a complete file can end like this.
    Doubtful(&'static str),
    CutOff(&'static str),
}

/// Returns whether a line before the points shows that a program has exported the file. `influx_inspect`
/// says so. `-export` defines each policy with durations in the form `168h0m0s`.
pub(crate) fn marks_export(line: &[u8]) -> bool {
    let line = String::from_utf8_lossy(line);
    let is_policy =
        ["CREATE RETENTION POLICY ", "ALTER RETENTION POLICY "].iter().any(|it| line.starts_with(it));
    let duration = line.rsplit_once(" SHARD DURATION ").and_then(|(_, rest)| rest.split_whitespace().next());
    line.starts_with("# INFLUXDB EXPORT: ")
        || is_policy && duration.is_some_and(|it| it.contains('h') && it.contains('m') && it.ends_with('s'))
}

/// Judges a point without a line break. `others` are the times of the points before it.
pub(crate) fn judge(
    line: &[u8],
    precision: Precision,
    others: Option<TimeSpan>,
    is_export: bool,
) -> LastLine {
    let time = times::of_line(line, precision);
    // Without its last digit, a time is ten times as close to 1970. None starts with 0, except 0 itself.
    let is_whole = time.is_some_and(|time| {
        line.last().is_some_and(u8::is_ascii_whitespace)
            || time == 0
            || !(-10 * YEAR_NS..10 * YEAR_NS).contains(&time)
    });
    let recent = plausible_times().start;
    let has_shrunk =
        |span: TimeSpan, time: i64| if time > 0 { span.first >= recent } else { span.last <= -recent };
    match (others, time) {
        (Some(span), Some(time)) if !is_whole && has_shrunk(span, time) => {
            LastLine::CutOff("it has no line break, and its timestamp has fewer digits than all others")
        }
        (_, None) if is_export => LastLine::CutOff(EXPORT_ENDING),
        _ if is_export => LastLine::Doubtful(EXPORT_ENDING),
        _ if is_whole => LastLine::Complete,
        (Some(span), _) if span.last >= recent && time.is_none_or(|time| time > 0) => {
            LastLine::Doubtful("it has no line break, and no timestamp like the others")
        }
        _ => LastLine::Complete,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::export::policy_statement;

    const RECENT: i64 = 1_700_000_000_000_000_000;

    #[track_caller]
    fn check(line: &str, others: &[i64], is_export: bool, expected: &str) {
        let others = others.iter().copied().fold(None, TimeSpan::with);
        let verdict = format!("{:?}", judge(line.as_bytes(), Precision::Nanosecond, others, is_export));
        assert!(verdict.starts_with(expected), "{line:?} is {verdict}");
    }

    #[test]
    fn no_part_of_an_exports_last_line_is_written() {
        let line = format!("m v=125 {RECENT}");
        for length in 1..line.len() {
            check(&line[..length], &[RECENT], true, "CutOff");
        }
        check(&line, &[RECENT], true, "Doubtful");
    }

    #[test]
    fn export_can_end_near_1970() {
        for others in [&[][..], &[1], &[RECENT, 1]] {
            check("m v=1 2", others, true, "Doubtful");
        }
    }

    #[test]
    fn timestamp_that_has_not_lost_digits_is_written() {
        check("m v=1 0", &[RECENT], false, "Complete");
        for line in ["m v=1 0", "m v=1 800000000000000000", "m v=1 -800000000000000000"] {
            check(line, &[], true, "Doubtful");
        }
    }

    #[test]
    fn timestamp_that_has_lost_digits_is_not_written() {
        for digits in 1..19 {
            check(&format!("m v=1 {}", &RECENT.to_string()[..digits]), &[RECENT], false, "CutOff");
        }
        check("m v=1 -1700", &[-RECENT], false, "CutOff");
        let others = TimeSpan::with(None, RECENT);
        assert!(matches!(judge(b"m v=1 170000000", Precision::Second, others, false), LastLine::CutOff(_)));
    }

    #[test]
    fn complete_file_needs_no_line_break() {
        check(&format!("m v=1 {RECENT}"), &[RECENT], false, "Complete");
        check("m v=1 800000000000000000", &[RECENT], false, "Complete");
        check("m v=1 -300000000000000000", &[RECENT], false, "Complete");
        check("m v=1 17\r", &[RECENT], false, "Complete");
        check("m v=1 2", &[10], false, "Complete");
        check("m v=1 2", &[], false, "Complete");
        check("m v=1 2", &[1, RECENT], false, "Doubtful");
        check("m v=1", &[RECENT], false, "Doubtful");
    }

    #[test]
    fn exports_are_distinguished_from_handwritten_files() {
        assert!(marks_export(b"# INFLUXDB EXPORT: 1677-09-21T00:12:43Z - 2262-04-11T23:47:16Z\n"));
        assert!(marks_export(policy_statement("d", "autogen", "0s", "1", "168h0m0s", true).as_bytes()));
        for line in
            ["# DDL\n", "CREATE RETENTION POLICY p ON d DURATION 1w REPLICATION 1 SHARD DURATION 1h\n"]
        {
            assert!(!marks_export(line.as_bytes()), "{line}");
        }
    }
}
