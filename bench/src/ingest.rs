//! `ingest`: writes a workload over HTTP or TCP and reports throughput, latency and server resource usage.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::{Args, ValueEnum};
use flate2::Compression;
use hdrhistogram::Histogram;
use indicatif::{ProgressBar, ProgressStyle};

use crate::client::{Client, encode};
use crate::count;
use crate::process::Process;
use crate::report::{Report, histogram, quantile_ms};
use crate::sender::{GZIP_HEADER, Sender, gzip};
use crate::target::{Dialect, Target};
use crate::workload::{self, Body, Workload};

#[derive(Args)]
pub struct Options {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    workload: Workload,
    /// Lines per request.
    #[arg(long, default_value_t = 10_000)]
    batch: u32,
    /// Number of concurrent connections.
    #[arg(long, default_value_t = 4)]
    connections: usize,
    /// Other nodes of the cluster, as host:port. Connections are distributed round-robin over all nodes.
    #[arg(long, alias = "also", value_delimiter = ',')]
    other_nodes: Vec<String>,
    /// Write consistency level: any, one, quorum or all. By default, the server chooses it.
    #[arg(long)]
    consistency: Option<String>,
    #[arg(long, value_enum, default_value_t = Transport::Http)]
    transport: Transport,
    /// Host and port of the line-protocol TCP listener.
    #[arg(long, default_value = "127.0.0.1:8094")]
    tcp_address: String,
    /// Compresses bodies.
    #[arg(long)]
    gzip: bool,
    /// Seconds to wait for background work after the last write, before measuring the settled results.
    #[arg(long, default_value_t = 60)]
    settle: u64,
    /// Target points per second across all connections; 0 means unlimited.
    #[arg(long, default_value_t = 0)]
    rate: u64,
    /// Writes the workload in this many equal parts, and lets Tidemark save each but the last in a file.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    bursts: u32,
    /// Keeps existing data instead of dropping the database.
    #[arg(long)]
    keep: bool,
    /// Skips the final query that verifies the number of stored points.
    #[arg(long, alias = "uncounted")]
    no_verify: bool,
    /// Unix time in seconds at which to start sending, so that concurrent runs start together.
    #[arg(long)]
    begin_at: Option<u64>,
    /// Shard duration of the new database, such as 1h.
    #[arg(long)]
    shard_duration: Option<String>,
    /// Also reports request latency during and outside compactions (Tidemark only).
    #[arg(long, alias = "merges")]
    compactions: bool,
    /// Also prints one line of JSON.
    #[arg(long)]
    json: bool,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq)]
enum Transport {
    Http,
    Tcp,
}

/// Tidemark saves an idle shard's cache after five seconds, and compacts its files after ten.
const BURST_PAUSE: Duration = Duration::from_secs(8);

/// The statistics of one connection.
struct ConnectionStats {
    latency_us: Histogram<u64>,
    /// The latencies of the requests that overlapped a compaction.
    compacting_us: Histogram<u64>,
    retries: u64,
    errors: u64,
    first_error: Option<String>,
}

