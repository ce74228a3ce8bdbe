//! Reads the text of a time.

use chrono::format::{Fixed, Item, Numeric, Pad, Parsed, StrftimeItems, parse, parse_and_remainder};
use chrono::{DateTime, NaiveDateTime, NaiveTime, Timelike};
use tidemark_line_protocol::Precision;

use crate::error::{Error, Result};
use crate::options::flag;

pub(crate) const SECOND_NS: i128 = 1_000_000_000;
pub(crate) const ISO_DATE: &str = "%Y-%m-%d";
/// Reads the same times as [`ISO_DATE`], but states that they have an offset.
pub(crate) const RFC_3339: &str = "%Y-%m-%d%z";

/// A time as a cell states it, in nanoseconds since 1970-01-01 00:00.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Stamp {
    Utc(i128),
    Local(i128),
    /// The midnight of a local date without a time of day.
    Date(i128),
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum TimeFormat {
    /// A decimal number of these units since 1970.
    Epoch(Precision),
    /// A `strftime` pattern. A time of day may follow if it has none, and an offset may follow that.
    Pattern { text: String, items: Vec<Item<'static>> },
}

impl TimeFormat {
    pub(crate) fn pattern(text: &str) -> Result<Self> {
        // As in Python, `.%f` is a fraction. In chrono, it would read `.5` as 5 nanoseconds.
        let pattern = text.replace(".%f", "%.f");
        let pattern = pattern.trim_end_matches("%z").trim_end_matches("%:z");
        let is_supported = |item: &Item<'_>| {
            !matches!(
                item,
                Item::Fixed(Fixed::TimezoneName) | Item::Numeric(Numeric::Timestamp | Numeric::Nanosecond, _)
            )
        };
        match StrftimeItems::new(pattern).parse_to_owned() {
            Ok(items) if skips_a_unit(&items) => Err(Error::refusal(format!(
                "invalid time format {text:?}: %S needs %M, and %M needs %H or %I; the month is %m"
            ))),
            Ok(items) if pattern.contains('%') && items.iter().all(is_supported) => {
                Ok(Self::Pattern { text: text.to_owned(), items })
            }
            _ => Err(Error::refusal(format!(
                "invalid time format {text:?}: give -time-format with %Y, %y, %m, %b, %d, %H, %I, %p, %M, %S \
                 and .%f, or -precision for a number"
            ))),
        }
    }

    /// Translates a layout of Go's `time` package, such as `2006-01-02`.
    pub(crate) fn go_layout(layout: &str) -> Result<Self> {
        const PARTS: &str = ".999999999=%.f .000000000=%.f .999999=%.f .000000=%.f .999=%.f .000=%.f \
                             Z07:00=%z Z0700=%z -07:00=%z -0700=%z January=%B Jan=%b Monday=%A Mon=%a \
                             MST=%Z 2006=%Y 01=%m 02=%d _2=%d 03=%I 04=%M 05=%S 06=%y 15=%H PM=%p pm=%p \
                             1=%m 2=%d 3=%I";
        let parts = PARTS.split(' ').filter_map(|part| part.split_once('='));
        Self::pattern(&parts.fold(layout.to_owned(), |text, (go, strftime)| text.replace(go, strftime)))
    }

    /// Returns the flag that selects this format.
    pub(crate) fn flag(&self) -> String {
        match self {
            Self::Epoch(unit) => flag("precision", unit.token()),
            Self::Pattern { text, .. } => flag("time-format", text),
        }
    }

    /// Returns whether the format says that times have an offset.
    pub(crate) fn states_offset(&self) -> bool {
        matches!(self, Self::Pattern { text, .. } if ["%z", "%:z", "%#z"].iter().any(|it| text.contains(it)))
    }

    pub(crate) fn read(&self, cell: &str) -> Option<Stamp> {
        match self {
            Self::Epoch(unit) => read_epoch(cell, *unit).map(Stamp::Utc),
            Self::Pattern { text, items } => {
                if (text == ISO_DATE || text == RFC_3339)
                    && let Ok(time) = DateTime::parse_from_rfc3339(cell)
                {
                    return Some(Stamp::Utc(nanoseconds(time.naive_utc())));
                }
                read_pattern(cell, items)
            }
        }
    }
}

