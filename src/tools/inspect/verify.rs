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
use tidemark_engine::task::yield_budget::Pace;
use tidemark_engine::tsm::{BlockCache, Scrub, TsmReader};
use tidemark_engine::wal::{WalOptions, WalReplay};

use super::super::Result;
use super::super::common::progress::size;
use super::Damages;
use super::layout::{Place, Shard, damage_text};

/// Counts of the files and bytes verified so far.
#[derive(Default)]
struct Read {
    files: u64,
    bytes: u64,
}

/// Verifies the shards and WALs. Returns whether they are free of corruption.
pub fn run(place: &Place, shards: &[Shard]) -> Result<bool> {
    let (started, mut read, mut damages) = (Instant::now(), Read::default(), Damages::default());
    place.damages.iter().for_each(|damage| damages.tell(damage));
    let mut replayed = HashMap::new();
    for of_group in shards.chunk_by(|a, b| a.group == b.group) {
        let (before, files, bytes) = (damages.0, read.files, read.bytes);
        for shard in of_group {
            if let Some(manifest) = place.manifest(shard, &mut damages) {
                for file in &manifest.files {
                    check_file(place, shard, file, &mut read, &mut damages);
                }
                note_others(place, shard, &manifest);
                replayed.insert(shard.id, manifest.replayed);
            }
        }
        let group = of_group[0].group;
        let types = block_on(read_journal(place, &format!("data/{group}/fields")));
        tell_journal(place, types, &mut damages);
        outln!(
            "{}, group {group}: {} files, {}, {}",
            of_group[0].policy(),
            read.files - files,
            size(read.bytes - bytes),
            match damages.0 - before {
                0 => "ok".to_owned(),
                damaged => format!("{damaged} corrupt"),
            }
        );
    }
    if !place.is_backup {
        for wal in place.numbers("wal")? {
            block_on(check_wal(place, wal, &replayed, &mut damages));
        }
    }
    outln!(
        "{} files, {} in {} s: {}",
        read.files,
        size(read.bytes),
        started.elapsed().as_secs(),
        match damages.0 {
            0 => "no corruption found".to_owned(),
            damaged => format!("{damaged} corrupt"),
        }
    );
    Ok(damages.is_none())
}

fn check_file(place: &Place, shard: &Shard, file: &FileEntry, read: &mut Read, damages: &mut Damages) {
    let path = format!("{}/{}", shard.folder(), file_name(file.id));
    read.files += 1;
    block_on(async {
        let reader = match TsmReader::open(&place.disk, &path, BlockCache::new(0)).await {
            Ok(reader) => reader,
            Err(error) => return damages.tell(place.place_of(&error)),
        };
        let meta = reader.meta();
        if (meta.bytes, meta.rows) != (file.bytes, file.rows) {
            let path = place.root.join(&path);
            damages.tell(format!("{}: size or row count does not match the manifest", path.display()));
        }
        let (mut scrub, pace) = (Scrub::new(reader), Pace::new());
        while let Some(checked) = scrub.step(&pace).await {
            match checked {
                Ok(bytes) => read.bytes += bytes,
                Err(error) => damages.tell(place.place_of(&error)),
            }
        }
    });
}

/// Lists files that are not in the manifest. They are harmless: a crash leaves them behind, and the next
/// startup removes them.
fn note_others(place: &Place, shard: &Shard, manifest: &Manifest) {
    let named: BTreeSet<String> = manifest.files.iter().map(|file| file_name(file.id)).collect();
    for entry in block_on(place.disk.list(&shard.folder())).unwrap_or_default() {
        if entry.name != "manifest" && !named.contains(&entry.name) {
            outln!("note: {}/{} is not in use, {}", shard.folder(), entry.name, size(entry.length));
        }
    }
}

async fn read_journal(place: &Place, folder: &str) -> tidemark_engine::Result<ReplayReport> {
    let mut replay = Replay::open(place.disk.clone(), folder, JournalOptions::growing()).await?;
    while replay.next().await?.is_some() {}
    Ok(replay.report().clone())
}

fn tell_journal(place: &Place, read: tidemark_engine::Result<ReplayReport>, damages: &mut Damages) {
    match read {
        Ok(report) => {
            for damage in &report.damages {
                damages.tell(format!("{}/{}", place.root.display(), damage_text(damage)));
            }
            damages.0 += report.damages_unlisted;
        }
        Err(error) => damages.tell(place.place_of(&error)),
    }
}

/// Verifies one WAL. `replayed` maps each shard to the (WAL id, sequence) pairs already stored in its TSM
/// files.
async fn check_wal(place: &Place, wal: u64, replayed: &HashMap<u64, Vec<(u64, u64)>>, damages: &mut Damages) {
    let mut replay = match WalReplay::open(place.disk.clone(), wal, WalOptions::default()).await {
        Ok(replay) => replay,
        Err(error) => return damages.tell(place.place_of(&error)),
    };
    let mut waiting = 0;
    loop {
        match replay.next().await {
            Ok(Some(group)) => {
                for entry in &group.entries {
                    let known = replayed.get(&entry.shard().0);
                    let known = known.and_then(|known| known.iter().find(|(id, _)| *id == wal));
                    waiting += u64::from(known.is_none_or(|(_, sequence)| group.sequence > *sequence));
                }
            }
            Ok(None) => break,
            Err(error) => {
                damages.tell(place.place_of(&error));
                break;
            }
        }
    }
    let report = replay.report().clone();
    outln!("WAL {wal}: {} records, {waiting} entries not yet in TSM files", report.records);
    if let Some((file, offset)) = &report.torn {
        outln!(
            "note: {file} is truncated at byte {offset}, probably by a crash; the lost write was not \
             acknowledged"
        );
    }
    tell_journal(place, Ok(report), damages);
}
