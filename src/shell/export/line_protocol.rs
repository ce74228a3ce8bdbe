//! Exports in the format that `-import` and `influx -import` read: DDL statements for the databases and
//! retention policies, followed by line protocol.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{self, Write};
use std::ops::{Range, RangeInclusive};
use std::path::Path;

use chrono::DateTime;
use tidemark_cli::errln;
use tidemark_influxql::quote_ident;

use super::line_checks::{
    find_invalid_keys, find_invalid_values, find_replaced_bytes, has_replacement, has_rounded_integer,
    has_whole_number, hidden_types, type_probe,
};
use super::line_output::{LineOutput, write_error};
use super::options::{Format, Options};
use super::pieces::{Piece, TimesSeen, read_in_pieces};
use super::report::Report;
use super::series_filter::TagSample;
use super::server::{Database, Policy, Server};
use crate::error::{Error, Result};
use crate::export_file::ExportFile;
use crate::format::{Schema, put_row};

/// The limits of a response chunk. The shell holds a whole one, and a null takes about 70 bytes too.
const CHUNK_ROWS_MAX: u64 = 10_000;
const CHUNK_CELLS_MAX: u64 = 250_000;

/// Exports to the file given by `-path`, or to standard output. An export with problems fails, and does not
/// replace an earlier export.
pub(super) fn run(server: &Server<'_>, options: &Options) -> Result {
    // List the databases before opening the file, so that a wrong password or name fails before an existing
    // file is truncated.
    let databases = server.databases(options)?;
    let file = match &options.path {
        None => ExportFile::InPlace(crate::spool::stdout()),
        Some(path) => {
            ExportFile::create(Path::new(path)).map_err(|error| format!("failed to write {path}: {error}"))?
        }
    };
    let mut out = LineOutput::new(file, options.format == Format::CompressedLineProtocol)?;
    out.write_text(ddl(&databases).as_bytes())?;
    let mut report = Report::default();
    for database in &databases {
        for policy in &database.policies {
            export_policy(server, database, policy, &options.time, &mut report, &mut out)?;
        }
    }
    report.problems.extend(server.take_warnings());
    report.add_unreadable_measurements(&databases);
    let file = out.finish().map_err(write_error)?;
    let may_be_stdout = matches!(file, ExportFile::InPlace(_));
    if report.problems.is_empty() {
        file.commit().map_err(write_error)?;
    } else if let Some(path) = file.commit_incomplete().map_err(write_error)? {
        errln!("note: the previous export is unchanged; this one is in {}", path.display());
    }
    report.print(&databases, options, !may_be_stdout)
}

/// Returns the file's DDL section and the `# DML` line that ends it.
fn ddl(databases: &[Database]) -> String {
    let mut text = "# DDL\n".to_owned();
    for database in databases {
        text += &format!("CREATE DATABASE {}\n", quote_ident(&database.name));
        for Policy { name, duration, shard_duration, replication, is_default } in &database.policies {
            text +=
                &policy_statement(&database.name, name, duration, replication, shard_duration, *is_default);
            text.push('\n');
        }
    }
    text + "# DML\n"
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
    server: &Server<'_>,
    database: &Database,
    policy: &Policy,
    time: &RangeInclusive<i64>,
    report: &mut Report,
    out: &mut LineOutput,
) -> Result {
    let mut context = Vec::new();
    write_context(&mut context, &database.name, &policy.name).map_err(write_error)?;
    out.write_text(&context)?;
    let quoted = quote_ident(&database.name);
    for name in BTreeSet::from_iter(&database.measurements) {
        let from = database.source(policy, name);
        let mut measurement = Measurement {
            database: &quoted,
            from: &from,
            fields: FieldTypes::new(),
            has_replacement: false,
            doubts: BTreeSet::new(),
        };
        measurement.fetch_fields(server)?;
        // A query returns one type per field. If a field has several, query each shard group separately,
        // because only a failure leaves two types within a shard group.
        let groups = match measurement.fields.values().any(|types| types.len() > 1) {
            true => shard_groups(server, database, policy)?,
            false => Vec::new(),
        };
        let mut problems = BTreeSet::new();
        for (range, is_overlap) in cut(time, &groups) {
            measurement.export_range(server, range, is_overlap, out, &mut problems)?;
        }
        report.problems.extend(problems.iter().map(|problem| format!("{from}: {problem}")));
        measurement.doubts.iter().for_each(|doubt| errln!("warning: {from}: {doubt}"));
        if !measurement.fields.is_empty() {
            report.add(database, name, out.take_point_count());
        }
    }
    Ok(())
}

