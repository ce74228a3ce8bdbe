//! Decodes a `prometheus.ReadRequest`.
//!
//! Each query becomes a [`Selector`], which decides what is read, and a SELECT statement, with which it is
//! authorized, admitted and listed like any other query.

use std::sync::Arc;

use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tidemark_engine::scan::label_set::METRIC_NAME;
use tidemark_influxql::ast::*;
use tidemark_influxql::{MemoryBudget, ResolvedStatement, check_size};
use tidemark_model::{TimeRange, label};
use tidemark_query::samples::{Matcher, Selector, Values};

use crate::error::ApiError;
use crate::http::prometheus::message::{LabelMatcher, MatcherKind, Query, decode_error, take_field};

/// Prometheus sends one query per request.
const QUERIES_MAX: usize = 1_000;

/// The memory of a query, of a matcher and of one of a regex's alternatives, besides their text.
const QUERY_BYTES: usize = 6 << 10;
const MATCHER_BYTES: usize = 768;
const ALTERNATIVE_BYTES: usize = 192;

/// The memory of the further filters for a value that is stored with edits.
const EDITS_BYTES: usize = 256;

/// The statement has two copies of a text. The selector has the original, a stored form of up to twice the
/// length, and the edits.
const TEXT_COPIES: usize = 8;

/// Field numbers: in the request, and in a query.
const QUERIES: u32 = 1;
const ACCEPTED_TYPES: u32 = 2;
const MATCHERS: u32 = 3;

const MILLISECOND_NS: i64 = 1_000_000;

/// A response type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    Samples,
    Chunks,
}

pub(super) struct ReadRequest {
    pub queries: Vec<(ResolvedStatement, Arc<Selector>)>,
    pub preferred: Form,
    pub accepts_samples: bool,
}

/// What all queries of a request read from.
#[derive(Clone, Copy)]
pub(super) struct Target<'a> {
    pub database: &'a str,
    pub policy: &'a str,
    /// See [`Selector::has_label_sets`].
    pub has_label_sets: bool,
}

impl ReadRequest {
    /// Decodes and checks all queries within `budget`. They share the limit on matchers.
    pub(super) fn decode(
        message: &[u8],
        target: Target,
        budget: &mut MemoryBudget,
    ) -> Result<Self, ApiError> {
        let (mut fields, mut encoded, mut matchers) = (message, Vec::new(), 0);
        while !fields.is_empty() {
            let Some((_, query)) = take_field(&mut fields, &[QUERIES])? else { continue };
            if encoded.len() == QUERIES_MAX {
                return Err(ApiError::bad_request(format!(
                    "a remote read may have {QUERIES_MAX} queries at most"
                )));
            }
            encoded.push(query);
            let mut query_fields = query;
            while !query_fields.is_empty() {
                matchers += usize::from(take_field(&mut query_fields, &[MATCHERS])?.is_some());
                check_size(2 * matchers, 0).map_err(|error| ApiError::bad_request(error.to_string()))?;
            }
            budget.charge(QUERY_BYTES + TEXT_COPIES * query.len());
        }
        if encoded.is_empty() {
            return Err(ApiError::bad_request("the remote read has no query"));
        }
        budget.charge(MATCHER_BYTES * matchers);
        check_budget(budget)?;
        let (preferred, accepts_samples) = accepted_forms(message)?;
        let decoded = encoded.into_iter().map(Query::decode).collect::<Result<Vec<_>, _>>();
        let decoded = decoded.map_err(decode_error)?;
        let regex_kinds = [MatcherKind::Matches as i32, MatcherKind::NotMatches as i32];
        let all_matchers = decoded.iter().flat_map(|query| &query.matchers);
        let regexes = all_matchers.filter(|matcher| regex_kinds.contains(&matcher.kind)).count();
        check_size(2 * matchers, regexes).map_err(|_| {
            ApiError::bad_request(format!(
                "query is too large: it has {matchers} matchers, {regexes} of them with regexes"
            ))
        })?;
        let queries =
            decoded.iter().map(|query| target.translate(query, budget)).collect::<Result<_, _>>()?;
        Ok(Self { queries, preferred, accepts_samples })
    }
}

fn check_budget(budget: &MemoryBudget) -> Result<(), ApiError> {
    if budget.is_exceeded() { Err(ApiError::body_too_large()) } else { Ok(()) }
}

