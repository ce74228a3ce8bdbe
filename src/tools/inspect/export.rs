//! `inspect export`: writes all data as line protocol, with the header that `-import` expects.
//!
//! A shard with one file and no tombstones is read directly. Other shards are first compacted into one
//! temporary file, so that each point appears once. If corruption prevents that, the readable parts of each
//! file are exported, oldest file first, so importing the lines in order leaves the newest values. A server's
//! WALs are replayed into temporary files beforehand.

use std::fs;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::rc::Rc;

use flate2::Compression;
use flate2::write::GzEncoder;
use futures_lite::future::block_on;
use tidemark_cli::errln;
use tidemark_engine::compact::file::file_name;
use tidemark_engine::compact::offline::compact_to_single_file;
use tidemark_engine::compact::tombstone::{Tombstone, masks};
use tidemark_engine::tsm::{BlockCache, TsmReader};
use tidemark_influxql::duration::format_duration_go;
use tidemark_influxql::quote_ident;
use tidemark_shell::export::{policy_statement, write_context};
use tidemark_shell::export_file::ExportFile;

use super::layout::{DataLayout, Shard};
use super::output::{CorruptionLog, ignore_broken_pipe};
use super::{rows, wal};
use crate::common::temp_dir::TempDir;
use crate::{Result, failed_to};

/// Runs the export and returns whether the data is free of corruption.
pub(crate) fn run(layout: &mut DataLayout, path: Option<&Path>, is_compressed: bool) -> Result<bool> {
    let scratch = TempDir::new()?;
    if !layout.is_backup {
        wal::replay_into_overlay(layout, scratch.path())?;
    }
    let shards = layout.shards()?;
    let mut file = match path.filter(|path| *path != Path::new("-")) {
        None => ExportFile::stdout(),
        Some(path) => ExportFile::create(path).map_err(failed_to("create", path))?,
    };
    let mut out = BufWriter::with_capacity(1 << 20, &mut file);
    let mut corruptions = CorruptionLog::default();
    layout.corruptions.iter().for_each(|corruption| corruptions.report(corruption));
    let written = match is_compressed {
        false => export_all(layout, &shards, &scratch, &mut out, &mut corruptions),
        true => {
            let mut encoder = GzEncoder::new(&mut out, Compression::fast());
            let written = export_all(layout, &shards, &scratch, &mut encoder, &mut corruptions);
            written.and_then(|()| encoder.finish().map(drop))
        }
    };
    let written = written.and_then(|()| out.flush());
    drop(out);
    ignore_broken_pipe(written.and_then(|()| commit(file, &corruptions)))?;
    Ok(corruptions.is_empty())
}

/// Finishes the output file. An export that found corruption does not replace an earlier export at the same
/// path.
fn commit(file: ExportFile, corruptions: &CorruptionLog) -> io::Result<()> {
    if corruptions.is_empty() {
        return file.commit();
    }
    if let Some(path) = file.commit_incomplete()? {
        errln!("note: the previous export is unchanged; the readable data is in {}", path.display());
    }
    Ok(())
}

fn export_all(
    layout: &DataLayout,
    shards: &[Shard],
    scratch: &TempDir,
    out: &mut dyn Write,
    corruptions: &mut CorruptionLog,
) -> io::Result<()> {
    writeln!(out, "# DDL")?;
    for database in &layout.metadata.databases {
        writeln!(out, "CREATE DATABASE {}", quote_ident(&database.name))?;
        for policy in &database.retention_policies {
            let statement = policy_statement(
                &database.name,
                &policy.name,
                &format_duration_go(policy.duration),
                &policy.replica_n.to_string(),
                &format_duration_go(policy.shard_group_duration),
                database.default_retention_policy == policy.name,
            );
            writeln!(out, "{statement}")?;
        }
    }
    writeln!(out, "# DML")?;
    let mut current_policy_id = None;
    for shard in shards {
        let Some(parents) = &shard.parents else {
            errln!("note: skipped {}, which is not in the metadata", shard.dir());
            continue;
        };
        if current_policy_id != Some(parents.policy.id) {
            write_context(out, &parents.database.name, &parents.policy.name)?;
            current_policy_id = Some(parents.policy.id);
        }
        let merged = scratch.path().join(format!("{}.tsm", shard.id));
        export_shard(layout, shard, &merged.to_string_lossy(), out, corruptions)?;
        let _ = fs::remove_file(&merged);
    }
    Ok(())
}

/// Exports one shard. `merged` is the path for its compacted file.
fn export_shard(
    layout: &DataLayout,
    shard: &Shard,
    merged: &str,
    out: &mut dyn Write,
    corruptions: &mut CorruptionLog,
) -> io::Result<()> {
    // Without its manifest, a shard would look empty.
    let Some(manifest) = layout.manifest(shard, corruptions) else { return Ok(()) };
    match block_on(compact_to_single_file(&layout.disk, &shard.dir(), merged)) {
        Ok(None) => return Ok(()),
        Ok(Some(file)) => return export_file(layout, &file, &[], 0, out, corruptions),
        // Reading the files individually below reports the error.
        Err(tidemark_engine::Error::Corrupted { .. } | tidemark_engine::Error::Io { .. }) => {}
        Err(error) => return Err(io::Error::other(error.to_string())),
    }
    let tombstones = manifest.compile_tombstones().unwrap_or_default();
    for file in &manifest.files {
        let path = format!("{}/{}", shard.dir(), file_name(file.id));
        export_file(layout, &path, &tombstones, file.id, out, corruptions)?;
    }
    Ok(())
}

/// Writes the rows of a file that `tombstones` do not delete. `id` is the file's id in the manifest, which
/// determines the tombstones that apply to it.
fn export_file(
    layout: &DataLayout,
    path: &str,
    tombstones: &[Rc<Tombstone>],
    id: u64,
    out: &mut dyn Write,
    corruptions: &mut CorruptionLog,
) -> io::Result<()> {
    let mut lines = Vec::new();
    block_on(async {
        let reader = match TsmReader::open(&layout.disk, path, BlockCache::new(0)).await {
            Ok(reader) => reader,
            Err(error) => {
                corruptions.report(layout.describe_error(&error));
                return Ok(());
            }
        };
        rows::for_each(
            &reader,
            &mut |error| corruptions.report(layout.describe_error(&error)),
            &mut |mut series_rows| {
                lines.clear();
                let mut deleted = Vec::new();
                for mask in masks(tombstones, id, series_rows.key) {
                    match &mask.fields {
                        Some(fields) => series_rows.remove_fields(fields),
                        None => deleted.push(mask.time),
                    }
                }
                series_rows
                    .put_lines(|time| !deleted.iter().any(|deleted| deleted.contains(time)), &mut lines);
                out.write_all(&lines)
            },
        )
        .await
    })
}
