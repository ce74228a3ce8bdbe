//! The `functions` query set, which covers every InfluxQL function and `SELECT` clause.
//!
//! The queries are in `bench/functions/`. Each is a paragraph of `key: value` lines. A line that is indented
//! by two spaces continues the previous one, and a line that starts with `#` is a comment.
//!
//! | Key | Value |
//! |---|---|
//! | `name` | The query's name. The variant on floats has the suffix `-float`. |
//! | `types` | `integer` (the default), `float` or both |
//! | `influxql` | The timed statement |
//! | `setup` | An untimed InfluxQL statement that runs first |
//! | `sql` | DuckDB's equivalent. It returns the `GROUP BY` tags, optionally `time`, and the other columns. |
//! | `candidates` | If several results are correct: untimed SQL for all rows that a result may contain |
//! | `varies` | `series-order`, `ties` or `always`; see [`Varies`] |
//!
//! In a statement, `{cpu}` is the measurement of the variant's type. See [`placeholders`] for the others.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::workload::Workload;

const FILES: [&str; 4] = [
    include_str!("../functions/aggregates.txt"),
    include_str!("../functions/selectors.txt"),
    include_str!("../functions/transformations.txt"),
    include_str!("../functions/clauses.txt"),
];

const SECOND_NS: i64 = 1_000_000_000;

/// When two correct servers may return different responses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Varies {
    Never,
    /// The rows are the same, but InfluxDB returns the series in an arbitrary order.
    SeriesOrder,
    /// The rows depend on the order of points with equal timestamps.
    Ties,
    /// The rows are random.
    Always,
}

/// The part of the data that queries with a time range read.
#[derive(clap::ValueEnum, Clone, Copy)]
pub enum Part {
    Oldest,
    Newest,
}

/// One query on one field type. The statements contain placeholders; see [`expand`].
pub struct Template {
    pub name: String,
    pub influxql: String,
    pub setup: Option<String>,
    pub varies: Varies,
    sql: Option<String>,
    candidates: Option<String>,
}

impl Template {
    /// Returns the name and the expanded statements, as `bench/duck.py` reads them.
    pub fn to_json(&self, workload: &Workload, part: Part) -> Value {
        let expand = |text: &String| expand(text, workload, part);
        json!({
            "name": self.name, "influxql": expand(&self.influxql), "sql": self.sql.as_ref().map(expand),
            "candidates": self.candidates.as_ref().map(expand),
        })
    }
}

/// Returns all queries, in execution order.
pub fn templates() -> Vec<Template> {
    FILES.iter().flat_map(|file| file.split("\n\n")).flat_map(parse_paragraph).collect()
}

/// Returns one template for each of a paragraph's types.
fn parse_paragraph(paragraph: &str) -> Vec<Template> {
    let text = paragraph.replace("\n  ", " ");
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let mut entries: BTreeMap<_, _> =
        lines.map(|line| line.split_once(": ").unwrap_or_else(|| panic!("BUG: no key in {line}"))).collect();
    if entries.is_empty() {
        return Vec::new();
    }
    let [name, types, influxql, setup, sql, candidates, varies] =
        ["name", "types", "influxql", "setup", "sql", "candidates", "varies"].map(|key| entries.remove(key));
    assert!(entries.is_empty(), "BUG: unknown keys: {entries:?}");
    let (name, influxql) = name.zip(influxql).unwrap_or_else(|| panic!("BUG: incomplete query: {text}"));
    let varies = match varies {
        None => Varies::Never,
        Some("series-order") => Varies::SeriesOrder,
        Some("ties") => Varies::Ties,
        Some("always") => Varies::Always,
        Some(other) => panic!("BUG: {name} has an invalid value for varies: {other}"),
    };
    let variant = |field_type| {
        let (suffix, measurement) = match field_type {
            "integer" => ("", "cpu"),
            "float" => ("-float", "cpu_float"),
            other => panic!("BUG: {name} has an invalid type: {other}"),
        };
        let bind = |text: &str| text.replace("{cpu}", measurement);
        Template {
            name: format!("{name}{suffix}"),
            influxql: bind(influxql),
            setup: setup.map(bind),
            varies,
            sql: sql.map(bind),
            candidates: candidates.map(bind),
        }
    };
    types.unwrap_or("integer").split(' ').map(variant).collect()
}

