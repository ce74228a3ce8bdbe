//! Implements `-export`, which writes one or all databases in the format that `-import` and `influx -import`
//! read: DDL statements for the databases and retention policies, followed by line protocol.

use std::io::{self, BufWriter, Write};
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::Value;
use tidemark_cli::shell::Flags;
use tidemark_influxql::quote_ident;

use super::connection::{Connection, QueryRequest};
use super::export_file::ExportFile;
use super::format::{Format, FormatContext, SchemaSource, formatter};
use super::query::schema_source;
use super::response::{Series, value_to_string};
use super::session::Session;

type Result<T = ()> = std::result::Result<T, String>;

/// Number of rows to request per response chunk.
const CHUNK_ROWS: u64 = 10_000;

/// Exports to the file given by `-path`, or to standard output.
pub(crate) fn run(session: &Session, flags: &Flags) -> Result {
    let format_error = |error: io::Error| format!("failed to write {}: {error}", flags.path);
    // Fetch the DDL before opening the file, so that a wrong password or database name fails before an
    // existing file is truncated.
    let mut statements = Vec::new();
    let policies = write_ddl(&session.connection, &flags.database, &mut statements)?;
    let export = |out: &mut dyn Write| {
        out.write_all(&statements).map_err(format_error)?;
        policies.iter().try_for_each(|policy| export_policy(&session.connection, policy, out))
    };
    let mut file = match flags.path.as_str() {
        "" | "-" => ExportFile::stdout(),
        path => ExportFile::create(Path::new(path)).map_err(format_error)?,
    };
    let mut out = BufWriter::new(&mut file);
    if flags.compressed {
        let mut encoder = GzEncoder::new(out, Compression::fast());
        export(&mut encoder)?;
        out = encoder.finish().map_err(format_error)?;
    } else {
        export(&mut out)?;
    }
    out.flush().map_err(format_error)?;
    drop(out);
    file.commit().map_err(format_error)
}

/// Identifies a retention policy to export.
struct PolicyRef {
    database: String,
    name: String,
}

