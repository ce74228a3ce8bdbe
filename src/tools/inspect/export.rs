//! `inspect export`: writes all data as line protocol, with the header that `-import` expects.
//!
//! A shard with one file and no tombstones is read directly. Other shards are first compacted into one
//! temporary file, so that each point appears once. If corruption prevents that, the readable parts of each
//! file are exported, oldest file first, so importing the lines in order leaves the newest values. A server's
//! WALs are replayed into temporary files beforehand.

use std::collections::HashMap;
use std::fs;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use futures_lite::future::block_on;
use tidemark_cli::errln;
use tidemark_cli::server::InspectArgs;
use tidemark_engine::codec::Format;
use tidemark_engine::compact::offline::compact_to_single_file;
use tidemark_engine::data::ShardRef;
use tidemark_influxql::duration::format_duration_go;
use tidemark_influxql::quote_ident;
use tidemark_shell::export::{policy_statement, write_context};
use tidemark_shell::export_file::ExportFile;

use super::layout::{DataLayout, Shard};
use super::output::{CorruptionLog, ignore_broken_pipe};
use super::rows::TolerantReader;
use super::wal;
use crate::common::temp_dir::TempDir;
use crate::repository::legacy::shard_dir;
use crate::{Result, failed_to};

/// Runs the export and returns whether the data is free of corruption.
pub(crate) fn run(layout: &mut DataLayout, args: &InspectArgs) -> Result<bool> {
    if args.unlisted.as_deref() == Some("") {
        return Err("-unlisted requires the name of a database".into());
    }
    let has_selection =
        !args.selection.database().is_empty() || !args.selection.retention_policy().is_empty();
    if args.unlisted.is_some() && has_selection {
        return Err("-unlisted cannot select a database or policy, because such shards belong to none".into());
    }
    let scratch = TempDir::new()?;
    let is_unlisted = args.unlisted.is_some().then(|| unlisted_filter(layout));
    match is_unlisted.clone() {
        _ if layout.is_backup() => {}
        None => wal::replay_into_overlay(layout, scratch.path())?,
        Some(is_unlisted) => wal::replay_shards_into_overlay(layout, scratch.path(), is_unlisted)?,
    }
    let mut shards = layout.shards()?;
    if let Some(is_unlisted) = is_unlisted {
        shards.retain(|shard| is_unlisted(shard.id));
        shards.sort_by_key(|shard| shard.id.group);
    }
    let mut file = match args.path.as_deref().filter(|path| *path != Path::new("-")) {
        None => ExportFile::stdout(),
        Some(path) => ExportFile::create(path).map_err(failed_to("create", path))?,
    };
    let mut out = BufWriter::with_capacity(1 << 20, &mut file);
    let export = |out: &mut dyn Write| match &args.unlisted {
        None => export_all(layout, &shards, &scratch, out),
        Some(database) => export_unlisted(layout, &shards, database, &scratch, out),
    };
    let written = match args.compressed {
        false => export(&mut out),
        true => {
            let mut encoder = GzEncoder::new(&mut out, Compression::fast());
            let written = export(&mut encoder);
            written.and_then(|()| encoder.finish().map(drop))
        }
    };
    let written = written.and_then(|()| out.flush());
    drop(out);
    ignore_broken_pipe(written.and_then(|()| commit(file, &layout.corruptions)))?;
    Ok(layout.corruptions.is_empty())
}

/// Returns a test for whether the metadata lacks a shard, or places it only on other nodes.
fn unlisted_filter(layout: &DataLayout) -> impl Fn(ShardRef) -> bool + Clone + use<> {
    let shards = layout.metadata.live_shards();
    let own = shards.filter(|(_, shard)| layout.node.is_none_or(|node| shard.owner(node).is_some()));
    let listed = HashMap::<_, _>::from_iter(own.map(|(group, shard)| (shard.id, group.id)));
    move |id| listed.get(&id.shard) != Some(&id.group)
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
    shards: &[Shard<'_>],
    scratch: &TempDir,
    out: &mut dyn Write,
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
        let Some(group) = shard.group else {
            errln!("note: skipped {}, which is not in the metadata; see -unlisted", shard_dir(shard.id));
            continue;
        };
        if current_policy_id.replace(group.policy.id) != Some(group.policy.id) {
            write_context(out, &group.database.name, &group.policy.name)?;
        }
        export_shard(layout, shard, scratch, out)?;
    }
    Ok(())
}

/// Exports `shards`, which are sorted by group, into `database`. Groups get policies of their own, because
/// nothing says which of them belong together.
fn export_unlisted(
    layout: &DataLayout,
    shards: &[Shard<'_>],
    database: &str,
    scratch: &TempDir,
    out: &mut dyn Write,
) -> io::Result<()> {
    let groups = || shards.chunk_by(|a, b| a.id.group == b.id.group);
    let policy = |group: &[Shard<'_>]| format!("group_{}", group[0].id.group);
    writeln!(out, "# DDL\nCREATE DATABASE {}", quote_ident(database))?;
    for group in groups() {
        writeln!(out, "{}", policy_statement(database, &policy(group), "0s", "1", "168h0m0s", false))?;
    }
    writeln!(out, "# DML")?;
    for group in groups() {
        write_context(out, database, &policy(group))?;
        group.iter().try_for_each(|shard| export_shard(layout, shard, scratch, out))?;
    }
    Ok(())
}

fn export_shard(
    layout: &DataLayout,
    shard: &Shard<'_>,
    scratch: &TempDir,
    out: &mut dyn Write,
) -> io::Result<()> {
    let merged = scratch.path().join(format!("{}.tsm", shard.id.shard));
    export_files(layout, shard, &merged.to_string_lossy(), out)?;
    let _ = fs::remove_file(&merged);
    Ok(())
}

/// Exports one shard. `merged` is the path for its compacted file.
fn export_files(layout: &DataLayout, shard: &Shard<'_>, merged: &str, out: &mut dyn Write) -> io::Result<()> {
    // Without its manifest, a shard would look empty.
    let Some(manifest) = layout.manifest(shard) else { return Ok(()) };
    match block_on(compact_to_single_file(&layout.disk, &shard_dir(shard.id), merged, Format::Extended)) {
        Ok(path) => {
            let reader = path.and_then(|path| TolerantReader::open(&layout.disk, &path, &layout.corruptions));
            return reader.map_or(Ok(()), |reader| reader.write_lines(&[], 0, out));
        }
        // Reading the files individually below reports the error.
        Err(tidemark_engine::Error::Corrupted { .. } | tidemark_engine::Error::Io { .. }) => {}
        Err(error) => return Err(io::Error::other(error.to_string())),
    }
    let tombstones = manifest.compile_tombstones().unwrap_or_default();
    for file in &manifest.files {
        if let Some(reader) = layout.open_file(shard, file) {
            reader.write_lines(&tombstones, file.id, out)?;
        }
    }
    Ok(())
}