/// Replaces the placeholders of a statement with their values for `workload`.
pub fn expand(text: &str, workload: &Workload, part: Part) -> String {
    placeholders(workload, part).iter().fold(text.to_owned(), |text, (name, value)| text.replace(name, value))
}

/// Returns each placeholder with its value. Times and durations are in nanoseconds.
///
/// Ranges are fractions of the data, so that a query reads a similar number of rows for many hosts and for
/// few. `{lookback}` is `{long}` with the window before it, which InfluxQL's transformations also read.
fn placeholders(workload: &Workload, part: Part) -> [(&'static str, String); 9] {
    let start = workload.start * SECOND_NS;
    let span = workload.span() * SECOND_NS;
    // For three days, these are 12 hours, 72 minutes and one hour.
    let (long, short, window) = (span / 6, span / 60, span / 72);
    let first = |length: i64| match part {
        Part::Oldest => start,
        Part::Newest => start + span - length,
    };
    let between = |from: i64, to: i64| format!("time >= {from} AND time < {to}");
    let range = |length| between(first(length), first(length) + length);
    [
        ("{all}", range(span)),
        ("{long}", range(long)),
        ("{short}", range(short)),
        ("{lookback}", between(first(long) - window, first(long) + long)),
        ("{start}", first(long).to_string()),
        ("{long_end}", (first(long) + long).to_string()),
        ("{hour}", (3_600 * SECOND_NS).to_string()),
        ("{window}", window.to_string()),
        ("{bucket}", format!("time - time % {window}")),
    ]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::workload::Kind;

    fn is_identifier_character(character: char) -> bool {
        character.is_ascii_alphanumeric() || character == '_'
    }

    /// Reads the source of the table of functions, which is private to its crate.
    #[test]
    fn every_function_of_the_planner_is_called() {
        let source = include_str!("../../src/query/functions/table.rs");
        let table = source.lines().skip_while(|line| *line != "functions! {").take_while(|line| *line != "}");
        let names = table.filter_map(|line| line.split('"').nth(1));
        let mut known = Vec::from_iter(names.filter(|name| !name.contains(char::is_uppercase)));
        assert!(known.len() >= 52, "failed to find all of the planner's functions: {known:?}");
        let templates = templates();
        let called: BTreeSet<_> = templates
            .iter()
            .flat_map(|template| template.influxql.split_inclusive(|it| !is_identifier_character(it)))
            .filter_map(|token| token.strip_suffix('('))
            .collect();
        // The reference InfluxDB lacks these, so it could not run their queries.
        let newer = [
            "count_hll",
            "merge_hll",
            "sum_hll",
            "date_part",
            "increase",
            "rate",
            "time_weighted_mean",
            "time_weighted_sum",
            "lag",
            "coalesce",
            "date_trunc",
            "time_of",
            "total",
            "shift",
        ];
        known.retain(|name| !called.contains(name) && !newer.contains(name));
        assert!(known.is_empty(), "add queries for {known:?} to bench/functions/");
    }

    #[test]
    fn names_are_unique_and_placeholders_are_known() {
        let workload = Workload {
            kind: Kind::CpuOnly,
            hosts: 3,
            steps: 360,
            interval: 10,
            jitter_ms: 0,
            start: 0,
            seed: 1,
        };
        let mut names = BTreeSet::new();
        for Template { name, influxql, sql, candidates, .. } in templates() {
            for text in [Some(influxql), sql, candidates].iter().flatten() {
                assert!(
                    !expand(text, &workload, Part::Newest).contains('{'),
                    "{name} has an unknown placeholder"
                );
            }
            assert!(names.insert(name.clone()), "{name} is defined twice");
        }
    }
}
