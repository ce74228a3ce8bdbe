//! Prometheus remote read.

mod sampled;

use std::rc::Rc;
use std::sync::Arc;

use http::header::{CONTENT_ENCODING, HeaderValue};
use prost::Message;
use tidemark_influxql::ast::*;
use tidemark_influxql::regex::Pattern;
use tidemark_influxql::{MemoryBudget, bounded_name, check_size};
use tidemark_line_protocol::remote_write::METRIC_NAME_LABEL;
use tidemark_net::http1::RequestBody;
use tidemark_query::error::QueryError;
use tidemark_query::result::Series;
use tidemark_runtime::PlainError;

use super::message::{Label, LabelMatcher, MatcherKind, Query, decode_error, take_field};
use crate::auth::privilege;
use crate::cores::counters;
use crate::error::ApiError;
use crate::http::memory::{grow_query, query_claim, query_too_large};
use crate::http::reply::HttpResult;
use crate::http::{Head, Http, reply};
use crate::statement::executor::RequestContext;
use sampled::ResponseSink;

/// The memory of a decoded matcher and of its condition, besides their text.
const MATCHER_BYTES: usize = 512;

const PROTOBUF: HeaderValue = HeaderValue::from_static("application/x-protobuf");

impl Http {
    /// Handles a remote read with a single query. The protocol has no warnings, so a warning fails the read,
    /// unless the URL has `partial=true`.
    pub(crate) async fn prometheus_read(self: &Rc<Self>, head: &Head, body: RequestBody) -> HttpResult {
        counters::add(&self.cores.counters().prometheus_reads, 1);
        let client = Some(head.client(self.authenticate(head).await?));
        let (database, policy) =
            (bounded_name(head.parameters.get("db")), bounded_name(head.parameters.get("rp")));
        let mut context =
            RequestContext { database: database.to_owned(), client, ..RequestContext::default() };
        if self.config.http.auth_enabled {
            // The body cannot name a database, so every query needs the same privilege as an empty one.
            let (statement, _) =
                to_select_statement(&Query::default(), database, policy, &mut { MemoryBudget::UNLIMITED })
                    .map_err(ApiError::bad_request)?;
            privilege::authorize(&[context.resolve(statement)], context.user(), &self.cores.view().current())
                .map_err(|error| ApiError::forbidden(format!("error authorizing query: {error}")))?;
        }
        let cancellation = body.cancellation();
        let (message, mut memory) = self.snappy_body(&self.pools.queries, head, body, |_| 0).await?;
        cancellation.allow();
        cancellation.mark_holding_memory();
        // As for InfluxQL, the statement is charged when its size is known, and is dropped during a wait.
        let (statement, name_matchers) = loop {
            let mut budget = self.parse_budget(self.pools.allowance, 0);
            let translated = translate(&message, database, policy, &mut budget);
            let translated = translated.map_err(|error| {
                if budget.is_exceeded() { query_too_large(memory.limit().min(budget.limit())) } else { error }
            })?;
            let total = (message.len() + budget.held_bytes()) as u64;
            if memory.try_grow_to(total, query_claim(&memory, total)) {
                context.regex_bytes = budget.regex_bytes();
                break translated;
            }
            drop(translated);
            grow_query(&mut memory, total).await?;
        };
        let statement = context.resolve(statement);
        let mut sink = ResponseSink::new(name_matchers);
        self.executor.execute(&statement, &context, &mut sink).await.map_err(|error| match error {
            QueryError::Overloaded => ApiError::overload(error.to_string()),
            _ => ApiError::bad_request(error.to_string()),
        })?;
        if let Some(warning) = sink.warning.take().filter(|_| !head.parameters.is_true("partial")) {
            return Err(ApiError::overload(warning));
        }
        let body = sink.into_body().map_err(|error| ApiError::internal(error.to_string()))?;
        let mut reply = reply::with_body(200, PROTOBUF, body);
        reply.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("snappy"));
        Ok(reply)
    }
}

