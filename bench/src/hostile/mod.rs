//! `hostile`: measures write latency while another client runs pathological queries.
//!
//! 1. Recreates the database and loads the data for the queries.
//! 2. In each of `--rounds` rounds, the writer first runs alone for `--seconds` / `--rounds` seconds. It then
//!    keeps writing while each query runs once. Alternating the two phases exposes both to the same
//!    background load.
//!
//! The server must limit the queries itself: set `[coordinator] query-timeout = "3s"` and `[engine] memory =
//! "512m"`. The results describe the writer, which sends one batch at a time over a persistent connection.

mod statements;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use hdrhistogram::Histogram;

use crate::client::{Client, encode};
use crate::process::{Process, stolen_ticks};
use crate::report::{Report, histogram, quantile_ms};
use crate::shiftable_body::ShiftableBody;
use crate::target::{Dialect, Target};
use crate::workload::{self, Workload};
use statements::HostileQuery;

/// How many bytes at each end of a response are searched for the expected strings.
const EXCERPT_BYTES: usize = 400;
/// How many of the slowest batches are reported.
const SLOWEST_BATCHES: usize = 8;
/// How many characters of a statement are shown in the report and in errors.
const STATEMENT_CHARS: usize = 60;

#[derive(Args)]
pub struct Options {
    #[command(flatten)]
    target: Target,
    /// The workload to write.
    #[command(flatten)]
    workload: Workload,
    /// Lines per batch.
    #[arg(long, default_value_t = 10_000)]
    batch: u32,
    /// Milliseconds between an acknowledgement and the next batch.
    #[arg(long, default_value_t = 20)]
    pause_ms: u64,
    /// Total seconds of writing without queries, across all rounds.
    #[arg(long, default_value_t = 15)]
    seconds: u64,
    /// How many times each query runs.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Also prints one line of JSON.
    #[arg(long)]
    json: bool,
}

/// Stored in place of the running query's index when all queries have finished.
const QUERIES_DONE: usize = usize::MAX;

/// Batch acknowledgement latencies, in microseconds.
struct WriteStats {
    latency_us: Histogram<u64>,
    /// The latency of each batch, with the index of the most recently started query.
    batches: Vec<(u64, usize)>,
}

impl WriteStats {
    fn new() -> Self {
        Self { latency_us: histogram(), batches: Vec::new() }
    }
}

/// Writes the generated batches repeatedly over one connection.
struct Writer<'a> {
    options: &'a Options,
    client: Client,
    bodies: Vec<ShiftableBody>,
    batches_sent: usize,
    /// The time span of all `bodies`. Each time they are resent, their timestamps advance by this much.
    pass_ns: i64,
}

impl<'a> Writer<'a> {
    fn new(options: &'a Options) -> Self {
        let workload = &options.workload;
        let bodies =
            workload::generate(workload, options.batch).into_iter().map(ShiftableBody::new).collect();
        let pass_ns = workload.span() * 1_000_000_000;
        Self { options, client: Client::new(&options.target.address), bodies, batches_sent: 0, pass_ns }
    }

    /// Writes until `duration` has elapsed or the queries have finished. `query` is the index of the
    /// running query.
    fn write(
        &mut self,
        query: &AtomicUsize,
        duration: Duration,
        stats: &mut WriteStats,
    ) -> Result<(), String> {
        let path = format!("/write?db={}", encode(&self.options.target.database));
        let started = Instant::now();
        while query.load(Ordering::Relaxed) != QUERIES_DONE && started.elapsed() < duration {
            let (pass, at) = (self.batches_sent / self.bodies.len(), self.batches_sent % self.bodies.len());
            self.batches_sent += 1;
            let body = &mut self.bodies[at];
            body.shift_timestamps(pass as i64 * self.pass_ns);
            let started_at = Instant::now();
            let response = self.client.post(&path, "", &body.bytes)?;
            let latency_us = started_at.elapsed().as_micros() as u64;
            let _ = stats.latency_us.record(latency_us);
            stats.batches.push((latency_us, query.load(Ordering::Relaxed)));
            if response.status != 204 {
                return Err(format!("write failed with status {}", response.describe()));
            }
            std::thread::sleep(Duration::from_millis(self.options.pause_ms));
        }
        Ok(())
    }
}

/// The first and last bytes of a response.
#[derive(Default)]
struct Excerpt {
    begin: Vec<u8>,
    end: Vec<u8>,
}

impl Excerpt {
    fn push(&mut self, chunk: &[u8]) {
        let free = EXCERPT_BYTES.saturating_sub(self.begin.len());
        self.begin.extend_from_slice(&chunk[..chunk.len().min(free)]);
        self.end.extend_from_slice(&chunk[chunk.len().saturating_sub(EXCERPT_BYTES)..]);
        self.end.drain(..self.end.len().saturating_sub(EXCERPT_BYTES));
    }

    fn text(&self) -> String {
        format!("{} … {}", String::from_utf8_lossy(&self.begin), String::from_utf8_lossy(&self.end))
    }
}

