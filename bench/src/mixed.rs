//! `mixed`: measures how concurrent queries and writes affect each other.
//!
//! It needs data written by `ingest`. It first writes at full speed, for long enough to include snapshots and
//! compactions, to find the maximum sustained rate. It then runs several rounds, because the speed of a
//! shared machine varies within minutes. Each round has three phases:
//! 1. After a pause, writes alone, at a fraction of the maximum rate.
//! 2. After a pause, queries alone, one at a time from one client.
//! 3. Writes and queries together.
//!
//! Slowdowns are reported as medians over all rounds. Phases 2 and 3 query nearly the same data, because the
//! full-speed writes, which add months of data, precede both.
//!
//! New points have later timestamps than the preloaded ones. The request bodies are generated once and sent
//! repeatedly. Each repetition (a pass) advances their timestamps, so no point is written twice.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use hdrhistogram::Histogram;

use crate::client::{Client, encode};
use crate::process::{Process, set_thread_nice, stolen_ticks};
use crate::queries;
use crate::query::path;
use crate::report::{Report, histogram, quantile_ms};
use crate::shiftable_body::ShiftableBody;
use crate::target::{Dialect, Target};
use crate::workload::{self, Random, Workload};

/// The number of timestamps per series in the generated request bodies.
const GENERATED_STEPS: u32 = 400;

#[derive(Args)]
pub struct Options {
    #[command(flatten)]
    target: Target,
    /// The preloaded workload, which determines the hosts, the queried time ranges and the first new
    /// timestamp.
    #[command(flatten)]
    workload: Workload,
    /// Queries to run in rotation.
    #[arg(
        long,
        value_delimiter = ',',
        value_parser = queries::names(),
        default_value = "single-groupby-1-1-1,single-groupby-5-1-12,cpu-max-all-8,\
                         double-groupby-1,high-cpu-1,lastpoint"
    )]
    only: Vec<String>,
    /// Seconds of full-speed writes. Short runs overestimate the sustained rate, because the server defers
    /// background work.
    #[arg(long, default_value_t = 60)]
    full_seconds: u64,
    /// Number of rounds, each with a write phase, a query phase and a combined phase.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds per phase.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Lines per write.
    #[arg(long, default_value_t = 10_000)]
    batch: u32,
    /// Number of write connections.
    #[arg(long, default_value_t = 4)]
    connections: usize,
    /// Write rate during the rounds, as a fraction of the maximum rate.
    #[arg(long, alias = "part", default_value_t = 0.5)]
    rate_fraction: f64,
    /// Queries per second, with latency measured from each query's scheduled start. With 0, queries run back
    /// to back and use all CPU time that the writes leave.
    #[arg(long, alias = "questions-per-second", default_value_t = 0.0)]
    queries_per_second: f64,
    /// Nice value of the query thread. On the server's machine, this thread competes for CPU with the server
    /// and the writers. A negative value (requires root) keeps that delay out of the measured latency.
    #[arg(long, alias = "asker-nice", default_value_t = 0, allow_negative_numbers = true)]
    query_nice: i32,
    /// Seconds to wait after writes for snapshots and compactions to finish.
    #[arg(long, default_value_t = 15)]
    settle: u64,
    /// Also prints one line of JSON.
    #[arg(long)]
    json: bool,
}

/// The write statistics of one phase.
struct WriteStats {
    latency_us: Histogram<u64>,
    lines: u64,
    seconds: f64,
    /// The number of 503 responses.
    retries: u64,
}

/// The query latencies of one phase, in microseconds.
struct QueryStats {
    all: Histogram<u64>,
    /// One histogram per query, in the order of `--only`.
    by_query: Vec<Histogram<u64>>,
}

/// The results of one round.
struct Round {
    writes_alone: WriteStats,
    queries_alone: QueryStats,
    writes_concurrent: WriteStats,
    queries_concurrent: QueryStats,
    /// Steal time of all CPUs during the combined phase, in ticks of 10 ms.
    stolen_ticks: u64,
}

