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
//! rows.rs      reads a file's rows, skipping corrupt parts
//! output.rs    reports corruption and output errors
//! ```

mod dump;
mod export;
mod layout;
mod output;
mod report;
mod rows;
mod verify;
mod wal;

use tidemark_cli::server::{InspectArgs, InspectCommand, InspectedDirectory, SnapshotChoice};

use crate::{Result, repository};
pub(crate) use layout::DataLayout;
pub(crate) use wal::replay_into_overlay;

/// Runs a subcommand and returns whether the data is free of corruption.
pub fn inspect(args: &InspectArgs) -> Result<bool> {
    let open = |inspected: &InspectedDirectory| DataLayout::open(inspected.dir.as_deref(), args);
    match &args.command {
        InspectCommand::Report(dir) => report::run(&open(dir)?, args.measurements),
        InspectCommand::Verify(InspectedDirectory { dir: Some(dir) })
            if args.selection.database().is_empty()
                && args.selection.retention_policy().is_empty()
                && args.choice == SnapshotChoice::default()
                && repository::has_history(dir)? =>
        {
            repository::verify::verify(dir, None)
        }
        InspectCommand::Verify(dir) => verify::run(&open(dir)?),
        InspectCommand::Dump { file } => dump::run(file, args.values),
        InspectCommand::Export(dir) => export::run(&mut open(dir)?, args),
    }
}
