//! SHOW TAG KEYS and SHOW TAG VALUES.
//!
//! Both cover all retention policies of a database. A source of SHOW TAG VALUES can name one instead. As in
//! InfluxDB, other source qualifiers, SLIMIT and SOFFSET are ignored.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use tidemark_engine::scan::page::{ItemKind, tuple};
use tidemark_influxql::ast::{BinaryOp, Expr, Regex, ShowTagKeys, ShowTagValues, Source, TagKeyMatch};
use tidemark_influxql::regex::Pattern;
use tidemark_model::TimeRange;

use super::context::ROW_NS;
use super::listing::Listing;
use super::rows::RowSender;
use super::schema::{self, Condition, MeasurementFilter};
use super::{Page, ShowContext, send_page};
use crate::error::Result;
use crate::result::{Cell, ChunkSplit, ResultSink};
use crate::source::{DataSource, PolicyName};

pub async fn tag_keys(
    statement: &ShowTagKeys,
    context: &ShowContext<'_>,
    source: &impl DataSource,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    let policies = source.policies(context.required_database()?)?;
    let condition = Condition::new(statement.condition.as_ref(), context)?;
    let names = MeasurementFilter::new(&statement.sources)?;
    let mut keys: BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>> = BTreeMap::new();
    for policy in policies {
        for (measurement, tag_keys) in schema::tag_keys(source, &policy, &names, &condition, context).await? {
            keys.entry(measurement).or_default().extend(tag_keys);
            context.yield_budget.consume(ROW_NS).await;
        }
    }
    let matches = statement.keys.as_ref().map(key_matcher).transpose()?;
    for (measurement, mut keys) in keys {
        if let Some(matches) = &matches {
            keys.retain(|key| matches(key));
        }
        let rows = keys.into_iter().map(|key| vec![Cell::String(key)]);
        let page = Page { limit: statement.limit, offset: statement.offset };
        send_page(sink, context.yield_budget, ChunkSplit::Series, &measurement, &["tagKey"], rows, page)
            .await?;
    }
    Ok(())
}

pub async fn tag_values(
    statement: &ShowTagValues,
    context: &ShowContext<'_>,
    source: &impl DataSource,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    let policies = source.policies(context.required_database()?)?;
    let mut condition = Condition::new(statement.condition.as_ref(), context)?;
    // `value` refers to the result column, not to a tag.
    let value_condition = condition.expr.as_ref().and_then(|expr| extract_terms(expr, true));
    condition.expr = condition.expr.as_ref().and_then(|expr| extract_terms(expr, false));
    let patterns = value_condition.as_ref().map(compile_patterns).transpose()?.unwrap_or_default();
    // As in InfluxDB 1.8, an unknown policy is ignored. Dashboards rely on that by naming "default".
    let mut sources = statement.sources.clone();
    for listed in &mut sources {
        if let Source::Measurement(measurement) = listed {
            measurement
                .retention_policy
                .take_if(|name| policies.iter().all(|it| it.retention_policy != *name));
        }
    }
    let page = Page { limit: statement.limit, offset: statement.offset };
    let count_max = if value_condition.is_none() { page.rows_needed() } else { 0 };
    let (mut scope, mut keys) = (Vec::new(), BTreeSet::new());
    for policy in policies {
        let Some(names) = sources_in(&sources, &policy)? else { continue };
        let matching = keys_matching(&statement.keys, source, &policy, &names, context).await?;
        if !matching.is_empty() {
            keys.extend(matching);
            scope.push((policy, names));
        }
    }
    let kind = ItemKind::TagValues { keys: Vec::from_iter(keys), merges_keys: false };
    let values = Listing::open(source, context, &scope, &condition, kind, count_max).await?;
    let is_listed =
        |value: &[u8]| value_condition.as_ref().is_none_or(|expr| value_matches(expr, &patterns, value));
    send_values(values, is_listed, page, sink).await
}

/// Sends a result series for each measurement.
async fn send_values(
    mut values: Listing<'_, impl DataSource>,
    is_listed: impl Fn(&[u8]) -> bool,
    page: Page,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    let sender_for = |name: &[u8]| RowSender::new(name, &["key", "value"], ChunkSplit::Series, page);
    let mut sender = sender_for(b"");
    while let Some(mut item) = values.next().await? {
        let (measurement, key, value) = (tuple::take(&mut item), tuple::take(&mut item), item);
        if *measurement != *sender.name() {
            sender.flush(sink).await?;
            sender = sender_for(&measurement);
        }
        if is_listed(value) {
            sender.push(vec![Cell::String(key.into_owned()), Cell::String(value.to_vec())], sink).await?;
        }
        if sender.is_full() {
            let next_name = [sender.name(), &[0]].concat();
            values.seek(tuple::encode(&[&next_name], b"")).await?;
        }
    }
    values.close().await;
    sender.flush(sink).await
}