/// Returns whether a pattern has seconds without minutes, or minutes without hours.
fn skips_a_unit(items: &[Item<'_>]) -> bool {
    let has = |unit: Numeric| items.iter().any(|item| matches!(item, Item::Numeric(it, _) if *it == unit));
    has(Numeric::Second) && !has(Numeric::Minute)
        || has(Numeric::Minute) && !has(Numeric::Hour) && !has(Numeric::Hour12)
}

/// Reads a decimal number exactly, which a float could not.
fn read_epoch(cell: &str, unit: Precision) -> Option<i128> {
    let (whole, fraction) = cell.split_once(['.', ',']).unwrap_or((cell, ""));
    let unit = i128::from(unit.nanoseconds());
    let time = i128::from(whole.parse::<i64>().ok()?) * unit;
    if fraction.is_empty() {
        return Some(time);
    }
    if fraction.len() > 18 || !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let part = fraction.parse::<i128>().ok()? * unit / 10_i128.pow(fraction.len() as u32);
    Some(if whole.starts_with('-') { time - part } else { time + part })
}

fn read_pattern(cell: &str, items: &[Item<'_>]) -> Option<Stamp> {
    let mut parsed = Parsed::new();
    let rest = parse_and_remainder(&mut parsed, cell, items.iter()).ok()?;
    // `%Y` also accepts two digits, but does not add a century.
    if parsed.year().is_some_and(|year| year < 1000) {
        return None;
    }
    let date = parsed.to_naive_date().ok()?;
    let (clock, rest) = if parsed.hour_mod_12().is_some() {
        if parsed.minute().is_none() {
            parsed.set_minute(0).ok()?;
        }
        (parsed.to_naive_time().ok()?, rest)
    } else if rest.is_empty() {
        return Some(Stamp::Date(nanoseconds(date.and_time(NaiveTime::MIN))));
    } else {
        read_clock(rest.strip_prefix(['T', ' ', ','])?)?
    };
    let local = nanoseconds(date.and_time(clock));
    let offset = match (rest.trim_start(), parsed.offset()) {
        ("", None) => return Some(Stamp::Local(local)),
        ("", Some(offset)) => offset,
        (rest, _) => read_offset(rest)?,
    };
    Some(Stamp::Utc(local - i128::from(offset) * SECOND_NS))
}

/// Reads a time of day with optional seconds, fraction and AM or PM. Returns it and the remaining text.
pub(crate) fn read_clock(text: &str) -> Option<(NaiveTime, &str)> {
    const fn number(unit: Numeric) -> Item<'static> {
        Item::Numeric(unit, Pad::Zero)
    }
    static MINUTES: [Item<'_>; 3] = [number(Numeric::Hour), Item::Literal(":"), number(Numeric::Minute)];
    static SECONDS: [Item<'_>; 2] = [number(Numeric::Second), Item::Fixed(Fixed::Nanosecond)];
    let mut parsed = Parsed::new();
    let mut rest = parse_and_remainder(&mut parsed, text, MINUTES.iter()).ok()?;
    if let Some(seconds) = rest.strip_prefix(':') {
        rest = parse_and_remainder(&mut parsed, seconds, SECONDS.iter()).ok()?;
    }
    let clock = parsed.to_naive_time().ok()?;
    let (start, rest) = match rest.trim_start().split_at_checked(2) {
        Some(("AM" | "am", rest)) => (0, rest),
        Some(("PM" | "pm", rest)) => (12, rest),
        _ => return Some((clock, rest)),
    };
    let hour = Some(clock.hour()).filter(|hour| (1..=12).contains(hour))?;
    Some((clock.with_hour(start + hour % 12)?, rest))
}

/// Reads `Z`, `UTC`, `+01`, `+0100` or `+01:00` as seconds. Abbreviations such as `CST` are ambiguous.
pub(crate) fn read_offset(text: &str) -> Option<i32> {
    if matches!(text, "UTC" | "GMT") {
        return Some(0);
    }
    let mut parsed = Parsed::new();
    parse(&mut parsed, text, StrftimeItems::new("%#z")).ok()?;
    Some(parsed.to_fixed_offset().ok()?.local_minus_utc())
}

fn nanoseconds(time: NaiveDateTime) -> i128 {
    i128::from(time.and_utc().timestamp()) * SECOND_NS + i128::from(time.nanosecond())
}
