//! `inspect verify`: checks the checksums of the metadata, manifests, TSM files, field type journals and
//! WALs.

use std::collections::{BTreeSet, HashMap};
use std::time::Instant;

use futures_lite::future::block_on;
use tidemark_cli::outln;
use tidemark_engine::compact::file::file_name;
use tidemark_engine::compact::manifest::{FileEntry, Manifest};
use tidemark_engine::disk::Disk;
use tidemark_engine::journal::{JournalOptions, Replay, ReplayReport};
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_engine::tsm::{BlockCache, Scrub, TsmReader};
use tidemark_engine::wal::{WalOptions, WalReplay};

use super::layout::{DataLayout, Shard, describe_corruption};
use super::output::CorruptionLog;
use crate::Result;
use crate::common::units::format_size;

/// Counts of the files and bytes verified so far.
#[derive(Default)]
struct Totals {
    files: u64,
    bytes: u64,
}

/// Verifies the shards and WALs. Returns whether they are free of corruption.
pub(crate) fn run(layout: &DataLayout, shards: &[Shard]) -> Result<bool> {
    let (started, mut totals, mut corruptions) =
        (Instant::now(), Totals::default(), CorruptionLog::default());
    layout.corruptions.iter().for_each(|corruption| corruptions.report(corruption));
    let mut flushed_sequences = HashMap::new();
    for group_shards in shards.chunk_by(|a, b| a.group == b.group) {
        let (corruptions_before, files_before, bytes_before) = (corruptions.0, totals.files, totals.bytes);
        for shard in group_shards {
            if let Some(manifest) = layout.manifest(shard, &mut corruptions) {
                for file in &manifest.files {
                    check_file(layout, shard, file, &mut totals, &mut corruptions);
                }
                report_unused_files(layout, shard, &manifest);
                flushed_sequences.insert(shard.id, manifest.replayed);
            }
        }
        let group = group_shards[0].group;
        let types = block_on(read_journal(layout, &format!("data/{group}/fields")));
        report_journal(layout, types, &mut corruptions);
        outln!(
            "{}, group {group}: {} files, {}, {}",
            group_shards[0].policy_name(),
            totals.files - files_before,
            format_size(totals.bytes - bytes_before),
            match corruptions.0 - corruptions_before {
                0 => "ok".to_owned(),
                count => format!("{count} corrupt"),
            }
        );
    }
    if !layout.is_backup {
        for wal in layout.numeric_entries("wal")? {
            block_on(check_wal(layout, wal, &flushed_sequences, &mut corruptions));
        }
    }
    outln!(
        "{} files, {} in {} s: {}",
        totals.files,
        format_size(totals.bytes),
        started.elapsed().as_secs(),
        match corruptions.0 {
            0 => "no corruption found".to_owned(),
            count => format!("{count} corrupt"),
        }
    );
    Ok(corruptions.is_empty())
}

fn check_file(
    layout: &DataLayout,
    shard: &Shard,
    file: &FileEntry,
    totals: &mut Totals,
    corruptions: &mut CorruptionLog,
) {
    let path = format!("{}/{}", shard.dir(), file_name(file.id));
    totals.files += 1;
    block_on(async {
        let reader = match TsmReader::open(&layout.disk, &path, BlockCache::new(0)).await {
            Ok(reader) => reader,
            Err(error) => return corruptions.report(layout.describe_error(&error)),
        };
        let meta = reader.meta();
        if (meta.bytes, meta.rows) != (file.bytes, file.rows) {
            let path = layout.root.join(&path);
            corruptions.report(format!("{}: size or row count does not match the manifest", path.display()));
        }
        let (mut scrub, yield_budget) = (Scrub::new(reader), YieldBudget::new());
        while let Some(result) = scrub.step(&yield_budget).await {
            match result {
                Ok(bytes) => totals.bytes += bytes,
                Err(error) => corruptions.report(layout.describe_error(&error)),
            }
        }
    });
}

/// Lists files that are not in the manifest. They are harmless: a crash leaves them behind, and the next
/// startup removes them.
fn report_unused_files(layout: &DataLayout, shard: &Shard, manifest: &Manifest) {
    let manifest_files: BTreeSet<String> = manifest.files.iter().map(|file| file_name(file.id)).collect();
    for entry in block_on(layout.disk.list(&shard.dir())).unwrap_or_default() {
        if entry.name != "manifest" && !manifest_files.contains(&entry.name) {
            outln!("note: {}/{} is not in use, {}", shard.dir(), entry.name, format_size(entry.length));
        }
    }
}

async fn read_journal(layout: &DataLayout, dir: &str) -> tidemark_engine::Result<ReplayReport> {
    let mut replay = Replay::open(layout.disk.clone(), dir, JournalOptions::without_preallocation()).await?;
    while replay.next().await?.is_some() {}
    Ok(replay.report().clone())
}

fn report_journal(
    layout: &DataLayout,
    result: tidemark_engine::Result<ReplayReport>,
    corruptions: &mut CorruptionLog,
) {
    match result {
        Ok(report) => {
            for corruption in &report.corruptions {
                corruptions.report(format!("{}/{}", layout.root.display(), describe_corruption(corruption)));
            }
            corruptions.0 += report.corruptions_unlisted;
        }
        Err(error) => corruptions.report(layout.describe_error(&error)),
    }
}

/// Verifies one WAL and prints how many of its entries are not yet in TSM files. `flushed_sequences` maps
/// each shard id to pairs of a WAL id and the last sequence number of that WAL that the shard has flushed.
async fn check_wal(
    layout: &DataLayout,
    wal: u64,
    flushed_sequences: &HashMap<u64, Vec<(u64, u64)>>,
    corruptions: &mut CorruptionLog,
) {
    let mut replay = match WalReplay::open(layout.disk.clone(), wal, WalOptions::default()).await {
        Ok(replay) => replay,
        Err(error) => return corruptions.report(layout.describe_error(&error)),
    };
    let mut unflushed = 0;
    loop {
        match replay.next().await {
            Ok(Some(group)) => {
                for entry in &group.entries {
                    let flushed = flushed_sequences.get(&entry.shard().0);
                    let flushed = flushed.and_then(|flushed| flushed.iter().find(|(id, _)| *id == wal));
                    unflushed += u64::from(flushed.is_none_or(|(_, sequence)| group.sequence > *sequence));
                }
            }
            Ok(None) => break,
            Err(error) => {
                corruptions.report(layout.describe_error(&error));
                break;
            }
        }
    }
    let report = replay.report().clone();
    outln!("WAL {wal}: {} records, {unflushed} entries not yet in TSM files", report.records);
    if let Some((file, offset)) = &report.torn_tail {
        outln!(
            "note: {file} is truncated at byte {offset}, probably by a crash; the lost write was not \
             acknowledged"
        );
    }
    report_journal(layout, Ok(report), corruptions);
}