/// Returns the first accepted response type that is supported, and whether samples are accepted at all.
fn accepted_forms(mut message: &[u8]) -> Result<(Form, bool), ApiError> {
    let (mut first, mut accepts_samples, mut has_list) = (None, false, false);
    while !message.is_empty() {
        let mut value = message;
        let (number, wire_type) = decode_key(&mut value).map_err(decode_error)?;
        let mut numbers = if number == ACCEPTED_TYPES && wire_type == WireType::Varint {
            message = value;
            skip_field(wire_type, number, &mut message, DecodeContext::default()).map_err(decode_error)?;
            &value[..value.len() - message.len()]
        } else {
            take_field(&mut message, &[ACCEPTED_TYPES])?.map_or(&[][..], |(_, packed)| packed)
        };
        while !numbers.is_empty() {
            let form = match decode_varint(&mut numbers).map_err(decode_error)? {
                0 => Some(Form::Samples),
                1 => Some(Form::Chunks),
                _ => None,
            };
            (first, has_list) = (first.or(form), true);
            accepts_samples |= form == Some(Form::Samples);
        }
    }
    match first {
        Some(form) => Ok((form, accepts_samples)),
        None if has_list => Err(ApiError::bad_request(
            "none of the accepted response types is supported: accept STREAMED_XOR_CHUNKS or SAMPLES",
        )),
        None => Ok((Form::Samples, true)),
    }
}

impl Target<'_> {
    pub(super) fn empty_statement(self) -> ResolvedStatement {
        self.statement(all_names(), Vec::new())
    }

    fn statement(self, name: MeasurementName, conditions: Vec<Expr>) -> ResolvedStatement {
        let value = VarRef { name: "value".to_owned(), data_type: Some(DataType::Float) };
        let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let measurement = Measurement {
            database: non_empty(self.database),
            retention_policy: non_empty(self.policy),
            name,
        };
        let select = SelectStatement {
            fields: vec![Field { expr: Expr::VarRef(value), alias: None }],
            sources: vec![Source::Measurement(measurement)],
            condition: Expr::chain(BinaryOp::And, conditions).map(Arc::new),
            dimensions: vec![Dimension { expr: Expr::Wildcard(WildcardKind::All) }],
            ..SelectStatement::default()
        };
        ResolvedStatement::new(Statement::Select(Box::new(select)), self.database, "")
    }

    fn translate(
        self,
        query: &Query,
        budget: &mut MemoryBudget,
    ) -> Result<(ResolvedStatement, Arc<Selector>), ApiError> {
        let [start, end] =
            [query.start_timestamp_ms, query.end_timestamp_ms].map(|ms| ms.saturating_mul(MILLISECOND_NS));
        // The last millisecond is read whole, so that its sample does not depend on the range.
        let time = TimeRange::new(start, end.saturating_add(MILLISECOND_NS)).intersect(&TimeRange::ALL);
        let mut selector = Selector::new(time, self.has_label_sets);
        let (mut name, mut conditions) = (all_names(), Vec::new());
        for matcher in &query.matchers {
            let kind = MatcherKind::try_from(matcher.kind)
                .map_err(|_| ApiError::bad_request(format!("unknown match type {}", matcher.kind)))?;
            selector.add(matcher.name.as_bytes(), compile(matcher, kind, budget)?);
            // One name matcher determines the FROM clause. An exact name is preferred.
            match (kind, &name) {
                _ if matcher.name.as_bytes() != METRIC_NAME => conditions.push(condition(matcher, kind)),
                (MatcherKind::Equal, _) if !matcher.value.is_empty() => {
                    name = MeasurementName::Name(matcher.value.clone());
                }
                (MatcherKind::Matches, MeasurementName::Regex(_)) => {
                    name = MeasurementName::Regex(anchored(&matcher.value));
                }
                _ => {}
            }
        }
        let bound = |op, time| Expr::binary(op, Expr::var("time"), Expr::Time(time));
        conditions.extend([bound(BinaryOp::GreaterEqual, start), bound(BinaryOp::LessEqual, end)]);
        Ok((self.statement(name, conditions), Arc::new(selector)))
    }
}

