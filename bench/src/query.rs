//! `query`: runs each query repeatedly over one connection and reports latency and server CPU time.

use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use comfy_table::{Table, presets};
use serde_json::{Value, json};

use crate::client::{Client, Response, encode};
use crate::functions::{self, Part};
use crate::home;
use crate::process::Process;
use crate::queries::{self, Query};
use crate::report::{histogram, quantile_ms, round};
use crate::target::{Dialect, Target};
use crate::workload::{Random, Workload};

#[derive(Args)]
pub struct Options {
    #[command(flatten)]
    target: Target,
    /// The preloaded workload, which determines the hosts and time ranges.
    #[command(flatten)]
    workload: Workload,
    /// The set of queries.
    #[arg(long, value_enum, default_value_t = QuerySet::Tsbs)]
    set: QuerySet,
    /// The part of the data that the `functions` set reads.
    #[arg(long, value_enum, default_value_t = Part::Oldest)]
    part: Part,
    /// Runs only the named queries. In a name, `*` matches any text.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// How many times each query runs, unless its budget ends first.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..))]
    repeat: u32,
    /// Stops repeating a query after this many milliseconds [default: 100 for `functions`, else unlimited].
    #[arg(long)]
    budget_ms: Option<u64>,
    /// Prints each query as a line of JSON instead of running it.
    #[arg(long)]
    list: bool,
    /// Saves each response to a file in this directory, for use with `compare`.
    #[arg(long)]
    save: Option<std::path::PathBuf>,
    /// Also prints one line of JSON.
    #[arg(long)]
    json: bool,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq)]
enum QuerySet {
    /// The queries of the Time Series Benchmark Suite.
    Tsbs,
    /// Every InfluxQL function and clause. Needs the workload `cpu-both`.
    Functions,
    /// The schema statements that Grafana sends. Needs the workload `home`.
    Schema,
}

/// Keeps a run of the `functions` set at about ten seconds on a fast server.
const FUNCTIONS_BUDGET_MS: u64 = 100;

/// The headings of the table, with their keys in the JSON output.
const COLUMNS: [(&str, &str); 7] = [
    ("query", "query"),
    ("p50 ms", "p50_ms"),
    ("p99 ms", "p99_ms"),
    ("max ms", "max_ms"),
    ("server CPU ms", "server_cpu_ms"),
    ("response bytes", "answer_bytes"),
    ("runs", "runs"),
];

/// A named query, ready to run.
struct Case {
    name: String,
    /// An untimed statement that runs first.
    setup: Option<String>,
    /// The queries that successive runs cycle through.
    variants: Vec<Query>,
    /// The output of `--list`.
    listing: Value,
}

pub fn run(options: &Options) -> Result<(), String> {
    let cases = selected_cases(options)?;
    if options.list {
        for case in &cases {
            println!("{}", case.listing);
        }
        return Ok(());
    }
    let mut client = Client::new(&options.target.address);
    let server = Process::listening_on(&options.target.address);
    let mut table = Table::new();
    table.load_style(presets::UTF8_BORDERS_ONLY);
    table.set_header(COLUMNS.map(|(heading, _)| heading));
    let mut lines = Vec::new();
    for case in &cases {
        let result = measure(options, &mut client, server.as_ref(), case);
        let Some(line) = result.map_err(|error| format!("{}: {error}", case.name))? else { continue };
        table.add_row(COLUMNS.map(|(_, key)| line[key].to_string().replace('"', "")));
        lines.push(line);
    }
    println!("{table}");
    if options.json {
        println!("{}", Value::from(lines));
    }
    Ok(())
}

/// Returns the queries that `--set` and `--only` select. Fails if a pattern matches no query.
fn selected_cases(options: &Options) -> Result<Vec<Case>, String> {
    let mut cases: Vec<Case> = match options.set {
        QuerySet::Tsbs => queries::NAMES.iter().map(|name| tsbs_case(name, options)).collect(),
        QuerySet::Functions => {
            functions::templates().into_iter().map(|it| functions_case(it, options)).collect()
        }
        QuerySet::Schema => home::STATEMENTS.into_iter().map(schema_case).collect(),
    };
    if let Some(pattern) = options.only.iter().find(|it| !cases.iter().any(|case| matches(it, &case.name))) {
        return Err(format!("no query matches {pattern}; --list shows the queries of a set"));
    }
    cases.retain(|case| options.only.is_empty() || options.only.iter().any(|it| matches(it, &case.name)));
    Ok(cases)
}

/// Returns whether `name` matches `pattern`, in which `*` matches any text.
fn matches(pattern: &str, name: &str) -> bool {
    let Some((prefix, pattern)) = pattern.split_once('*') else { return pattern == name };
    let Some(rest) = name.strip_prefix(prefix) else { return false };
    (0..=rest.len()).filter_map(|at| rest.get(at..)).any(|suffix| matches(pattern, suffix))
}

