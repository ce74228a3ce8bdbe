//! Parses a query and its bound parameters within the request's memory limit.
//!
//! Parsing does not yield, so each thread builds only one syntax tree at a time, and the tree is charged when
//! its size is known. If the pool is busy, the tree is dropped while the request waits.
//!
//! Large queries are parsed on the helper thread, because they would delay this core's writes.

use tidemark_influxql::{MemoryBudget, Parameter, ParseError, Query, bounded_name, parse_query_within};
use tidemark_memory::Reservation;
use tidemark_meta::Feature;
use tidemark_runtime::PlainError;

use super::memory::{grow_query, query_claim, query_too_large};
use super::{Head, Http, Parameters};
use crate::error::ApiError;

/// Queries up to this size parse in well under a millisecond, so they are parsed on the core.
pub(crate) const INLINE_PARSE_BYTES_MAX: usize = 32 << 10;

/// A short query that expands beyond this size is also parsed on the helper thread.
const INLINE_MEMORY_BYTES_MAX: u64 = 2 << 20;

/// The most memory that one JSON value takes, besides its text.
const JSON_VALUE_BYTES: usize = 512;

pub(super) const TOO_MANY_LARGE_QUERIES: &str = "too many large queries are being parsed; retry later";

type BoundParameters = tidemark_influxql::Parameters;

pub(super) enum Failure {
    /// Has the limit, in bytes.
    TooLarge(u64),
    Parameters(PlainError),
    Syntax(ParseError),
}

pub(super) struct ParsedQuery {
    pub query: Query,
    /// Whether the query was parsed on the helper thread.
    pub is_large: bool,
    /// See [`MemoryBudget::regex_bytes`].
    pub regex_bytes: u64,
}

impl Http {
    /// Returns a budget that admits only the regexes that every node can compile.
    pub(super) fn parse_budget(&self, bytes_max: u64, name_bytes: usize) -> MemoryBudget {
        let needs_automata = !self.cores.view().current().supports(Feature::LongRegexLists);
        MemoryBudget::new(bytes_max as usize, name_bytes)
            .with_automata(needs_automata)
            .with_compiler_limit(self.pools.allowance as usize)
    }

    /// Parses `text`, and grows `memory` by what the statements hold once they are resolved.
    pub(super) async fn parse_statements(
        &self,
        head: &Head,
        text: &str,
        parameters: &Parameters,
        memory: &mut Reservation,
    ) -> Result<ParsedQuery, ApiError> {
        let json = parameters.get("params");
        let name_bytes = bounded_name(parameters.get("db")).len() + bounded_name(parameters.get("rp")).len();
        let budget = |bytes_max: u64| self.parse_budget(bytes_max, name_bytes);
        let base_bytes = memory.bytes() + 2 * head.parameters.allocated_bytes();
        let mut is_large = text.len() + json.len() > INLINE_PARSE_BYTES_MAX;
        loop {
            let parsed = if is_large {
                memory.grow_to(base_bytes, expected_claim(memory, text.len() as u64)).await?;
                let budget = budget(self.pools.allowance.max(memory.limit()));
                let (text, json) = (text.to_owned(), json.to_owned());
                let parsed = self.cores.runtime().offload(move || parse(&text, &json, budget)).await;
                parsed.ok_or_else(|| ApiError::overload(TOO_MANY_LARGE_QUERIES))?
            } else {
                parse(text, json, budget(INLINE_MEMORY_BYTES_MAX))
            };
            let total = match parsed {
                Ok((query, budget)) => {
                    let _ = head.valid_query_bytes.set(text.len());
                    let total = base_bytes + budget.held_bytes() as u64;
                    if memory.try_grow_to(total, query_claim(memory, total)) {
                        return Ok(ParsedQuery { query, is_large, regex_bytes: budget.regex_bytes() });
                    }
                    total
                }
                Err(Failure::TooLarge(_)) if !is_large => {
                    is_large = true;
                    continue;
                }
                Err(Failure::TooLarge(limit)) => {
                    let _ = head.valid_query_bytes.set(0);
                    return Err(query_too_large(memory.limit().min(limit)));
                }
                Err(Failure::Parameters(error)) => {
                    return Err(ApiError::bad_request(format!("error parsing query parameters: {error}")));
                }
                Err(Failure::Syntax(error)) => {
                    let _ = head.valid_query_bytes.set(error.valid_bytes());
                    return Err(ApiError::bad_request(format!("error parsing query: {error}")));
                }
            };
            grow_query(memory, total).await?;
        }
    }
}

/// Returns the claim of a query of this length, before its size is known.
pub(super) fn expected_claim(memory: &Reservation, length: u64) -> u64 {
    let length = length.min(memory.limit());
    query_claim(memory, (48 * length).min(3 * length + memory.account().allowance() / 3))
}

