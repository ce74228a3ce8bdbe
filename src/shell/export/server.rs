//! Runs the queries of an export, and lists what there is to export.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use serde_json::Value;
use tidemark_influxql::{quote_ident, truncate_for_error};

use super::options::Options;
use super::pieces::retry_while_busy;
use super::series_filter::TagSample;
use crate::connection::{Connection, ListedRow, Listing, QueryRequest, RequestError, Results, RowVisitor};
use crate::error::{Error, ErrorKind, Result};
use crate::response::{Series, value_to_string};

/// Rows per chunk of a `SHOW` statement.
const LISTING_CHUNK_ROWS: u64 = 10_000;

pub(super) struct Server<'a> {
    connection: &'a Connection,
    warnings: RefCell<BTreeSet<String>>,
    lacks_stored_types: Cell<bool>,
}

pub(super) struct Database {
    pub name: String,
    pub policies: Vec<Policy>,
    /// The selected measurements. The server has replaced any invalid UTF-8 in their names.
    pub measurements: Vec<String>,
}

/// A retention policy, as `SHOW RETENTION POLICIES` lists it.
pub(super) struct Policy {
    pub name: String,
    pub duration: String,
    pub shard_duration: String,
    pub replication: String,
    pub is_default: bool,
}

impl Database {
    /// Returns the fully qualified name of a measurement, quoted for InfluxQL.
    pub(super) fn source(&self, policy: &Policy, measurement: &str) -> String {
        [&self.name, &policy.name, measurement].map(quote_ident).join(".")
    }
}

pub(super) struct Row(Vec<Value>);

impl Row {
    pub(super) fn text(&self, column: usize) -> String {
        self.0.get(column).map(value_to_string).unwrap_or_default()
    }
}

impl<'a> Server<'a> {
    pub(super) fn new(connection: &'a Connection) -> Self {
        Self { connection, warnings: RefCell::default(), lacks_stored_types: Cell::new(false) }
    }

    /// Returns whether every result of [`stream`](Self::stream) came from a node that warns if it converts or
    /// skips the values of a field with several types.
    pub(super) fn warns_of_hidden_types(&self) -> bool {
        !self.lacks_stored_types.get()
    }

    /// Returns the distinct warnings since the last call.
    pub(super) fn take_warnings(&self) -> BTreeSet<String> {
        self.warnings.take()
    }

    /// Lists the selected databases. Fails if none has the measurement that `-measurement` names.
    pub(super) fn databases(&self, options: &Options) -> Result<Vec<Database>> {
        let names = match &options.database {
            None => self.first_column("SHOW DATABASES")?,
            Some(name) => vec![name.clone()],
        };
        let list = |name| match self.database(name, options) {
            Err(error) if options.database.is_none() => {
                Err(error.advice("use -database to export only one database"))
            }
            database => database,
        };
        let databases: Vec<_> = names.into_iter().map(list).collect::<Result<_>>()?;
        match &options.measurement {
            Some(name) if databases.iter().all(|database| database.measurements.is_empty()) => {
                Err(format!("measurement not found: {name}; SHOW MEASUREMENTS lists the names").into())
            }
            _ => Ok(databases),
        }
    }

    fn database(&self, name: String, options: &Options) -> Result<Database> {
        let quoted = quote_ident(&name);
        let policies = self.rows(&format!("SHOW RETENTION POLICIES ON {quoted}"))?;
        let policies = policies.iter().map(|row| Policy {
            name: row.text(0),
            duration: row.text(1),
            shard_duration: row.text(2),
            replication: row.text(3),
            // Write limits may come before the last column. They would make an import reject the points.
            is_default: row.text(row.0.len().saturating_sub(1)) == "true",
        });
        let mut measurements = self.first_column(&format!("SHOW MEASUREMENTS ON {quoted}"))?;
        measurements.retain(|it| options.measurement.as_ref().is_none_or(|selected| it == selected));
        for measurement in measurements.extract_if(.., |it| !is_selectable(it)) {
            self.warnings.borrow_mut().insert(format!(
                "{name}: no query can name the measurement {measurement:?}; use a backup to copy it"
            ));
        }
        Ok(Database { name, policies: policies.collect(), measurements })
    }

    /// Runs a statement and passes each chunk of each series to `visit`. Fails unless the whole result
    /// arrives. Chunked responses are exempt from `max-row-limit`.
    pub(super) fn stream(
        &self,
        statement: &str,
        chunk_rows: u64,
        visit: impl FnMut(Series) -> Result,
    ) -> Result {
        self.stream_and_check_utf8(statement, chunk_rows, visit).map(drop)
    }

    /// Like [`stream`](Self::stream), but returns whether the server has replaced invalid UTF-8.
    pub(super) fn stream_and_check_utf8(
        &self,
        statement: &str,
        chunk_rows: u64,
        mut visit: impl FnMut(Series) -> Result,
    ) -> Result<bool> {
        let request = QueryRequest {
            text: statement.to_owned(),
            epoch: "ns".to_owned(),
            chunked: true,
            chunk_size: chunk_rows,
            wants_stored_types: true,
            ..QueryRequest::default()
        };
        let statement = &truncate_for_error(statement.to_owned());
        let failed = |failure| request_error(failure).context(statement);
        let mut responses = self.connection.query(&request).map_err(failed)?;
        let (status, mut is_complete) = (responses.status(), false);
        if status == 200 && !responses.has_stored_types {
            self.lacks_stored_types.set(true);
        }
        for response in &mut responses {
            let response = response.map_err(failed)?;
            if let Some(error) = response.first_error() {
                return Err(with_status(Error::from_query_result(error), status).context(statement));
            }
            for result in response.results {
                is_complete = !result.partial && !result.series.last().is_some_and(|series| series.partial);
                let warnings = result.messages.into_iter().filter(|message| message.level == "warning");
                self.warnings.borrow_mut().extend(warnings.map(|message| message.text));
                result.series.into_iter().try_for_each(&mut visit)?;
            }
        }
        if is_complete {
            Ok(responses.has_replaced_bytes())
        } else {
            Err(format!("{statement}: the server sent only part of the result").into())
        }
    }