fn tsbs_case(name: &str, options: &Options) -> Case {
    // Seed by name, so that every server gets the same queries regardless of which others ran before.
    let hash = name.bytes().fold(0u64, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
    let mut random = Random(options.workload.seed ^ hash);
    let variants: Vec<_> = (0..=options.repeat)
        .filter_map(|_| queries::generate(name, &options.workload, &mut random))
        .collect();
    let listing = json!({"name": name, "influxql": variants[0].influxql});
    Case { name: name.to_owned(), setup: None, variants, listing }
}

fn functions_case(template: functions::Template, options: &Options) -> Case {
    let (workload, part) = (&options.workload, options.part);
    let query = Query { influxql: functions::expand(&template.influxql, workload, part), promql: None };
    Case {
        listing: template.to_json(workload, part),
        name: template.name,
        setup: template.setup,
        variants: vec![query],
    }
}

fn schema_case((name, influxql): (&str, &str)) -> Case {
    let variants = vec![Query { influxql: influxql.to_owned(), promql: None }];
    Case {
        name: name.to_owned(),
        setup: None,
        variants,
        listing: json!({"name": name, "influxql": influxql}),
    }
}

/// Times one query. Returns `None` if the server's query language cannot express it.
fn measure(
    options: &Options,
    client: &mut Client,
    server: Option<&Process>,
    case: &Case,
) -> Result<Option<Value>, String> {
    let paths: Option<Vec<_>> = case.variants.iter().map(|query| path(&options.target, query)).collect();
    let Some(paths) = paths else { return Ok(None) };
    if let Some(setup) = &case.setup {
        client.query(&options.target.database, setup)?;
    }
    let budget_ms = options.budget_ms.or((options.set == QuerySet::Functions).then_some(FUNCTIONS_BUDGET_MS));
    let budget = budget_ms.map_or(Duration::MAX, Duration::from_millis);
    let cpu = || server.map_or(0.0, Process::cpu_seconds);
    let mut latency = histogram();
    let (mut bytes, mut requests, mut spent, cpu_before) = (0, 0, Duration::ZERO, cpu());
    for path in paths.iter().cycle().take(options.repeat as usize + 1) {
        let request_start = Instant::now();
        let response = client.post(path, "", b"")?;
        let elapsed = request_start.elapsed();
        spent += elapsed;
        // The first run is a warm-up that opens files and fills caches, unless it uses the whole budget.
        if requests > 0 || spent >= budget {
            let _ = latency.record(elapsed.as_micros() as u64);
        }
        bytes = response.body.len();
        check_response(options.set, &response)?;
        if let Some(dir) = options.save.as_ref().filter(|_| requests < paths.len()) {
            let file = dir.join(format!("{}-{requests}.json", case.name));
            std::fs::create_dir_all(dir)
                .and_then(|()| std::fs::write(&file, &response.body))
                .map_err(|error| format!("failed to write {}: {error}", file.display()))?;
        }
        requests += 1;
        if spent >= budget {
            break;
        }
    }
    let ms = |quantile| round(quantile_ms(&latency, quantile));
    Ok(Some(json!({
        "server": options.target.name, "query": case.name, "p50_ms": ms(0.5), "p99_ms": ms(0.99),
        "max_ms": ms(1.0), "server_cpu_ms": round((cpu() - cpu_before) * 1e3 / requests as f64),
        "answer_bytes": bytes, "runs": latency.len(),
    })))
}

fn check_response(set: QuerySet, response: &Response) -> Result<(), String> {
    let text = String::from_utf8_lossy(&response.body);
    if response.status != 200 || text.contains("\"error\"") {
        return Err(format!("{}: {}", response.status, &text[..text.floor_char_boundary(500)]));
    }
    if set != QuerySet::Tsbs && !text.contains("\"values\"") {
        return Err("no rows; use `ingest` to load the workload that --help names for this set".to_owned());
    }
    Ok(())
}

/// Returns the request path for a query, or `None` if the server's query language cannot express it.
pub fn path(target: &Target, query: &Query) -> Option<String> {
    match target.dialect {
        Dialect::Influx => {
            Some(format!("/query?db={}&epoch=ns&q={}", encode(&target.database), encode(&query.influxql)))
        }
        Dialect::Victoria => {
            let (start, end, step, expression) = query.promql.as_ref()?;
            Some(format!(
                "/api/v1/query_range?nocache=1&start={start}&end={end}&step={step}s&query={}",
                encode(expression)
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_whole_names() {
        for pattern in ["top-by-host", "*", "top*", "*host", "*by*", "top-by-host*"] {
            assert!(matches(pattern, "top-by-host"), "{pattern}");
        }
        for pattern in ["", "top", "*by", "by*"] {
            assert!(!matches(pattern, "top-by-host"), "{pattern}");
        }
    }
}
