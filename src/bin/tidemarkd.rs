//! Entry point of `tidemarkd`: parses the command line, then runs the server or a tool.

// `println!` and `eprintln!` panic on a closed pipe; see `tidemark_cli::print`.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

use std::process::ExitCode;

use tidemark::http::INFLUXDB_VERSION;
use tidemark::node::{self, RunOptions};
use tidemark_cli::server::{Command, ConfigArgs, Request, RunArgs, config_file};
use tidemark_cli::{errln, out, outln};
use tidemark_config::{EffectiveConfig, Secrets};
use tidemark_runtime::PlainError;
use tidemark_runtime::allocator::retain_freed_memory;
#[cfg(feature = "sim")]
use tidemark_runtime::heap::Counting;
use tidemark_runtime::malloc::Malloc;

const BUILD_BRANCH: &str = env!("TIDEMARK_BRANCH");
const BUILD_COMMIT: &str = env!("TIDEMARK_COMMIT");

#[cfg(not(feature = "sim"))]
#[global_allocator]
static ALLOCATOR: Malloc = Malloc;

#[cfg(feature = "sim")]
#[global_allocator]
static ALLOCATOR: Counting<Malloc> = Counting(Malloc);

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let request = tidemark_cli::server::parse(&arguments).map_err(|error| error.to_string());
    let result = request.and_then(|request| match request {
        Request::Command { name, command } => execute(command).map_err(|error| format!("{name}: {error}")),
        Request::Help(text) => {
            out!("{text}");
            Ok(ExitCode::SUCCESS)
        }
    });
    match result {
        Ok(code) => code,
        Err(error) => {
            errln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs a command. It fails without an error if it finished, but has reported missing or corrupt data.
fn execute(command: Command) -> Result<ExitCode, tidemark_tools::Error> {
    let is_complete = match command {
        Command::ClusterStatus(args) => return tidemark_tools::cluster::status(&args),
        Command::ClusterRepair(args) => return tidemark_tools::cluster::repair(&args),
        Command::ClusterCanStop(args) => return tidemark_tools::cluster::can_stop(&args),
        Command::ClusterRebalance(args) => return tidemark_tools::cluster::rebalance(&args),
        Command::ClusterDecommission(args) => return tidemark_tools::cluster::decommission(&args),
        Command::ClusterRemove(args) => return tidemark_tools::cluster::remove(&args),
        Command::ClusterRecover(args) => tidemark_tools::cluster::recover(&args).map(|()| true),
        Command::Run(args) => run(args).map(|()| true).map_err(tidemark_tools::Error::other),
        Command::Config(args) => print_config(&args).map(|()| true).map_err(tidemark_tools::Error::other),
        Command::Backup(args) => tidemark_tools::backup(&args),
        Command::BackupList(args) => tidemark_tools::list_snapshots(&args),
        Command::BackupVerify(args) => tidemark_tools::verify_backup(&args),
        Command::BackupPrune(args) => tidemark_tools::prune(&args),
        Command::Restore(args) => tidemark_tools::restore(&args),
        Command::Inspect(args) => tidemark_tools::inspect(&args),
        Command::ImportInfluxdb(args) => tidemark_tools::import_influxdb(&args),
        Command::ExportInfluxdb(args) => tidemark_tools::export_influxdb(&args),
        Command::Version => {
            outln!("Tidemark v{} (git: {BUILD_BRANCH} {BUILD_COMMIT})", env!("CARGO_PKG_VERSION"));
            // The InfluxDB API version that this server is compatible with. The wording is released output.
            outln!("serves the interface of InfluxDB v{INFLUXDB_VERSION}");
            Ok(true)
        }
    }?;
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn run(args: RunArgs) -> Result<(), PlainError> {
    abort_on_panic();
    retain_freed_memory();
    tidemark::REVISION.get_or_init(|| (BUILD_BRANCH, BUILD_COMMIT));
    node::run(&RunOptions {
        config: config_file(args.config.as_ref()),
        pidfile: args.pidfile,
        join: args.join,
        hostname: args.hostname,
        offline_socket: args.offline_socket,
    })
}

/// Makes a panic end the whole process, and not just one core's thread. The release profile does this anyway.
fn abort_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
}

fn print_config(args: &ConfigArgs) -> Result<(), PlainError> {
    let file = config_file(args.config.as_ref());
    let effective =
        EffectiveConfig::load(file.as_deref(), |name| std::env::var(name).ok()).map_err(PlainError::new)?;
    for warning in effective.variable_warnings() {
        errln!("{warning}");
    }
    node::validate_config(&effective.config().map_err(PlainError::new)?)?;
    let ignored = effective.ignored_keys();
    if !ignored.is_empty() {
        errln!("these settings have no effect in Tidemark: {}", ignored.join(", "));
    }
    if let Some(advice) = EffectiveConfig::advice_for_ignored(&ignored) {
        errln!("{advice}");
    }
    out!("{}", effective.to_text(if args.show_secrets { Secrets::Show } else { Secrets::Redact }));
    Ok(())
}