    /// Returns all rows of a statement's result.
    pub(super) fn rows(&self, statement: &str) -> Result<Vec<Row>> {
        retry_while_busy(|| {
            let mut rows = Vec::new();
            self.stream(statement, LISTING_CHUNK_ROWS, |series| {
                rows.extend(series.values.into_iter().map(Row));
                Ok(())
            })?;
            Ok(rows)
        })
    }

    pub(super) fn first_column(&self, statement: &str) -> Result<Vec<String>> {
        Ok(self.rows(statement)?.iter().map(|row| row.text(0)).collect())
    }

    /// Adds the tags of a measurement to `sample`. `database` and `source` are quoted for InfluxQL.
    pub(super) fn sample_tags(&self, database: &str, source: &str, sample: &mut TagSample<'_>) -> Result {
        let statement =
            format!("SHOW TAG VALUES ON {database} FROM {source} WITH KEY =~ /.*/{}", sample.condition());
        retry_while_busy(|| {
            self.stream(&statement, LISTING_CHUNK_ROWS, |series| {
                let rows = series.values.into_iter().map(Row).filter(|row| is_selectable(&row.text(0)));
                rows.for_each(|row| sample.add(row.text(0), row.text(1)));
                Ok(())
            })
        })
    }

    /// Returns whether the server can send exact results. InfluxDB before 1.4 ignores the request for
    /// MessagePack, and responds in JSON. `database` is quoted for InfluxQL.
    pub(super) fn has_message_pack(&self, database: &str) -> Result<bool> {
        let statement = format!("SHOW RETENTION POLICIES ON {database}");
        retry_while_busy(|| match self.connection.query_rows(&[&statement], LISTING_CHUNK_ROWS) {
            Ok(mut results) => self.read_exact(&mut results, &mut Listing::default()).map(|()| true),
            Err(RequestError::Rejected { status: 200, .. }) => Ok(false),
            Err(failure) => Err(request_error(failure)),
        })
    }

    /// Like [`stream`](Self::stream), but with exact types and bytes. Errors do not quote the statement.
    pub(super) fn stream_exact(
        &self,
        statement: &str,
        chunk_rows: u64,
        visitor: &mut impl RowVisitor,
    ) -> Result {
        self.read_exact(&mut self.send_exact(&[statement], chunk_rows)?, visitor)
    }

    /// Sends statements whose results are for [`read_exact`](Self::read_exact).
    pub(super) fn send_exact(&self, statements: &[&str], chunk_rows: u64) -> Result<Results> {
        self.connection.query_rows(statements, chunk_rows).map_err(request_error)
    }

    /// Passes the result of the next statement to `visitor`.
    pub(super) fn read_exact(&self, results: &mut Results, visitor: &mut impl RowVisitor) -> Result {
        let warnings = results.read_next(visitor).map_err(request_error)?;
        self.warnings.borrow_mut().extend(warnings);
        Ok(())
    }

    /// Like [`rows`](Self::rows), but with the exact bytes of names.
    pub(super) fn list_exact(&self, statement: &str) -> Result<Vec<ListedRow>> {
        retry_while_busy(|| {
            let mut listing = Listing::default();
            self.stream_exact(statement, LISTING_CHUNK_ROWS, &mut listing)
                .map_err(|it| it.context(statement))?;
            Ok(listing.rows)
        })
    }
}

/// Returns whether an identifier can hold a name.
pub(super) fn is_selectable(name: &str) -> bool {
    !name.contains(['\0', '\r'])
}

/// Describes a tag or a field whose key no identifier can hold.
pub(super) fn unreadable_key(kind: &str, key: &[u8]) -> String {
    format!("no query can name the {kind} {}; use a backup to copy it", key.escape_ascii())
}

/// Replaces each byte that is not valid UTF-8 with `\xNN`, which keeps distinct values apart.
pub(super) fn escape_invalid(bytes: &[u8]) -> String {
    bytes.utf8_chunks().map(|chunk| format!("{}{}", chunk.valid(), chunk.invalid().escape_ascii())).collect()
}

fn request_error(failure: RequestError) -> Error {
    match failure {
        RequestError::Rejected { status, .. } => with_status(failure.into(), status),
        RequestError::NoNode(error) => Error::new(ErrorKind::Busy, error),
        failure => failure.into(),
    }
}

/// Marks an error as temporary if the status of its response says so.
fn with_status(error: Error, status: u16) -> Error {
    if matches!(status, 429 | 502..=504) { Error::new(ErrorKind::Busy, error) } else { error }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_bytes_are_escaped() {
        assert_eq!(escape_invalid(b"\xe4 \xc3\xa4\n\xf6\xff"), "\\xe4 ä\n\\xf6\\xff");
    }
}
