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
use tidemark_engine::tsm::Scrub;
use tidemark_engine::wal::{WalOptions, WalReplay};

use super::layout::{DataLayout, Shard};
use crate::Result;
use crate::common::units::format_size;
use crate::repository::legacy::shard_dir;

/// Verifies the shards and WALs. Returns whether they are free of corruption.
pub(crate) fn run(layout: &DataLayout) -> Result<bool> {
    let (started, corruptions) = (Instant::now(), &layout.corruptions);
    let (mut total_files, mut total_bytes, mut flushed_sequences) = (0, 0, HashMap::new());
    let describe =
        |count, if_none: &str| if count == 0 { if_none.to_owned() } else { format!("{count} corrupt") };
    for group_shards in layout.shards()?.chunk_by(|a, b| a.id.group == b.id.group) {
        let (corruptions_before, mut files, mut bytes) = (corruptions.count.get(), 0, 0);
        for shard in group_shards {
            if let Some(manifest) = layout.manifest(shard) {
                files += manifest.files.len();
                bytes += manifest.files.iter().map(|file| check_file(layout, shard, file)).sum::<u64>();
                report_unused_files(layout, &shard_dir(shard.id), &manifest);
                flushed_sequences.insert(shard.id.shard.0, manifest.replayed);
            }
        }
        let (policy, group) = (group_shards[0].policy_name(), group_shards[0].id.group);
        corruptions.check(block_on(check_journal(layout, &format!("data/{group}/fields"))));
        let state = describe(corruptions.count.get() - corruptions_before, "ok");
        outln!("{policy}, group {group}: {files} files, {}, {state}", format_size(bytes));
        total_files += files;
        total_bytes += bytes;
    }
    for wal in layout.numeric_entries("wal")? {
        corruptions.check(block_on(check_wal(layout, wal, &flushed_sequences)));
    }
    let state = describe(corruptions.count.get(), "no corruption found");
    outln!("{total_files} files, {} in {} s: {state}", format_size(total_bytes), started.elapsed().as_secs());
    Ok(corruptions.is_empty())
}

/// Verifies a file, and returns the number of its intact bytes.
fn check_file(layout: &DataLayout, shard: &Shard<'_>, file: &FileEntry) -> u64 {
    let Some(reader) = layout.open_file(shard, file).map(|reader| reader.file) else { return 0 };
    if (reader.meta().bytes, reader.meta().rows) != (file.bytes, file.rows) {
        let path = layout.corruptions.path(reader.path());
        layout.corruptions.report(format!("{path}: size or row count does not match the manifest"));
    }
    let (mut scrub, yield_budget) = (Scrub::new(reader), YieldBudget::new());
    let steps = std::iter::from_fn(|| block_on(scrub.step(&yield_budget)));
    steps.filter_map(|bytes| layout.corruptions.check(bytes)).sum()
}

/// Lists files that are not in the manifest. They are harmless: a crash leaves them behind, and the next
/// startup removes them.
fn report_unused_files(layout: &DataLayout, dir: &str, manifest: &Manifest) {
    let manifest_files: BTreeSet<String> = manifest.files.iter().map(|file| file_name(file.id)).collect();
    for entry in block_on(layout.disk.list(dir)).unwrap_or_default() {
        if entry.name != "manifest" && !manifest_files.contains(&entry.name) {
            outln!("note: {dir}/{} is not in use, {}", entry.name, format_size(entry.length));
        }
    }
}

async fn check_journal(layout: &DataLayout, dir: &str) -> tidemark_engine::Result<()> {
    let mut replay = Replay::open(layout.disk.clone(), dir, JournalOptions::without_preallocation()).await?;
    while replay.next().await?.is_some() {}
    report_replay(layout, replay.report());
    Ok(())
}

fn report_replay(layout: &DataLayout, report: &ReplayReport) {
    layout.corruptions.report_records(&layout.location, &report.corruptions);
    layout.corruptions.count.update(|count| count + report.corruptions_unlisted);
}

/// Verifies one WAL and prints how many of its entries are not yet in TSM files. `flushed_sequences` maps
/// each shard id to pairs of a WAL id and the last sequence number of that WAL that the shard has flushed.
async fn check_wal(
    layout: &DataLayout,
    wal: u64,
    flushed_sequences: &HashMap<u64, Vec<(u64, u64)>>,
) -> tidemark_engine::Result<()> {
    let mut replay = WalReplay::open(layout.disk.clone(), wal, WalOptions::default()).await?;
    let mut unflushed = 0;
    while let Some(group) = layout.corruptions.check(replay.next().await).flatten() {
        for entry in &group.entries {
            let flushed = flushed_sequences.get(&entry.shard().0);
            let flushed = flushed.and_then(|flushed| flushed.iter().find(|(id, _)| *id == wal));
            unflushed += u64::from(flushed.is_none_or(|(_, sequence)| group.sequence > *sequence));
        }
    }
    let report = replay.report();
    outln!("WAL {wal}: {} records, {unflushed} entries not yet in TSM files", report.records);
    if let Some((file, offset)) = &report.torn_tail {
        outln!(
            "note: {file} is truncated at byte {offset}, probably by a crash; the lost write was not \
             acknowledged"
        );
    }
    report_replay(layout, report);
    Ok(())
}
