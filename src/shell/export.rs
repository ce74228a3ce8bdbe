//! Implements `-export`, which writes one or all databases in the format that `-import` and `influx -import`
//! read: DDL statements for the databases and retention policies, followed by line protocol.

use std::io::{self, BufWriter, Write};
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::Value;
use tidemark_influxql::quote_ident;

use super::connection::{Ask, Connection};
use super::export_file::ExportFile;
use super::flags::Flags;
use super::format::{Format, SchemaSource, Surroundings, formatter};
use super::query::schema_source;
use super::response::{Series, plain};
use super::session::Session;

type Result<T = ()> = std::result::Result<T, String>;

/// Number of rows to request per response chunk.
const CHUNK_ROWS: u64 = 10_000;

/// Exports to the file given by `-path`, or to standard output.
pub fn run(session: &Session, flags: &Flags) -> Result {
    let told = |error: io::Error| format!("{}: {error}", flags.path);
    // A wrong password or database name must not truncate a file that is written in place.
    let mut statements = Vec::new();
    let places = export_statements(&session.connection, &flags.database, &mut statements)?;
    let export = |out: &mut dyn Write| {
        out.write_all(&statements).map_err(told)?;
        places.iter().try_for_each(|place| export_policy(&session.connection, place, out))
    };
    let mut file = match flags.path.as_str() {
        "" | "-" => ExportFile::stdout(),
        path => ExportFile::create(Path::new(path)).map_err(told)?,
    };
    let mut out = BufWriter::new(&mut file);
    if flags.compressed {
        let mut zipped = GzEncoder::new(out, Compression::fast());
        export(&mut zipped)?;
        out = zipped.finish().map_err(told)?;
    } else {
        export(&mut out)?;
    }
    out.flush().map_err(told)?;
    drop(out);
    file.commit().map_err(told)
}

/// Identifies a retention policy to export.
struct Place {
    database: String,
    policy: String,
}

/// Writes everything up to the `# DML` heading, and returns the retention policies to export.
fn export_statements(connection: &Connection, database: &str, out: &mut dyn Write) -> Result<Vec<Place>> {
    let told = |error: io::Error| error.to_string();
    let databases = match database {
        "" => column(&rows(connection, "SHOW DATABASES")?, 0),
        database => vec![database.to_owned()],
    };
    writeln!(out, "# DDL").map_err(told)?;
    let mut places = Vec::new();
    for database in databases {
        let name = quote_ident(&database);
        writeln!(out, "CREATE DATABASE {name}").map_err(told)?;
        for series in rows(connection, &format!("SHOW RETENTION POLICIES ON {name}"))? {
            for row in &series.values {
                let text = |at: usize| row.get(at).map(plain).unwrap_or_default();
                let (policy, is_default) = (text(0), text(4) == "true");
                let statement =
                    policy_statement(&database, &policy, &text(1), &text(3), &text(2), is_default);
                writeln!(out, "{statement}").map_err(told)?;
                places.push(Place { database: database.clone(), policy });
            }
        }
    }
    writeln!(out, "# DML").map_err(told)?;
    Ok(places)
}

/// Returns the statement that sets up a retention policy in a newly created database. Durations use the
/// format of `SHOW RETENTION POLICIES`.
pub fn policy_statement(
    database: &str,
    policy: &str,
    lasts: &str,
    copies: &str,
    group_lasts: &str,
    is_default: bool,
) -> String {
    // A new database already has an `autogen` policy.
    let verb = if policy == "autogen" { "ALTER" } else { "CREATE" };
    format!(
        "{verb} RETENTION POLICY {} ON {} DURATION {} REPLICATION {copies} SHARD DURATION {group_lasts}{}",
        quote_ident(policy),
        quote_ident(database),
        duration(lasts),
        if is_default { " DEFAULT" } else { "" }
    )
}

/// Writes the headings that select the database and retention policy for the following lines.
pub fn put_context(out: &mut dyn Write, database: &str, policy: &str) -> io::Result<()> {
    writeln!(out, "# CONTEXT-DATABASE:{database}\n# CONTEXT-RETENTION-POLICY:{policy}")
}

/// Converts a duration to InfluxQL, which spells an unlimited duration as `INF`.
fn duration(text: &str) -> &str {
    if text == "0s" { "INF" } else { text }
}