impl Round {
    fn batch_p99_ratio(&self) -> f64 {
        quantile_ms(&self.writes_concurrent.latency_us, 0.99)
            / quantile_ms(&self.writes_alone.latency_us, 0.99)
    }

    fn query_p99_ratio(&self) -> f64 {
        quantile_ms(&self.queries_concurrent.all, 0.99) / quantile_ms(&self.queries_alone.all, 0.99)
    }
}

/// Merges histograms into one.
fn merge_histograms<'a>(histograms: impl Iterator<Item = &'a Histogram<u64>>) -> Histogram<u64> {
    let mut all = histogram();
    for histogram in histograms {
        let _ = all.add(histogram);
    }
    all
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    if values.len() % 2 == 1 { values[middle] } else { (values[middle - 1] + values[middle]) / 2.0 }
}

pub fn run(options: &Options) -> Result<(), String> {
    if options.target.dialect != Dialect::Influx {
        return Err("mixed supports only --dialect influx".to_owned());
    }
    let workload = &options.workload;
    let new_workload =
        Workload { start: workload.start + workload.span(), steps: GENERATED_STEPS, ..workload.clone() };
    // Each connection has its own bodies and sends them repeatedly. Each repetition (a pass) advances their
    // timestamps by the whole generated time span.
    let mut bodies: Vec<Vec<ShiftableBody>> = (0..options.connections).map(|_| Vec::new()).collect();
    for (at, body) in workload::generate(&new_workload, options.batch).into_iter().enumerate() {
        bodies[at % options.connections].push(ShiftableBody::new(body));
    }
    let pass_ns = i64::from(GENERATED_STEPS) * i64::from(workload.interval) * 1_000_000_000;
    let mut passes: Vec<i64> = vec![0; options.connections];
    let duration = Duration::from_secs(options.seconds);
    let server = Process::listening_on(&options.target.address);

    let full_speed_duration = Duration::from_secs(options.full_seconds);
    let full_speed = write(options, &mut bodies, &mut passes, pass_ns, 0.0, full_speed_duration)?;
    let rate = full_speed.lines as f64 / full_speed.seconds * options.rate_fraction;
    let settle = || std::thread::sleep(Duration::from_secs(options.settle));
    let mut rounds = Vec::new();
    for _ in 0..options.rounds {
        settle();
        let writes_alone = write(options, &mut bodies, &mut passes, pass_ns, rate, duration)?;
        settle();
        let queries_alone = run_queries(options, &AtomicBool::new(false), duration)?;
        let should_stop = AtomicBool::new(false);
        let steal_ticks_before = stolen_ticks();
        let (writes_concurrent, queries_concurrent) = std::thread::scope(|scope| {
            let query_thread = scope.spawn(|| run_queries(options, &should_stop, duration * 4));
            let writes_concurrent = write(options, &mut bodies, &mut passes, pass_ns, rate, duration);
            should_stop.store(true, Ordering::Relaxed);
            (writes_concurrent, query_thread.join().expect("the query thread panicked"))
        });
        let stolen_ticks = stolen_ticks() - steal_ticks_before;
        rounds.push(Round {
            writes_alone,
            queries_alone,
            writes_concurrent: writes_concurrent?,
            queries_concurrent: queries_concurrent?,
            stolen_ticks,
        });
    }
    let mut report = build_report(options, &full_speed, rate, &rounds);
    if let Some(server) = &server {
        report.number("rss_peak_mib", server.memory().1 as f64 / 1_048_576.0);
    }
    report.print(options.json);
    Ok(())
}

