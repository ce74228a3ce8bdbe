//! `hostile`: measures write latency while another client runs pathological queries.
//!
//! 1. Recreates the database and loads the data for the queries.
//! 2. In each of `--rounds` rounds, the writer runs alone for its share of `--seconds`, and then concurrently
//!    with each query in turn. Alternating spreads background noise over both phases.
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
use crate::report::Report;
use crate::shiftable_body::Moving;
use crate::workload::{self, Shape};
use crate::{Dialect, Target};
use statements::Hostile;

/// How many bytes at each end of a response are searched for the expected strings.
const LOOKED_AT: usize = 400;
/// How many of the slowest batches are reported, and how many characters of the concurrent query are shown.
const SLOWEST: usize = 8;
const SHOWN: usize = 60;

#[derive(Args)]
pub struct Options {
    #[command(flatten)]
    target: Target,
    /// The workload to write.
    #[command(flatten)]
    shape: Shape,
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

/// The query index that signals that all queries have finished.
const NO_MORE: usize = usize::MAX;

/// Batch acknowledgement latencies, in microseconds.
struct Written {
    took_us: Histogram<u64>,
    /// The latency of each batch, with the index of the most recently started query.
    batches: Vec<(u64, usize)>,
}

impl Written {
    fn new() -> Self {
        Self { took_us: Histogram::new(3).expect("three digits are valid"), batches: Vec::new() }
    }
}

/// Writes the generated batches repeatedly over one connection.
struct Writer<'a> {
    options: &'a Options,
    client: Client,
    bodies: Vec<Moving>,
    written: usize,
    pass_ns: i64,
}

impl<'a> Writer<'a> {
    fn new(options: &'a Options) -> Self {
        let shape = &options.shape;
        let bodies = workload::generate(shape, options.batch).into_iter().map(Moving::new).collect();
        let pass_ns = i64::from(shape.steps) * i64::from(shape.interval) * 1_000_000_000;
        Self { options, client: Client::new(&options.target.address), bodies, written: 0, pass_ns }
    }

    /// Writes until `time` has elapsed or the queries have finished. `query` is the index of the running
    /// query.
    fn write(&mut self, query: &AtomicUsize, time: Duration, written: &mut Written) -> Result<(), String> {
        let path = format!("/write?db={}", encode(&self.options.target.database));
        let started = Instant::now();
        while query.load(Ordering::Relaxed) != NO_MORE && started.elapsed() < time {
            let (pass, at) = (self.written / self.bodies.len(), self.written % self.bodies.len());
            self.written += 1;
            let body = &mut self.bodies[at];
            body.move_to(pass as i64 * self.pass_ns);
            let begun = Instant::now();
            let answer = self.client.post(&path, "", &body.bytes)?;
            let took_us = begun.elapsed().as_micros() as u64;
            let _ = written.took_us.record(took_us);
            written.batches.push((took_us, query.load(Ordering::Relaxed)));
            if answer.status != 204 {
                return Err(format!("{}: {}", answer.status, String::from_utf8_lossy(&answer.body)));
            }
            std::thread::sleep(Duration::from_millis(self.options.pause_ms));
        }
        Ok(())
    }
}

/// The first and last bytes of a response.
#[derive(Default)]
struct Ends {
    begin: Vec<u8>,
    end: Vec<u8>,
}

impl Ends {
    fn take(&mut self, piece: &[u8]) {
        let room = LOOKED_AT.saturating_sub(self.begin.len());
        self.begin.extend_from_slice(&piece[..piece.len().min(room)]);
        self.end.extend_from_slice(&piece[piece.len().saturating_sub(LOOKED_AT)..]);
        self.end.drain(..self.end.len().saturating_sub(LOOKED_AT));
    }

    fn text(&self) -> String {
        format!("{} … {}", String::from_utf8_lossy(&self.begin), String::from_utf8_lossy(&self.end))
    }
}

fn prepare(options: &Options) -> Result<(), String> {
    let (mut client, database) = (Client::new(&options.target.address), &options.target.database);
    client.query("", &format!("DROP DATABASE \"{database}\""))?;
    client.query("", &format!("CREATE DATABASE \"{database}\""))?;
    for body in statements::data() {
        let answer = client.post(&format!("/write?db={}", encode(database)), "", body.as_bytes())?;
        if answer.status != 204 {
            return Err(format!("{}: {}", answer.status, String::from_utf8_lossy(&answer.body)));
        }
    }
    Ok(())
}

