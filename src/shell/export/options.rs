//! Checks the flags of an export, before the shell connects.

use std::cmp::Ordering;
use std::ops::RangeInclusive;

use chrono::DateTime;
use tidemark_cli::errln;
use tidemark_cli::shell::Flags;

use super::pieces::ALL_TIME;
use crate::error::Result;
use crate::format::Format as OutputFormat;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    LineProtocol,
    CompressedLineProtocol,
    Parquet,
}

#[derive(Debug, PartialEq)]
pub(crate) struct Options {
    pub(super) format: Format,
    /// `None` is standard output.
    pub(super) path: Option<String>,
    pub(super) database: Option<String>,
    pub(super) measurement: Option<String>,
    pub(super) time: RangeInclusive<i64>,
}

impl Options {
    /// Returns `None` if the flags start no export. Prints a warning for each flag that has no effect.
    pub(crate) fn from_flags(flags: &Flags) -> Result<Option<Self>> {
        let options = Self::parse(flags)?;
        for warning in warnings(flags) {
            errln!("warning: {warning}");
        }
        Ok(options)
    }

    fn parse(flags: &Flags) -> Result<Option<Self>> {
        let given = |value: &String| Some(value.clone()).filter(|value| !value.is_empty());
        if !flags.measurement.is_empty() && (!flags.execute.is_empty() || !(flags.import || flags.export)) {
            return Err("-measurement applies only to -import and -export, without -execute".into());
        }
        if !starts_export(flags) {
            let flag = match (is_parquet(flags), given(&flags.start), given(&flags.end)) {
                (true, ..) => "-format parquet",
                (_, Some(_), _) => "-start",
                (.., Some(_)) => "-end",
                _ => return Ok(None),
            };
            return Err(format!("{flag} applies only to -export, without -execute or -import").into());
        }
        let path = given(&flags.path).filter(|path| path != "-");
        let format = match (is_parquet(flags), flags.compressed) {
            (true, _) if path.is_none() => return Err("-format parquet needs -path with a directory".into()),
            (true, _) => Format::Parquet,
            (false, true) => Format::CompressedLineProtocol,
            (false, false) => Format::LineProtocol,
        };
        let (mut first, mut last) = ALL_TIME.into_inner();
        if let Some(start) = given(&flags.start).filter(|it| !is_beyond(it, Ordering::Less)) {
            first = first.max(parse_time("start", &start)?);
        }
        if let Some(end) = given(&flags.end).filter(|it| !is_beyond(it, Ordering::Greater)) {
            last = parse_time("end", &end)?.saturating_sub(1);
        }
        if first > last {
            return Err("-start must be before -end".into());
        }
        let (database, measurement) = (given(&flags.database), given(&flags.measurement));
        Ok(Some(Self { format, path, database, measurement, time: first..=last }))
    }

    pub(crate) fn is_parquet(&self) -> bool {
        self.format == Format::Parquet
    }

    pub(super) fn has_filter(&self) -> bool {
        self.measurement.is_some() || self.time != ALL_TIME
    }
}

/// Returns whether `text` is a time before (`Less`) or after (`Greater`) all that a point can have.
fn is_beyond(text: &str, side: Ordering) -> bool {
    DateTime::parse_from_rfc3339(text)
        .is_ok_and(|time| time.timestamp_nanos_opt().is_none() && time.timestamp().cmp(&0) == side)
}

fn starts_export(flags: &Flags) -> bool {
    flags.export && flags.execute.is_empty() && !flags.import
}

fn is_parquet(flags: &Flags) -> bool {
    flags.format.eq_ignore_ascii_case("parquet")
}

