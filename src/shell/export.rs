//! Implements `-export`, which writes one or all databases in the format that `-import` and `influx -import`
//! read: DDL statements for the databases and retention policies, followed by line protocol.
//!
//! The export succeeds only if every query returned a complete result. An error stops it. After a warning,
//! such as one about a stale replica, it continues and is reported as incomplete.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{self, BufWriter, Write};
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::Value;
use tidemark_cli::shell::Flags;
use tidemark_cli::{errln, outln};
use tidemark_influxql::quote_ident;

use super::connection::{Connection, QueryRequest};
use super::error::{Error, Result};
use super::export_file::ExportFile;
use super::format::{Schema, put_row};
use super::response::{Series, value_to_string};
use super::session::Session;

/// Number of rows to request per response chunk.
const CHUNK_ROWS: u64 = 10_000;

/// Exports to the file given by `-path`, or to standard output, and prints the totals.
pub(crate) fn run(session: &Session, flags: &Flags) -> Result {
    let mut server = Server { connection: &session.connection, warnings: BTreeSet::new() };
    // Fetch the DDL before opening the file, so that a wrong password or database name fails before an
    // existing file is truncated.
    let mut statements = Vec::new();
    let (databases, policies) = write_ddl(&mut server, &flags.database, &mut statements)?;
    let mut points = PointCounts::new();
    let mut export = |out: &mut dyn Write| {
        out.write_all(&statements).map_err(write_error)?;
        policies.iter().try_for_each(|policy| export_policy(&mut server, policy, &mut points, out))
    };
    let mut file = match flags.path.as_str() {
        "" | "-" => ExportFile::InPlace(crate::spool::stdout()),
        path => {
            ExportFile::create(Path::new(path)).map_err(|error| format!("failed to write {path}: {error}"))?
        }
    };
    let mut out = BufWriter::new(&mut file);
    if flags.compressed {
        let mut encoder = GzEncoder::new(out, Compression::fast());
        export(&mut encoder)?;
        out = encoder.finish().map_err(write_error)?;
    } else {
        export(&mut out)?;
    }
    out.flush().map_err(write_error)?;
    drop(out);
    let totals = format!(
        "Exported {} points in {} measurements, {} retention policies and {databases} databases",
        points.values().sum::<u64>(),
        points.values().filter(|count| **count > 0).count(),
        policies.len()
    );
    let problems: Vec<String> = server.warnings.into_iter().chain(unreadable_measurements(&points)).collect();
    finish(file, &problems, &totals)
}

/// The number of points exported for each database and measurement.
type PointCounts = BTreeMap<(String, String), u64>;

/// Describes the measurements that no query can name, because the server replaces the bytes of a name that
/// are not valid UTF-8.
fn unreadable_measurements(points: &PointCounts) -> impl Iterator<Item = String> {
    let unreadable =
        points.iter().filter(|((_, name), count)| **count == 0 && name.contains(char::REPLACEMENT_CHARACTER));
    unreadable.map(|((database, name), _)| {
        format!("{database}: the name of the measurement {name} is not valid UTF-8; use a backup to copy it")
    })
}

/// Commits the file and prints the problems and totals. An export with problems fails, and does not replace
/// an earlier export.
fn finish(file: ExportFile, problems: &[String], totals: &str) -> Result {
    let may_be_stdout = matches!(file, ExportFile::InPlace(_));
    if problems.is_empty() {
        file.commit().map_err(write_error)?;
    } else if let Some(path) = file.commit_incomplete().map_err(write_error)? {
        errln!("note: the previous export is unchanged; this one is in {}", path.display());
    }
    for problem in problems {
        errln!("MISSING: {problem}");
    }
    match may_be_stdout {
        true => errln!("{totals}"),
        false => outln!("{totals}"),
    }
    if problems.is_empty() { Ok(()) } else { Err("the export may be incomplete".into()) }
}

fn write_error(error: io::Error) -> Error {
    Error::other(error).context("failed to write the export")
}

/// The server that is being exported.
struct Server<'a> {
    connection: &'a Connection,
    /// The distinct warnings in its responses.
    warnings: BTreeSet<String>,
}