pub fn run(options: &Options) -> Result<(), String> {
    let target = &options.target;
    let mut client = Client::new(&target.address);
    if target.dialect == Dialect::Influx {
        if !options.keep {
            client.query("", &format!("DROP DATABASE \"{}\"", target.database))?;
        }
        let with_clause =
            options.shard_duration.as_ref().map(|duration| format!(" WITH SHARD DURATION {duration}"));
        let with_clause = with_clause.unwrap_or_default();
        client.query("", &format!("CREATE DATABASE \"{}\"{with_clause}", target.database))?;
    }
    let bodies = workload::generate(&options.workload, options.batch);
    let input_bytes: u64 = bodies.iter().map(|body| body.bytes.len() as u64).sum();
    let bodies = if options.gzip { compress(bodies) } else { bodies };
    let lines: u64 = bodies.iter().map(|body| u64::from(body.lines)).sum();
    let values: u64 = bodies.iter().map(|body| u64::from(body.values)).sum();
    if let Some(begin) = options.begin_at {
        let wait = (UNIX_EPOCH + Duration::from_secs(begin)).duration_since(SystemTime::now());
        let wait = wait.map_err(|late| format!("missed --begin-at by {:?}", late.duration()))?;
        std::thread::sleep(wait);
    }

    let server = Process::listening_on(&target.address);
    let other_servers: Vec<_> =
        options.other_nodes.iter().filter_map(|address| Process::listening_on(address)).collect();
    // CPU time summed over all nodes.
    let cpu = || server.iter().chain(&other_servers).map(Process::cpu_seconds).sum::<f64>();
    let threads_before = server.as_ref().map(Process::cpu_seconds_by_thread).unwrap_or_default();
    let (cpu_before, started) = (cpu(), Instant::now());
    let mut stats = Vec::new();
    for burst in bodies.chunks(bodies.len().div_ceil(options.bursts as usize).max(1)) {
        if !stats.is_empty() {
            std::thread::sleep(BURST_PAUSE);
        }
        stats.extend(send_all(options, burst));
    }
    let (elapsed, cpu_acknowledged) = (started.elapsed().as_secs_f64(), cpu() - cpu_before);
    let threads_after = server.as_ref().map(Process::cpu_seconds_by_thread).unwrap_or_default();
    std::thread::sleep(Duration::from_secs(options.settle));
    let cpu_settled = cpu() - cpu_before;

    let (mut latency, mut compacting_latency) = (histogram(), histogram());
    let (mut retries, mut errors, mut first_error) = (0, 0, None);
    for connection_stats in stats {
        let _ = latency.add(&connection_stats.latency_us);
        let _ = compacting_latency.add(&connection_stats.compacting_us);
        retries += connection_stats.retries;
        errors += connection_stats.errors;
        first_error = first_error.or(connection_stats.first_error);
    }
    let mut report = Report::default();
    report.text("server", &target.name);
    report.text(
        "load",
        format!("{:?} {} x {}", options.workload.kind, options.workload.hosts, options.workload.steps),
    );
    report.count("lines", lines);
    report.count("values", values);
    report.number("seconds", elapsed);
    report.number("values_per_second", values as f64 / elapsed);
    report.number("megabytes_per_second", input_bytes as f64 / elapsed / 1e6);
    for (name, quantile) in [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("max", 1.0)] {
        report.number(&format!("batch_ms_{name}"), quantile_ms(&latency, quantile));
    }
    if options.compactions {
        let mut idle_latency = latency.clone();
        let _ = idle_latency.subtract(&compacting_latency);
        for (name, latencies) in [("merging", &compacting_latency), ("quiet", &idle_latency)] {
            report.count(&format!("batches_{name}"), latencies.len());
            report.number(&format!("batch_ms_p50_{name}"), quantile_ms(latencies, 0.5));
            report.number(&format!("batch_ms_p99_{name}"), quantile_ms(latencies, 0.99));
        }
    }
    let millions = values as f64 / 1e6;
    report.number("cpu_s_per_million_values", cpu_acknowledged / millions);
    report.number("cpu_s_per_million_values_settled", cpu_settled / millions);
    let thread_cpu_seconds = cpu_seconds_between(&threads_before, &threads_after);
    report.text("busiest_threads", format_busiest_threads(&thread_cpu_seconds));
    if let Some(ratio) = busiest_core_over_mean(&thread_cpu_seconds) {
        report.number("busiest_core_over_mean", ratio);
    }
    report.memory_and_disk(server.as_ref(), target.data_dir.as_deref(), values);
    report.count("retries", retries);
    report.count("errors", errors);
    let expected = options.workload.counted_values();
    let stored_points =
        if options.no_verify { None } else { Some(count_stored_points(&mut client, options)?) };
    if let Some(stored_points) = stored_points {
        report.count("points_expected", expected);
        report.count("points_counted", stored_points);
    }
    report.print(options.json);
    if let Some(error) = first_error {
        return Err(format!("{errors} requests failed, the first with: {error}"));
    }
    match stored_points {
        Some(stored_points) if stored_points != expected && !options.keep => {
            Err(format!("{expected} points were acknowledged, but the server has {stored_points}"))
        }
        _ => Ok(()),
    }
}

/// Returns the CPU seconds used between two samples, by thread name, in descending order.
fn cpu_seconds_between(before: &[(String, f64)], after: &[(String, f64)]) -> Vec<(String, f64)> {
    let mut thread_cpu_seconds: BTreeMap<&str, f64> = BTreeMap::new();
    for (name, seconds) in after {
        *thread_cpu_seconds.entry(name).or_default() += seconds;
    }
    for (name, seconds) in before {
        thread_cpu_seconds.entry(name).and_modify(|sum| *sum -= seconds);
    }
    let mut thread_cpu_seconds: Vec<(String, f64)> =
        thread_cpu_seconds.into_iter().map(|(name, sum)| (name.to_owned(), sum)).collect();
    thread_cpu_seconds.sort_by(|a, b| b.1.total_cmp(&a.1));
    thread_cpu_seconds
}

fn format_busiest_threads(thread_cpu_seconds: &[(String, f64)]) -> String {
    thread_cpu_seconds
        .iter()
        .take(4)
        .map(|(name, seconds)| format!("{name} {seconds:.2} s"))
        .collect::<Vec<_>>()
        .join(", ")
}

/// Returns the ratio of the busiest core's CPU time to the mean, or `None` if the server is not Tidemark.
fn busiest_core_over_mean(thread_cpu_seconds: &[(String, f64)]) -> Option<f64> {
    let cores: Vec<f64> = thread_cpu_seconds
        .iter()
        .filter(|(name, _)| name.starts_with("core-"))
        .map(|(_, seconds)| *seconds)
        .collect();
    let sum: f64 = cores.iter().sum();
    (sum > 0.0).then(|| cores.iter().copied().fold(0.0, f64::max) * cores.len() as f64 / sum)
}

fn compress(bodies: Vec<Body>) -> Vec<Body> {
    bodies.into_iter().map(|body| Body { bytes: gzip(&body.bytes, Compression::fast()), ..body }).collect()
}

