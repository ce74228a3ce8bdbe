//! Counts what an export has written, and collects the reasons why it may be incomplete.

use std::collections::{BTreeMap, BTreeSet};

use tidemark_cli::{errln, outln};

use super::options::Options;
use super::server::Database;
use crate::error::Result;

#[derive(Default)]
pub(super) struct Report {
    /// The number of points for each database and measurement that a query could read.
    points: BTreeMap<(String, String), u64>,
    pub problems: BTreeSet<String>,
}

impl Report {
    /// Records that a measurement was read, even if no point was selected.
    pub(super) fn add(&mut self, database: &Database, measurement: &str, points: u64) {
        *self.points.entry((database.name.clone(), measurement.to_owned())).or_default() += points;
    }

    /// Adds the measurements that no query can name, because the server replaces the bytes of a name that are
    /// not valid UTF-8. The result is the name of no measurement, or that of another one.
    pub(super) fn add_unreadable_measurements(&mut self, databases: &[Database]) {
        for Database { name: database, measurements, .. } in databases {
            let mut names = BTreeSet::new();
            for name in measurements.iter().filter(|name| name.contains(char::REPLACEMENT_CHARACTER)) {
                if !names.insert(name) || !self.points.contains_key(&(database.clone(), name.clone())) {
                    self.problems.insert(format!(
                        "{database}: the name of the measurement {name} is not valid UTF-8; use a backup to \
                         copy it"
                    ));
                }
            }
        }
    }

    /// Prints the problems and the totals. Fails if there is a problem.
    pub(super) fn print(&self, databases: &[Database], options: &Options, may_use_stdout: bool) -> Result {
        let points: u64 = self.points.values().sum();
        if points == 0 && options.has_filter() {
            errln!("note: the filters select no points");
        }
        for problem in &self.problems {
            errln!("MISSING: {problem}");
        }
        let totals = format!(
            "Exported {points} points in {} measurements, {} retention policies and {} databases",
            self.points.values().filter(|count| **count > 0).count(),
            databases.iter().map(|database| database.policies.len()).sum::<usize>(),
            databases.len()
        );
        match may_use_stdout {
            true => outln!("{totals}"),
            false => errln!("{totals}"),
        }
        if self.problems.is_empty() { Ok(()) } else { Err("the export may be incomplete".into()) }
    }
}