impl Server<'_> {
    /// Runs a statement and passes each chunk of each series to `visit`. Fails unless the whole result
    /// arrives. Chunked responses are exempt from `max-row-limit`.
    fn stream(&mut self, statement: &str, mut visit: impl FnMut(&mut Self, Series) -> Result) -> Result {
        let request = QueryRequest {
            text: statement.to_owned(),
            epoch: "ns".to_owned(),
            chunked: true,
            chunk_size: CHUNK_ROWS,
            ..QueryRequest::default()
        };
        let mut is_complete = false;
        for response in
            self.connection.query(&request).map_err(|error| Error::from(error).context(statement))?
        {
            let response = response.map_err(|error| Error::from(error).context(statement))?;
            if let Some(error) = response.first_error() {
                return Err(Error::from_query_result(error).context(statement));
            }
            for result in response.results {
                is_complete = !result.partial && !result.series.last().is_some_and(|series| series.partial);
                let warnings = result.messages.into_iter().filter(|message| message.level == "warning");
                self.warnings.extend(warnings.map(|message| message.text));
                result.series.into_iter().try_for_each(|series| visit(self, series))?;
            }
        }
        if is_complete {
            Ok(())
        } else {
            Err(format!("{statement}: the server sent only part of the result").into())
        }
    }

    /// Returns all rows of a statement's result.
    fn rows(&mut self, statement: &str) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        self.stream(statement, |_, series| {
            rows.extend(series.values.into_iter().map(Row));
            Ok(())
        })?;
        Ok(rows)
    }

    fn first_column(&mut self, statement: &str) -> Result<Vec<String>> {
        Ok(self.rows(statement)?.iter().map(|row| row.text(0)).collect())
    }
}

struct Row(Vec<Value>);

impl Row {
    fn text(&self, column: usize) -> String {
        self.0.get(column).map(value_to_string).unwrap_or_default()
    }
}

/// Identifies a retention policy to export.
struct PolicyRef {
    database: String,
    name: String,
}

/// Writes the file's DDL section and the `# DML` line that ends it. Returns the number of databases and the
/// retention policies to export. An empty `database` selects all databases.
fn write_ddl(
    server: &mut Server<'_>,
    database: &str,
    out: &mut dyn Write,
) -> Result<(usize, Vec<PolicyRef>)> {
    let databases = match database {
        "" => server.first_column("SHOW DATABASES")?,
        database => vec![database.to_owned()],
    };
    writeln!(out, "# DDL").map_err(write_error)?;
    let mut policies = Vec::new();
    for database in &databases {
        let name = quote_ident(database);
        writeln!(out, "CREATE DATABASE {name}").map_err(write_error)?;
        for row in server.rows(&format!("SHOW RETENTION POLICIES ON {name}"))? {
            // Write limits, which may come before the last column, would make an import reject the points.
            let (policy, is_default) = (row.text(0), row.text(row.0.len().saturating_sub(1)) == "true");
            let statement =
                policy_statement(database, &policy, &row.text(1), &row.text(3), &row.text(2), is_default);
            writeln!(out, "{statement}").map_err(write_error)?;
            policies.push(PolicyRef { database: database.clone(), name: policy });
        }
    }
    writeln!(out, "# DML").map_err(write_error)?;
    Ok((databases.len(), policies))
}

/// Returns the statement that sets up a retention policy in a newly created database. Durations use the
/// format of `SHOW RETENTION POLICIES`.
pub fn policy_statement(
    database: &str,
    policy: &str,
    policy_duration: &str,
    replication: &str,
    shard_duration: &str,
    is_default: bool,
) -> String {
    // A new database already has an `autogen` policy.
    let verb = if policy == "autogen" { "ALTER" } else { "CREATE" };
    format!(
        "{verb} RETENTION POLICY {} ON {} DURATION {} REPLICATION {replication} \
         SHARD DURATION {shard_duration}{}",
        quote_ident(policy),
        quote_ident(database),
        duration_literal(policy_duration),
        if is_default { " DEFAULT" } else { "" }
    )
}

/// Writes the `# CONTEXT-…` comments that tell an import which database and retention policy the following
/// lines belong to.
pub fn write_context(out: &mut dyn Write, database: &str, policy: &str) -> io::Result<()> {
    writeln!(out, "# CONTEXT-DATABASE:{database}\n# CONTEXT-RETENTION-POLICY:{policy}")
}

/// Converts a duration to InfluxQL, which spells an unlimited duration as `INF`.
fn duration_literal(text: &str) -> &str {
    if text == "0s" { "INF" } else { text }
}

