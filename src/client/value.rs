//! One value: of a field, of a bound parameter, or in a row.

use serde::{Deserialize, Serialize};

/// A value of a field, a parameter or a row.
///
/// Servers print the float `20.0` as `20`: in a row it is an `Integer`. [`as_f64`](Self::as_f64) reads both.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged, from = "serde_json::Value")]
pub enum Value {
    /// There is none. A point leaves such a field out.
    Null,
    Boolean(bool),
    Integer(i64),
    /// Beyond the integers.
    Unsigned(u64),
    Float(f64),
    String(String),
}

impl Value {
    /// Any number, as a float.
    pub fn as_f64(&self) -> Option<f64> {
        match self {
            Self::Integer(number) => Some(*number as f64),
            Self::Unsigned(number) => Some(*number as f64),
            Self::Float(number) => Some(*number),
            Self::Null | Self::Boolean(_) | Self::String(_) => None,
        }
    }

    pub fn as_str(&self) -> Option<&str> {
        match self {
            Self::String(text) => Some(text),
            _ => None,
        }
    }
}

/// By way of the JSON library, whose numbers have another form when a program asks it for arbitrary precision.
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

/// The number people see: 21.3, not 21.299999237060547.
impl From<f32> for Value {
    fn from(number: f32) -> Self {
        // Rounding twice, to `f64` and back to `f32`, can give a neighbor of the number.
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
    fn numbers_keep_what_they_are() {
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
