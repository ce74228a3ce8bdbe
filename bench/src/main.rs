//! `tidemark-bench`: benchmarks ingest and queries on any server with InfluxDB's API.
//!
//! All input is generated in memory before timing starts. Each run prints a table and, with `--json`, one
//! line of JSON.

mod client;
mod compare;
mod host;
mod hostile;
mod influxdb;
mod ingest;
mod mixed;
mod process;
mod queries;
mod query;
mod report;
mod shiftable_body;
mod workload;

use clap::{Args, Parser, Subcommand, ValueEnum};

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
    /// Runs the TSBS queries on data written by `ingest` and reports latency.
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

/// The server under test.
#[derive(Args, Clone)]
pub struct Target {
    /// Host and port of the HTTP API.
    #[arg(long, default_value = "127.0.0.1:8086")]
    pub address: String,
    /// Database to write to and query.
    #[arg(long, default_value = "benchmark")]
    pub database: String,
    /// Type of server, which determines the query language and how stored points are counted.
    #[arg(long, value_enum, default_value_t = Dialect::Influx)]
    pub dialect: Dialect,
    /// The server's data directory, for measuring disk usage.
    #[arg(long)]
    pub data_dir: Option<std::path::PathBuf>,
    /// Name of the server in the report.
    #[arg(long, default_value = "tidemark")]
    pub name: String,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Dialect {
    Influx,
    Victoria,
}

fn main() {
    let result = match Cli::parse().command {
        Command::Ingest(options) => ingest::run(&options),
        Command::Query(options) => query::run(&options),
        Command::Mixed(options) => mixed::run(&options),
        Command::Hostile(options) => hostile::run(&options),
        Command::Compare(options) => compare::run(&options),
        Command::Host(options) => host::run(&options),
        Command::Influxdb(options) => influxdb::run(&options),
        Command::Print(shape) => workload::print(&shape),
    };
    if let Err(error) = result {
        eprintln!("tidemark-bench: {error}");
        std::process::exit(1);
    }
}