/// Describes the flags that have no effect. They are not errors, because scripts may already pass them.
fn warnings(flags: &Flags) -> Vec<&'static str> {
    if !starts_export(flags) {
        return Vec::from_iter(
            flags.export.then_some("-execute and -import skip -export; run it separately"),
        );
    }
    let is_one_of = |value: &str, names: &[&str]| names.contains(&value.to_lowercase().as_str());
    let ignored = [
        (
            OutputFormat::from_name(&flags.format.to_lowercase()).is_some_and(|it| it != OutputFormat::Line),
            "-export ignores this -format and writes line protocol; use -format parquet, or -execute a query",
        ),
        (
            !is_one_of(&flags.precision, &["", "ns"]),
            "-export ignores -precision and writes nanoseconds; import the file with -precision ns",
        ),
        (flags.node != 0, "-export ignores -node and reads from all nodes; remove the flag"),
        (
            flags.path.ends_with(".gz") && !flags.compressed && !is_parquet(flags),
            "the export is plain text, although its name ends in .gz; add -compressed",
        ),
        (
            flags.path.ends_with(".parquet") && flags.format.is_empty(),
            "the export is line protocol, although its name ends in .parquet; add -format parquet",
        ),
        (
            flags.compressed && is_parquet(flags),
            "-format parquet ignores -compressed and always uses Snappy; remove the flag",
        ),
        (flags.pretty, "-export ignores -pretty; remove the flag"),
        (
            flags.pps != 0 || flags.resume || flags.raw || !flags.rejects.is_empty(),
            "-export ignores -pps, -resume, -rejects and -raw, which apply to -import; remove them",
        ),
    ];
    ignored.into_iter().filter_map(|(is_ignored, warning)| is_ignored.then_some(warning)).collect()
}

/// Parses the RFC 3339 value of the flag `name` to Unix nanoseconds.
pub fn parse_time(name: &str, text: &str) -> Result<i64> {
    let invalid = |expected| format!("invalid time for -{name} (expected {expected}): {text}");
    let time =
        DateTime::parse_from_rfc3339(text).map_err(|_| invalid("RFC 3339, as in 2026-01-31T12:00:00Z"))?;
    Ok(time.timestamp_nanos_opt().ok_or_else(|| invalid("a time from 1677-09-22 to 2262-04-11"))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags(line: &str) -> Flags {
        tidemark_cli::shell::parse(&Vec::from_iter(line.split(' ').map(str::to_owned))).unwrap()
    }

    #[test]
    fn start_is_inclusive_and_end_is_exclusive() {
        let line = "-export -start 1970-01-01T01:00:00.000000001+01:00 -end 1970-01-01T00:00:00.000000003Z";
        assert_eq!(Options::parse(&flags(line)).unwrap().unwrap().time, 1..=2);
    }

    #[test]
    fn flags_that_cannot_be_honored_are_errors() {
        let check = |line, expected| {
            let text = Options::parse(&flags(line)).unwrap_err().to_string();
            assert!(text.starts_with(expected), "{line}: {text}");
        };
        check("-format parquet", "-format parquet applies only to -export");
        check("-export -format parquet -path p -execute x", "-format parquet applies only to -export");
        check("-export -import -start x", "-start applies only");
        check("-end x", "-end applies only");
        check("-measurement m", "-measurement applies only");
        check("-export -measurement m -execute x", "-measurement applies only");
        check("-export -format Parquet", "-format parquet needs -path");
        check("-export -format parquet -path -", "-format parquet needs -path");
        check("-export -start yesterday", "invalid time for -start");
        check("-export -start 2026-01-01T00:00:00Z -end 2026-01-01T00:00:00Z", "-start must be before");
    }

    #[test]
    fn ignored_flags_get_a_warning() {
        let check = |line, expected: Option<&str>| match (&warnings(&flags(line))[..], expected) {
            ([], None) => {}
            ([warning], Some(expected)) if warning.contains(expected) => {}
            (warnings, _) => panic!("{line}: {warnings:?}"),
        };
        check("-export -format line -precision ns -compressed -path x.gz", None);
        check("-format csv -precision s", None);
        check("-export -format csv", Some("-format"));
        check("-export -precision s", Some("-precision"));
        check("-export -node 2", Some("-node"));
        check("-export -path x.gz", Some("add -compressed"));
        check("-export -format parquet -compressed", Some("Snappy"));
        check("-export -path x.parquet", Some("add -format parquet"));
        check("-export -format parqet", None);
        check("-export -resume", Some("-resume"));
        check("-export -execute x", Some("skip -export"));
    }

    #[test]
    fn bounds_beyond_all_times_are_open() {
        let parse = |line| Options::parse(&flags(line));
        let options = parse("-export -start 0001-01-01T00:00:00Z -end 9999-01-01T00:00:00Z");
        assert_eq!(options.unwrap().unwrap().time, ALL_TIME);
        assert!(parse("-export -start 9999-01-01T00:00:00Z").unwrap_err().message().contains("2262"));
    }
}
