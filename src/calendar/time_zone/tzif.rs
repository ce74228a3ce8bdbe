//! Parses TZif zone files (RFC 9636), which list UTC offset transitions and a rule for all later years.
//!
//!     header (44 bytes), data with 4-byte times, header, data with 8-byte times, "\n" rule "\n"
//!
//! Version 1 files end after the first data block. They have been obsolete for twenty years and are not
//! supported.

const HEADER_BYTES: usize = 44;

/// A zone's UTC offsets over time, in seconds.
#[derive(Debug, Clone, PartialEq)]
pub struct ZoneRules {
    /// The offset before the first transition.
    initial_offset: i64,
    /// The Unix time and new offset of each transition, in ascending order.
    transitions: Vec<(i64, i32)>,
    /// The rule that applies after the last transition.
    recurring: Option<PosixTz>,
}

impl ZoneRules {
    /// Parses a TZif file. Returns `None` if it is invalid or unsupported.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let (_, rest) = DataBlock::parse(bytes, 4)?;
        let (block, footer) = DataBlock::parse(rest, 8)?;
        let type_offset = |at: u8| {
            Some(i32::from_be_bytes(
                block.local_time_types.get(usize::from(at) * 6..)?.first_chunk().copied()?,
            ))
        };
        let mut transitions = Vec::with_capacity(block.transition_types.len());
        for (time, &at) in block.times.chunks_exact(8).zip(block.transition_types) {
            transitions.push((i64::from_be_bytes(time.try_into().ok()?), type_offset(at)?));
        }
        let rule = std::str::from_utf8(footer).ok()?.trim_matches('\n');
        let recurring = if rule.is_empty() { None } else { Some(PosixTz::parse(rule)?) };
        transitions.shrink_to_fit();
        Some(Self { initial_offset: i64::from(type_offset(0)?), transitions, recurring })
    }

    #[cfg(test)]
    pub(crate) fn from_footer(rule: &str) -> Option<Self> {
        Some(Self { initial_offset: 0, transitions: Vec::new(), recurring: Some(PosixTz::parse(rule)?) })
    }

    pub(crate) fn offset_at(&self, time: i64) -> i64 {
        let past_transitions = self.transitions.partition_point(|(at, _)| *at <= time);
        match (&self.recurring, past_transitions.checked_sub(1)) {
            (Some(recurring), _) if past_transitions == self.transitions.len() => recurring.offset_at(time),
            (_, Some(last)) => i64::from(self.transitions[last].1),
            (_, None) => self.initial_offset,
        }
    }
}

/// One of the two TZif data blocks.
struct DataBlock<'a> {
    /// The Unix time of each transition, big-endian.
    times: &'a [u8],
    /// For each transition, the index of its record in `local_time_types`.
    transition_types: &'a [u8],
    /// Local time type records of six bytes each. Only the leading UTC offset is used.
    local_time_types: &'a [u8],
}

impl<'a> DataBlock<'a> {
    /// Parses the header and block at the start of `bytes`, and returns the remaining bytes too.
    fn parse(bytes: &'a [u8], time_bytes: usize) -> Option<(Self, &'a [u8])> {
        let (header, rest) = bytes.split_at_checked(HEADER_BYTES)?;
        if !header.starts_with(b"TZif") || header[4] < b'2' {
            return None;
        }
        let count =
            |at: usize| header[20 + at * 4..].first_chunk().map(|bytes| u32::from_be_bytes(*bytes) as usize);
        let [ut_count, std_count, leap_count, time_count, type_count, char_count] =
            [count(0)?, count(1)?, count(2)?, count(3)?, count(4)?, count(5)?];
        let (times, rest) = rest.split_at_checked(time_count.checked_mul(time_bytes)?)?;
        let (transition_types, rest) = rest.split_at_checked(time_count)?;
        let (type_records, rest) = rest.split_at_checked(type_count.checked_mul(6)?)?;
        let skipped_bytes =
            leap_count.checked_mul(time_bytes + 4)?.checked_add(char_count)?.checked_add(ut_count)?;
        let (_, rest) = rest.split_at_checked(skipped_bytes.checked_add(std_count)?)?;
        Some((Self { times, transition_types, local_time_types: type_records }, rest))
    }
}

