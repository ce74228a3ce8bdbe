//! `\delete`: turns the rows of a raw query into `DELETE` statements, and runs them after a review.
//!
//! A statement matches one point, because it names the retention policy, every tag key and the nanosecond.
//! Only statements that were printed are run. The console's `deletion.ts` follows the same steps.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use tidemark_influxql::display::rfc3339;
use tidemark_influxql::{Parameters, PointQuery, parse_query, quote_ident, quote_string};

use super::connection::{Connection, QueryRequest};
use super::editor;
use super::error::{Error, Result};
use super::format::escape_controls;
use super::response::{Series, value_to_string};
use super::session::{self, Session};

/// More statements than this cannot be reviewed, and a delete by time range serves better.
const POINTS_MAX: usize = 1000;

/// A response without a warning has every write that is older than this.
const REPLICA_LAG_MAX: Duration = Duration::from_secs(5);

struct Plan {
    database: String,
    is_replicated: bool,
    deletes: Vec<Delete>,
}

#[derive(PartialEq)]
struct Delete {
    statement: String,
    /// The time and the selected columns of the point, for the review.
    values: String,
}

/// Runs `\delete [count] [query]`. A script confirms with the number of points rather than a flag, so that a
/// query that has lost its `WHERE` to a line break deletes nothing.
pub(crate) fn run(session: &Session, argument: &str) -> session::Result {
    let (first, rest) = argument.split_once(char::is_whitespace).unwrap_or((argument, ""));
    let (expected, text) = match first.parse::<usize>() {
        Ok(count) => (Some(count), rest),
        Err(_) => (None, argument),
    };
    let text = if text.is_empty() { session.last_query.trim_start_matches("\\chart") } else { text };
    let refuse = |reason: &str| session.fail(&format!("nothing was deleted: {}", escape_controls(reason)));
    session.interrupt.clear();
    let plan = match Plan::new(session, text) {
        Ok(plan) => plan,
        Err(reason) => return refuse(reason.message()),
    };
    let count = plan.deletes.len();
    if count == 0 {
        return session.print_line("The query has no rows to delete.");
    }
    plan.print(session)?;
    match expected {
        Some(expected) if expected == count => {}
        Some(expected) => return refuse(&format!("the query selects {}, not {expected}", points(count))),
        None if !session.is_interactive => {
            return refuse(&format!("to confirm, run \\delete {count} {text}"));
        }
        None => {
            if editor::read_line("Type yes to delete: ")?.is_none_or(|answer| answer.trim() != "yes") {
                return session.print_line("Nothing was deleted.");
            }
        }
    }
    // A value may have been corrected, or a tag key added, since the review or on another replica.
    if plan.is_replicated {
        session.print_line("Waiting for the replicas, to check the rows again.")?;
        std::thread::sleep(REPLICA_LAG_MAX);
    }
    match Plan::new(session, text) {
        Ok(current) if plan.deletes.iter().all(|delete| current.deletes.contains(delete)) => {}
        Ok(_) => return refuse("the rows changed during the review; try again"),
        Err(reason) => return refuse(reason.message()),
    }
    plan.execute(session)
}

impl Plan {
    fn new(session: &Session, text: &str) -> Result<Self> {
        let parsed = parse_query(text, &Parameters::new()).map_err(Error::other)?;
        let query = PointQuery::new(&parsed.statements)?;
        let database = query.database.unwrap_or_else(|| session.settings.database.clone());
        let inherited =
            (database == session.settings.database).then(|| session.settings.retention_policy.clone());
        let policy = query.retention_policy.or(inherited).unwrap_or_default();
        let mut scope = Scope { connection: &session.connection, database: &database, policy };
        let is_replicated = scope.resolve_policy()?;
        let from = format!("{}.{}", quote_ident(&scope.policy), quote_ident(&query.measurement));
        let selected = rows(&scope.query(text, POINTS_MAX)?).count();
        let found = scope.query(&query.text, POINTS_MAX)?;
        if rows(&found).count() != selected {
            return Err("the rows changed while they were read; try again".into());
        }
        let keys = scope.tag_keys(&from, &found)?;
        let deletes = rows(&found).map(|(series, row)| Delete::new(&from, &keys, series, row));
        Ok(Self { deletes: deletes.collect::<Result<_, _>>()?, database, is_replicated })
    }

    fn print(&self, session: &Session) -> session::Result {
        for Delete { statement, values } in &self.deletes {
            session.print_line(&format!("{statement}; -- {}", escape_controls(values)))?;
        }
        session.print_line(&format!(
            "-- This deletes {} from database {:?}, including the fields that are not shown.",
            points(self.deletes.len()),
            self.database
        ))
    }

    fn execute(&self, session: &Session) -> session::Result {
        let scope =
            Scope { connection: &session.connection, database: &self.database, policy: String::new() };
        let total = points(self.deletes.len());
        session.catalog.invalidate();
        for (done, Delete { statement, .. }) in self.deletes.iter().enumerate() {
            if session.interrupt.is_set() {
                return session.fail(&format!("interrupted after deleting {done} of {total}"));
            }
            if let Err(error) = scope.query(statement, usize::MAX) {
                let error = escape_controls(error.message());
                return session.fail(&format!("deleted {done} of {total}, then {statement} failed: {error}"));
            }
        }
        session.print_line(&format!("Deleted {total}."))
    }
}

