//! The statements of an import file.
//!
//! An export sets the duration and the default of its retention policies. Applied to a database that already
//! exists, that would expire or hide the target's own data, so those changes are skipped.

use std::collections::HashMap;

use tidemark_influxql::{Parameters, Statement, parse_query, quote_ident};

use crate::connection::{Ask, Connection, Failure};
use crate::response::{Answer, plain};

/// The result of a statement that the server has responded to.
pub enum Outcome {
    Done,
    /// The statement was skipped, fully or partly, to preserve existing state. Holds the explanation.
    Kept(String),
    Failed(String),
}

/// Runs statements, and remembers the retention policies that each database had before the import.
#[derive(Default)]
pub struct Statements {
    existing_policies: HashMap<String, Result<Vec<String>, String>>,
}

impl Statements {
    /// Runs one statement. Fails if the server is unreachable or the user interrupts.
    pub fn run(&mut self, connection: &Connection, text: &str) -> Result<Outcome, Failure> {
        let statements = match parse_query(text, &Parameters::new()) {
            Ok(query) => query.statements,
            Err(error) => return Ok(Outcome::Failed(format!("error parsing query: {error}"))),
        };
        let Some(statement) = statements.first() else { return Ok(Outcome::Done) };
        let database = match statement {
            Statement::CreateDatabase(create) => &create.name,
            Statement::CreateRetentionPolicy(create) => &create.database,
            Statement::AlterRetentionPolicy(alter) => &alter.database,
            Statement::DropDatabase { name } => {
                self.existing_policies.remove(name);
                return execute(connection, text);
            }
            Statement::DropRetentionPolicy { database, name } => {
                // Listing the policies again would count those that this import created as existing.
                let outcome = execute(connection, text)?;
                if let (Outcome::Done, Some(Ok(existing))) =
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
            // A user who can only write cannot list the policies, or change them.
            (Err(_), _) if is_listed(connection, database)? => {
                return Ok(Outcome::Kept(format!(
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
                        Outcome::Kept(format!("database {database} already exists: {error}"))
                    }
                    outcome => outcome,
                });
            }
        };
        if existing.contains(name) {
            return Ok(Outcome::Kept(format!(
                "the retention policy already exists and is not changed by: {text}"
            )));
        }
        if existing.is_empty() || !std::mem::take(is_default) {
            return execute(connection, text);
        }
        let has_other_changes = !matches!(&without_default, Statement::AlterRetentionPolicy(alter)
            if (alter.duration, alter.replication, alter.shard_duration) == (None, None, None));
        if has_other_changes
            && let failed @ Outcome::Failed(_) = execute(connection, &without_default.to_string())?
        {
            return Ok(failed);
        }
        Ok(Outcome::Kept(format!(
            "database {database} already exists, so its default policy is not changed by: {text}"
        )))
    }
}

/// Returns the server's response, or its error message if it rejected the statement.
fn query(connection: &Connection, text: &str) -> Result<Result<Answer, String>, Failure> {
    match connection.query_whole(&Ask { text: text.to_owned(), ..Ask::default() }) {
        Ok(answer) => Ok(answer.first_error().map(str::to_owned).map_or(Ok(answer), Err)),
        Err(Failure::Refused { message, .. }) => Ok(Err(message)),
        Err(failure) => Err(failure),
    }
}

fn execute(connection: &Connection, text: &str) -> Result<Outcome, Failure> {
    Ok(match query(connection, text)? {
        Ok(_) => Outcome::Done,
        // Importing a file twice is not an error.
        Err(error) if error.ends_with("already exists") => Outcome::Kept(error),
        Err(error) => Outcome::Failed(error),
    })
}

/// Returns whether the database exists and the user has any privilege on it.
fn is_listed(connection: &Connection, database: &str) -> Result<bool, Failure> {
    let answer = query(connection, "SHOW DATABASES")?;
    Ok(answer.is_ok_and(|answer| names(&answer).iter().any(|name| name == database)))
}

/// Returns the first column of a response.
fn names(answer: &Answer) -> Vec<String> {
    let rows = answer.results.iter().flat_map(|result| &result.series).flat_map(|series| &series.values);
    rows.filter_map(|row| row.first().map(plain)).collect()
}

fn list_policies(connection: &Connection, database: &str) -> Result<Result<Vec<String>, String>, Failure> {
    Ok(match query(connection, &format!("SHOW RETENTION POLICIES ON {}", quote_ident(database)))? {
        Ok(answer) => Ok(names(&answer)),
        Err(error) if error.starts_with("database not found") => Ok(Vec::new()),
        Err(error) => Err(format!("failed to list the retention policies of {database}: {error}")),
    })
}
