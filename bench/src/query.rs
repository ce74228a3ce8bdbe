//! `query`: runs each query repeatedly over one connection and reports latency and server CPU time.

use std::time::Instant;

use clap::Args;
use comfy_table::{Table, presets};
use hdrhistogram::Histogram;
use serde_json::json;

use crate::client::{Client, encode};
use crate::process::Process;
use crate::queries::{self, Query};
use crate::report::round;
use crate::target::{Dialect, Target};
use crate::workload::{Random, Workload};

#[derive(Args)]
pub struct Options {
    #[command(flatten)]
    target: Target,
    /// The preloaded workload, which determines the hosts and time ranges.
    #[command(flatten)]
    workload: Workload,
    /// Runs only the named queries.
    #[arg(long, value_delimiter = ',', value_parser = queries::names())]
    only: Vec<String>,
    /// How many times each query runs.
    #[arg(long, default_value_t = 30)]
    repeat: u32,
    /// Saves each response to a file in this directory, for use with `compare`.
    #[arg(long)]
    save: Option<std::path::PathBuf>,
    /// Also prints one line of JSON.
    #[arg(long)]
    json: bool,
}

pub fn run(options: &Options) -> Result<(), String> {
    let mut client = Client::new(&options.target.address);
    let server = Process::listening_on(&options.target.address);
    let cpu = || server.as_ref().map_or(0.0, Process::cpu_seconds);
    let mut table = Table::new();
    table.load_style(presets::UTF8_BORDERS_ONLY);
    table.set_header(["query", "p50 ms", "p99 ms", "max ms", "server CPU ms", "response bytes"]);
    let mut lines = Vec::new();
    for name in queries::NAMES {
        if !options.only.is_empty() && !options.only.iter().any(|only| only == name) {
            continue;
        }
        // Seed by name, so that every server gets the same queries regardless of which others ran before.
        let hash = name.bytes().fold(0u64, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
        let mut random = Random(options.workload.seed ^ hash);
        let mut latency = Histogram::<u64>::new(3).expect("BUG: invalid histogram precision");
        let (mut bytes, cpu_before, mut measured_runs) = (0, cpu(), 0);
        for run_index in 0..=options.repeat {
            let Some(query) = queries::generate(name, &options.workload, &mut random) else { break };
            let Some(path) = path(&options.target, &query) else { break };
            let request_start = Instant::now();
            let response = client.post(&path, "", b"")?;
            // The first run is a warm-up that opens files and fills caches.
            if run_index > 0 {
                let _ = latency.record(request_start.elapsed().as_micros() as u64);
                measured_runs += 1;
            }
            bytes = response.body.len();
            let text = String::from_utf8_lossy(&response.body);
            if response.status != 200 || text.contains("\"error\"") {
                return Err(format!(
                    "{name}: {}: {}",
                    response.status,
                    &text[..text.floor_char_boundary(500)]
                ));
            }
            if let Some(dir) = &options.save {
                let file = dir.join(format!("{name}-{run_index}.json"));
                std::fs::create_dir_all(dir)
                    .and_then(|()| std::fs::write(file, &response.body))
                    .map_err(|error| error.to_string())?;
            }
        }
        if measured_runs == 0 {
            continue;
        }
        let ms = |quantile| round(latency.value_at_quantile(quantile) as f64 / 1e3);
        let cpu_ms = round((cpu() - cpu_before) * 1e3 / f64::from(measured_runs + 1));
        let (p50, p99, max) = (ms(0.5), ms(0.99), ms(1.0));
        table.add_row([
            name.to_owned(),
            p50.to_string(),
            p99.to_string(),
            max.to_string(),
            cpu_ms.to_string(),
            bytes.to_string(),
        ]);
        lines.push(json!({
            "server": options.target.name, "query": name, "p50_ms": p50, "p99_ms": p99, "max_ms": max,
            "server_cpu_ms": cpu_ms, "answer_bytes": bytes,
        }));
    }
    println!("{table}");
    if options.json {
        println!("{}", serde_json::Value::from(lines));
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
