//! `tidemarkd inspect`: what is in the data folder of a stopped server, or in a backup. Nothing there is changed, and nothing is
//! held in memory that grows with the data.
//!
//! ```text
//! place.rs    the folders, the catalogue, and which shards there are
//! report.rs   sizes and counts, by group of shards or by measurement
//! verify.rs   every byte against its checksum
//! dump.rs     the series and blocks of one file
//! export.rs   line protocol
//! in_wal.rs   what stands in write-ahead logs alone is brought into files, aside
//! scratch.rs  a folder for files on the way
//! rows.rs     rows of a file; behind damage it goes on
//! ```

mod dump;
mod export;
mod in_wal;
mod place;
mod report;
mod rows;
mod scratch;
mod verify;

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

use place::Place;

use super::Result;
use super::flags::Flags;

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

/// Runs it to its end.
pub fn inspect(arguments: &[String], found_config: fn() -> Option<PathBuf>) -> ExitCode {
    match run(arguments, found_config) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            errln!("inspect: {error}");
            ExitCode::FAILURE
        }
    }
}

const COMMANDS: [&str; 4] = ["report", "verify", "dump", "export"];

/// Whether nothing is damaged.
fn run(arguments: &[String], found_config: fn() -> Option<PathBuf>) -> Result<bool> {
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
    let folder = match flags.places.as_slice() {
        [] => None,
        [folder] => Some(folder.clone()),
        [_, more, ..] => return Err(format!("one FOLDER at a time: {}", more.display())),
    };
    if command == "dump" {
        let file = folder.ok_or("name the TSM file: `tidemarkd inspect dump FILE`")?;
        return dump::run(&file, flags.is_on("values"));
    }
    let config = flags.path("config").or_else(found_config);
    let mut place = Place::open(folder.as_deref(), config.as_deref())?;
    place.choose(&flags.either("database", "db"), &flags.either("retention", "rp"))?;
    if command == "export" {
        return export::run(&mut place, flags.path("path").as_deref(), flags.is_on("compressed"));
    }
    let shards = place.shards()?;
    match command {
        "verify" => verify::run(&place, &shards),
        _ if flags.is_on("measurements") => report::by_measurement(&place, &shards),
        _ => report::by_group(&place, &shards),
    }
}

/// Whoever reads the output may have enough of it.
fn ended(written: io::Result<()>) -> Result<()> {
    match written {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(format!("the output: {error}")),
        _ => Ok(()),
    }
}

/// Damage that was found: told at once, and counted.
#[derive(Debug, Default)]
struct Damages(u64);

impl Damages {
    fn tell(&mut self, damage: impl std::fmt::Display) {
        self.0 += 1;
        errln!("damaged: {damage}");
    }

    fn is_none(&self) -> bool {
        self.0 == 0
    }
}
