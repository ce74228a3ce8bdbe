//! The command-line options that describe the server under test.

use clap::{Args, ValueEnum};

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
