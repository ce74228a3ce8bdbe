//! The value type for fields, bound parameters and result rows.

use serde::{Deserialize, Serialize};

/// The value of a field, a bound parameter or a column in a row.
///
/// Servers encode the float `20.0` as `20`, so it is read back as an `Integer`. Use [`as_f64`](Self::as_f64)
/// to accept both.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged, from = "serde_json::Value")]
pub enum Value {
    /// A missing value. Null fields are omitted when a point is written.
    Null,
    /// A boolean.
    Boolean(bool),
    /// A signed 64-bit integer.
    Integer(i64),
    /// An integer greater than `i64::MAX`. It cannot be written as a field.
    Unsigned(u64),
    /// A 64-bit float.
    Float(f64),
    /// A string.
    String(String),
}

impl Value {
    /// Returns any numeric value as a float, or `None` for other types.
    pub fn as_f64(&self) -> Option<f64> {
        match self {
            Self::Integer(number) => Some(*number as f64),
            Self::Unsigned(number) => Some(*number as f64),
            Self::Float(number) => Some(*number),
            Self::Null | Self::Boolean(_) | Self::String(_) => None,
        }
    }

    /// Returns the string, or `None` for other types.
    pub fn as_str(&self) -> Option<&str> {
        match self {
            Self::String(text) => Some(text),
            _ => None,
        }
    }
}

/// Deserialization goes through `serde_json::Value` because numbers are represented differently when any
/// crate in the build enables `serde_json`'s `arbitrary_precision` feature.
impl From<serde_json::Value> for Value {
    fn from(value: serde_json::Value) -> Self {
        use serde_json::Value as Json;
        match value {
            Json::Null => Self::Null,
            Json::Bool(value) => Self::Boolean(value),
            Json::String(text) => Self::String(text),
            Json::Number(number) => match (number.as_i64(), number.as_u64(), number.as_f64()) {
                // With arbitrary precision, `-0` also parses as an integer, which would lose the sign.
                (Some(0), _, Some(zero)) if zero.is_sign_negative() => Self::Float(zero),
                (Some(number), _, _) => Self::Integer(number),
                (_, Some(number), _) => Self::Unsigned(number),
                (_, _, Some(number)) => Self::Float(number),
                _ => Self::String(number.to_string()),
            },
            other => Self::String(other.to_string()),
        }
    }
}

macro_rules! from_integers {
    ($($integer:ty),*) => {
        $(impl From<$integer> for Value {
            fn from(number: $integer) -> Self {
                Self::Integer(number.into())
            }
        })*
    };
}

from_integers!(i8, i16, i32, i64, u8, u16, u32);

impl From<u64> for Value {
    fn from(number: u64) -> Self {
        i64::try_from(number).map_or(Self::Unsigned(number), Self::Integer)
    }
}

impl From<f64> for Value {
    fn from(number: f64) -> Self {
        Self::Float(number)
    }
}

/// Preserves the shortest decimal form: `21.3f32` becomes 21.3, not 21.299999237060547.
impl From<f32> for Value {
    fn from(number: f32) -> Self {
        // Rounding twice, to `f64` and back to `f32`, can produce an adjacent `f32`, so check the round trip.
        let decimal = number.to_string().parse::<f64>().ok().filter(|decimal| *decimal as f32 == number);
        Self::Float(decimal.unwrap_or(number.into()))
    }
}

impl From<bool> for Value {
    fn from(value: bool) -> Self {
        Self::Boolean(value)
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::String(text.to_owned())
    }
}

impl From<&String> for Value {
    fn from(text: &String) -> Self {
        Self::String(text.clone())
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::String(text)
    }
}

impl<T: Into<Value>> From<Option<T>> for Value {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, Into::into)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_keep_their_type_and_value() {
        for (json, want) in [
            ("20", Value::Integer(20)),
            ("-9223372036854775808", Value::Integer(i64::MIN)),
            ("18446744073709551615", Value::Unsigned(u64::MAX)),
            ("1e21", Value::Float(1e21)),
            ("0.1", Value::Float(0.1)),
            ("null", Value::Null),
        ] {
            assert_eq!(serde_json::from_str::<Value>(json).unwrap(), want);
        }
        assert_eq!(Value::from(21.3f32), Value::Float(21.3));
        assert_eq!(Value::from(7u64), Value::Integer(7));
        assert_eq!(serde_json::to_string(&Value::from("a\"b")).unwrap(), r#""a\"b""#);
    }
}