fn compile(
    matcher: &LabelMatcher,
    kind: MatcherKind,
    budget: &mut MemoryBudget,
) -> Result<Matcher, ApiError> {
    let edited_bytes =
        |value: &[u8]| if label::is_storable(value) { 0 } else { EDITS_BYTES + matcher.name.len() };
    let values = if matches!(kind, MatcherKind::Equal | MatcherKind::NotEqual) {
        budget.charge(edited_bytes(matcher.value.as_bytes()));
        Values::Listed(vec![matcher.value.clone().into_bytes()])
    } else {
        let regex = anchored(&matcher.value);
        let pattern = regex.compile_within(budget).map_err(|it| ApiError::bad_request(it.to_string()))?;
        match regex.literals() {
            None => Values::Pattern(Box::new((regex, pattern))),
            Some(literals) => {
                let mut values = Vec::from_iter(literals.iter().map(|value| value.as_bytes().to_vec()));
                let bytes = |value: &Vec<u8>| ALTERNATIVE_BYTES + matcher.name.len() + edited_bytes(value);
                budget.charge(values.iter().map(bytes).sum());
                values.sort_unstable();
                values.dedup();
                Values::Listed(values)
            }
        }
    };
    check_budget(budget)?;
    Ok(Matcher { values, is_negated: matches!(kind, MatcherKind::NotEqual | MatcherKind::NotMatches) })
}

fn condition(matcher: &LabelMatcher, kind: MatcherKind) -> Expr {
    let tag = Expr::VarRef(VarRef { name: matcher.name.clone(), data_type: Some(DataType::Tag) });
    let (text, regex) = (|| Expr::String(matcher.value.clone()), || Expr::Regex(anchored(&matcher.value)));
    match kind {
        MatcherKind::Equal => Expr::binary(BinaryOp::Equal, tag, text()),
        MatcherKind::NotEqual => Expr::binary(BinaryOp::NotEqual, tag, text()),
        MatcherKind::Matches => Expr::binary(BinaryOp::Matches, tag, regex()),
        MatcherKind::NotMatches => Expr::binary(BinaryOp::NotMatches, tag, regex()),
    }
}

fn all_names() -> MeasurementName {
    MeasurementName::Regex(Regex { pattern: ".*".to_owned() })
}

/// Anchors a pattern, because Prometheus matches entire values.
fn anchored(pattern: &str) -> Regex {
    Regex { pattern: format!("^(?:{pattern})$") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translate(matchers: &[(MatcherKind, &str, &str)]) -> Result<(String, Arc<Selector>), ApiError> {
        let matchers = matchers.iter().map(|&(kind, name, value)| LabelMatcher {
            kind: kind as i32,
            name: name.to_owned(),
            value: value.to_owned(),
        });
        let query = Query { start_timestamp_ms: 1000, end_timestamp_ms: 2000, matchers: matchers.collect() };
        let target = Target { database: "db", policy: "", has_label_sets: true };
        let (statement, selector) = target.translate(&query, &mut { MemoryBudget::UNLIMITED })?;
        Ok((statement.original().to_string(), selector))
    }

    #[test]
    fn matchers_become_conditions_of_the_listed_statement() -> Result<(), ApiError> {
        let (text, selector) = translate(&[
            (MatcherKind::Equal, "__name__", "up"),
            (MatcherKind::NotEqual, "job", "x"),
            (MatcherKind::Matches, "instance", "a|b"),
        ])?;
        assert_eq!(
            text,
            "SELECT value::float FROM db..up WHERE job::tag != 'x' AND instance::tag =~ /^(?:a|b)$/ AND \
             time >= '1970-01-01T00:00:01Z' AND time <= '1970-01-01T00:00:02Z' GROUP BY *"
        );
        assert_eq!(selector.time, TimeRange::new(1_000_000_000, 2_001_000_000));
        assert!(translate(&[(MatcherKind::Matches, "a", "(")]).is_err());
        Ok(())
    }

    #[test]
    fn first_supported_response_type_is_preferred() {
        let check = |message: &[u8], expected| assert_eq!(accepted_forms(message).ok(), expected);
        check(b"\x0a\0", Some((Form::Samples, true)));
        check(b"\x12\x02\x01\0", Some((Form::Chunks, true)));
        check(b"\x12\x02\0\x01", Some((Form::Samples, true)));
        check(b"\x10\x07\x0a\0\x10\x01", Some((Form::Chunks, false)));
        check(b"\x10\x07", None);
        check(b"\x12\x01\x80", None);
    }
}
