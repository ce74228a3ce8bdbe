//! Keeps an import in the database that the user has named.
//!
//! With `-newdb`, a file may name only one database, whose name is replaced. With `-database` alone, it may
//! create things in other databases, but not write points, drop or alter there, unless the flag is needed
//! for points that lack a heading. Without either, the file decides. With `-rp`, a file may name no other
//! retention policy for its points.

use std::collections::HashSet;

use tidemark_cli::shell::Flags;
use tidemark_influxql::{
    AlterSubscription, CreateDatabase, CreateRetentionPolicy, Parameters, Statement, parse_query,
};

use super::heading::{Content, Heading, Section};
use super::lines::{Lines, is_point, physical_lines};
use super::resume::Position;
use crate::error::Error;
use crate::statement;

/// The error is the rest of a sentence that starts with "line N".
type Result<T = ()> = crate::error::Result<T>;

#[derive(Default)]
pub(crate) struct Destination {
    /// The flags, which are empty if absent.
    database: String,
    newdb: String,
    rp: String,
    /// The first database that the file has named.
    named: Option<String>,
    /// Whether a valid point precedes the file's first database heading. `None` until either is read.
    has_headless_points: Option<bool>,
    /// The databases that the file creates, or creates policies in.
    created: HashSet<String>,
}

impl Destination {
    pub(crate) fn new(flags: &Flags) -> Self {
        Self {
            database: flags.database.clone(),
            newdb: flags.newdb.clone(),
            rp: flags.rp.clone(),
            ..Self::default()
        }
    }

    /// Returns the database that the user has named, or an empty string.
    pub(crate) fn name(&self) -> &str {
        if self.newdb.is_empty() { &self.database } else { &self.newdb }
    }

    pub(crate) fn rp(&self) -> &str {
        &self.rp
    }

    /// Returns whether a file can contradict the flags.
    pub(crate) fn is_restricted(&self) -> bool {
        !self.name().is_empty() || !self.rp.is_empty()
    }

    /// Returns the retention policy to use where the file has `name`.
    pub(crate) fn policy(&self, name: &str) -> Result<String> {
        match (name, self.rp.as_str()) {
            (policy, "") | ("", policy) => Ok(policy.to_owned()),
            (name, rp) if name == rp => Ok(name.to_owned()),
            (name, rp) => {
                Err(format!("names the retention policy {name:?}, but -rp is {rp:?}: omit -rp").into())
            }
        }
    }

    /// Returns whether an interrupted import had this destination.
    pub(crate) fn continues(&self, position: &Position) -> bool {
        let names = [self.name(), position.database.as_str()];
        let has_same_flag = position.database_flag.as_ref().is_none_or(|flag| *flag == self.database);
        position.newdb == self.newdb && (has_same_flag || names[0] == names[1] || names.contains(&""))
    }

    /// Checks the lines up to the first that cannot be read, which is left for the import to report.
    pub(crate) fn check(&mut self, mut lines: Lines, on_progress: impl Fn(u64)) -> Result {
        /// Lines between two calls of `on_progress`.
        const PROGRESS_LINES: u64 = 10_000;
        let (mut section, mut line, mut number) = (Section::default(), Vec::new(), 1_u64);
        // A statement can precede the points that show the need for `-database`, so its refusal waits.
        let mut refusal = Ok(());
        while let Ok(Some(_)) = lines.next(&mut line) {
            let at_line = |error: Error| error.reword(|rest| format!("line {number} {rest}"));
            let content = section.read(&line);
            self.observe(&content, &line);
            let checked = match content {
                Content::Heading(Heading::Database(name)) => self.database(&name).map(drop),
                Content::Heading(Heading::Policy(name)) => Ok(_ = self.policy(&name).map_err(at_line)?),
                Content::Statements => self.statements(&String::from_utf8_lossy(&line)).map(drop),
                Content::Unknown => break,
                Content::Heading(_) | Content::Nothing | Content::Point => Ok(()),
            };
            refusal = if self.is_only_a_default() { Ok(()) } else { refusal.and(checked.map_err(at_line)) };
            if refusal.is_err() && self.has_headless_points.is_some() {
                break;
            }
            number += physical_lines(&line);
            if number.is_multiple_of(PROGRESS_LINES) {
                on_progress(lines.source().bytes_read());
            }
        }
        refusal
    }

    /// Must see each line before it is used, because the check reads only the start of a pipe.
    pub(crate) fn observe(&mut self, content: &Content, line: &[u8]) {
        self.has_headless_points = self.has_headless_points.or_else(|| match content {
            Content::Heading(Heading::Database(name)) if !name.is_empty() => Some(false),
            Content::Point if is_point(line) => Some(true),
            _ => None,
        });
    }

    /// Returns whether the file needs `-database` for its first points, and may name others for the rest.
    fn is_only_a_default(&self) -> bool {
        self.has_headless_points == Some(true) && self.newdb.is_empty()
    }