impl Delete {
    fn new(from: &str, keys: &BTreeSet<String>, series: &Series, row: &[Value]) -> Result<Self> {
        let mut terms = Vec::new();
        for key in keys {
            let value = series.tags.get(key).map(value_to_string).unwrap_or_default();
            terms.push(format!("{}::tag = {}", quote_ident(key), quote_string(&value)));
        }
        let time = row.first().and_then(Value::as_i64).ok_or("a row has no timestamp")?;
        terms.push(format!("time = {time}"));
        let statement = format!("DELETE FROM {from} WHERE {}", terms.join(" AND "));
        check_spelling(&statement)?;
        let cells = series.columns.iter().zip(row).skip(1).filter(|(_, value)| !value.is_null());
        let values = Vec::from_iter(cells.map(|(column, value)| format!("{column}={value}"))).join(", ");
        Ok(Self { statement, values: format!("{} {values}", rfc3339(time)) })
    }
}

/// The database and retention policy in which statements run.
struct Scope<'a> {
    connection: &'a Connection,
    database: &'a str,
    policy: String,
}

impl Scope<'_> {
    /// Returns the whole result. Fails on a warning, which may mean that rows are missing.
    fn query(&self, text: &str, rows_max: usize) -> Result<Vec<Series>> {
        let request = QueryRequest {
            text: text.to_owned(),
            database: self.database.to_owned(),
            retention_policy: self.policy.clone(),
            epoch: "ns".to_owned(),
            // Chunked responses are exempt from `max-row-limit`.
            chunked: true,
            ..QueryRequest::default()
        };
        let (mut series, mut row_count) = (Vec::new(), 0);
        for chunk in self.connection.query(&request)? {
            let chunk = chunk?;
            let warning = chunk.results.iter().find_map(|result| result.messages.first());
            if let Some(problem) = chunk.first_error().or(warning.map(|warning| warning.text.as_str())) {
                return Err(Error::from_query_result(problem));
            }
            row_count += chunk.rows().count();
            if row_count > rows_max {
                return Err(
                    format!("the query has more than {rows_max} rows; narrow its WHERE clause").into()
                );
            }
            series.extend(chunk.results.into_iter().flat_map(|result| result.series));
        }
        Ok(series)
    }

    /// Returns the first column of a result.
    fn names(&self, text: &str) -> Result<BTreeSet<String>> {
        Ok(rows(&self.query(text, usize::MAX)?)
            .filter_map(|(_, row)| row.first().map(value_to_string))
            .collect())
    }

    /// Returns the tag keys that a statement must name to match one series of `found`.
    fn tag_keys(&self, from: &str, found: &[Series]) -> Result<BTreeSet<String>> {
        let mut keys = self.names(&format!("SHOW TAG KEYS FROM {from}"))?;
        keys.extend(found.iter().flat_map(|series| series.tags.keys().cloned()));
        for key in &keys {
            check_spelling(key)?;
            // In a condition, these mean the measurement and the timestamp, even with a cast.
            if key == "_name" || key.eq_ignore_ascii_case("time") {
                return Err(format!("DELETE cannot match a tag named {key}").into());
            }
        }
        // The keys are those of all policies, and DELETE refuses one that is only a field in this policy.
        for key in &keys & &self.names(&format!("SHOW FIELD KEYS FROM {from}"))? {
            let values = format!("SHOW TAG VALUES FROM {from} WITH KEY = {} LIMIT 1", quote_ident(&key));
            let is_used = found
                .iter()
                .any(|series| series.tags.get(&key).is_some_and(|value| !value_to_string(value).is_empty()));
            if !is_used && self.names(&values)?.is_empty() {
                keys.remove(&key);
            }
        }
        Ok(keys)
    }

    /// Replaces an empty policy with the default one, and returns whether the policy has several replicas.
    fn resolve_policy(&mut self) -> Result<bool> {
        let policies = self.query("SHOW RETENTION POLICIES", usize::MAX)?;
        for (series, row) in rows(&policies) {
            let cell = |name| {
                let at = series.columns.iter().position(|column| column == name);
                at.and_then(|at| row.get(at)).map(value_to_string).unwrap_or_default()
            };
            if cell("name") == self.policy || (self.policy.is_empty() && cell("default") == "true") {
                self.policy = cell("name");
                return Ok(cell("replicaN") != "1");
            }
        }
        Err(match self.policy.as_str() {
            "" => format!("database {} has no default retention policy", self.database).into(),
            name => format!("retention policy not found: {name}").into(),
        })
    }
}

/// Refuses text that may name another series: responses replace invalid UTF-8, and the parser replaces `\r`.
fn check_spelling(text: &str) -> Result<()> {
    match text.contains(|char: char| char == char::REPLACEMENT_CHARACTER || char.is_control()) {
        true => Err(format!("a name has invalid UTF-8 or a control character: {text}").into()),
        false => Ok(()),
    }
}

fn rows(result: &[Series]) -> impl Iterator<Item = (&Series, &[Value])> {
    result.iter().flat_map(|series| series.values.iter().map(move |row| (series, row.as_slice())))
}

fn points(count: usize) -> String {
    format!("{count} point{}", if count == 1 { "" } else { "s" })
}
