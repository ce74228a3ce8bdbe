//! `traffic`: writes a workload as fast as the server accepts it, and reports the cost per sample.
//!
//! ```text
//! | first cycle | pause | later cycles | pause | --settle | count
//!                       |------- steady -------|
//! |------------------------ settled -----------------------|
//! ```
//!
//! The report calls a sample a *value*, as that of `ingest` does.

use std::time::{Duration, Instant};

use clap::Args;

use super::generator::Request;
use super::load::{flush, generate, prepare, send_cycle};
use super::workload::{Kind, Workload};
use crate::client::Client;
use crate::count;
use crate::report::Report;
use crate::target::{Dialect, Target};

#[derive(Args)]
pub struct Options {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    workload: Workload,
    /// Seconds to wait for background work after the last write, before measuring the settled results.
    #[arg(long, default_value_t = 60)]
    settle: u64,
    /// Skips the final query that verifies the number of stored samples.
    #[arg(long)]
    no_verify: bool,
    /// Writes nothing, and verifies an earlier run that had the same workload flags.
    #[arg(long, conflicts_with = "no_verify")]
    verify_only: bool,
    /// Also prints one line of JSON.
    #[arg(long)]
    json: bool,
}

/// Lets a server finish the work that it has deferred. It is shorter than the five idle seconds after which
/// Tidemark saves a shard's cache, which continuous traffic would not cause.
const PAUSE: Duration = Duration::from_secs(3);

pub fn run(options: &Options) -> Result<(), String> {
    let Options { target, workload, .. } = options;
    if workload.kind == Kind::Logs && target.dialect == Dialect::Victoria {
        return Err("VictoriaMetrics cannot store the text of logs; choose another --kind".to_owned());
    }
    let mut client = Client::new(&target.address);
    if !options.verify_only {
        load(options, &mut client)?.print(options.json);
    }
    if options.no_verify { Ok(()) } else { verify(target, workload, &mut client) }
}

fn load(options: &Options, client: &mut Client) -> Result<Report, String> {
    let Options { target, workload, .. } = options;
    let server = prepare(target, client)?;
    let profile = workload.profile();
    let (mut senders, cycles) = generate(target, workload);
    let requests = || cycles.iter().flatten();

    let (mut retries, mut elapsed) = (0, Duration::ZERO);
    // Returns the server's CPU time afterwards.
    let mut send_and_pause = |cycles: &[Vec<Request>]| {
        let started = Instant::now();
        for requests in cycles {
            retries += send_cycle(&mut senders, requests)?;
        }
        elapsed += started.elapsed();
        flush(target, client)?;
        std::thread::sleep(PAUSE);
        Ok::<_, String>(server.cpu_seconds())
    };
    let (cpu_before, written_before) = (server.cpu_seconds(), server.written_bytes());
    let cpu_after_first = send_and_pause(&cycles[..1])?;
    let cpu_steady = send_and_pause(&cycles[1..])? - cpu_after_first;
    std::thread::sleep(Duration::from_secs(options.settle));
    let (cpu_settled, written) = (server.cpu_seconds() - cpu_before, server.written_bytes() - written_before);

    let samples = workload.samples();
    let steady_samples = samples - workload.samples_per_cycle();
    let mut report = Report::default();
    report.text("server", &target.name);
    report.text("load", format!("{:?}", workload.kind));
    report.count("sources", workload.sources() as u64);
    report.text("source_name", profile.source_name);
    report.count("cycles", u64::from(workload.cycles()));
    report.count("values", samples);
    report.count("connections", senders.len() as u64);
    report.count("requests", requests().count() as u64);
    report.count("request_bytes", requests().map(|request| request.body.len() as u64).sum());
    report.number("seconds", elapsed.as_secs_f64());
    report.number("cpu_s_per_million_values_steady", cpu_steady * 1e6 / steady_samples as f64);
    report.number("cpu_s_per_million_values_settled", cpu_settled * 1e6 / samples as f64);
    report.number("written_bytes_per_value", written as f64 / samples as f64);
    report.memory_and_disk(Some(&server), target.data_dir.as_deref(), samples);
    report.count("retries", retries);
    Ok(report)
}

/// Counts the samples of all series and fields.
fn verify(target: &Target, workload: &Workload, client: &mut Client) -> Result<(), String> {
    let stored = match target.dialect {
        Dialect::Influx => count::by_influxql(client, &target.database, "*", "/.*/")?,
        Dialect::Victoria => count::by_metricsql(client, r#"{__name__!=""}"#, workload.time_range())?,
    };
    match workload.samples() {
        expected if expected == stored => Ok(()),
        expected => Err(format!("the workload has {expected} samples, but the server has {stored}")),
    }
}
