//! Bound parameters: the values substituted for `$name` in a query.
//!
//! Each parameter becomes a single token. It is valid wherever that token is, and cannot change the meaning
//! of the rest of the query.

use std::collections::BTreeMap;

use super::duration::format_duration;
use super::token::Token;

pub type Parameters = BTreeMap<String, Parameter>;

#[derive(Debug, Clone, PartialEq)]
pub enum Parameter {
    String(String),
    Number(f64),
    Integer(i64),
    Boolean(bool),
    Identifier(String),
    Regex(String),
    /// A duration literal such as `10s`.
    Duration(String),
    /// An invalid value, with the error to report if it is used.
    Invalid(String),
}

impl Parameter {
    /// Converts a parameter given as a JSON object, such as `{"duration": "10s"}`. `kind` is the object's
    /// key. Returns `Invalid` if `kind` is unknown or `value` has the wrong type.
    pub fn typed(kind: &str, value: Self) -> Self {
        let type_name = value.go_type();
        let type_error = |message: &str| Self::Invalid(format!("{message}, got {type_name}"));
        match (kind, value) {
            ("identifier", Self::String(text)) => Self::Identifier(text),
            ("identifier", _) => type_error("identifier must be a string value"),
            ("regex", Self::String(text)) => Self::Regex(text),
            ("regex", _) => type_error("regex literal must be a string value"),
            ("string", Self::String(text)) => Self::String(text),
            ("string", _) => type_error("string literal must be a string value"),
            ("float" | "number", Self::Number(number)) => Self::Number(number),
            ("float" | "number", Self::Integer(integer)) => Self::Number(integer as f64),
            ("float", _) => type_error("float literal must be a float value"),
            ("number", _) => type_error("number literal must be a float value"),
            ("integer" | "int", Self::Integer(integer)) => Self::Integer(integer),
            ("integer" | "int", _) => type_error("integer literal must be an integer value"),
            ("boolean", Self::Boolean(boolean)) => Self::Boolean(boolean),
            ("boolean", _) => type_error("boolean literal must be a boolean value"),
            ("duration", Self::String(text)) => Self::Duration(text),
            ("duration", Self::Integer(nanoseconds)) => Self::Duration(format_duration(nanoseconds)),
            ("duration", _) => type_error("duration literal must be a string or integer value"),
            (kind, _) => Self::Invalid(format!("unknown bind object type: {kind}")),
        }
    }

    fn go_type(&self) -> &'static str {
        match self {
            Self::Number(_) => "float64",
            Self::Integer(_) => "int64",
            Self::Boolean(_) => "bool",
            _ => "string",
        }
    }

    /// Returns the parameter's token and text. A negative number is a single token.
    pub(super) fn token(&self) -> (Token, String) {
        match self {
            Self::String(text) => (Token::String, text.clone()),
            Self::Number(number) => (Token::Number, number.to_string()),
            Self::Integer(integer) => (Token::Integer, integer.to_string()),
            Self::Boolean(true) => (Token::True, String::new()),
            Self::Boolean(false) => (Token::False, String::new()),
            Self::Identifier(text) => (Token::Ident, text.clone()),
            Self::Regex(text) => (Token::Regex, text.clone()),
            Self::Duration(text) => (Token::Duration, text.clone()),
            Self::Invalid(text) => (Token::BoundParameter, text.clone()),
        }
    }
}