/// Sends all bodies over concurrent connections, each of which takes the next unsent body when it is idle.
/// Returns the statistics of each connection.
fn send_all(options: &Options, bodies: &[Body]) -> Vec<ConnectionStats> {
    let next = AtomicUsize::new(0);
    let sent_lines = AtomicU64::new(0);
    let bar = ProgressBar::new(bodies.len() as u64);
    if let Ok(style) = ProgressStyle::with_template("{bar:40} {pos}/{len} requests, {eta} left") {
        bar.set_style(style);
    }
    let started = Instant::now();
    let monitor = CompactionMonitor::default();
    let stats = std::thread::scope(|scope| {
        if options.compactions {
            scope.spawn(|| monitor.poll(&options.target.address));
        }
        let nodes: Vec<&str> = std::iter::once(&options.target.address)
            .chain(&options.other_nodes)
            .map(String::as_str)
            .collect();
        let (next, sent_lines, bar, monitor) = (&next, &sent_lines, &bar, &monitor);
        let workers: Vec<_> = (0..options.connections)
            .map(|at| new_sender(options, nodes[at % nodes.len()]))
            .map(|sender| {
                scope.spawn(move || {
                    run_connection(options, sender, bodies, next, sent_lines, started, bar, monitor)
                })
            })
            .collect();
        let stats = workers.into_iter().map(|worker| worker.join().expect("a worker panicked")).collect();
        monitor.is_done.store(true, Ordering::Relaxed);
        stats
    });
    bar.finish_and_clear();
    stats
}

/// Polls the server's metrics to track whether a compaction is running.
#[derive(Default)]
struct CompactionMonitor {
    is_compacting: AtomicBool,
    is_done: AtomicBool,
}

/// How often the server's metrics are polled. A compaction that is short enough to be missed does not
/// noticeably slow requests.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl CompactionMonitor {
    fn poll(&self, address: &str) {
        let mut client = Client::new(address);
        while !self.is_done.load(Ordering::Relaxed) {
            let metrics = client.get("/metrics").map(|response| response.body).unwrap_or_default();
            let is_compacting = String::from_utf8_lossy(&metrics)
                .lines()
                .any(|line| line.starts_with("tidemark_compactions{") && !line.ends_with(" 0"));
            self.is_compacting.store(is_compacting, Ordering::Relaxed);
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn is_compacting(&self) -> bool {
        self.is_compacting.load(Ordering::Relaxed)
    }
}

/// Sends bodies until none is left. All connections share `next`, the index of the next unsent body, and
/// `sent_lines`, which enforces `--rate`.
fn run_connection(
    options: &Options,
    mut sender: Sender,
    bodies: &[Body],
    next: &AtomicUsize,
    sent_lines: &AtomicU64,
    started: Instant,
    bar: &ProgressBar,
    monitor: &CompactionMonitor,
) -> ConnectionStats {
    let mut stats = ConnectionStats {
        latency_us: histogram(),
        compacting_us: histogram(),
        retries: 0,
        errors: 0,
        first_error: None,
    };
    while let Some(body) = bodies.get(next.fetch_add(1, Ordering::Relaxed)) {
        if options.rate > 0 {
            let before = sent_lines.fetch_add(u64::from(body.lines), Ordering::Relaxed);
            let due = Duration::from_secs_f64(before as f64 / options.rate as f64);
            std::thread::sleep(due.saturating_sub(started.elapsed()));
        }
        let (request_start, was_compacting) = (Instant::now(), monitor.is_compacting());
        let result = sender.send(&body.bytes, &mut stats.retries);
        let elapsed_us = request_start.elapsed().as_micros() as u64;
        let _ = stats.latency_us.record(elapsed_us);
        if was_compacting || monitor.is_compacting() {
            let _ = stats.compacting_us.record(elapsed_us);
        }
        if let Err(error) = result {
            stats.errors += 1;
            stats.first_error.get_or_insert(error);
        }
        bar.inc(1);
    }
    stats
}

fn new_sender(options: &Options, address: &str) -> Sender {
    let level = options.consistency.as_ref().map(|level| format!("&consistency={}", encode(level)));
    match options.transport {
        Transport::Http => Sender::Http {
            client: Client::new(address),
            path: format!("/write?db={}{}", encode(&options.target.database), level.unwrap_or_default()),
            headers: if options.gzip { GZIP_HEADER } else { "" },
        },
        Transport::Tcp => Sender::Tcp { address: options.tcp_address.clone(), stream: None },
    }
}

/// Queries the number of stored points of the workload's counted field.
fn count_stored_points(client: &mut Client, options: &Options) -> Result<u64, String> {
    let workload = &options.workload;
    let (measurement, field) = workload.counted_field();
    match options.target.dialect {
        Dialect::Influx => count::by_influxql(client, &options.target.database, field, measurement),
        Dialect::Victoria => {
            let seconds = workload.start - 3_600..workload.start + workload.span();
            count::by_metricsql(client, &format!("{measurement}_{field}"), seconds)
        }
    }
}