/// Recreates the database and writes the data that the queries read.
fn prepare(options: &Options) -> Result<(), String> {
    let (mut client, database) = (Client::new(&options.target.address), &options.target.database);
    client.query("", &format!("DROP DATABASE \"{database}\""))?;
    client.query("", &format!("CREATE DATABASE \"{database}\""))?;
    for body in statements::data() {
        let response = client.post(&format!("/write?db={}", encode(database)), "", body.as_bytes())?;
        if response.status != 204 {
            return Err(format!("failed to load test data: status {}", response.describe()));
        }
    }
    Ok(())
}

fn abbreviate(statement: &str) -> String {
    statement.chars().take(STATEMENT_CHARS).collect()
}

/// Runs every query once and stores the index of the current one in `query`. `forms` holds the form-encoded
/// statements.
fn run_queries(
    options: &Options,
    queries: &[HostileQuery],
    forms: &[String],
    query: &AtomicUsize,
) -> Result<(), String> {
    let mut client = Client::new(&options.target.address);
    let path = format!("/query?db={}", encode(&options.target.database));
    for (at, ((statement, expected_texts), form)) in queries.iter().zip(forms).enumerate() {
        query.store(at, Ordering::Relaxed);
        let (header, mut excerpt) =
            ("Content-Type: application/x-www-form-urlencoded\r\n", Excerpt::default());
        let status =
            client.post_streaming(&path, header, form.as_bytes(), &mut |chunk| excerpt.push(chunk))?;
        let text = excerpt.text();
        if !expected_texts.iter().any(|expected| text.contains(expected)) {
            return Err(format!("unexpected response to {}: {status}: {text}", abbreviate(statement)));
        }
    }
    Ok(())
}

pub fn run(options: &Options) -> Result<(), String> {
    if options.target.dialect != Dialect::Influx {
        return Err("hostile supports only --dialect influx".to_owned());
    }
    prepare(options)?;
    let server = Process::listening_on(&options.target.address);
    let mut writer = Writer::new(options);
    let (query, queries) = (AtomicUsize::new(0), statements::hostile());
    let forms: Vec<String> =
        queries.iter().map(|(statement, _)| format!("q={}", encode(statement))).collect();
    // Warm up, because the first writes create files, pool buffers and cluster metadata.
    writer.write(&query, Duration::from_secs(2), &mut WriteStats::new())?;
    let (mut alone, mut concurrent) = (WriteStats::new(), WriteStats::new());
    let (mut query_time, mut steal_ticks) = (Duration::ZERO, 0);
    for _ in 0..options.rounds {
        query.store(0, Ordering::Relaxed);
        writer.write(&query, Duration::from_secs(options.seconds) / options.rounds, &mut alone)?;
        let (started_at, steal_ticks_before) = (Instant::now(), stolen_ticks());
        let (write_result, query_result) = std::thread::scope(|scope| {
            let writer_thread = scope.spawn(|| writer.write(&query, Duration::MAX, &mut concurrent));
            let query_result = run_queries(options, &queries, &forms, &query);
            query.store(QUERIES_DONE, Ordering::Relaxed);
            (writer_thread.join().expect("the writing thread panicked"), query_result)
        });
        query_result.and(write_result)?;
        query_time += started_at.elapsed();
        steal_ticks += stolen_ticks() - steal_ticks_before;
    }
    let seconds = query_time.as_secs_f64();

    let mut report = Report::default();
    report.text("server", &options.target.name);
    report.text(
        "load",
        format!("{:?} {}, {} lines", options.workload.kind, options.workload.hosts, options.batch),
    );
    report.count("queries", queries.len() as u64 * u64::from(options.rounds));
    report.number("seconds_of_queries", seconds);
    for (name, latencies) in [("alone", &alone.latency_us), ("beside", &concurrent.latency_us)] {
        report.count(&format!("batches_{name}"), latencies.len());
        for (percentile, quantile) in [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("max", 1.0)] {
            report.number(&format!("batch_ms_{percentile}_{name}"), quantile_ms(latencies, quantile));
        }
    }
    let p99_ratio = quantile_ms(&concurrent.latency_us, 0.99) / quantile_ms(&alone.latency_us, 0.99);
    report.number("batch_p99_times", p99_ratio);
    report.number("stolen_percent_of_a_cpu", steal_ticks as f64 / seconds);
    if let Some(server) = &server {
        report.number("rss_peak_mib", server.memory().1 as f64 / 1_048_576.0);
    }
    concurrent.batches.sort_unstable_by_key(|(latency_us, _)| std::cmp::Reverse(*latency_us));
    for (latency_us, at) in concurrent.batches.iter().take(SLOWEST_BATCHES) {
        let statement = queries.get(*at).map_or_else(String::new, |(statement, _)| abbreviate(statement));
        report.text(&format!("{:.1} ms beside", *latency_us as f64 / 1e3), statement);
    }
    report.print(options.json);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excerpt_keeps_both_ends_of_a_long_response() {
        let mut excerpt = Excerpt::default();
        for at in 0..1_000 {
            excerpt.push(format!("<{at}>").as_bytes());
        }
        assert!(excerpt.text().starts_with("<0><1>") && excerpt.text().ends_with("<999>"));
        assert_eq!((excerpt.begin.len(), excerpt.end.len()), (EXCERPT_BYTES, EXCERPT_BYTES));
    }
}
