//! Sizes and durations.

use serde::de::{self, Deserialize, Deserializer, Visitor};

use super::ConfigError;

/// A size in bytes, written as a number with an optional suffix k, m or g (powers of 1024).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Size(pub u64);

/// A duration in nanoseconds, written as `1h30m`, `10s` or `500ms`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Duration(pub u64);

impl Duration {
    pub fn std(self) -> std::time::Duration {
        std::time::Duration::from_nanos(self.0)
    }

    pub fn is_zero(self) -> bool {
        self.0 == 0
    }
}

pub(crate) fn parse_size(text: &str) -> Result<u64, ConfigError> {
    let text = text.trim();
    let digits = text.trim_end_matches(|c: char| !c.is_ascii_digit());
    let factor: u64 = match text[digits.len()..].to_ascii_lowercase().as_str() {
        "" => 1,
        "k" => 1 << 10,
        "m" => 1 << 20,
        "g" => 1 << 30,
        suffix => return Err(ConfigError(format!("unknown size suffix: {suffix} (expected k, m, or g)"))),
    };
    let number: u64 = digits.parse().map_err(|_| ConfigError(format!("invalid size: {text}")))?;
    number.checked_mul(factor).ok_or_else(|| ConfigError(format!("size {text} is too large")))
}

fn missing_unit_error(number: &str) -> String {
    format!("a duration needs a unit, did you mean \"{number}s\"?")
}

pub(crate) fn parse_duration(text: &str) -> Result<u64, ConfigError> {
    let invalid_duration =
        || ConfigError(format!("invalid duration {text:?}, expected one like \"1h30m\" or \"10s\""));
    if text.is_empty() || text == "0" {
        return Ok(0);
    }
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(ConfigError(missing_unit_error(text)));
    }
    let mut rest = text.strip_prefix('+').filter(|rest| !rest.is_empty()).unwrap_or(text);
    let mut total = 0f64;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.').ok_or_else(invalid_duration)?;
        let number: f64 = rest[..digits].parse().map_err(|_| invalid_duration())?;
        rest = &rest[digits..];
        let unit_end = rest.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(rest.len());
        let unit: f64 = match &rest[..unit_end] {
            "ns" => 1.0,
            // The micro sign, and the Greek letter that looks the same.
            "us" | "\u{b5}s" | "\u{3bc}s" => 1e3,
            "ms" => 1e6,
            "s" => 1e9,
            "m" => 60e9,
            "h" => 3600e9,
            "d" => 86_400e9,
            "w" => 604_800e9,
            _ => return Err(invalid_duration()),
        };
        rest = &rest[unit_end..];
        total += number * unit;
    }
    if total > i64::MAX as f64 { Err(invalid_duration()) } else { Ok(total as u64) }
}

impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Reader;
        impl Visitor<'_> for Reader {
            type Value = Size;
            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("a size such as 25000000 or \"25m\"")
            }
            fn visit_i64<E: de::Error>(self, value: i64) -> Result<Size, E> {
                u64::try_from(value).map(Size).map_err(|_| E::custom("a size cannot be negative"))
            }
            fn visit_u64<E: de::Error>(self, value: u64) -> Result<Size, E> {
                Ok(Size(value))
            }
            fn visit_str<E: de::Error>(self, value: &str) -> Result<Size, E> {
                parse_size(value).map(Size).map_err(E::custom)
            }
        }
        deserializer.deserialize_any(Reader)
    }
}

impl<'de> Deserialize<'de> for Duration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Reader;
        impl Visitor<'_> for Reader {
            type Value = Duration;
            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("a duration such as \"1h30m\"")
            }
            fn visit_i64<E: de::Error>(self, value: i64) -> Result<Duration, E> {
                match value {
                    0 => Ok(Duration(0)),
                    _ => Err(E::custom(missing_unit_error(&value.to_string()))),
                }
            }
            fn visit_str<E: de::Error>(self, value: &str) -> Result<Duration, E> {
                parse_duration(value).map(Duration).map_err(E::custom)
            }
        }
        deserializer.deserialize_any(Reader)
    }
}