fn build_report(options: &Options, full_speed: &WriteStats, rate: f64, rounds: &[Round]) -> Report {
    let workload = &options.workload;
    let mut report = Report::default();
    let seconds = f64::from(options.rounds) * options.seconds as f64;
    report.text("server", &options.target.name);
    report.text("load", format!("{:?} {} x {}", workload.kind, workload.hosts, workload.steps));
    report.number("points_per_second_full", full_speed.lines as f64 / full_speed.seconds);
    report.number("points_per_second_wanted", rate);
    let retries = rounds.iter().map(|round| round.writes_alone.retries + round.writes_concurrent.retries);
    report.count("retries", full_speed.retries + retries.sum::<u64>());
    for (name, phase) in [
        ("alone", (|round| &round.writes_alone) as fn(&Round) -> &WriteStats),
        ("beside", |round| &round.writes_concurrent),
    ] {
        let lines: u64 = rounds.iter().map(|round| phase(round).lines).sum();
        let latency_us = merge_histograms(rounds.iter().map(|round| &phase(round).latency_us));
        report.number(&format!("points_per_second_{name}"), lines as f64 / seconds);
        report.number(&format!("batch_ms_p50_{name}"), quantile_ms(&latency_us, 0.5));
        report.number(&format!("batch_ms_p99_{name}"), quantile_ms(&latency_us, 0.99));
    }
    for (name, phase) in [
        ("idle", (|round| &round.queries_alone) as fn(&Round) -> &QueryStats),
        ("loaded", |round| &round.queries_concurrent),
    ] {
        let latencies = merge_histograms(rounds.iter().map(|round| &phase(round).all));
        report.count(&format!("queries_{name}"), latencies.len());
        report.number(&format!("query_ms_p50_{name}"), quantile_ms(&latencies, 0.5));
        report.number(&format!("query_ms_p99_{name}"), quantile_ms(&latencies, 0.99));
        report.number(&format!("query_ms_max_{name}"), quantile_ms(&latencies, 1.0));
    }
    for (at, name) in options.only.iter().enumerate() {
        let merged = |phase: fn(&Round) -> &QueryStats| {
            merge_histograms(rounds.iter().map(|round| &phase(round).by_query[at]))
        };
        let (queries_alone, queries_concurrent) =
            (merged(|round| &round.queries_alone), merged(|round| &round.queries_concurrent));
        let [queries_alone, queries_concurrent] = [queries_alone, queries_concurrent].map(|latencies| {
            format!("{:.2} / {:.2}", quantile_ms(&latencies, 0.5), quantile_ms(&latencies, 0.99))
        });
        report.text(name, format!("idle {queries_alone}, loaded {queries_concurrent} ms"));
    }
    let per_round = |metric: fn(&Round) -> f64| rounds.iter().map(metric).collect::<Vec<_>>();
    // A tick is 10 ms, so ticks per second equals percent of one CPU.
    let steal_percent = per_round(|round| round.stolen_ticks as f64).iter().sum::<f64>() / seconds;
    report.number("stolen_percent_of_a_cpu", steal_percent);
    for (name, metric) in
        [("query", per_round(Round::query_p99_ratio)), ("batch", per_round(Round::batch_p99_ratio))]
    {
        let texts: Vec<String> = metric.iter().map(|metric| format!("{metric:.2}")).collect();
        report.text(&format!("{name}_p99_times_of_rounds"), texts.join(" "));
        report.number(&format!("{name}_p99_times"), median(metric));
    }
    report
}

/// Runs the queries in rotation on a new thread, until `should_stop` is set or `duration` has elapsed.
fn run_queries(
    options: &Options,
    should_stop: &AtomicBool,
    duration: Duration,
) -> Result<QueryStats, String> {
    std::thread::scope(|scope| {
        let query_thread = scope.spawn(|| query_loop(options, should_stop, duration));
        query_thread.join().expect("the query thread panicked")
    })
}

