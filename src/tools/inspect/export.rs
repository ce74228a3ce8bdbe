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
use tidemark_engine::compact::offline::whole_file;
use tidemark_engine::compact::tombstone::{Tombstone, masks};
use tidemark_engine::tsm::{BlockCache, TsmReader};
use tidemark_influxql::duration::format_duration_go;
use tidemark_influxql::quote_ident;
use tidemark_shell::export::{policy_statement, put_context};
use tidemark_shell::export_file::ExportFile;

use super::super::{Result, named};
use super::layout::{Place, Shard};
use super::temp_dir::Scratch;
use super::{Damages, rows, wal};

/// Runs the export and returns whether the data is free of corruption.
pub fn run(place: &mut Place, path: Option<&Path>, is_compressed: bool) -> Result<bool> {
    let scratch = Scratch::new()?;
    if !place.is_backup {
        wal::bring_into_files(place, &scratch.0)?;
    }
    let shards = place.shards()?;
    let mut file = match path.filter(|path| *path != Path::new("-")) {
        None => ExportFile::stdout(),
        Some(path) => ExportFile::create(path).map_err(named(path))?,
    };
    let mut out = BufWriter::with_capacity(1 << 20, &mut file);
    let mut damages = Damages::default();
    place.damages.iter().for_each(|damage| damages.tell(damage));
    let written = match is_compressed {
        false => all(place, &shards, &scratch, &mut out, &mut damages),
        true => {
            let mut zipped = GzEncoder::new(&mut out, Compression::fast());
            let written = all(place, &shards, &scratch, &mut zipped, &mut damages);
            written.and_then(|()| zipped.finish().map(drop))
        }
    };
    let written = written.and_then(|()| out.flush());
    drop(out);
    super::ended(written.and_then(|()| commit(file, &damages)))?;
    Ok(damages.is_none())
}

fn commit(file: ExportFile, damages: &Damages) -> io::Result<()> {
    if damages.is_none() {
        return file.commit();
    }
    if let Some(path) = file.commit_incomplete()? {
        errln!("note: the previous export is unchanged; the readable data is in {}", path.display());
    }
    Ok(())
}

fn all(
    place: &Place,
    shards: &[Shard],
    scratch: &Scratch,
    out: &mut dyn Write,
    damages: &mut Damages,
) -> io::Result<()> {
    writeln!(out, "# DDL")?;
    for database in &place.catalogue.databases {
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
    let mut context = None;
    for shard in shards {
        let Some(known) = &shard.known else {
            errln!("note: skipped {}, which is not in the metadata", shard.folder());
            continue;
        };
        if context != Some(known.policy.id) {
            put_context(out, &known.database.name, &known.policy.name)?;
            context = Some(known.policy.id);
        }
        let made = scratch.0.join(format!("{}.tsm", shard.id));
        export_shard(place, shard, &made.to_string_lossy(), out, damages)?;
        let _ = fs::remove_file(&made);
    }
    Ok(())
}

/// Exports one shard. `merged` is the path for its compacted file.
fn export_shard(
    place: &Place,
    shard: &Shard,
    made: &str,
    out: &mut dyn Write,
    damages: &mut Damages,
) -> io::Result<()> {
    match block_on(whole_file(&place.disk, &shard.folder(), made)) {
        Ok(None) => return Ok(()),
        Ok(Some(file)) => return export_file(place, &file, &[], 0, out, damages),
        // Reading the files individually below reports the error.
        Err(tidemark_engine::Error::Corrupted { .. } | tidemark_engine::Error::Io { .. }) => {}
        Err(error) => return Err(io::Error::other(error.to_string())),
    }
    let Some(manifest) = place.manifest(shard, damages) else { return Ok(()) };
    let tombstones = manifest.compile_tombstones().unwrap_or_default();
    for file in &manifest.files {
        let path = format!("{}/{}", shard.folder(), file_name(file.id));
        export_file(place, &path, &tombstones, file.id, out, damages)?;
    }
    Ok(())
}

/// Writes the rows of a file that are not deleted.
fn export_file(
    place: &Place,
    path: &str,
    tombstones: &[Rc<Tombstone>],
    id: u64,
    out: &mut dyn Write,
    damages: &mut Damages,
) -> io::Result<()> {
    let mut lines = Vec::new();
    block_on(async {
        let reader = match TsmReader::open(&place.disk, path, BlockCache::new(0)).await {
            Ok(reader) => reader,
            Err(error) => {
                damages.tell(place.place_of(&error));
                return Ok(());
            }
        };
        rows::each(&reader, &mut |error| damages.tell(place.place_of(&error)), &mut |found| {
            lines.clear();
            let deleted: Vec<_> = masks(tombstones, id, found.key).map(|mask| mask.time).collect();
            found.put_lines(|time| !deleted.iter().any(|deleted| deleted.contains(time)), &mut lines);
            out.write_all(&lines)
        })
        .await
    })
}
