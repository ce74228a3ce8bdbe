//! Asks the server about the destination of a CSV import.

use tidemark_csv::Schema;
use tidemark_influxql::quote_ident;
use tidemark_model::FieldType;

use super::statements::list_policies;
use crate::connection::{Connection, QueryRequest};
use crate::error::Result;
use crate::response::value_to_string;

/// Checks that the database and the retention policy exist, as far as the user may know. An empty `policy` is
/// the default one. Returns `false` if the database is missing and `may_create` is true.
pub(crate) fn check_target(
    connection: &Connection,
    database: &str,
    policy: &str,
    may_create: bool,
) -> Result<bool> {
    match list_policies(connection, database)? {
        Ok(policies) if policies.is_empty() && may_create => Ok(false),
        Ok(policies) if policies.is_empty() => {
            Err(format!("database not found: {database:?}: create it with a retention policy, or use -newdb")
                .into())
        }
        Ok(policies) if !policy.is_empty() && policies.iter().all(|name| name != policy) => {
            Err(format!("retention policy not found: {policy:?}: create it, or omit -rp").into())
        }
        _ => Ok(true),
    }
}

/// Returns the tags and fields of a measurement, or `None` if the user may not read them.
pub(crate) fn read(
    connection: &Connection,
    database: &str,
    policy: &str,
    measurement: &str,
) -> Result<Option<Schema>> {
    let policy = if policy.is_empty() { String::new() } else { format!("{}.", quote_ident(policy)) };
    let source = format!("{policy}{}", quote_ident(measurement));
    let text = format!("SHOW TAG KEYS FROM {source}; SHOW FIELD KEYS FROM {source}");
    let request = QueryRequest { text, database: database.to_owned(), ..QueryRequest::default() };
    let mut stream = connection.query(&request)?;
    if stream.status() == 403 {
        return Ok(None);
    }
    let response = stream.next().ok_or("the response is empty")??;
    if let Some(error) = response.first_error() {
        return Err(error.into());
    }
    let mut schema = Schema::default();
    for row in response.rows() {
        match &Vec::from_iter(row.iter().map(value_to_string))[..] {
            [tag] => schema.tags.push(tag.clone()),
            [field, type_name] => {
                let field_type = (0..).map_while(FieldType::from_byte).find(|it| it.name() == type_name);
                schema.fields.extend(field_type.map(|field_type| (field.clone(), field_type)));
            }
            _ => {}
        }
    }
    Ok(Some(schema))
}
