//! Exports to Parquet. Each measurement becomes a directory whose files have one schema.
//!
//! ```text
//! schema.rs      the columns of a measurement, and the query that reads them
//! read_ahead.rs  sends the queries of several measurements at once
//! reader.rs      turns the cells of a response into rows
//! rows.rs        buffers rows by column
//! files.rs       writes buffered rows as row groups, and takes back those of a failed query
//! directory.rs   stages the files, and publishes them at the end
//! ```

mod directory;
mod files;
mod read_ahead;
mod reader;
mod rows;
mod schema;

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};

use tidemark_cli::errln;
use tidemark_influxql::quote_ident;

use self::directory::ExportDirectory;
use self::files::Files;
use self::read_ahead::ReadAhead;
use self::reader::{Findings, Reader};
use self::schema::{FieldType, Keys, Schema};
use super::options::Options;
use super::pieces::{Piece, read_in_pieces};
use super::report::Report;
use super::server::{Database, Policy, Server};
use crate::error::Result;

/// The number of measurements whose keys one query lists. Small measurements would otherwise spend most of
/// their time on those queries.
const BATCH_MEASUREMENTS: usize = 32;

/// The server holds a whole chunk in memory.
const CHUNK_ROWS: u64 = 1_000;

/// How often a measurement starts over because it has gained a tag.
const RESTARTS_MAX: u32 = 2;

pub(super) fn run(server: &Server<'_>, options: &Options) -> Result {
    let path = Path::new(options.path.as_deref().unwrap_or_default());
    directory::check(path)?;
    let databases = server.databases(options)?;
    let (directory, mut report) = (ExportDirectory::create(path)?, Report::default());
    report.problems.extend(server.take_warnings());
    let mut export = Export { server, options, directory, report };
    for database in &databases {
        let names = Vec::from_iter(BTreeSet::from_iter(database.measurements.iter().map(String::as_str)));
        for policy in &database.policies {
            for batch in names.chunks(BATCH_MEASUREMENTS) {
                export.write_batch(database, policy, batch)?;
            }
        }
    }
    let Export { directory, mut report, .. } = export;
    report.add_unreadable_measurements(&databases);
    directory.publish(&report.problems)?;
    report.print(&databases, options, true)
}

struct Export<'a> {
    server: &'a Server<'a>,
    options: &'a Options,
    directory: ExportDirectory,
    report: Report,
}

/// A measurement whose files are staged.
struct Written {
    schema: Schema,
    files: Vec<PathBuf>,
    points: u64,
    problems: BTreeSet<String>,
}

impl Export<'_> {
    fn write_batch(&mut self, database: &Database, policy: &Policy, names: &[&str]) -> Result {
        let sources = Vec::from_iter(names.iter().map(|name| database.source(policy, name)));
        let clauses = format!("ON {} FROM {}", quote_ident(&database.name), sources.join(", "));
        let mut keys = self.list_fields(&clauses)?;
        for row in self.server.list_exact(&format!("SHOW TAG KEYS {clauses}"))? {
            if let Some(keys) = keys.get_mut(&row.series) {
                keys.tags.extend(row.strings);
            }
        }
        let mut warnings = self.server.take_warnings();
        let first = self.first_piece();
        let statements = names.iter().zip(&sources).filter_map(|(name, source)| {
            let schema = Schema::new(keys.get(name.as_bytes())?);
            (!schema.fields.is_empty()).then(|| schema.select(source, &first))
        });
        let (mut queries, mut measurements) = (ReadAhead::new(self.server, statements.collect()), Vec::new());
        for (name, source) in names.iter().zip(&sources) {
            // A measurement has no fields in a policy that has none of its points.
            let Some(keys) = keys.remove(name.as_bytes()) else { continue };
            let path = [&database.name, &policy.name, *name];
            measurements.push((path, source, self.write_measurement(path, source, keys, &mut queries)?));
        }
        let current = self.list_fields(&clauses)?;
        warnings.extend(self.server.take_warnings());
        for (path @ [.., name], source, Written { schema, files, points, mut problems }) in measurements {
            problems.extend(current.get(name.as_bytes()).into_iter().flat_map(|it| schema.type_changes(it)));
            self.report.add(database, name, points);
            self.report.problems.extend(problems.iter().map(|problem| format!("{source}: {problem}")));
            if points > 0 {
                schema.renamings().for_each(|renaming| errln!("note: {source}: {renaming}"));
                let is_complete = problems.is_empty() && warnings.is_empty();
                let directory = self.directory.add_measurement(path, files, is_complete)?;
                if directory.iter().ne(path) {
                    errln!("note: {source} is in {}", directory.display());
                }
            }
        }
        self.report.problems.extend(warnings);
        Ok(())
    }

    fn first_piece(&self) -> Piece {
        Piece::new(self.options.time.clone(), CHUNK_ROWS)
    }

    fn list_fields(&self, clauses: &str) -> Result<HashMap<Vec<u8>, Keys>> {
        let mut keys = HashMap::<_, Keys>::new();
        for row in self.server.list_exact(&format!("SHOW FIELD KEYS {clauses}"))? {
            let field = match &row.strings[..] {
                [key, name] => FieldType::from_name(name).map(|field_type| (key.clone(), field_type)),
                _ => None,
            };
            let field = field.ok_or_else(|| format!("SHOW FIELD KEYS {clauses} returned an unknown type"))?;
            keys.entry(row.series).or_default().fields.insert(field);
        }
        Ok(keys)
    }

    /// `path` has the names of the database, the policy and the measurement.
    fn write_measurement(
        &mut self,
        path: [&str; 3],
        source: &str,
        mut keys: Keys,
        queries: &mut ReadAhead<'_>,
    ) -> Result<Written> {
        let mut restarts = 0;
        loop {
            let schema = Schema::new(&keys);
            let mut problems = BTreeSet::from_iter(keys.unreadable());
            if schema.fields.is_empty() {
                return Ok(Written { schema, files: Vec::new(), points: 0, problems });
            }
            let (first, mut findings) = (self.first_piece(), Findings::default());
            let mut files = Files::new(&mut self.directory, &schema, path)?;
            let may_restart = restarts < RESTARTS_MAX;
            let read = read_in_pieces(
                first,
                &mut files,
                |sample| self.server.sample_tags(&quote_ident(path[0]), source, sample),
                |piece, files, seen| {
                    let mut reader = Reader::new(&schema, files, seen, &mut findings, may_restart);
                    queries.stream(&schema.select(source, piece), piece.chunk_rows, &mut reader)
                },
            );
            if may_restart && !findings.new_tags.is_empty() {
                files.remove()?;
                keys.tags.extend(findings.new_tags);
                restarts += 1;
                continue;
            }
            read.map_err(|error| error.context(format!("failed to export {source}")))?;
            let (files, points) = files.finish()?;
            problems.extend(findings.problems(&schema).chain(self.server.take_warnings()));
            return Ok(Written { schema, files, points, problems });
        }
    }
}