/// Writes the file's DDL section and the `# DML` line that ends it, and returns the retention policies to
/// export. An empty `database` selects all databases.
fn write_ddl(connection: &Connection, database: &str, out: &mut dyn Write) -> Result<Vec<PolicyRef>> {
    let format_error = |error: io::Error| error.to_string();
    let databases = match database {
        "" => column_values(&query_series(connection, "SHOW DATABASES")?, 0),
        database => vec![database.to_owned()],
    };
    writeln!(out, "# DDL").map_err(format_error)?;
    let mut policies = Vec::new();
    for database in databases {
        let name = quote_ident(&database);
        writeln!(out, "CREATE DATABASE {name}").map_err(format_error)?;
        for series in query_series(connection, &format!("SHOW RETENTION POLICIES ON {name}"))? {
            for row in &series.values {
                let text = |at: usize| row.get(at).map(value_to_string).unwrap_or_default();
                let (policy, is_default) = (text(0), text(4) == "true");
                let statement =
                    policy_statement(&database, &policy, &text(1), &text(3), &text(2), is_default);
                writeln!(out, "{statement}").map_err(format_error)?;
                policies.push(PolicyRef { database: database.clone(), name: policy });
            }
        }
    }
    writeln!(out, "# DML").map_err(format_error)?;
    Ok(policies)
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

fn export_policy(connection: &Connection, policy: &PolicyRef, out: &mut dyn Write) -> Result {
    write_context(out, &policy.database, &policy.name).map_err(|error| error.to_string())?;
    let database = quote_ident(&policy.database);
    for name in column_values(&query_series(connection, &format!("SHOW MEASUREMENTS ON {database}"))?, 0) {
        let source = format!("{database}.{}.{}", quote_ident(&policy.name), quote_ident(&name));
        let mixed_fields = mixed_type_fields(connection, policy, &name)?;
        if mixed_fields.is_empty() {
            export_rows(connection, policy, &source, schema_source, out)?;
            continue;
        }
        // A query returns one type per field. Query each shard group separately, because a field has only one
        // type within a shard group.
        for time_range in shard_group_conditions(connection, policy)? {
            let filtered_source = format!("{source} WHERE {time_range}");
            let schema = |connection: &Connection, request: &QueryRequest| {
                let (connection, filtered_source, mixed_fields) =
                    (connection.clone(), filtered_source.clone(), mixed_fields.clone());
                let mut base_schema = schema_source(&connection, request);
                let source: SchemaSource = Box::new(move |measurement| {
                    let mut schema = base_schema(measurement);
                    for field in &mixed_fields {
                        schema.integer_suffixes.remove(field);
                        let suffix = integer_suffix(&connection, field, &filtered_source);
                        schema.integer_suffixes.extend(suffix.map(|suffix| (field.clone(), suffix)));
                    }
                    schema
                });
                source
            };
            export_rows(connection, policy, &filtered_source, schema, out)?;
        }
    }
    Ok(())
}

/// Writes all rows of `source` as line protocol. `source` is the query text after `FROM`, and may include a
/// `WHERE` clause. `schema` creates the callback that looks up tag keys and integer fields.
fn export_rows(
    connection: &Connection,
    policy: &PolicyRef,
    source: &str,
    schema: impl Fn(&Connection, &QueryRequest) -> SchemaSource,
    out: &mut dyn Write,
) -> Result {
    let format_error = |error: io::Error| error.to_string();
    let request = QueryRequest {
        text: format!("SELECT *::field FROM {source} GROUP BY *"),
        database: policy.database.clone(),
        epoch: "ns".to_owned(),
        chunked: true,
        chunk_size: CHUNK_ROWS,
        ..QueryRequest::default()
    };
    let schema = Some(schema(connection, &request));
    let context = FormatContext { pretty: false, width: None, is_terminal: false, schema };
    let mut lines = formatter(Format::Line, context);
    for response in connection.query(&request).map_err(|error| error.to_string())? {
        let response = response.map_err(|error| error.to_string())?;
        if let Some(error) = response.first_error() {
            return Err(format!("{}: {error}", request.text));
        }
        lines.write_chunk(response, out).map_err(format_error)?;
    }
    lines.finish(out).map_err(format_error)
}

/// Returns the fields of a measurement whose type differs between shard groups.
fn mixed_type_fields(
    connection: &Connection,
    policy_ref: &PolicyRef,
    measurement: &str,
) -> Result<Vec<String>> {
    let (database, policy) = (quote_ident(&policy_ref.database), quote_ident(&policy_ref.name));
    let from = quote_ident(measurement);
    let mut fields = column_values(
        &query_series(connection, &format!("SHOW FIELD KEYS ON {database} FROM {policy}.{from}"))?,
        0,
    );
    fields.sort_unstable();
    let duplicates = fields.chunk_by(|a, b| a == b).filter(|group| group.len() > 1);
    Ok(duplicates.map(|group| group[0].clone()).collect())
}

/// Returns a time condition for each shard group of a retention policy.
fn shard_group_conditions(connection: &Connection, policy: &PolicyRef) -> Result<Vec<String>> {
    let groups = query_series(connection, "SHOW SHARD GROUPS").map_err(|error| {
        format!("exporting a field that has more than one type requires admin privileges: {error}")
    })?;
    let text = |row: &[Value], at: usize| row.get(at).map(value_to_string).unwrap_or_default();
    let rows = groups.iter().flat_map(|series| &series.values);
    let policy_groups = rows.filter(|row| text(row, 1) == policy.database && text(row, 2) == policy.name);
    Ok(policy_groups.map(|row| format!("time >= '{}' AND time < '{}'", text(row, 3), text(row, 4))).collect())
}

/// Returns the line protocol suffix (`i` or `u`) of a field in `source`, if it is an integer. The type comes
/// from the query plan.
fn integer_suffix(connection: &Connection, field: &str, source: &str) -> Option<char> {
    let plan =
        query_series(connection, &format!("EXPLAIN SELECT {} FROM {source}", quote_ident(field))).ok()?;
    let lines = column_values(&plan, 0);
    match lines.iter().find_map(|line| line.strip_prefix("AUXILIARY FIELDS: "))?.rsplit("::").next()? {
        "integer" => Some('i'),
        "unsigned" => Some('u'),
        _ => None,
    }
}

fn query_series(connection: &Connection, statement: &str) -> Result<Vec<Series>> {
    let request = QueryRequest { text: statement.to_owned(), ..QueryRequest::default() };
    let response = connection.query_buffered(&request).map_err(|error| error.to_string())?;
    match response.first_error() {
        Some(error) => Err(format!("{statement}: {error}")),
        None => Ok(response.results.into_iter().flat_map(|result| result.series).collect()),
    }
}

fn column_values(series: &[Series], at: usize) -> Vec<String> {
    series
        .iter()
        .flat_map(|series| &series.values)
        .filter_map(|row| Some(value_to_string(row.get(at)?)))
        .collect()
}