/// Decodes a `prometheus.ReadRequest` within `budget`, and passes its query to [`to_select_statement`].
fn translate(
    mut message: &[u8],
    database: &str,
    policy: &str,
    budget: &mut MemoryBudget,
) -> Result<(Statement, Vec<NameMatcher>), ApiError> {
    let mut queries = Vec::new();
    while !message.is_empty() && queries.len() < 2 {
        queries.extend(take_field(&mut message, &[1])?);
    }
    let [(_, query)] = queries[..] else {
        return Err(ApiError::bad_request(
            "Prometheus read endpoint currently only supports one query at a time",
        ));
    };
    let (mut fields, mut matchers) = (query, 0);
    while !fields.is_empty() {
        matchers += usize::from(take_field(&mut fields, &[3])?.is_some());
        check_size(2 * matchers, 0).map_err(|error| ApiError::bad_request(error.to_string()))?;
    }
    budget.charge(4 * query.len() + MATCHER_BYTES * matchers);
    if budget.is_exceeded() {
        return Err(ApiError::body_too_large());
    }
    let query = Query::decode(query).map_err(decode_error)?;
    to_select_statement(&query, database, policy, budget).map_err(ApiError::bad_request)
}

/// Decodes a remote read. Returns the result and the memory that the request is charged for it.
#[cfg(feature = "sim")]
pub fn fuzz_read(message: &[u8], allowance: usize) -> Option<(impl Sized + use<>, usize)> {
    let mut budget = MemoryBudget::new(allowance, 0);
    Some((translate(message, "d", "", &mut budget).ok()?, budget.held_bytes()))
}

/// A matcher on the metric name.
enum NameMatcher {
    /// The flag is true for `=` and false for `!=`.
    Text(String, bool),
    /// The flag is true for `=~` and false for `!~`.
    Pattern(Pattern, bool),
}

impl NameMatcher {
    fn new(matcher: &LabelMatcher, kind: MatcherKind, budget: &mut MemoryBudget) -> Result<Self, PlainError> {
        let mut pattern = || anchored(&matcher.value).compile_within(budget).map_err(PlainError::new);
        Ok(match kind {
            MatcherKind::Equal => Self::Text(matcher.value.clone(), true),
            MatcherKind::NotEqual => Self::Text(matcher.value.clone(), false),
            MatcherKind::Matches => Self::Pattern(pattern()?, true),
            MatcherKind::NotMatches => Self::Pattern(pattern()?, false),
        })
    }

    fn matches(&self, name: &[u8]) -> bool {
        match self {
            Self::Text(text, expected) => (text.as_bytes() == name) == *expected,
            Self::Pattern(pattern, expected) => pattern.is_match(name) == *expected,
        }
    }
}

/// Translates a remote read query into a SELECT statement. Also returns the matchers on the metric name,
/// because the FROM clause can express only one of them; the caller must filter the result by all of them.
fn to_select_statement(
    query: &Query,
    database: &str,
    policy: &str,
    budget: &mut MemoryBudget,
) -> Result<(Statement, Vec<NameMatcher>), PlainError> {
    let regex_kinds = [MatcherKind::Matches as i32, MatcherKind::NotMatches as i32];
    let regexes = query.matchers.iter().filter(|matcher| regex_kinds.contains(&matcher.kind)).count();
    check_size(2 * query.matchers.len(), regexes).map_err(|_| {
        format!(
            "query is too large: it has {} matchers, {regexes} of them with regexes",
            query.matchers.len()
        )
    })?;
    let mut name = MeasurementName::Regex(Regex { pattern: ".*".to_owned() });
    let (mut conditions, mut name_matchers) = (Vec::new(), Vec::new());
    for matcher in &query.matchers {
        let kind = MatcherKind::try_from(matcher.kind)
            .map_err(|_| format!("unknown match type {}", matcher.kind))?;
        if matcher.name != METRIC_NAME_LABEL {
            conditions.push(condition(matcher, kind, budget)?);
            continue;
        }
        // One name matcher determines the FROM clause. An exact name is preferred.
        match (kind, &name) {
            (MatcherKind::Equal, _) => name = MeasurementName::Name(matcher.value.clone()),
            (MatcherKind::Matches, MeasurementName::Regex(_)) => {
                name = MeasurementName::Regex(anchored(&matcher.value));
            }
            _ => {}
        }
        name_matchers.push(NameMatcher::new(matcher, kind, budget)?);
    }
    let time = |op, ms: i64| Expr::binary(op, Expr::var("time"), Expr::Time(ms.saturating_mul(1_000_000)));
    conditions.push(time(BinaryOp::GreaterEqual, query.start_timestamp_ms));
    conditions.push(time(BinaryOp::LessEqual, query.end_timestamp_ms));
    let value = VarRef { name: "value".to_owned(), data_type: Some(DataType::Float) };
    let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let measurement =
        Measurement { database: non_empty(database), retention_policy: non_empty(policy), name };
    let statement = Statement::Select(Box::new(SelectStatement {
        fields: vec![Field { expr: Expr::VarRef(value), alias: None }],
        sources: vec![Source::Measurement(measurement)],
        condition: Expr::chain(BinaryOp::And, conditions).map(Arc::new),
        dimensions: vec![Dimension { expr: Expr::Wildcard(WildcardKind::All) }],
        ..SelectStatement::default()
    }));
    Ok((statement, name_matchers))
}