fn shown(statement: &str) -> String {
    statement.chars().take(SHOWN).collect()
}

/// Runs every query once and stores the index of the current one in `query`. `forms` holds the form-encoded
/// statements.
fn ask_all(
    options: &Options,
    queries: &[Hostile],
    forms: &[String],
    query: &AtomicUsize,
) -> Result<(), String> {
    let mut client = Client::new(&options.target.address);
    let path = format!("/query?db={}", encode(&options.target.database));
    for (at, ((statement, texts), form)) in queries.iter().zip(forms).enumerate() {
        query.store(at, Ordering::Relaxed);
        let (header, mut ends) = ("Content-Type: application/x-www-form-urlencoded\r\n", Ends::default());
        let status = client.post_streaming(&path, header, form.as_bytes(), &mut |piece| ends.take(piece))?;
        let text = ends.text();
        if !texts.iter().any(|wanted| text.contains(wanted)) {
            return Err(format!("{}: {status}: {text}", shown(statement)));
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
    writer.write(&query, Duration::from_secs(2), &mut Written::new())?;
    let (mut alone, mut beside) = (Written::new(), Written::new());
    let (mut time_of_queries, mut stolen) = (Duration::ZERO, 0);
    for _ in 0..options.rounds {
        query.store(0, Ordering::Relaxed);
        writer.write(&query, Duration::from_secs(options.seconds) / options.rounds, &mut alone)?;
        let (begun, stolen_before) = (Instant::now(), stolen_ticks());
        let (written, asked) = std::thread::scope(|scope| {
            let writing = scope.spawn(|| writer.write(&query, Duration::MAX, &mut beside));
            let asked = ask_all(options, &queries, &forms, &query);
            query.store(NO_MORE, Ordering::Relaxed);
            (writing.join().expect("the writing thread panicked"), asked)
        });
        asked.and(written)?;
        time_of_queries += begun.elapsed();
        stolen += stolen_ticks() - stolen_before;
    }
    let seconds = time_of_queries.as_secs_f64();

    let mut report = Report::default();
    report.text("server", &options.target.name);
    report.text("load", format!("{:?} {}, {} lines", options.shape.kind, options.shape.hosts, options.batch));
    report.count("queries", queries.len() as u64 * u64::from(options.rounds));
    report.figure("seconds_of_queries", seconds);
    let ms = |took: &Histogram<u64>, quantile| took.value_at_quantile(quantile) as f64 / 1e3;
    for (name, took) in [("alone", &alone.took_us), ("beside", &beside.took_us)] {
        report.count(&format!("batches_{name}"), took.len());
        for (part, quantile) in [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("max", 1.0)] {
            report.figure(&format!("batch_ms_{part}_{name}"), ms(took, quantile));
        }
    }
    report.figure("batch_p99_times", ms(&beside.took_us, 0.99) / ms(&alone.took_us, 0.99));
    report.figure("stolen_percent_of_a_cpu", stolen as f64 / seconds);
    if let Some(server) = &server {
        report.figure("rss_peak_mib", server.memory().1 as f64 / 1_048_576.0);
    }
    beside.batches.sort_unstable_by_key(|(took_us, _)| std::cmp::Reverse(*took_us));
    for (took_us, at) in beside.batches.iter().take(SLOWEST) {
        let statement = queries.get(*at).map_or_else(String::new, |(statement, _)| shown(statement));
        report.text(&format!("{:.1} ms beside", *took_us as f64 / 1e3), statement);
    }
    report.print(options.json);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_a_long_answer_the_two_ends_are_kept() {
        let mut ends = Ends::default();
        for at in 0..1_000 {
            ends.take(format!("<{at}>").as_bytes());
        }
        assert!(ends.text().starts_with("<0><1>") && ends.text().ends_with("<999>"));
        assert_eq!((ends.begin.len(), ends.end.len()), (LOOKED_AT, LOOKED_AT));
    }
}
