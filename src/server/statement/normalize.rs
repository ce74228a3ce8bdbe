//! Checks the database and retention policy names in a SELECT against the cluster metadata. The request's
//! defaults have already been filled in.

use tidemark_influxql::ast::{Measurement, MeasurementName, SelectStatement, Source};
use tidemark_meta::{ClusterMeta, ContainerName};
use tidemark_query::error::{QueryError, Result};

/// Checks that the database of every source and target exists, and has a default retention policy if needed.
pub(crate) fn check(select: &SelectStatement, meta: &ClusterMeta) -> Result<()> {
    for source in &select.sources {
        match source {
            Source::Measurement(measurement) => _ = database_and_policy(measurement, meta)?,
            // The parser limits subquery depth, which bounds this recursion.
            Source::Subquery(inner) => check(inner, meta)?,
        }
    }
    select.target.iter().try_for_each(|target| database_and_policy(&target.measurement, meta).map(|_| ()))
}

/// Sets an explicit retention policy on every source and target, and returns those policies. They must exist,
/// or else a continuous query would fail on every run, and only the log would show it.
pub(crate) fn pin_policies(select: &mut SelectStatement, meta: &ClusterMeta) -> Result<Vec<ContainerName>> {
    let mut policies = Vec::new();
    for source in &mut select.sources {
        match source {
            Source::Measurement(measurement) => policies.push(pin_policy(measurement, meta)?),
            Source::Subquery(inner) => policies.extend(pin_policies(inner, meta)?),
        }
    }
    if let Some(target) = &mut select.target {
        policies.push(pin_policy(&mut target.measurement, meta)?);
    }
    Ok(policies)
}

fn pin_policy(measurement: &mut Measurement, meta: &ClusterMeta) -> Result<ContainerName> {
    let (database, policy) = database_and_policy(measurement, meta)?;
    if meta.retention_policy(database, policy).is_none() {
        return Err(QueryError::not_found(format!("retention policy not found: {database}.{policy}")));
    }
    let name = ContainerName { database: database.to_owned(), retention_policy: Some(policy.to_owned()) };
    measurement.retention_policy.clone_from(&name.retention_policy);
    Ok(name)
}

/// Returns the database and the retention policy of a measurement. The policy may not exist.
fn database_and_policy<'a>(
    measurement: &'a Measurement,
    meta: &'a ClusterMeta,
) -> Result<(&'a str, &'a str)> {
    if measurement.name == MeasurementName::Name(String::new()) {
        return Err(QueryError::statement("invalid measurement"));
    }
    let Some(database) = &measurement.database else {
        return Err(QueryError::database_required());
    };
    let Some(info) = meta.database(database) else {
        return Err(QueryError::not_found(format!("database not found: {database}")));
    };
    match measurement.retention_policy.as_ref().unwrap_or(&info.default_retention_policy).as_str() {
        "" => Err(QueryError::statement(format!("default retention policy not set for: {database}"))),
        policy => Ok((database, policy)),
    }
}