/// Returns the time range of each shard group of a retention policy.
fn shard_groups(server: &Server<'_>, database: &Database, policy: &Policy) -> Result<Vec<Range<i64>>> {
    let groups = server.rows("SHOW SHARD GROUPS").map_err(|error| {
        error.context("exporting a field that has more than one type requires admin privileges")
    })?;
    let parse = |text: String| -> Result<i64> {
        let time = DateTime::parse_from_rfc3339(&text)
            .map_err(|_| Error::from(format!("SHOW SHARD GROUPS returned an invalid time: {text}")))?;
        // The first and the last group may reach beyond the range of `i64`.
        Ok(time.timestamp_nanos_opt().unwrap_or(if time.timestamp() < 0 { i64::MIN } else { i64::MAX }))
    };
    let groups = groups.iter().filter(|row| row.text(1) == database.name && row.text(2) == policy.name);
    groups.map(|row| Ok(parse(row.text(3))?..parse(row.text(4))?)).collect()
}

/// Cuts `time` at the bounds of shard groups, and returns each range with whether several groups have it.
/// InfluxDB's groups overlap after a change of their duration. The ranges cover all of `time`, so that no
/// point depends on the listing of groups.
fn cut(time: &RangeInclusive<i64>, groups: &[Range<i64>]) -> Vec<(RangeInclusive<i64>, bool)> {
    let mut changes = BTreeMap::<i64, i64>::new();
    for (bound, change) in groups.iter().flat_map(|group| [(group.start, 1), (group.end, -1)]) {
        *changes.entry(bound).or_default() += change;
    }
    let (mut ranges, mut first, mut count) = (Vec::new(), *time.start(), 0);
    for (&bound, change) in changes.range(..=time.end()) {
        if bound > first {
            ranges.push((first..=bound - 1, count > 1));
            first = bound;
        }
        count += change;
    }
    ranges.push((first..=*time.end(), count > 1));
    ranges
}

/// The names of the types that each field has in any shard group.
type FieldTypes = HashMap<String, Vec<String>>;

/// A measurement in one retention policy.
struct Measurement<'a> {
    /// Quoted for InfluxQL.
    database: &'a str,
    /// The fully qualified name, quoted for InfluxQL.
    from: &'a str,
    fields: FieldTypes,
    /// True if a key or a value has had U+FFFD since the last check.
    has_replacement: bool,
    /// Reasons why the export may not be exact, which an exact one can have too. They do not fail it.
    doubts: BTreeSet<String>,
}

