//! `dashboard`: writes a workload, and reports the server's CPU time for each query of its dashboard.
//!
//! ```text
//! | half of the cycles | pause | the rest | settle | new series, first run | new series, repeat | ...
//! ```
//!
//! New series precede every run, so that a cache which they invalidate does not help. Writes and queries take
//! turns, because the CPU time of a process cannot be divided between concurrent requests.

mod contents;
mod query;

use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::Args;
use comfy_table::{Table, presets};
use serde_json::{Value, json};

use self::query::Query;
use super::load::{self, flush, send_cycle};
use super::workload::Workload;
use crate::client::Client;
use crate::process::Process;
use crate::report::round;
use crate::sender::Sender;
use crate::target::{Dialect, Target};

#[derive(Args)]
pub struct Options {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    workload: Workload,
    /// Also prints one line of JSON.
    #[arg(long)]
    json: bool,
}

/// Longer than the five idle seconds after which Tidemark saves a shard's cache.
const SNAPSHOT_PAUSE: Duration = Duration::from_secs(7);

/// A server is idle while it uses less than a CPU divided by this.
const IDLE_DIVISOR: u32 = 10;
const SETTLE_SECONDS_MAX: u32 = 15;

/// Each run waits for one idle interval, but not for so many that the server would save its cache.
const IDLE_INTERVAL: Duration = Duration::from_millis(20);
const IDLE_INTERVALS_MAX: u32 = 50;

/// Linux updates a thread's CPU time when it goes to sleep, which it does soon after a response.
const ACCOUNTING_DELAY: Duration = Duration::from_millis(5);

/// Repeats end early when a query has taken this long, with its writes.
const QUERY_BUDGET: Duration = Duration::from_secs(2);
const REPEATS_MIN: usize = 3;
const REPEATS_MAX: usize = 9;

/// Enough to reach every core of a small server.
const NEW_SERIES_PER_WRITE: usize = 32;

pub fn run(options: &Options) -> Result<(), String> {
    let Options { target, workload, .. } = options;
    let queries = contents::queries(workload.kind);
    let paths = queries.iter().map(|query| query.path(target, workload)).collect::<Option<Vec<_>>>();
    let paths = paths.ok_or("this dashboard has no queries for VictoriaMetrics; choose another --kind")?;
    let mut client = Client::new(&target.address);
    let process = load::prepare(target, &mut client)?;
    let sender = workload.profile().protocol.sender(target);
    let mut server = Server { target, workload, client, process, sender, new_series: 0 };
    server.load()?;

    let (mut table, mut results) = (Table::new(), Vec::new());
    table.load_style(presets::UTF8_BORDERS_ONLY);
    table.set_header(["query", "series or names", "first, CPU ms", "repeat, CPU ms"]);
    for (query, path) in queries.iter().zip(paths) {
        let Cost { size, first, repeat } =
            server.measure(query, &path).map_err(|error| format!("{}: {error}", query.name))?;
        let [first, repeat] = [first, repeat].map(|cpu| round(cpu.as_secs_f64() * 1e3));
        table.add_row([query.name.to_owned(), size.to_string(), first.to_string(), repeat.to_string()]);
        results.push(json!({
            "server": target.name,
            "load": format!("{:?}", workload.kind),
            "query": query.name,
            "size": size,
            "first_cpu_ms": first,
            "repeat_cpu_ms": repeat,
        }));
    }
    println!("{table}");
    if options.json {
        println!("{}", Value::Array(results));
    }
    Ok(())
}

struct Cost {
    /// See [`Query::result_size`].
    size: usize,
    first: Duration,
    /// The median of the later runs.
    repeat: Duration,
}

struct Server<'a> {
    target: &'a Target,
    workload: &'a Workload,
    client: Client,
    process: Process,
    sender: Sender,
    /// How many series have been added to the workload's.
    new_series: usize,
}

impl Server<'_> {
    /// Leaves the older data in files and the newest in the write cache. It sends no query.
    fn load(&mut self) -> Result<(), String> {
        let (mut senders, cycles) = load::generate(self.target, self.workload);
        for (cycle, requests) in cycles.iter().enumerate() {
            if cycle == cycles.len() / 2 && self.target.dialect == Dialect::Influx {
                sleep(SNAPSHOT_PAUSE);
            }
            send_cycle(&mut senders, requests)?;
        }
        drop(senders);
        for _ in 0..SETTLE_SECONDS_MAX {
            self.create_series()?;
            flush(self.target, &mut self.client)?;
            if self.stays_idle(Duration::from_secs(1))? {
                return Ok(());
            }
        }
        eprintln!("warning: the server is still busy, which adds to the cost of its queries");
        Ok(())
    }

    fn create_series(&mut self) -> Result<(), String> {
        let numbers = self.new_series..self.new_series + NEW_SERIES_PER_WRITE;
        self.new_series = numbers.end;
        let body = contents::new_series(self.workload, numbers);
        self.sender.send(&self.workload.profile().protocol.compress(body), &mut 0)?;
        for _ in 0..IDLE_INTERVALS_MAX {
            if self.stays_idle(IDLE_INTERVAL)? {
                break;
            }
        }
        Ok(())
    }

    fn stays_idle(&self, interval: Duration) -> Result<bool, String> {
        let before = self.process.cpu_time()?;
        sleep(interval);
        Ok(self.process.cpu_time()?.saturating_sub(before) < interval / IDLE_DIVISOR)
    }

    fn measure(&mut self, query: &Query, path: &str) -> Result<Cost, String> {
        let (started, mut repeats) = (Instant::now(), Vec::new());
        let (size, first) = self.run_once(query, path)?;
        while repeats.len() < if started.elapsed() < QUERY_BUDGET { REPEATS_MAX } else { REPEATS_MIN } {
            match self.run_once(query, path)? {
                (repeated, cpu) if repeated == size => repeats.push(cpu),
                (other, _) => return Err(format!("the size of the result changed from {size} to {other}")),
            }
        }
        repeats.sort();
        Ok(Cost { size, first, repeat: repeats[repeats.len() / 2] })
    }

    /// Returns the size of the result and the CPU time.
    fn run_once(&mut self, query: &Query, path: &str) -> Result<(usize, Duration), String> {
        self.create_series()?;
        let before = self.process.cpu_time()?;
        let response = self.client.get(path)?;
        sleep(ACCOUNTING_DELAY);
        let cpu = self.process.cpu_time()?.saturating_sub(before);
        if response.status != 200 {
            return Err(format!("failed with status {}", response.describe()));
        }
        Ok((query.result_size(self.target.dialect, &response.body)?, cpu))
    }
}