fn export_policy(
    server: &mut Server<'_>,
    policy: &PolicyRef,
    points: &mut PointCounts,
    out: &mut dyn Write,
) -> Result {
    write_context(out, &policy.database, &policy.name).map_err(write_error)?;
    let database = quote_ident(&policy.database);
    for name in server.first_column(&format!("SHOW MEASUREMENTS ON {database}"))? {
        let from = format!("{database}.{}.{}", quote_ident(&policy.name), quote_ident(&name));
        let mut measurement = Measurement { database: &database, from, fields: FieldTypes::new() };
        measurement.fetch_fields(server)?;
        // A query returns one type per field. If a field has several, query each shard group separately,
        // because it has only one type within a shard group.
        let conditions = match measurement.fields.values().any(|types| types.len() > 1) {
            true => shard_group_conditions(server, policy)?,
            false => vec![String::new()],
        };
        let count = points.entry((policy.database.clone(), name)).or_default();
        for condition in conditions {
            *count += measurement.export_rows(server, &condition, out)?;
        }
    }
    Ok(())
}

/// Returns a `WHERE` clause, with a leading space, for each shard group of a retention policy.
fn shard_group_conditions(server: &mut Server<'_>, policy: &PolicyRef) -> Result<Vec<String>> {
    let groups = server.rows("SHOW SHARD GROUPS").map_err(|error| {
        error.context("exporting a field that has more than one type requires admin privileges")
    })?;
    let groups = groups.iter().filter(|row| row.text(1) == policy.database && row.text(2) == policy.name);
    Ok(groups.map(|row| format!(" WHERE time >= '{}' AND time < '{}'", row.text(3), row.text(4))).collect())
}

/// The names of the types that each field has in any shard group.
type FieldTypes = HashMap<String, Vec<String>>;

/// A measurement in one retention policy.
struct Measurement<'a> {
    /// Quoted for InfluxQL.
    database: &'a str,
    /// The fully qualified name, quoted for InfluxQL.
    from: String,
    fields: FieldTypes,
}

impl Measurement<'_> {
    fn fetch_fields(&mut self, server: &mut Server<'_>) -> Result {
        self.fields.clear();
        for row in server.rows(&format!("SHOW FIELD KEYS ON {} FROM {}", self.database, self.from))? {
            self.fields.entry(row.text(0)).or_default().push(row.text(1));
        }
        Ok(())
    }

    /// Writes the rows that match `condition` as line protocol, and returns their number.
    fn export_rows(&mut self, server: &mut Server<'_>, condition: &str, out: &mut dyn Write) -> Result<u64> {
        let (mut schema, mut line, mut count) = (None, Vec::new(), 0);
        let statement = format!("SELECT *::field FROM {}{condition} GROUP BY *", self.from);
        server.stream(&statement, |server, series| {
            // All series of a result have the same columns, of which the first is the time.
            let schema = match &mut schema {
                Some(schema) => schema,
                None => schema.insert(self.schema(
                    server,
                    series.columns.get(1..).unwrap_or_default(),
                    condition,
                )?),
            };
            for row in &series.values {
                line.clear();
                if put_row(&series, schema, row, 0, &mut line) {
                    out.write_all(&line).map_err(write_error)?;
                    count += 1;
                }
            }
            Ok(())
        })?;
        Ok(count)
    }

    /// Returns which of `columns` are integers in the rows that match `condition`. Fails if a type is
    /// unknown, because JSON does not distinguish integers from floats.
    fn schema(&mut self, server: &mut Server<'_>, columns: &[String], condition: &str) -> Result<Schema> {
        if columns.iter().any(|column| !self.fields.contains_key(column)) {
            // A field was created after the types were fetched.
            self.fetch_fields(server)?;
        }
        let mut schema = Schema::default();
        for column in columns {
            let field_type = match self.fields.get(column).map(Vec::as_slice) {
                Some([field_type]) => Some(field_type.clone()),
                _ => self.planned_type(server, column, condition)?,
            };
            let suffix = match field_type.as_deref() {
                Some("integer") => 'i',
                Some("unsigned") => 'u',
                Some("float" | "string" | "boolean") => continue,
                _ => {
                    return Err(
                        format!("failed to find the type of the field {column} of {}", self.from).into()
                    );
                }
            };
            schema.integer_suffixes.insert(column.clone(), suffix);
        }
        Ok(schema)
    }

    /// Returns the type that the query plan gives a field in the rows that match `condition`.
    fn planned_type(&self, server: &mut Server<'_>, field: &str, condition: &str) -> Result<Option<String>> {
        let statement = format!("EXPLAIN SELECT {}::field FROM {}{condition}", quote_ident(field), self.from);
        let plan = server.first_column(&statement)?;
        let fields = plan.iter().find_map(|line| line.strip_prefix("AUXILIARY FIELDS: "));
        Ok(fields.and_then(|fields| fields.rsplit_once("::")).map(|(_, field_type)| field_type.to_owned()))
    }
}