/// Returns the measurements to read in `policy`, or `None` if every source names another policy.
fn sources_in(sources: &[Source], policy: &PolicyName) -> Result<Option<MeasurementFilter>> {
    let applies = |source: &&Source| match source {
        Source::Measurement(it) => it.retention_policy.iter().all(|name| *name == policy.retention_policy),
        Source::Subquery(_) => true,
    };
    let selected: Vec<Source> = sources.iter().filter(applies).cloned().collect();
    (sources.is_empty() || !selected.is_empty()).then(|| MeasurementFilter::new(&selected)).transpose()
}

/// Returns a test for the tag keys that a `WITH KEY` clause selects.
fn key_matcher(key_match: &TagKeyMatch) -> Result<Box<dyn Fn(&[u8]) -> bool + '_>> {
    Ok(match key_match {
        TagKeyMatch::Equal(key) => Box::new(move |tag| tag == key.as_bytes()),
        TagKeyMatch::NotEqual(key) => Box::new(move |tag| tag != key.as_bytes()),
        TagKeyMatch::In(keys) => {
            let keys: BTreeSet<&[u8]> = keys.iter().map(String::as_bytes).collect();
            Box::new(move |tag| keys.contains(tag))
        }
        TagKeyMatch::Matches(regex) | TagKeyMatch::NotMatches(regex) => {
            let pattern = regex.compile()?;
            Box::new(move |tag| pattern.is_match(tag) == matches!(key_match, TagKeyMatch::Matches(_)))
        }
    })
}

/// Returns the tag keys that a `WITH KEY` clause selects. Queries the schema unless the clause lists them.
pub(super) async fn keys_matching(
    key_match: &TagKeyMatch,
    source: &impl DataSource,
    policy: &PolicyName,
    names: &MeasurementFilter,
    context: &ShowContext<'_>,
) -> Result<Vec<Vec<u8>>> {
    let matches = match key_match {
        TagKeyMatch::Equal(key) => return Ok(vec![key.as_bytes().to_vec()]),
        TagKeyMatch::In(keys) => {
            return Ok(BTreeSet::from_iter(keys).into_iter().map(|key| key.as_bytes().to_vec()).collect());
        }
        _ => key_matcher(key_match)?,
    };
    let schemas = schema::schema(source, policy, names, TimeRange::ALL, context).await?;
    let keys: BTreeSet<Vec<u8>> = schemas.into_iter().flat_map(|schema| schema.tag_keys).collect();
    Ok(keys.into_iter().filter(|key| matches(key)).collect())
}

/// Returns only the comparisons on the `value` column if `on_value` is set, and only the other terms
/// otherwise. An AND or OR with one operand removed is replaced by its remaining operand.
fn extract_terms(expr: &Expr, on_value: bool) -> Option<Expr> {
    match expr {
        Expr::Paren(inner) => extract_terms(inner, on_value).map(|inner| Expr::Paren(Box::new(inner))),
        Expr::Binary(binary) if matches!(binary.op, BinaryOp::And | BinaryOp::Or) => {
            let (left, right) =
                (extract_terms(&binary.left, on_value), extract_terms(&binary.right, on_value));
            left.into_iter().chain(right).reduce(|left, right| Expr::binary(binary.op, left, right))
        }
        Expr::Binary(binary) => {
            let is_value = |side: &Expr| matches!(side, Expr::VarRef(var) if var.name == "value");
            (on_value == (is_value(&binary.left) || is_value(&binary.right))).then(|| expr.clone())
        }
        other => (!on_value).then(|| other.clone()),
    }
}

/// Compiles the regexes in a condition.
fn compile_patterns(expr: &Expr) -> Result<HashMap<Regex, Pattern>> {
    let mut regexes = Vec::new();
    expr.walk(&mut |expr| regexes.extend(if let Expr::Regex(regex) = expr { Some(regex) } else { None }));
    let compile = |regex: &Regex| Ok((regex.clone(), regex.compile()?));
    regexes.into_iter().map(compile).collect()
}

/// Evaluates a condition on the `value` column. A comparison with anything but a string or regex is false.
fn value_matches(expr: &Expr, patterns: &HashMap<Regex, Pattern>, value: &[u8]) -> bool {
    let binary = match expr {
        Expr::Paren(inner) => return value_matches(inner, patterns, value),
        Expr::Binary(binary) => binary,
        _ => return true,
    };
    let matches = |regex| patterns.get(regex).is_some_and(|pattern| pattern.is_match(value));
    let other = if matches!(binary.left, Expr::VarRef(_)) { &binary.right } else { &binary.left };
    match (binary.op, other) {
        (BinaryOp::And, _) => {
            value_matches(&binary.left, patterns, value) && value_matches(&binary.right, patterns, value)
        }
        (BinaryOp::Or, _) => {
            value_matches(&binary.left, patterns, value) || value_matches(&binary.right, patterns, value)
        }
        (BinaryOp::Equal, Expr::String(text)) => text.as_bytes() == value,
        (BinaryOp::NotEqual, Expr::String(text)) => text.as_bytes() != value,
        (BinaryOp::Matches, Expr::Regex(regex)) => matches(regex),
        (BinaryOp::NotMatches, Expr::Regex(regex)) => !matches(regex),
        _ => false,
    }
}
