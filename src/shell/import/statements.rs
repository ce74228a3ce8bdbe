//! Runs the InfluxQL statements of an import file.
//!
//! An export contains statements that set the duration of each retention policy and choose the default
//! policy. In a database that already exists, a shorter duration would expire existing data, and a new
//! default would hide it from queries. Those changes are therefore skipped. `DROP` and `RENAME`, which no
//! export contains, run as written.

use std::collections::hash_map::{Entry, HashMap};

use tidemark_influxql::{
    CreateDatabase, CreateRetentionPolicy, Parameters, Statement, parse_query, quote_ident,
};

use crate::connection::{Connection, QueryRequest, RequestError};
use crate::error::{Error, ErrorKind, Result};
use crate::response::{QueryResponse, value_to_string};

/// The result of a statement that the server has responded to.
pub(crate) enum Outcome {
    Succeeded,
    /// The statement was skipped, fully or partly, to preserve existing state. Holds the explanation.
    Skipped(String),
    /// The statement has dropped a database or policy that the import did not create. Holds the explanation.
    Dropped(String),
    Failed(String),
}

/// Runs statements, and remembers the retention policies that each database had before the import.
#[derive(Default)]
pub(crate) struct StatementRunner {
    /// For each database, the names of its policies before the import, or the error from listing them.
    existing_policies: HashMap<String, Result<Vec<String>>>,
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
            Statement::RenameRetentionPolicy { database: name, .. } => {
                self.existing_policies.remove(name);
                return execute(connection, text);
            }
            Statement::DropDatabase { name } => return self.run_drop(connection, text, name, None),
            Statement::DropRetentionPolicy { database, name } => {
                return self.run_drop(connection, text, database, Some(name));
            }
            _ => return execute(connection, text),
        };
        let existing = match (&*self.existing(connection, database)?, statement) {
            (Ok(existing), _) => existing,
            // A user with only write privileges can neither list nor change the policies.
            (Err(_), _) if is_database_visible(connection, database)? => {
                return Ok(Outcome::Skipped(format!(
                    "database {database} already exists and is not changed by: {text}"
                )));
            }
            // `CREATE DATABASE` is safe to run, because it never changes an existing policy.
            (Err(_), Statement::CreateDatabase(_)) => return execute(connection, text),
            (Err(error), _) => return Ok(Outcome::Failed(error.to_string())),
        };
        let mut without_default = statement.clone();
        let (name, is_default) = match &mut without_default {
            Statement::CreateRetentionPolicy(create) => (&create.name, &mut create.default),
            Statement::AlterRetentionPolicy(alter) => (&alter.name, &mut alter.default),
            _ => {
                let mut outcome = execute(connection, text)?;
                if let (Outcome::Failed(_), Statement::CreateDatabase(create)) = (&outcome, statement) {
                    outcome = add_named_policy(connection, create)?.unwrap_or(outcome);
                }
                return Ok(match outcome {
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

    /// Creates a database unless it exists. Its retention policy is named `policy`, unless that is empty.
    pub(crate) fn create_missing(
        &mut self,
        connection: &Connection,
        database: &str,
        policy: &str,
    ) -> Result<Outcome, RequestError> {
        if is_database_visible(connection, database)? {
            return Ok(Outcome::Succeeded);
        }
        let with =
            if policy.is_empty() { String::new() } else { format!(" WITH NAME {}", quote_ident(policy)) };
        self.run(connection, &format!("CREATE DATABASE {}{with}", quote_ident(database)))
    }

    /// Returns the policies that a database had before the import. They are listed only once, because a later
    /// list would include those that this import created.
    fn existing(
        &mut self,
        connection: &Connection,
        database: &str,
    ) -> Result<&mut Result<Vec<String>>, RequestError> {
        Ok(match self.existing_policies.entry(database.to_owned()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(list_policies(connection, database)?),
        })
    }

    /// Runs a statement that drops `policy`, or else all of `database`.
    fn run_drop(
        &mut self,
        connection: &Connection,
        text: &str,
        database: &str,
        policy: Option<&str>,
    ) -> Result<Outcome, RequestError> {
        let existing = self.existing(connection, database)?;
        let outcome = execute(connection, text)?;
        if !matches!(outcome, Outcome::Succeeded) {
            return Ok(outcome);
        }
        if let Ok(names) = existing {
            let count = names.len();
            names.retain(|name| policy.is_some_and(|policy| policy != name));
            if names.len() == count {
                return Ok(outcome);
            }
        }
        Ok(Outcome::Dropped(format!("data from before the import is deleted by: {text}")))
    }
}

/// Adds the policy of a `CREATE DATABASE` to a database that lacks it, but never as the default. An export of
/// InfluxDB has one such statement for each policy. Returns `None` if there is nothing to add.
fn add_named_policy(
    connection: &Connection,
    create: &CreateDatabase,
) -> Result<Option<Outcome>, RequestError> {
    /// The column of `replicaN` in `SHOW RETENTION POLICIES`. The last one is `default`.
    const REPLICATION_COLUMN: usize = 3;
    let Some(options) = &create.retention_policy else { return Ok(None) };
    let Some(name) = &options.name else { return Ok(None) };
    let show = format!("SHOW RETENTION POLICIES ON {}", quote_ident(&create.name));
    let Ok(policies) = query(connection, &show)? else { return Ok(None) };
    if first_column(&policies).contains(name) {
        return Ok(None);
    }
    let default = policies.rows().find(|row| row.last().is_some_and(|it| value_to_string(it) == "true"));
    let model = default.or_else(|| policies.rows().next());
    let inherited = model.and_then(|row| value_to_string(row.get(REPLICATION_COLUMN)?).parse().ok());
    let Some(replication) = options.replication.or(inherited) else { return Ok(None) };
    let statement = CreateRetentionPolicy {
        name: name.clone(),
        database: create.name.clone(),
        duration: options.duration.unwrap_or(0),
        replication,
        shard_duration: options.shard_duration,
        default: false,
        limits: options.limits,
    };
    execute(connection, &statement.to_string()).map(Some)
}

/// Returns the server's response, or its error if it rejected the statement.
fn query(connection: &Connection, text: &str) -> Result<Result<QueryResponse>, RequestError> {
    match connection.query_buffered(&QueryRequest { text: text.to_owned(), ..QueryRequest::default() }) {
        Ok(response) => Ok(response.first_error().map(Error::from_query_result).map_or(Ok(response), Err)),
        Err(failure @ RequestError::Rejected { .. }) => Ok(Err(failure.into())),
        Err(failure) => Err(failure),
    }
}

fn execute(connection: &Connection, text: &str) -> Result<Outcome, RequestError> {
    Ok(match query(connection, text)? {
        Ok(_) => Outcome::Succeeded,
        // Importing a file twice is not an error.
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Outcome::Skipped(error.to_string()),
        Err(error) => Outcome::Failed(error.to_string()),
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
pub(crate) fn list_policies(
    connection: &Connection,
    database: &str,
) -> Result<Result<Vec<String>>, RequestError> {
    Ok(match query(connection, &format!("SHOW RETENTION POLICIES ON {}", quote_ident(database)))? {
        Ok(response) => Ok(first_column(&response)),
        Err(error) if error.kind() == ErrorKind::DatabaseNotFound => Ok(Vec::new()),
        Err(error) => Err(error.context(format!("failed to list the retention policies of {database}"))),
    })
}
