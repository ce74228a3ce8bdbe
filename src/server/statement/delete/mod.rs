//! DELETE, DROP SERIES, DROP MEASUREMENT, DROP FIELD.
//!
//! This module resolves the target of a statement, and [`coordinator`] applies it. Each replica evaluates a
//! regex itself, because the replicas that this node reads may lack recent writes.

mod barrier;
pub(crate) mod coordinator;
pub(crate) mod emptied;
pub(crate) mod fields;

use std::collections::BTreeSet;

use tidemark_engine::data::TagFilter;
use tidemark_influxql::ast::{
    BinaryOp, DataType, DeleteStatement, DropSeriesStatement, Expr, Measurement, MeasurementName, Source,
};
use tidemark_influxql::display::rfc3339;
use tidemark_meta::admin::node_name;
use tidemark_meta::{ContainerName, DatabaseInfo, DeleteTarget, Feature, MetaError, RetentionPolicyInfo};
use tidemark_model::TimeRange;
use tidemark_net::mux::handshake::CLOCK_SKEW_MAX_NS;
use tidemark_query::DataSource;
use tidemark_query::error::{QueryError, Result};
use tidemark_query::show::ShowContext;
use tidemark_query::show::schema::{self, Condition, MeasurementFilter};
use tidemark_query::source::PolicyName;
use tidemark_query::tag_filter::{names as compared_names, regex_filter, tag_filter};

use super::Environment;
use crate::cores::TimeBounds;

/// Refuses a delete that depends on `now()` while the time is uncertain by more than the tolerated skew.
pub(crate) fn check_clock(statement: &DeleteStatement, now: TimeBounds) -> Result<()> {
    let mut uses_now = false;
    if let Some(condition) = &statement.condition {
        condition.walk(&mut |expr| uses_now |= expr.arguments_of("now").is_some());
    }
    if uses_now && now.width_ns() > CLOCK_SKEW_MAX_NS {
        return Err(QueryError::statement(format!(
            "now() may be {} or {}, because this node's clock has jumped or differs from the others; \
             delete by an absolute time; if the clock is right, wait a day, or stop the node and remove \
             the file `clock` from its data directory",
            rfc3339(now.earliest),
            rfc3339(now.latest)
        )));
    }
    Ok(())
}

pub(crate) async fn delete(
    statement: &DeleteStatement,
    request: &ShowContext<'_>,
    source: &impl DataSource,
    environment: &impl Environment,
) -> Result<()> {
    delete_matching(&statement.sources, statement.condition.as_ref(), request, source, environment).await
}

pub(crate) async fn drop_series(
    statement: &DropSeriesStatement,
    request: &ShowContext<'_>,
    source: &impl DataSource,
    environment: &impl Environment,
) -> Result<()> {
    if statement.condition.as_ref().is_some_and(Expr::mentions_time) {
        return Err(QueryError::statement("DROP SERIES doesn't support time in WHERE clause"));
    }
    delete_matching(&statement.sources, statement.condition.as_ref(), request, source, environment).await
}

pub(crate) async fn drop_measurement(
    name: &str,
    request: &ShowContext<'_>,
    environment: &impl Environment,
) -> Result<()> {
    let meta = environment.meta();
    let Some(database) = meta.database(request.database) else {
        return Err(QueryError::not_found(format!("database not found: {}", request.database)));
    };
    let target = DeleteTarget {
        database: database.id,
        retention_policy: None,
        measurements: Some(vec![name.as_bytes().to_vec()]),
        series: None,
        time: TimeRange::ALL,
        drops_measurements: true,
        pattern: None,
        fields: None,
    };
    let name = ContainerName { database: database.name.clone(), retention_policy: None };
    environment.delete(target, name).await
}