/// The POSIX TZ string in the footer, such as `EST5EDT,M3.2.0,M11.1.0`, or `<+03>-3` without daylight saving
/// time.
#[derive(Debug, Clone, PartialEq)]
struct PosixTz {
    /// The UTC offset of standard time, in seconds east of Greenwich.
    standard: i64,
    dst: Option<DstRule>,
}

#[derive(Debug, Clone, PartialEq)]
struct DstRule {
    /// The UTC offset during daylight saving time, in seconds east of Greenwich.
    offset: i64,
    begin: TransitionRule,
    end: TransitionRule,
}

/// The day and time of an annual transition, in the local time in effect before it.
#[derive(Debug, Clone, PartialEq)]
struct TransitionRule {
    day: Day,
    /// Seconds after local midnight. May be negative or exceed one day.
    second: i64,
}

#[derive(Debug, Clone, PartialEq)]
enum Day {
    /// Month, week (5 means the last) and weekday (0 is Sunday).
    Weekday(i64, i64, i64),
    /// The day of the year from 1 to 365, never counting February 29.
    Julian(i64),
    /// The zero-based day of the year, counting February 29.
    Ordinal(i64),
}

impl PosixTz {
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split(',');
        let names = parts.next()?;
        let (seconds_west, rest) = parse_seconds(skip_abbreviation(names)?)?;
        let standard = -seconds_west;
        if rest.is_empty() {
            return Some(Self { standard, dst: None });
        }
        let offset = match skip_abbreviation(rest)? {
            "" => standard + 3600,
            explicit => -parse_seconds(explicit)?.0,
        };
        let (begin, end) = (TransitionRule::parse(parts.next()?)?, TransitionRule::parse(parts.next()?)?);
        Some(Self { standard, dst: Some(DstRule { offset, begin, end }) })
    }

    fn offset_at(&self, time: i64) -> i64 {
        let Some(dst) = &self.dst else { return self.standard };
        let year = year_from_days((time + self.standard).div_euclid(86_400));
        let begin = dst.begin.time(year) - self.standard;
        let end = dst.end.time(year) - dst.offset;
        let is_dst = match begin < end {
            true => (begin..end).contains(&time),
            // In the southern hemisphere, daylight saving time spans the new year.
            false => !(end..begin).contains(&time),
        };
        if is_dst { dst.offset } else { self.standard }
    }
}

/// Skips a zone abbreviation, which is either letters or any text between `<` and `>`.
fn skip_abbreviation(text: &str) -> Option<&str> {
    match text.strip_prefix('<') {
        Some(rest) => rest.split_once('>').map(|(_, rest)| rest),
        None => Some(text.trim_start_matches(|letter: char| letter.is_ascii_alphabetic())),
    }
}

/// Parses `[+-]hours[:minutes[:seconds]]` into seconds, and returns the remaining text too.
fn parse_seconds(text: &str) -> Option<(i64, &str)> {
    let (sign, text) = match text.strip_prefix('-') {
        Some(rest) => (-1, rest),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    };
    let end = text.find(|letter: char| !letter.is_ascii_digit() && letter != ':').unwrap_or(text.len());
    let (time, rest) = text.split_at(end);
    let mut total = 0;
    for (part, unit) in time.split(':').zip([3600, 60, 1]) {
        total += part.parse::<u16>().ok().map(i64::from)? * unit;
    }
    Some((sign * total, rest))
}

impl TransitionRule {
    fn parse(text: &str) -> Option<Self> {
        let (day, second) = match text.split_once('/') {
            Some((day, time)) => (day, parse_seconds(time)?.0),
            None => (text, 2 * 3600),
        };
        let number = |text: &str| text.parse::<u16>().ok().map(i64::from);
        let day = if let Some(weekday_spec) = day.strip_prefix('M') {
            let mut parts = weekday_spec.split('.').map(number);
            let (month, week, day) = (parts.next()??, parts.next()??, parts.next()??);
            ((1..=12).contains(&month) && (1..=5).contains(&week) && day < 7)
                .then_some(Day::Weekday(month, week, day))?
        } else if let Some(julian_day) = day.strip_prefix('J') {
            Day::Julian(number(julian_day)?)
        } else {
            Day::Ordinal(number(day)?)
        };
        Some(Self { day, second })
    }

