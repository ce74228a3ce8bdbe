//! `tidemark-bench`: benchmarks ingest and queries on any server with InfluxDB's API.
//!
//! All input is generated in memory before timing starts. Each run prints a table and, with `--json`, one
//! line of JSON.

mod client;
mod compare;
mod count;
mod functions;
mod home;
mod host;
mod hostile;
mod influxdb;
mod ingest;
mod mixed;
mod process;
mod queries;
mod query;
mod report;
mod sender;
mod shiftable_body;
mod target;
mod traffic;
mod workload;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(name = "tidemark-bench", version, about = "Benchmarks a server with InfluxDB's API")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Writes a synthetic workload and reports throughput, latency, CPU, memory and disk usage.
    Ingest(ingest::Options),
    /// Writes the traffic of real senders, and reports CPU, memory and disk usage per sample.
    Traffic(traffic::Options),
    /// Writes the traffic of real senders, and reports the CPU time of each query of their dashboard.
    Dashboard(traffic::dashboard::Options),
    /// Runs a set of queries on data written by `ingest` and reports latency.
    Query(query::Options),
    /// Runs queries and writes concurrently and reports how they affect each other.
    Mixed(mixed::Options),
    /// Measures write latency while pathological queries run.
    Hostile(hostile::Options),
    /// Compares the responses of two servers saved by `query --save`.
    Compare(compare::Options),
    /// Writes this machine's system metrics.
    Host(host::Options),
    /// Generates an InfluxDB data directory for import benchmarks.
    Influxdb(influxdb::Options),
    /// Prints the synthetic workload as line protocol.
    Print(workload::Workload),
}

fn main() {
    let result = match Cli::parse().command {
        Command::Ingest(options) => ingest::run(&options),
        Command::Traffic(options) => traffic::run(&options),
        Command::Dashboard(options) => traffic::dashboard::run(&options),
        Command::Query(options) => query::run(&options),
        Command::Mixed(options) => mixed::run(&options),
        Command::Hostile(options) => hostile::run(&options),
        Command::Compare(options) => compare::run(&options),
        Command::Host(options) => host::run(&options),
        Command::Influxdb(options) => influxdb::run(&options),
        Command::Print(workload) => workload::print(&workload),
    };
    if let Err(error) = result {
        eprintln!("tidemark-bench: {error}");
        std::process::exit(1);
    }
}
