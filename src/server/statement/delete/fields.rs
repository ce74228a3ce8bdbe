//! DROP FIELD, which is a delete of a whole measurement that is limited to some of its fields.

use std::collections::BTreeSet;

use tidemark_engine::data::FieldSet;
use tidemark_engine::scan::request::{SchemaQuery, SchemaQueryKind, SchemaQueryReply};
use tidemark_meta::{ContainerName, DeleteTarget, MetaError};
use tidemark_model::{MARKER_FIELD, TimeRange};
use tidemark_query::DataSource;
use tidemark_query::error::{QueryError, Result};
use tidemark_query::show::ShowContext;

use crate::statement::Environment;

/// Drops fields in every retention policy. Ignores those that do not exist, so that a retry succeeds.
pub(crate) async fn drop_fields(
    fields: &[String],
    measurement: &str,
    request: &ShowContext<'_>,
    source: &impl DataSource,
    environment: &impl Environment,
) -> Result<()> {
    let (meta, name) = (environment.meta(), request.required_database()?);
    let database = meta.database(name).ok_or_else(|| MetaError::DatabaseNotFound(name.to_owned()))?;
    if fields.iter().any(|field| field == "time") {
        return Err(QueryError::statement("time is not a field; use DELETE to remove points"));
    }
    // This check only explains a mistake, so an unavailable shard must not prevent the drop.
    let tags = tags_without_field(measurement, request, source).await.unwrap_or_default();
    if let Some(tag) = fields.iter().find(|field| tags.contains(field.as_bytes())) {
        return Err(QueryError::statement(format!("{tag} is a tag of {measurement}, not a field")));
    }
    // The markers are the samples of `value` that are not finite.
    let markers = fields.iter().any(|field| field == "value").then_some(MARKER_FIELD);
    let names = fields.iter().map(String::as_bytes).chain(markers);
    let target = DeleteTarget {
        database: database.id,
        retention_policy: None,
        measurements: Some(vec![measurement.into()]),
        series: None,
        time: TimeRange::ALL,
        drops_measurements: false,
        pattern: None,
        fields: Some(FieldSet::from_iter(names.map(<[u8]>::to_vec))),
    };
    environment.delete(target, ContainerName { database: name.to_owned(), retention_policy: None }).await
}

/// Returns the tag keys of a measurement that are not also field keys.
async fn tags_without_field(
    measurement: &str,
    request: &ShowContext<'_>,
    source: &impl DataSource,
) -> Result<BTreeSet<Vec<u8>>> {
    let query = SchemaQuery {
        shards: Vec::new(),
        measurements: Some(vec![measurement.into()]),
        time: TimeRange::ALL,
        series: None,
        kind: SchemaQueryKind::Schema,
        limit: 0,
        budget_bytes: request.budget_bytes,
    };
    let (mut tags, mut fields) = (BTreeSet::new(), BTreeSet::new());
    for location in source.policies(request.database)? {
        for reply in source.query_schema(&location, &query).await? {
            let SchemaQueryReply::Schema(schemas) = reply else { continue };
            for schema in schemas {
                tags.extend(schema.tag_keys);
                fields.extend(schema.fields.into_iter().map(|(name, _)| name));
            }
        }
    }
    Ok(&tags - &fields)
}