    /// Returns the time of the transition in `year`, as local seconds since the epoch. Subtract the UTC
    /// offset that applies before the transition to get a Unix time.
    fn time(&self, year: i64) -> i64 {
        let day = match self.day {
            Day::Ordinal(day) => days_before(year, 1) + day,
            Day::Julian(day) => days_before(year, 1) + day - 1 + i64::from(day >= 60 && is_leap(year)),
            Day::Weekday(month, week, day) => {
                let first = days_before(year, month);
                let next = if month == 12 { days_before(year + 1, 1) } else { days_before(year, month + 1) };
                // 1970-01-01 was a Thursday.
                let days_to_weekday = (day - (first + 4)).rem_euclid(7);
                let candidate = first + days_to_weekday + (week - 1) * 7;
                if candidate < next { candidate } else { candidate - 7 }
            }
        };
        day * 86_400 + self.second
    }
}

fn is_leap(year: i64) -> bool {
    year % 4 == 0 && (year % 100 != 0 || year % 400 == 0)
}

/// Returns the number of days from 1970-01-01 to the first day of the month.
fn days_before(year: i64, month: i64) -> i64 {
    const DAYS_BEFORE_MONTH: [i64; 12] = [0, 31, 59, 90, 120, 151, 181, 212, 243, 273, 304, 334];
    let previous_year = year - 1;
    // 477 is the number of leap years before 1970.
    let leap_days =
        previous_year.div_euclid(4) - previous_year.div_euclid(100) + previous_year.div_euclid(400) - 477;
    (year - 1970) * 365
        + leap_days
        + DAYS_BEFORE_MONTH[month as usize - 1]
        + i64::from(month > 2 && is_leap(year))
}

fn year_from_days(day: i64) -> i64 {
    let mut year = 1970 + day.div_euclid(366).min(day.div_euclid(365));
    while days_before(year + 1, 1) <= day {
        year += 1;
    }
    year
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(rule: &str, time: i64, hours: f64) {
        let rules = ZoneRules::from_footer(rule).unwrap_or_else(|| panic!("{rule}"));
        assert_eq!(rules.offset_at(time) as f64 / 3600.0, hours, "{rule} at {time}");
    }

    #[test]
    fn footer_rule_gives_offsets_for_later_years() {
        const JULY_2030: i64 = 1_909_000_000;
        const JANUARY_2030: i64 = 1_894_000_000;
        check("<-07>7", JULY_2030, -7.0);
        check("<+0545>-5:45", JULY_2030, 5.75);
        check("CET-1CEST,M3.5.0,M10.5.0/3", JULY_2030, 2.0);
        check("CET-1CEST,M3.5.0,M10.5.0/3", JANUARY_2030, 1.0);
        check("AEST-10AEDT,M10.1.0,M4.1.0/3", JULY_2030, 10.0);
        check("AEST-10AEDT,M10.1.0,M4.1.0/3", JANUARY_2030, 11.0);
        check("<-02>2<-01>,M3.5.0/-1,M10.5.0/0", JULY_2030, -1.0);
        check("EST5EDT,J60/0,J300/0", JULY_2030, -4.0);
        check("EST5EDT4,59/0,299", JANUARY_2030, -5.0);
        // The transition is exactly at 2030-03-31 01:00 UTC.
        check("CET-1CEST,M3.5.0,M10.5.0/3", 1_901_149_199, 1.0);
        check("CET-1CEST,M3.5.0,M10.5.0/3", 1_901_149_200, 2.0);
        for rule in ["", "X", "EST5EDT", "EST5EDT,M13.1.0,M1.1.0", "EST5EDT,M3.2.0", "<x"] {
            assert_eq!(PosixTz::parse(rule), None, "{rule}");
        }
    }

    #[test]
    fn invalid_zone_files_are_rejected() {
        let header = |version: u8, counts: [u32; 6]| {
            let mut bytes = [b"TZif".as_slice(), &[version], &[0; 15]].concat();
            counts.iter().for_each(|count| bytes.extend(count.to_be_bytes()));
            bytes
        };
        let empty = [header(b'2', [0, 0, 0, 0, 1, 0]), vec![0; 6]].concat();
        let file = [empty.as_slice(), &empty, b"\n<-07>7\n"].concat();
        assert_eq!(ZoneRules::parse(&file).map(|rules| rules.offset_at(0)), Some(-25_200));
        for end in 0..file.len() - 9 {
            assert_eq!(ZoneRules::parse(&file[..end]), None, "{end}");
        }
        assert_eq!(ZoneRules::parse(&header(b'2', [u32::MAX; 6])), None);
        assert_eq!(ZoneRules::parse(&header(0, [0; 6])), None);
    }
}
