//! `POST /ui/api/parse`: describes a query without executing it, so that the console needs no parser.
//!
//! The response depends only on the request and the clock. It reveals nothing about stored data, so every
//! authenticated user may call the route.

use serde::Serialize;
use tidemark_calendar::time_zone::Zone;
use tidemark_influxql::{Expr, PointQuery, SelectStatement, Source, Statement};
use tidemark_net::http1::RequestBody;
use tidemark_query::compile::condition::{self, Bounds, TimeContext};

use super::super::parameters::trim_query;
use super::super::query_text::{ParsedQuery, TOO_MANY_LARGE_QUERIES};
use super::super::{Head, Http};
use crate::error::ApiError;
use crate::statement::executor::{has_secret, is_mutation};

/// The effect of running a statement, in increasing order of risk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum StatementEffect {
    Read,
    Change,
    /// The console asks for confirmation first.
    Destructive,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct StatementInfo {
    /// The highest risk among the statements.
    effect: StatementEffect,
    /// Whether the query contains a password or other credential. If so, the console keeps it out of the URL
    /// and the query history.
    has_secret: bool,
    /// The first measurement that a SELECT reads, as InfluxQL.
    source: Option<String>,
    /// The time range that the query selects, in Unix milliseconds. A bound is `None` if the query does not
    /// determine it.
    from: Option<i64>,
    to: Option<i64>,
    /// The zone in `tz()`, if all SELECTs agree.
    time_zone: Option<String>,
    /// The windows that the rows stand for, if all SELECTs agree.
    windows: Option<Windows>,
    /// The columns that `GROUP BY date_part()` adds. They label a row rather than measure something.
    date_parts: Vec<String>,
    deletion: Deletion,
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Windows {
    Fixed,
    Calendar,
}

/// The [`PointQuery`] with which the console can delete the rows, or the reason why there is none.
#[derive(Debug, Serialize)]
#[serde(untagged)]
enum Deletion {
    Possible { db: Option<String>, rp: Option<String>, measurement: String, text: String },
    Refused { refusal: &'static str },
}

impl Http {
    /// Describes the query in the form parameters `q` and `params`. Errors match those of `/query`.
    pub(super) async fn describe_query(
        &self,
        head: &Head,
        body: RequestBody,
    ) -> Result<StatementInfo, ApiError> {
        let mut memory = self.pools.queries.empty();
        let form = self.read_form(head, body, &mut memory).await?.unwrap_or_default();
        // The access log must not take a query in the URL for the one that is parsed here.
        let _ = head.valid_query_bytes.set(0);
        let ParsedQuery { query, is_large, .. } =
            self.parse_statements(head, trim_query(form.get("q")), &form, &mut memory).await?;
        let runtime = self.cores.runtime();
        let now = runtime.wall_ns();
        if !is_large {
            return Ok(describe(&query.statements, now));
        }
        let description = runtime.offload(move || describe(&query.statements, now)).await;
        description.ok_or_else(|| ApiError::overload(TOO_MANY_LARGE_QUERIES))
    }
}

fn describe(statements: &[Statement], now: i64) -> StatementInfo {
    let selects = || {
        statements.iter().filter_map(|statement| match statement {
            Statement::Select(select) => Some(&**select),
            _ => None,
        })
    };
    let range = union(selects().map(|select| time_range(select, now)));
    let to_ms = |ns: i64| ns.div_euclid(1_000_000);
    StatementInfo {
        effect: statements.iter().map(effect).max().unwrap_or(StatementEffect::Read),
        has_secret: statements.iter().any(has_secret),
        source: selects().find_map(first_source),
        from: range.min.map(to_ms),
        to: range.max.map(to_ms),
        time_zone: unanimous(selects().map(|select| select.time_zone.clone())),
        windows: unanimous(selects().map(windows)),
        date_parts: selects().flat_map(date_parts).collect(),
        deletion: match PointQuery::new(statements) {
            Ok(PointQuery { database: db, retention_policy: rp, measurement, text }) => {
                Deletion::Possible { db, rp, measurement, text }
            }
            Err(refusal) => Deletion::Refused { refusal },
        },
    }
}

fn unanimous<T: PartialEq>(mut values: impl Iterator<Item = Option<T>>) -> Option<T> {
    let first = values.next()?;
    if values.all(|value| value == first) { first } else { None }
}

/// Returns the windows of a SELECT or, if it calls no function, those of its subqueries.
fn windows(select: &SelectStatement) -> Option<Windows> {
    if let Some(arguments) = select.dimensions.iter().find_map(|it| it.expr.arguments_of("time")) {
        return Some(if matches!(arguments, [Expr::Months(_), ..]) {
            Windows::Calendar
        } else {
            Windows::Fixed
        });
    }
    let mut has_call = false;
    for field in &select.fields {
        field.expr.walk(&mut |expr| has_call |= matches!(expr, Expr::Call(_)));
    }
    unanimous(select.sources.iter().map(|source| match source {
        Source::Subquery(inner) if !has_call => windows(inner),
        _ => None,
    }))
}

fn date_parts(select: &SelectStatement) -> impl Iterator<Item = String> {
    select.dimensions.iter().filter_map(|dimension| match dimension.expr.arguments_of("date_part")? {
        [Expr::String(part), ..] => Some(part.to_lowercase()),
        _ => None,
    })
}

/// Classifies a statement. Changes are destructive by default, so that the console asks for confirmation for
/// any kind of statement that is added later and not listed here.
fn effect(statement: &Statement) -> StatementEffect {
    use Statement::*;
    match statement {
        _ if !is_mutation(statement) => StatementEffect::Read,
        Select(_)
        | CreateDatabase(_)
        | CreateRetentionPolicy(_)
        | CreateContinuousQuery(_)
        | CreateSubscription(_)
        | AlterSubscription(_)
        | CreateUser { .. }
        | CreateToken { .. }
        | SetPassword { .. }
        | Grant { .. }
        | GrantAdmin { .. } => StatementEffect::Change,
        _ => StatementEffect::Destructive,
    }
}

fn first_source(select: &SelectStatement) -> Option<String> {
    match select.sources.first()? {
        Source::Measurement(measurement) => Some(measurement.to_string()),
        // The parser limits the depth of subqueries, so this recursion cannot overflow the stack.
        Source::Subquery(inner) => first_source(inner),
    }
}

/// Returns the time bounds of a SELECT and its subqueries.
///
/// Returns no bounds for a SELECT with a LIMIT, because its rows may cover only a small part of the time
/// range. An invalid condition is ignored here, because `/query` reports the error.
fn time_range(select: &SelectStatement, now: i64) -> Bounds {
    if select.limit > 0 {
        return Bounds::default();
    }
    let time_context = TimeContext { now, zone: select.time_zone.as_deref().and_then(Zone::from_name) };
    let condition_bounds = condition::split(select.condition.as_deref(), time_context)
        .map(|(_, condition_bounds)| condition_bounds)
        .unwrap_or_default();
    let source_bounds = union(select.sources.iter().map(|source| match source {
        Source::Measurement(_) => Bounds::default(),
        Source::Subquery(inner) => time_range(inner, now),
    }));
    Bounds {
        min: condition_bounds.min.into_iter().chain(source_bounds.min).max(),
        max: condition_bounds.max.into_iter().chain(source_bounds.max).min(),
    }
}

/// Returns the smallest range that contains all of the ranges.
fn union(ranges: impl Iterator<Item = Bounds>) -> Bounds {
    let widen = |a: Bounds, b: Bounds| Bounds {
        min: a.min.zip(b.min).map(|(a, b)| a.min(b)),
        max: a.max.zip(b.max).map(|(a, b)| a.max(b)),
    };
    ranges.reduce(widen).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: i64 = 100_000;

    fn describe_text(text: &str) -> StatementInfo {
        let query =
            tidemark_influxql::parse_query(text, &Default::default()).expect("failed to parse the query");
        describe(&query.statements, NOW_MS * 1_000_000)
    }

    #[test]
    fn the_effect_ignores_comments_strings_and_names() {
        for (text, expected) in [
            ("/* x */ DROP DATABASE d", StatementEffect::Destructive),
            ("-- x\nDELETE FROM m", StatementEffect::Destructive),
            ("SHOW DATABASES; /* ; */ KILL QUERY 1", StatementEffect::Destructive),
            ("ALTER RETENTION POLICY p ON d DURATION 1h", StatementEffect::Destructive),
            ("REVOKE ALL ON d FROM u", StatementEffect::Destructive),
            ("CREATE DATABASE d", StatementEffect::Change),
            ("SELECT v INTO n FROM m", StatementEffect::Change),
            ("SELECT v FROM m WHERE s = 'logged into'", StatementEffect::Read),
            ("SELECT \"into\" FROM m WHERE s = '; drop it'", StatementEffect::Read),
            ("/* x */ EXPLAIN SELECT v FROM m", StatementEffect::Read),
        ] {
            assert_eq!(describe_text(text).effect, expected, "{text}");
        }
    }

    #[test]
    fn only_credentials_count_as_secrets() {
        for (text, expected) in [
            ("SHOW USERS; CREATE USER u WITH PASSWORD 'x'", true),
            ("SET PASSWORD FOR u = 'x'", true),
            ("CREATE SUBSCRIPTION s ON d.p DESTINATIONS ALL 'http://u:x@host:8086'", true),
            ("CREATE SUBSCRIPTION s ON d.p DESTINATIONS ALL 'http://host:8086'", false),
            ("ALTER SUBSCRIPTION s ON d.p DESTINATIONS ALL 'http://token@host'", true),
            ("SELECT v FROM m WHERE s = 'wrong password'", false),
        ] {
            assert_eq!(describe_text(text).has_secret, expected, "{text}");
        }
    }

    #[test]
    fn the_time_range_covers_all_statements_and_subqueries() {
        for (text, from, to) in [
            ("SELECT v FROM m", None, None),
            ("SELECT v FROM m WHERE time >= now() - 10s", Some(NOW_MS - 10_000), None),
            ("SELECT v FROM m WHERE time >= 1s AND time <= 2s", Some(1_000), Some(2_000)),
            ("SELECT v FROM m WHERE time >= 1s AND time <= 2s LIMIT 5", None, None),
            ("SELECT v FROM (SELECT v FROM m WHERE time >= 2s) WHERE time <= 3s", Some(2_000), Some(3_000)),
            ("SELECT v FROM m WHERE time = 1s; SELECT v FROM m WHERE time >= 5s", Some(1_000), None),
            ("SELECT v FROM m WHERE time >= '1970-01-02' tz('Asia/Tokyo')", Some(15 * 3_600_000), None),
            ("SELECT v FROM m WHERE time != 1s", None, None),
        ] {
            let description = describe_text(text);
            assert_eq!((description.from, description.to), (from, to), "{text}");
        }
    }

    #[test]
    fn the_source_keeps_its_retention_policy() {
        let source = describe_text("SELECT v FROM (SELECT v FROM \"week\".\"a b\")").source;
        assert_eq!(source.as_deref(), Some("week.\"a b\""));
    }
}