/// Parses a query with the bound parameters in `json`. Returns it with what it has used of `budget`.
pub(super) fn parse(
    text: &str,
    json: &str,
    mut budget: MemoryBudget,
) -> Result<(Query, MemoryBudget), Failure> {
    budget.charge(json_bytes(json));
    if budget.is_exceeded() {
        return Err(Failure::TooLarge(budget.limit()));
    }
    let bound = parse_bound_parameters(json).map_err(Failure::Parameters)?;
    match parse_query_within(text, &bound, &mut budget) {
        Ok(query) => Ok((query, budget)),
        Err(_) if budget.is_exceeded() => Err(Failure::TooLarge(budget.limit())),
        Err(error) => Err(Failure::Syntax(error)),
    }
}

/// Returns an upper bound on the memory for decoding `json`.
fn json_bytes(json: &str) -> usize {
    let (mut bytes, mut is_quoted, mut values) = (json.bytes(), false, 0);
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_quoted = !is_quoted,
            b'[' | b'{' | b',' if !is_quoted => values += 1,
            _ => {}
        }
    }
    3 * json.len() + JSON_VALUE_BYTES * values
}

/// Parses bound parameters from a JSON object.
fn parse_bound_parameters(text: &str) -> Result<BoundParameters, PlainError> {
    if text.is_empty() {
        return Ok(BoundParameters::new());
    }
    let value: serde_json::Value = serde_json::from_str(text).map_err(|error| json_error(text, &error))?;
    let kind = match value {
        serde_json::Value::Object(values) => return bound_values(values),
        serde_json::Value::Null => return Ok(BoundParameters::new()),
        serde_json::Value::Array(_) => "array",
        serde_json::Value::String(_) => "string",
        serde_json::Value::Number(_) => "number",
        serde_json::Value::Bool(_) => "bool",
    };
    Err(format!("json: cannot unmarshal {kind} into Go value of type map[string]interface {{}}").into())
}

/// Formats a JSON error, matching Go's message for truncated input and for an invalid first character.
fn json_error(text: &str, error: &serde_json::Error) -> String {
    let first = text.trim_start().chars().next().unwrap_or(' ');
    match (error.classify(), first) {
        (serde_json::error::Category::Eof, _) => "unexpected EOF".to_owned(),
        (_, '{' | '[' | '"' | '-' | '0'..='9' | 't' | 'f' | 'n') => error.to_string(),
        (_, first) => format!("invalid character '{first}' looking for beginning of value"),
    }
}

fn bound_values(values: serde_json::Map<String, serde_json::Value>) -> Result<BoundParameters, PlainError> {
    values.into_iter().map(|(name, value)| Ok((name, bound_value(value)?))).collect()
}

fn bound_value(value: serde_json::Value) -> Result<Parameter, PlainError> {
    use serde_json::Value;
    Ok(match value {
        Value::String(text) => Parameter::String(text),
        Value::Bool(boolean) => Parameter::Boolean(boolean),
        Value::Number(number) => match number.as_i64() {
            Some(integer) => Parameter::Integer(integer),
            None => Parameter::Number(number.as_f64().ok_or("number is out of range")?),
        },
        Value::Object(object) if object.len() == 1 => {
            let (kind, value) = object.into_iter().next().ok_or("parameter object is empty")?;
            Parameter::typed(&kind, bound_value(value)?)
        }
        Value::Object(_) => Parameter::Invalid("expected json object with a single key".to_owned()),
        // The error text matches InfluxDB's.
        Value::Null => Parameter::Invalid("unable to bind parameter with type <nil>".to_owned()),
        Value::Array(_) => Parameter::Invalid("unable to bind parameter with type []interface {}".to_owned()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bound_parameters_come_as_values_or_typed_objects() {
        let bound =
            parse_bound_parameters(r#"{"s":"x","i":5,"f":1.5,"b":true,"id":{"identifier":"a b"},"bad":[1]}"#)
                .unwrap();
        assert_eq!(bound["s"], Parameter::String("x".into()));
        assert_eq!(bound["i"], Parameter::Integer(5));
        assert_eq!(bound["f"], Parameter::Number(1.5));
        assert_eq!(bound["b"], Parameter::Boolean(true));
        assert_eq!(bound["id"], Parameter::Identifier("a b".into()));
        assert!(matches!(bound["bad"], Parameter::Invalid(_)));
        for (text, expected) in [
            ("[1]", "json: cannot unmarshal array into Go value of type map[string]interface {}"),
            ("zz", "invalid character 'z' looking for beginning of value"),
            ("{\"a\":", "unexpected EOF"),
        ] {
            assert_eq!(super::parse_bound_parameters(text).unwrap_err().to_string(), expected);
        }
        assert!(super::parse_bound_parameters("null").unwrap().is_empty());
    }
}