fn condition(
    matcher: &LabelMatcher,
    kind: MatcherKind,
    budget: &mut MemoryBudget,
) -> Result<Expr, PlainError> {
    let tag = Expr::VarRef(VarRef { name: matcher.name.clone(), data_type: Some(DataType::Tag) });
    let text = || Expr::String(matcher.value.clone());
    let mut regex = || {
        let regex = anchored(&matcher.value);
        regex.compile_within(budget).map(|_| Expr::Regex(regex)).map_err(PlainError::new)
    };
    Ok(match kind {
        MatcherKind::Equal => Expr::binary(BinaryOp::Equal, tag, text()),
        MatcherKind::NotEqual => Expr::binary(BinaryOp::NotEqual, tag, text()),
        MatcherKind::Matches => Expr::binary(BinaryOp::Matches, tag, regex()?),
        MatcherKind::NotMatches => Expr::binary(BinaryOp::NotMatches, tag, regex()?),
    })
}

/// Anchors a pattern, because Prometheus matches entire values.
fn anchored(pattern: &str) -> Regex {
    Regex { pattern: format!("^(?:{pattern})$") }
}

/// Returns the sorted labels of a series: its tags, plus its measurement as the metric name.
fn labels(series: &Series) -> Vec<Label> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let tags =
        series.tags.iter().filter(|(name, value)| !value.is_empty() && name != METRIC_NAME_LABEL.as_bytes());
    let mut labels: Vec<_> =
        tags.map(|(name, value)| Label { name: text(name), value: text(value) }).collect();
    labels.push(Label { name: METRIC_NAME_LABEL.to_owned(), value: text(&series.name) });
    labels.sort();
    labels.shrink_to_fit();
    labels
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matchers_become_conditions_on_tags() {
        let matcher = |kind: MatcherKind, name: &str, value: &str| LabelMatcher {
            kind: kind as i32,
            name: name.to_owned(),
            value: value.to_owned(),
        };
        let query = |matchers| Query { start_timestamp_ms: 1000, end_timestamp_ms: 2000, matchers };
        let text = |matchers| {
            to_select_statement(&query(matchers), "db", "", &mut { MemoryBudget::UNLIMITED })
                .map(|(statement, _)| statement.to_string())
        };
        assert_eq!(
            text(vec![
                matcher(MatcherKind::Equal, METRIC_NAME_LABEL, "up"),
                matcher(MatcherKind::NotEqual, "job", "x"),
                matcher(MatcherKind::Matches, "instance", "a|b"),
            ])
            .expect("failed to translate the query"),
            "SELECT value::float FROM db..up WHERE job::tag != 'x' AND instance::tag =~ /^(?:a|b)$/ AND \
             time >= '1970-01-01T00:00:01Z' AND time <= '1970-01-01T00:00:02Z' GROUP BY *"
        );
        assert!(text(vec![matcher(MatcherKind::Matches, "a", "(")]).is_err());
    }
}