fn export_policy(connection: &Connection, place: &Place, out: &mut dyn Write) -> Result {
    put_context(out, &place.database, &place.policy).map_err(|error| error.to_string())?;
    let database = quote_ident(&place.database);
    for name in column(&rows(connection, &format!("SHOW MEASUREMENTS ON {database}"))?, 0) {
        let source = format!("{database}.{}.{}", quote_ident(&place.policy), quote_ident(&name));
        let changing = changing_fields(connection, place, &name)?;
        if changing.is_empty() {
            export_rows(connection, place, &source, schema_source, out)?;
            continue;
        }
        // A query returns one type per field. Query each shard group separately, because a field has only one
        // type within a shard group.
        for time in group_times(connection, place)? {
            let within = format!("{source} WHERE {time}");
            let schema = |connection: &Connection, ask: &Ask| {
                let (connection, within, changing) = (connection.clone(), within.clone(), changing.clone());
                let mut known = schema_source(&connection, ask);
                let source: SchemaSource = Box::new(move |measurement| {
                    let mut schema = known(measurement);
                    for field in &changing {
                        schema.integers.remove(field);
                        let letter = letter_within(&connection, field, &within);
                        schema.integers.extend(letter.map(|letter| (field.clone(), letter)));
                    }
                    schema
                });
                source
            };
            export_rows(connection, place, &within, schema, out)?;
        }
    }
    Ok(())
}

/// Writes all rows of `source`, which may include a `WHERE` clause.
fn export_rows(
    connection: &Connection,
    place: &Place,
    source: &str,
    schema: impl Fn(&Connection, &Ask) -> SchemaSource,
    out: &mut dyn Write,
) -> Result {
    let told = |error: io::Error| error.to_string();
    let ask = Ask {
        text: format!("SELECT *::field FROM {source} GROUP BY *"),
        database: place.database.clone(),
        epoch: "ns".to_owned(),
        chunked: true,
        chunk_size: CHUNK_ROWS,
        ..Ask::default()
    };
    let schema = Some(schema(connection, &ask));
    let surroundings = Surroundings { pretty: false, width: None, is_terminal: false, schema };
    let mut lines = formatter(Format::Line, surroundings);
    for answer in connection.query(&ask).map_err(|failure| failure.to_string())? {
        let answer = answer.map_err(|failure| failure.to_string())?;
        if let Some(error) = answer.first_error() {
            return Err(format!("{}: {error}", ask.text));
        }
        lines.answer(answer, out).map_err(told)?;
    }
    lines.finish(out).map_err(told)
}

/// Returns the fields of a measurement whose type differs between shard groups.
fn changing_fields(connection: &Connection, place: &Place, measurement: &str) -> Result<Vec<String>> {
    let (database, policy) = (quote_ident(&place.database), quote_ident(&place.policy));
    let from = quote_ident(measurement);
    let mut fields =
        column(&rows(connection, &format!("SHOW FIELD KEYS ON {database} FROM {policy}.{from}"))?, 0);
    fields.sort_unstable();
    let several = fields.chunk_by(|a, b| a == b).filter(|same| same.len() > 1);
    Ok(several.map(|same| same[0].clone()).collect())
}

/// Returns a time condition for each shard group of a retention policy.
fn group_times(connection: &Connection, place: &Place) -> Result<Vec<String>> {
    let groups = rows(connection, "SHOW SHARD GROUPS").map_err(|error| {
        format!("exporting a field that has more than one type requires admin privileges: {error}")
    })?;
    let text = |row: &[Value], at: usize| row.get(at).map(plain).unwrap_or_default();
    let rows = groups.iter().flat_map(|series| &series.values);
    let of_policy = rows.filter(|row| text(row, 1) == place.database && text(row, 2) == place.policy);
    Ok(of_policy.map(|row| format!("time >= '{}' AND time < '{}'", text(row, 3), text(row, 4))).collect())
}

/// Returns the line protocol suffix (`i` or `u`) of a field in `source`, if it is an integer. The type comes
/// from the query plan.
fn letter_within(connection: &Connection, field: &str, source: &str) -> Option<char> {
    let plan = rows(connection, &format!("EXPLAIN SELECT {} FROM {source}", quote_ident(field))).ok()?;
    let lines = column(&plan, 0);
    match lines.iter().find_map(|line| line.strip_prefix("AUXILIARY FIELDS: "))?.rsplit("::").next()? {
        "integer" => Some('i'),
        "unsigned" => Some('u'),
        _ => None,
    }
}

fn rows(connection: &Connection, statement: &str) -> Result<Vec<Series>> {
    let ask = Ask { text: statement.to_owned(), ..Ask::default() };
    let answer = connection.query_whole(&ask).map_err(|failure| failure.to_string())?;
    match answer.first_error() {
        Some(error) => Err(format!("{statement}: {error}")),
        None => Ok(answer.results.into_iter().flat_map(|result| result.series).collect()),
    }
}

fn column(series: &[Series], at: usize) -> Vec<String> {
    series.iter().flat_map(|series| &series.values).filter_map(|row| Some(plain(row.get(at)?))).collect()
}
