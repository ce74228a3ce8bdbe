//! Runs the InfluxQL statements of an import file.
//!
//! An export contains statements that set the duration of each retention policy and choose the default
//! policy. In a database that already exists, a shorter duration would expire existing data, and a new
//! default would hide it from queries. Those changes are therefore skipped.

use std::collections::HashMap;

use tidemark_influxql::{Parameters, Statement, parse_query, quote_ident};

use crate::connection::{Connection, QueryRequest, RequestError};
use crate::response::{QueryResponse, value_to_string};

/// The result of a statement that the server has responded to.
pub(crate) enum Outcome {
    Succeeded,
    /// The statement was skipped, fully or partly, to preserve existing state. Holds the explanation.
    Skipped(String),
    Failed(String),
}

/// Runs statements, and remembers the retention policies that each database had before the import.
#[derive(Default)]
pub(crate) struct StatementRunner {
    /// For each database, the names of its policies before the import, or the error from listing them.
    existing_policies: HashMap<String, Result<Vec<String>, String>>,
}

impl StatementRunner {
    /// Runs one statement. Fails if the server is unreachable or the user interrupts.
    pub(crate) fn run(&mut self, connection: &Connection, text: &str) -> Result<Outcome, RequestError> {
        let statements = match parse_query(text, &Parameters::new()) {
            Ok(query) => query.statements,
            Err(error) => return Ok(Outcome::Failed(format!("error parsing query: {error}"))),
        };
        let Some(statement) = statements.first() else { return Ok(Outcome::Succeeded) };
        let database = match statement {
            Statement::CreateDatabase(create) => &create.name,
            Statement::CreateRetentionPolicy(create) => &create.database,
            Statement::AlterRetentionPolicy(alter) => &alter.database,
            Statement::RenameDatabase { name, new_name } => {
                self.existing_policies.retain(|database, _| database != name && database != new_name);
                return execute(connection, text);
            }
            Statement::RenameRetentionPolicy { database: name, .. } | Statement::DropDatabase { name } => {
                self.existing_policies.remove(name);
                return execute(connection, text);
            }
            Statement::DropRetentionPolicy { database, name } => {
                // Update the cached list instead of fetching it again. A new list would include the policies
                // that this import created, and they would then count as preexisting.
                let outcome = execute(connection, text)?;
                if let (Outcome::Succeeded, Some(Ok(existing))) =
                    (&outcome, self.existing_policies.get_mut(database))
                {
                    existing.retain(|policy| policy != name);
                }
                return Ok(outcome);
            }
            _ => return execute(connection, text),
        };
        if !self.existing_policies.contains_key(database) {
            self.existing_policies.insert(database.clone(), list_policies(connection, database)?);
        }
        let existing = match (&self.existing_policies[database], statement) {
            (Ok(existing), _) => existing,
            // A user with only write privileges can neither list nor change the policies.
            (Err(_), _) if is_database_visible(connection, database)? => {
                return Ok(Outcome::Skipped(format!(
                    "database {database} already exists and is not changed by: {text}"
                )));
            }
            // `CREATE DATABASE` is safe to run, because it never changes an existing policy.
            (Err(_), Statement::CreateDatabase(_)) => return execute(connection, text),
            (Err(error), _) => return Ok(Outcome::Failed(error.clone())),
        };
        let mut without_default = statement.clone();
        let (name, is_default) = match &mut without_default {
            Statement::CreateRetentionPolicy(create) => (&create.name, &mut create.default),
            Statement::AlterRetentionPolicy(alter) => (&alter.name, &mut alter.default),
            _ => {
                return Ok(match execute(connection, text)? {
                    Outcome::Failed(error) if !existing.is_empty() => {
                        Outcome::Skipped(format!("database {database} already exists: {error}"))
                    }
                    outcome => outcome,
                });
            }
        };
        if existing.contains(name) {
            return Ok(Outcome::Skipped(format!(
                "the retention policy already exists and is not changed by: {text}"
            )));
        }
        if existing.is_empty() || !std::mem::take(is_default) {
            return execute(connection, text);
        }
        let has_other_changes = !matches!(&without_default, Statement::AlterRetentionPolicy(alter)
            if (alter.duration, alter.replication, alter.shard_duration) == (None, None, None)
                && alter.limits.is_empty());
        if has_other_changes
            && let failed @ Outcome::Failed(_) = execute(connection, &without_default.to_string())?
        {
            return Ok(failed);
        }
        Ok(Outcome::Skipped(format!(
            "database {database} already exists, so its default policy is not changed by: {text}"
        )))
    }
}

/// Returns the server's response, or its error message if it rejected the statement.
fn query(connection: &Connection, text: &str) -> Result<Result<QueryResponse, String>, RequestError> {
    match connection.query_buffered(&QueryRequest { text: text.to_owned(), ..QueryRequest::default() }) {
        Ok(response) => Ok(response.first_error().map(str::to_owned).map_or(Ok(response), Err)),
        Err(RequestError::Rejected { message, .. }) => Ok(Err(message)),
        Err(failure) => Err(failure),
    }
}

fn execute(connection: &Connection, text: &str) -> Result<Outcome, RequestError> {
    Ok(match query(connection, text)? {
        Ok(_) => Outcome::Succeeded,
        // Importing a file twice is not an error.
        Err(error) if error.ends_with("already exists") => Outcome::Skipped(error),
        Err(error) => Outcome::Failed(error),
    })
}

/// Returns whether the database exists and the user has any privilege on it.
fn is_database_visible(connection: &Connection, database: &str) -> Result<bool, RequestError> {
    let response = query(connection, "SHOW DATABASES")?;
    Ok(response.is_ok_and(|response| first_column(&response).iter().any(|name| name == database)))
}

/// Returns the first column of a response.
fn first_column(response: &QueryResponse) -> Vec<String> {
    response.rows().filter_map(|row| row.first().map(value_to_string)).collect()
}

/// Returns the retention policy names of a database, or none if the database does not exist. The inner error
/// means that the server rejected the statement, and the outer error that the request failed.
fn list_policies(
    connection: &Connection,
    database: &str,
) -> Result<Result<Vec<String>, String>, RequestError> {
    Ok(match query(connection, &format!("SHOW RETENTION POLICIES ON {}", quote_ident(database)))? {
        Ok(response) => Ok(first_column(&response)),
        Err(error) if error.starts_with("database not found") => Ok(Vec::new()),
        Err(error) => Err(format!("failed to list the retention policies of {database}: {error}")),
    })
}