/// Implements DELETE and DROP SERIES. They apply to every retention policy, unless the sources name one.
async fn delete_matching(
    sources: &[Source],
    condition: Option<&Expr>,
    request: &ShowContext<'_>,
    data_source: &impl DataSource,
    environment: &impl Environment,
) -> Result<()> {
    let condition = Condition::split(condition, request);
    let (mut names, mut pattern) = names_and_pattern(sources)?;
    let reads_schema = pattern.is_some() || condition.as_ref().is_ok_and(|it| it.expr.is_some());
    // The names must mean what they did when the statement was authorized, so this precedes the wait.
    let meta = environment.meta();
    let lagging = if reads_schema { environment.wait_for_writes().await } else { None };
    let Some(database) = meta.database(request.database) else {
        return Err(QueryError::not_found(format!("database not found: {}", request.database)));
    };
    let condition = condition?;
    let policy = named_policy(sources, database)?;
    let mut locations = data_source.policies(&database.name)?;
    locations.retain(|location| policy.is_none_or(|policy| policy.name == location.retention_policy));
    if condition.time().is_empty() {
        return Ok(());
    }
    let require_all_writes = |problem: &str| match lagging {
        Some(node) => {
            let node = node_name(&environment.meta(), node);
            Err(QueryError::statement(format!("node {node} is down or behind, so {problem}, or retry later")))
        }
        None => Ok(()),
    };
    if pattern.is_some() {
        let selected = MeasurementFilter::new(sources)?;
        for location in &locations {
            names.extend(schema::measurements(data_source, location, &selected, request).await?);
        }
    }
    let series = match &condition.expr {
        None => None,
        Some(expr) => {
            let selected = MeasurementFilter::new(sources)?;
            let tags = compared_tags(expr, &selected, database, &locations, data_source, request).await?;
            reject_non_string_comparisons(expr)?;
            // If the name is a field in a write that was not seen, `name != 'a'` would match all rows.
            let is_tag = |name: &str| {
                pattern.is_none()
                    && !names.is_empty()
                    && names.iter().all(|it| tags.contains(&(it.clone(), name)))
                    || name.as_bytes() == TagFilter::MEASUREMENT
            };
            if let Some(name) =
                compared_names(expr).iter().find(|name| !is_tag(name) && matches_without_tag(expr, name))
            {
                require_all_writes(&format!("{name:?} may be a field; add ::tag if it is a tag"))?;
            }
            Some(tag_filter(expr, &|_| false)?)
        }
    };
    // Older nodes count a pattern as a delete from all measurements, and cancel their recomputations.
    if !meta.supports(Feature::DeletePatterns)
        && meta.has_query_using(&database.name)
        && pattern.take().is_some()
    {
        require_all_writes("a regex cannot be resolved during the upgrade; name the measurements")?;
        if names.is_empty() {
            return Ok(());
        }
    }
    let target = DeleteTarget {
        database: database.id,
        retention_policy: policy.map(|policy| policy.id),
        measurements: (!sources.is_empty()).then(|| Vec::from_iter(names)),
        series,
        time: condition.time(),
        drops_measurements: false,
        pattern,
        fields: None,
    };
    let retention_policy = policy.map(|policy| policy.name.clone());
    environment.delete(target, ContainerName { database: database.name.clone(), retention_policy }).await
}

/// Returns the retention policy that the sources name. As in InfluxDB, they must agree.
fn named_policy<'a>(
    sources: &[Source],
    database: &'a DatabaseInfo,
) -> Result<Option<&'a RetentionPolicyInfo>> {
    let mut names = sources.iter().map(|source| match source {
        Source::Measurement(measurement) => measurement.retention_policy.as_deref().unwrap_or_default(),
        Source::Subquery(_) => "",
    });
    let name = names.next().unwrap_or_default();
    if let Some(other) = names.find(|other| *other != name) {
        let message = format!("mixed retention policies not supported, wanted {name:?} got {other:?}");
        return Err(QueryError::statement(message));
    }
    match database.retention_policy(name) {
        _ if name.is_empty() => Ok(None),
        Some(policy) => Ok(Some(policy)),
        None => Err(MetaError::RetentionPolicyNotFound(name.to_owned()).into()),
    }
}