fn query_loop(options: &Options, should_stop: &AtomicBool, duration: Duration) -> Result<QueryStats, String> {
    if options.query_nice != 0 {
        set_thread_nice(options.query_nice)
            .map_err(|error| format!("failed to set nice value {}: {error}", options.query_nice))?;
    }
    let mut client = Client::new(&options.target.address);
    let mut random = Random(options.workload.seed);
    let mut stats =
        QueryStats { all: histogram(), by_query: options.only.iter().map(|_| histogram()).collect() };
    let started = Instant::now();
    let (mut rotation, mut queries_sent) = (0, 0_u32);
    while started.elapsed() < duration && !should_stop.load(Ordering::Relaxed) {
        for (at, name) in options.only.iter().enumerate() {
            let query = queries::generate(name, &options.workload, &mut random)
                .ok_or_else(|| format!("unknown query {name}"))?;
            let Some(path) = path(&options.target, &query) else { continue };
            let mut request_start = Instant::now();
            if options.queries_per_second > 0.0 {
                request_start =
                    started + Duration::from_secs_f64(f64::from(queries_sent) / options.queries_per_second);
                std::thread::sleep(request_start.saturating_duration_since(Instant::now()));
                queries_sent += 1;
            }
            let response = client.post(&path, "", b"")?;
            let latency_us = request_start.elapsed().as_micros() as u64;
            if response.status != 200 {
                return Err(format!("{name}: {}", response.describe()));
            }
            // The first rotation through the queries is a warm-up that opens files and fills caches.
            if rotation > 0 {
                let _ = stats.all.record(latency_us);
                let _ = stats.by_query[at].record(latency_us);
            }
        }
        rotation += 1;
    }
    Ok(stats)
}

/// Writes over all connections for `duration`, at `rate` points per second. A rate of 0 is unlimited.
///
/// `bodies` and `passes` have one element per connection. A connection shifts its timestamps by `pass_ns`
/// times its number of passes so far.
fn write(
    options: &Options,
    bodies: &mut [Vec<ShiftableBody>],
    passes: &mut [i64],
    pass_ns: i64,
    rate: f64,
    duration: Duration,
) -> Result<WriteStats, String> {
    let (sent_lines, started) = (AtomicU64::new(0), Instant::now());
    let results: Vec<Result<WriteStats, String>> = std::thread::scope(|scope| {
        let writers: Vec<_> = bodies
            .iter_mut()
            .zip(passes.iter_mut())
            .map(|(bodies, pass)| {
                let sent_lines = &sent_lines;
                scope.spawn(move || {
                    write_loop(options, bodies, pass, pass_ns, rate, duration, sent_lines, started)
                })
            })
            .collect();
        writers.into_iter().map(|writer| writer.join().expect("a writer panicked")).collect()
    });
    let mut all = WriteStats { latency_us: histogram(), lines: 0, seconds: 0.0, retries: 0 };
    for stats in results {
        let stats = stats?;
        let _ = all.latency_us.add(&stats.latency_us);
        all.lines += stats.lines;
        all.retries += stats.retries;
        all.seconds = all.seconds.max(stats.seconds);
    }
    Ok(all)
}

fn write_loop(
    options: &Options,
    bodies: &mut [ShiftableBody],
    pass: &mut i64,
    pass_ns: i64,
    rate: f64,
    duration: Duration,
    sent_lines: &AtomicU64,
    started: Instant,
) -> Result<WriteStats, String> {
    let mut client = Client::new(&options.target.address);
    let path = format!("/write?db={}", encode(&options.target.database));
    let mut stats = WriteStats { latency_us: histogram(), lines: 0, seconds: 0.0, retries: 0 };
    loop {
        for body in &mut *bodies {
            body.shift_timestamps(*pass * pass_ns);
            if rate > 0.0 {
                let before = sent_lines.fetch_add(body.lines, Ordering::Relaxed);
                let due = Duration::from_secs_f64(before as f64 / rate);
                std::thread::sleep(due.saturating_sub(started.elapsed()));
            }
            if started.elapsed() >= duration {
                *pass += 1;
                stats.seconds = started.elapsed().as_secs_f64();
                return Ok(stats);
            }
            let request_start = Instant::now();
            loop {
                let response = client.post(&path, "", &body.bytes)?;
                match response.status {
                    200 | 204 => break,
                    503 => {
                        stats.retries += 1;
                        std::thread::sleep(Duration::from_millis(20));
                    }
                    _ => return Err(format!("write failed with status {}", response.describe())),
                }
            }
            let _ = stats.latency_us.record(request_start.elapsed().as_micros() as u64);
            stats.lines += body.lines;
        }
        *pass += 1;
    }
}