impl Measurement<'_> {
    fn fetch_fields(&mut self, server: &Server<'_>) -> Result {
        self.fields.clear();
        for row in server.rows(&format!("SHOW FIELD KEYS ON {} FROM {}", self.database, self.from))? {
            self.has_replacement |= row.text(0).contains(char::REPLACEMENT_CHARACTER);
            self.fields.entry(row.text(0)).or_default().push(row.text(1));
        }
        Ok(())
    }

    /// Writes the rows of a time range, and adds a problem for each tag or field that is not exact.
    fn export_range(
        &mut self,
        server: &Server<'_>,
        range: RangeInclusive<i64>,
        is_overlap: bool,
        out: &mut LineOutput,
        problems: &mut BTreeSet<String>,
    ) -> Result {
        let (database, from) = (self.database, self.from);
        let list_tags = |sample: &mut TagSample<'_>| server.sample_tags(database, from, sample);
        let chunk_rows = (CHUNK_CELLS_MAX / (1 + self.fields.len() as u64)).clamp(1, CHUNK_ROWS_MAX);
        let whole = Piece::new(range, chunk_rows);
        read_in_pieces(whole.clone(), out, list_tags, |piece, out, seen| {
            self.export_rows(server, piece, out, seen)
        })?;
        if std::mem::take(&mut self.has_replacement) {
            let find = if server.has_message_pack(database)? {
                find_invalid_keys(server, database, from, problems)?;
                find_invalid_values
            } else {
                find_replaced_bytes
            };
            read_in_pieces(whole.clone(), &mut (), list_tags, |piece, (), seen| {
                find(server, &self.select(piece), piece, seen, problems)
            })
            .map_err(|error| error.context(format!("failed to check {from} for invalid UTF-8")))?;
        }
        if !server.warns_of_hidden_types() {
            read_in_pieces(whole, &mut (), list_tags, |piece, (), _| {
                self.find_hidden_types(server, piece, is_overlap, problems)
            })?;
        }
        Ok(())
    }

    fn select(&self, piece: &Piece) -> String {
        format!("SELECT *::field FROM {}{} GROUP BY *", self.from, piece.condition())
    }

    fn find_hidden_types(
        &mut self,
        server: &Server<'_>,
        piece: &Piece,
        is_overlap: bool,
        problems: &mut BTreeSet<String>,
    ) -> Result {
        for (field, types) in self.fields.iter().filter(|(_, types)| types.len() > 1) {
            let Some(planned) = self.planned_type(server, field, &piece.condition())? else { continue };
            for hidden in hidden_types(&planned, types) {
                let may_be_converted = is_overlap
                    && matches!(hidden, "integer" | "unsigned")
                    && has_whole_number(server, self.from, field, piece)?;
                let is_rounded = may_be_converted
                    && hidden == "integer"
                    && has_rounded_integer(server, self.from, field, piece)?;
                if is_rounded || !server.rows(&type_probe(self.from, field, hidden, piece))?.is_empty() {
                    problems.insert(format!(
                        "this server cannot separate the {hidden} values of the field {field} from its \
                         {planned} values, so they may be converted or left out; use a backup to copy them"
                    ));
                } else if may_be_converted {
                    self.doubts.insert(format!(
                        "where shard groups overlap, any {hidden} values of the field {field} are exported \
                         as {planned} values; use a backup to keep their type"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Writes the rows of a piece as line protocol.
    fn export_rows(
        &mut self,
        server: &Server<'_>,
        piece: &Piece,
        out: &mut LineOutput,
        seen: &mut TimesSeen,
    ) -> Result {
        let (condition, mut schema, mut line) = (piece.condition(), None, Vec::new());
        server.stream(&self.select(piece), piece.chunk_rows, |series| {
            self.has_replacement |= has_replacement(&series);
            // All series of a result have the same columns, of which the first is the time.
            let fields = series.columns.get(1..).unwrap_or_default();
            let schema = match &mut schema {
                Some(schema) => schema,
                None => schema.insert(self.schema(server, fields, &condition)?),
            };
            let ends = [series.values.first(), series.values.last()].into_iter().flatten();
            ends.filter_map(|row| row.first()?.as_i64()).for_each(|time| seen.add(time));
            for row in &series.values {
                line.clear();
                if put_row(&series, schema, row, 0, &mut line) {
                    out.write_point(&line)?;
                }
            }
            Ok(())
        })
    }

    /// Returns which of `columns` are integers in the rows that match `condition`. Fails if a type is
    /// unknown, because JSON does not distinguish integers from floats.
    fn schema(&mut self, server: &Server<'_>, columns: &[String], condition: &str) -> Result<Schema> {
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
    fn planned_type(&self, server: &Server<'_>, field: &str, condition: &str) -> Result<Option<String>> {
        let statement = format!("EXPLAIN SELECT {}::field FROM {}{condition}", quote_ident(field), self.from);
        let plan = server.first_column(&statement)?;
        let fields = plan.iter().find_map(|line| line.strip_prefix("AUXILIARY FIELDS: "));
        Ok(fields.and_then(|fields| fields.rsplit_once("::")).map(|(_, field_type)| field_type.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_of_shard_groups_cover_the_selected_time() {
        assert_eq!(cut(&(0..=9), &[]), [(0..=9, false)]);
        assert_eq!(cut(&(0..=9), &[-5..0, 0..4, 9..10]), [(0..=3, false), (4..=8, false), (9..=9, false)]);
        assert_eq!(cut(&(0..=9), &[2..4, -5..20]), [(0..=1, false), (2..=3, true), (4..=9, false)]);
        assert_eq!(cut(&(3..=3), &[2..4, -5..20]), [(3..=3, true)]);
    }
}
