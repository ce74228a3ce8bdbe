//! `tidemarkd inspect`: examines a stopped server's data directory or a backup. It never modifies them, and
//! its memory use does not grow with the data.
//!
//! ```text
//! layout.rs    locates the directories, metadata and shards
//! report.rs    sizes and counts by shard group or measurement
//! verify.rs    checksum verification
//! dump.rs      the series and blocks of one file
//! export.rs    line protocol export
//! wal.rs       WAL replay into an overlay directory
//! temp_dir.rs  the temporary directory
//! rows.rs      reads a file's rows, skipping corrupt parts
//! output.rs    reports corruption and output errors
//! ```

mod dump;
mod export;
mod layout;
mod output;
mod report;
mod rows;
mod temp_dir;
mod verify;
mod wal;

use std::path::PathBuf;
use std::process::ExitCode;

use tidemark_cli::{errln, out};

use super::Result;
use super::common::args::Flags;
use layout::DataLayout;

const HELP: &str = "\
Tells what is in the data folder of a stopped server, or in a backup. Nothing there is changed.

Usage: tidemarkd inspect [command] [flags] [FOLDER]

    report               what there is, by retention policy and group of shards; the default
    verify               read everything, compare checksums, and name what is damaged
    dump                 series and blocks of one TSM file, which is named instead of FOLDER
    export               line protocol, as `tidemark -export` writes it, also of what a damaged file still has

FOLDER is a backup, or a server's data folder; without it the configuration says where that is.

    -config <path>
            The configuration of the server; found as by run.
    -database <name>, -db <name>
            One database alone.
    -retention <name>, -rp <name>
            One retention policy of it.
    -measurements
            With report: by measurement.
    -values
            With dump: the values, too, as line protocol.
    -path <file>
            With export: where to write; standard output. What is on its way needs room in TMPDIR: of each shard its files, and of a
            server that was killed what its write-ahead logs have.
    -compressed
            With export: as gzip.

The exit code is 1 when something is damaged.
";

/// Runs `inspect`. Exits with 1 if it fails or finds corruption.
pub fn inspect(arguments: &[String], find_config: fn() -> Option<PathBuf>) -> ExitCode {
    match run(arguments, find_config) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            errln!("inspect: {error}");
            ExitCode::FAILURE
        }
    }
}

const COMMANDS: [&str; 4] = ["report", "verify", "dump", "export"];

/// Runs a subcommand and returns whether the data is free of corruption.
fn run(arguments: &[String], find_config: fn() -> Option<PathBuf>) -> Result<bool> {
    let with_value = ["config", "database", "db", "retention", "rp", "path"];
    let Some(mut flags) = Flags::read(arguments, &with_value, &["measurements", "values", "compressed"])?
    else {
        out!("{HELP}");
        return Ok(true);
    };
    let command =
        flags.places.first().and_then(|first| COMMANDS.into_iter().find(|known| first.as_os_str() == *known));
    if command.is_some() {
        flags.places.remove(0);
    }
    let command = command.unwrap_or("report");
    let dir = match flags.places.as_slice() {
        [] => None,
        [dir] => Some(dir.clone()),
        [_, more, ..] => {
            return Err(format!("unexpected argument {}: expected one directory", more.display()));
        }
    };
    if command == "dump" {
        let file = dir.ok_or("missing TSM file; usage: `tidemarkd inspect dump FILE`")?;
        return dump::run(&file, flags.is_on("values"));
    }
    let config = flags.path("config").or_else(find_config);
    let mut layout = DataLayout::open(dir.as_deref(), config.as_deref())?;
    layout.filter(&flags.either("database", "db"), &flags.either("retention", "rp"))?;
    if command == "export" {
        return export::run(&mut layout, flags.path("path").as_deref(), flags.is_on("compressed"));
    }
    let shards = layout.shards()?;
    match command {
        "verify" => verify::run(&layout, &shards),
        _ if flags.is_on("measurements") => report::by_measurement(&layout, &shards),
        _ => report::by_group(&layout, &shards),
    }
}