/// Returns the names in `sources`. If there is a regex, also returns a filter for all of the sources.
fn names_and_pattern(sources: &[Source]) -> Result<(BTreeSet<Vec<u8>>, Option<TagFilter>)> {
    let (mut names, mut patterns) = (BTreeSet::new(), Vec::new());
    let tag = || TagFilter::MEASUREMENT.to_vec();
    for source in sources {
        match source {
            Source::Measurement(Measurement { name: MeasurementName::Name(name), .. }) => {
                names.insert(name.as_bytes().to_vec());
            }
            Source::Measurement(Measurement { name: MeasurementName::Regex(regex), .. }) => {
                patterns.push(regex_filter(regex, tag(), false));
            }
            _ => return Err(QueryError::statement("invalid measurement")),
        }
    }
    let named = names.iter().map(|name| TagFilter::Equal { name: tag(), value: name.clone() });
    let pattern = (!patterns.is_empty()).then(|| TagFilter::any(patterns.into_iter().chain(named)));
    Ok((names, pattern))
}

/// Returns the names in `expr` that are tags, each after its measurement. Fails if a name is a field, which
/// would require reading every row. The error names a shard, as InfluxDB's does.
async fn compared_tags<'a>(
    expr: &'a Expr,
    measurements: &MeasurementFilter,
    database: &DatabaseInfo,
    locations: &[PolicyName],
    source: &impl DataSource,
    request: &ShowContext<'_>,
) -> Result<BTreeSet<(Vec<u8>, &'a str)>> {
    let (compared, mut tags) = (compared_names(expr), BTreeSet::new());
    for location in locations {
        for schema in schema::schema(source, location, measurements, TimeRange::ALL, request).await? {
            let (present, absent): (Vec<&str>, _) =
                compared.iter().partition(|name| schema.tag_keys.iter().any(|tag| tag == name.as_bytes()));
            if absent.iter().any(|name| schema.fields.iter().any(|(field, _)| field == name.as_bytes())) {
                let policies = database.retention_policies.iter();
                let groups = policies.flat_map(|policy| policy.live_groups());
                let shard = groups.flat_map(|group| &group.shards).map(|shard| shard.id.0).min().unwrap_or(0);
                return Err(QueryError::statement(format!(
                    "shard {shard}: fields not supported in WHERE clause during deletion"
                )));
            }
            tags.extend(present.into_iter().map(|name| (schema.measurement.clone(), name)));
        }
    }
    Ok(tags)
}

/// Returns whether some comparison with `name`, without `::tag`, is true for a series that lacks the tag.
fn matches_without_tag(expr: &Expr, name: &str) -> bool {
    let Expr::Binary(binary) = expr.unparenthesized() else { return false };
    let sides = [binary.left.unparenthesized(), binary.right.unparenthesized()];
    if !matches!(binary.op, BinaryOp::And | BinaryOp::Or)
        && sides.iter().any(|side| matches!(side, Expr::VarRef(var) if var.data_type == Some(DataType::Tag)))
    {
        return false;
    }
    let is_negated = matches!(binary.op, BinaryOp::NotEqual | BinaryOp::NotMatches);
    sides.into_iter().any(|side| match side {
        Expr::String(text) => compared_names(expr) == [name] && text.is_empty() != is_negated,
        Expr::Regex(regex) => {
            compared_names(expr) == [name] && regex.compile().is_ok_and(|it| it.is_match(b"")) != is_negated
        }
        _ => matches_without_tag(side, name),
    })
}

/// Rejects comparisons in which neither side is a string or regex, such as `host != 1`. Tag values are
/// strings, so such a condition could match every series and delete everything.
fn reject_non_string_comparisons(expr: &Expr) -> Result<()> {
    let mut comparable = true;
    expr.walk(&mut |expr| {
        if let Expr::Binary(binary) = expr
            && !matches!(binary.op, BinaryOp::And | BinaryOp::Or)
            // `tag_filter` rejects these with a better message.
            && !binary.is_list_item()
        {
            let sides = [binary.left.unparenthesized(), binary.right.unparenthesized()];
            comparable &= sides.iter().any(|side| matches!(side, Expr::String(_) | Expr::Regex(_)));
        }
    });
    if comparable {
        Ok(())
    } else {
        Err(QueryError::statement("fields not supported in WHERE clause during deletion"))
    }
}