    /// Returns the database to use where the file has `name`.
    pub(crate) fn database(&mut self, name: &str) -> Result<String> {
        if self.name().is_empty() {
            return Ok(name.to_owned());
        }
        if name.is_empty() {
            return Ok(self.name().to_owned());
        }
        match &self.named {
            _ if self.is_only_a_default() => return Ok(name.to_owned()),
            Some(first) if first != name && !self.newdb.is_empty() => {
                return Err(format!(
                    "names a second database, {name:?} after {first:?}: -newdb needs a file with one \
                     database, so export one at a time"
                )
                .into());
            }
            // The rejects of a redirected import name the new database.
            _ if !self.database.is_empty() && name != self.database && name != self.newdb => {
                return Err(format!(
                    "names the database {name:?}, but -database is {:?}: to import where the file says, \
                     omit -database; to redirect the file, use -newdb instead",
                    self.database
                )
                .into());
            }
            _ => self.named = Some(name.to_owned()),
        }
        Ok(self.name().to_owned())
    }

    /// Returns the statements to run for a line of the file.
    pub(crate) fn statements(&mut self, line: &str) -> Result<Vec<String>> {
        statement::split(line).map(|text| self.statement(text.trim())).collect()
    }

    fn statement(&mut self, text: &str) -> Result<String> {
        // A statement that does not parse is reported and never sent.
        let parsed = parse_query(text, &Parameters::new()).ok().and_then(|mut query| query.statements.pop());
        let Some(mut statement) = parsed else { return Ok(text.to_owned()) };
        let is_redirected = !self.newdb.is_empty();
        match &mut statement {
            Statement::CreateDatabase(CreateDatabase { name: database, .. })
            | Statement::CreateRetentionPolicy(CreateRetentionPolicy { database, .. })
                if !is_redirected =>
            {
                _ = self.created.insert(database.clone())
            }
            // This completes a definition. It is skipped if the policy existed before the import.
            Statement::AlterRetentionPolicy(alter) if self.created.contains(&alter.database) => {}
            Statement::CreateDatabase(create) => create.name = self.database(&create.name)?,
            Statement::CreateRetentionPolicy(create) => create.database = self.database(&create.database)?,
            Statement::AlterRetentionPolicy(alter) => alter.database = self.database(&alter.database)?,
            Statement::DropDatabase { name: database }
            | Statement::SetSeriesLimit { database, .. }
            | Statement::RenameRetentionPolicy { database, .. }
            | Statement::DropRetentionPolicy { database, .. } => *database = self.database(database)?,
            // A continuous query, a subscription or a user would reach beyond the new database.
            _ if is_redirected => {
                return Err("has a statement that -newdb cannot redirect, because it does not define a \
                            database or a retention policy: remove it from the file"
                    .into());
            }
            Statement::RenameDatabase { name: database, .. }
            | Statement::DropContinuousQuery { database, .. }
            | Statement::AlterSubscription(AlterSubscription { database, .. })
            | Statement::DropSubscription { database, .. }
            | Statement::Revoke { database, .. } => _ = self.database(database)?,
            Statement::Select(select) => {
                if let Some(database) = select.target.as_ref().and_then(|it| it.measurement.database.as_ref())
                {
                    self.database(database)?;
                }
            }
            _ => {}
        }
        Ok(if is_redirected { statement.to_string() } else { text.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_stay_in_the_named_database() {
        let check = |database: &str, newdb: &str, line: &str, expected: &str| {
            let mut destination =
                Destination { database: database.into(), newdb: newdb.into(), ..Destination::default() };
            let actual =
                destination.statements(line).map_or_else(|error| error.to_string(), |all| all.join("; "));
            assert!(actual.starts_with(expected), "{line}: {actual}");
        };
        let limit = "ALTER DATABASE a SERIES LIMIT 5";
        check("", "b", limit, "ALTER DATABASE b SERIES LIMIT 5");
        check("b", "", limit, "names the database");
        let query =
            "CREATE CONTINUOUS QUERY q ON a BEGIN SELECT max(v) INTO b..m FROM m GROUP BY time(1h) END";
        check("", "", "create database a; drop database b", "create database a; drop database b");
        check("a", "", "CREATE USER u WITH PASSWORD 'p'", "CREATE USER u WITH PASSWORD 'p'");
        check("a", "", query, query);
        check("b", "", query, query);
        check("a", "", "ALTER RETENTION POLICY p ON b DEFAULT", "names the database \"b\"");
        check("a", "", "SELECT v INTO b..m FROM a..m", "names the database \"b\"");
        check("a", "", "CREATE DATABASE a; DROP DATABASE b", "names the database \"b\"");
        check("", "n", "CREATE DATABASE a; CREATE DATABASE n", "names a second database");
        check("", "n", query, "has a statement that -newdb cannot redirect");
        check("a", "n m", "drop retention policy a on a", "DROP RETENTION POLICY a ON \"n m\"");
        check("a", "n", "CREATE DATABASE n WITH NAME p", "CREATE DATABASE n WITH NAME p");
    }
}
