//! Tests the WAL against crashes, lagging shards, full disks and I/O errors.

use std::cell::RefCell;

use futures_lite::future::{block_on, or, zip};

use super::*;
use crate::data::ShardGroupId;
use crate::disk::sim::{SimDisk, SimOptions, StopMode};
use crate::disk::{BLOCK_BYTES, direct};
use crate::error::Error;

const GROUP: ShardGroupId = ShardGroupId(7);

fn options() -> WalOptions {
    let segment_bytes = 8 * BLOCK_BYTES as u64;
    let journal = JournalOptions { segment_bytes, free_bytes_min: 0, ..JournalOptions::preallocated() };
    WalOptions { journal, live_bytes_max: 16 * segment_bytes }
}

async fn open(disk: &SimDisk) -> Result<(Wal<SimDisk>, Vec<(u64, ShardId, Vec<u8>)>)> {
    let mut replay = WalReplay::open(disk.clone(), 1, options()).await?;
    let mut replayed = Vec::new();
    while let Some(group) = replay.next().await? {
        for entry in &group.entries {
            let body = match entry {
                Entry::Write { batch, .. } => batch.to_vec(),
                Entry::Delete { body, .. } => body.to_vec(),
                Entry::ShardDropped { .. } => Vec::new(),
            };
            replayed.push((group.sequence, entry.shard(), body));
        }
    }
    assert_eq!(replay.report().corruptions, []);
    let (wal, _) = replay.finish(0).await?;
    Ok((wal, replayed))
}

fn write(shard: u64, batch: &[u8]) -> Entry<'_> {
    Entry::Write { shard: ShardId(shard), group: GROUP, batch }
}

#[test]
fn group_is_replayed_in_order_with_its_sequence() {
    let disk = SimDisk::new(1);
    block_on(async {
        let (wal, replayed) = open(&disk).await.unwrap();
        assert!(replayed.is_empty());
        let long = vec![9; 20_000];
        let delete = Entry::Delete { shard: ShardId(3), group: GROUP, body: b"gone" };
        let dropped = Entry::ShardDropped { shard: ShardId(4), group: GROUP };
        assert_eq!(wal.append(&[write(1, b"one"), write(2, &long), delete]).await.unwrap(), 1);
        assert_eq!(wal.append(&[dropped]).await.unwrap(), 2);
        let (wal, replayed) = open(&disk.crash()).await.unwrap();
        let expected = [(1, 1, b"one".to_vec()), (1, 2, long), (1, 3, b"gone".to_vec()), (2, 4, vec![])];
        assert_eq!(replayed, expected.map(|(sequence, shard, body)| (sequence, ShardId(shard), body)));
        assert_eq!(wal.low_watermark(ShardId(4)), Some(2));
        assert_eq!(wal.last_sequence(), 2);
    });
}

#[test]
fn full_wal_accepts_writes_after_oldest_shard_snapshots() {
    let disk = SimDisk::new(2);
    block_on(async {
        let (wal, _) = open(&disk).await.unwrap();
        let work = async {
            wal.append(&[write(1, b"early")]).await.unwrap();
            for round in 0..10 {
                while !wal.is_full() {
                    wal.mark_snapshotted(ShardId(2), wal.append(&[write(2, b"busy")]).await.unwrap());
                }
                let (oldest_shard, sequence) = wal.oldest_unsnapshotted().unwrap();
                assert_eq!(oldest_shard, ShardId(1));
                let delete = Entry::Delete { shard: ShardId(2), group: GROUP, body: b"" };
                let last = wal.append(&[delete]).await.expect("a full WAL rejected a delete");
                wal.mark_snapshotted(ShardId(2), last);
                assert!(wal.is_full());
                wal.mark_snapshotted(oldest_shard, sequence);
                wal.run_maintenance().await.unwrap();
                assert!(!wal.is_full(), "round {round}");
                wal.append(&[write(1, b"next")]).await.unwrap();
            }
            let stats = wal.stats();
            assert!(
                stats.live_bytes_now <= options().live_bytes_max + 4096 && stats.spares_now <= 2,
                "{stats:?}"
            );
            wal.close().await.unwrap();
        };
        zip(work, wal.maintenance_loop(|_| {})).await;
    });
}

#[test]
fn close_empties_snapshotted_wal_and_preserves_sequence() {
    let disk = SimDisk::new(3);
    block_on(async {
        let (wal, _) = open(&disk).await.unwrap();
        for _ in 0..20 {
            let sequence = wal.append(&[write(1, b"x"), write(2, b"y")]).await.unwrap();
            wal.mark_snapshotted(ShardId(1), sequence);
            wal.mark_snapshotted(ShardId(2), sequence);
        }
        wal.close().await.unwrap();
        assert_eq!(wal.append(&[write(1, b"x")]).await, Err(Error::Closed));
        let after = disk.crash();
        let (wal, replayed) = open(&after).await.unwrap();
        assert!(replayed.is_empty());
        assert_eq!(wal.append(&[write(1, b"x")]).await.unwrap(), 21);
        wal.close().await.unwrap();
        let (_, replayed) = open(&after.crash()).await.unwrap();
        assert_eq!(replayed.len(), 1, "close must not release needed entries");
    });
}

#[test]
fn emptied_orphan_wal_preserves_its_sequence() {
    let disk = SimDisk::new(4);
    block_on(async {
        let (wal, _) = open(&disk).await.unwrap();
        for _ in 0..30 {
            wal.append(&[write(1, b"x")]).await.unwrap();
        }
        drop(wal);
        for _ in 0..3 {
            WalReplay::open(disk.clone(), 1, options()).await.unwrap().retire(0).await.unwrap();
            assert_eq!(disk.used_bytes(), 0);
            assert_eq!(disk.files().len(), 1);
        }
        let (wal, replayed) = open(&disk.crash()).await.unwrap();
        assert!(replayed.is_empty());
        assert_eq!(wal.append(&[write(1, b"x")]).await.unwrap(), 31);
    });
}

#[test]
fn sequence_in_a_manifest_is_never_reused() {
    let disk = SimDisk::new(5);
    block_on(async {
        let (wal, _) = open(&disk).await.unwrap();
        for _ in 0..3 {
            wal.append(&[write(1, b"x")]).await.unwrap();
        }
        let (path, _) = disk.files()[0].clone();
        // Corrupt the last record. Without the manifest's sequence, this would look like a torn tail.
        disk.flip_bits(&path, 2 * BLOCK_BYTES + 50, 1);
        let replay = WalReplay::open(disk.clone(), 1, options()).await.unwrap();
        let (wal, report) = replay.finish(3).await.unwrap();
        assert_eq!(report.corruptions.len(), 1);
        assert_eq!(report.corruptions[0].sequences, 3..4);
        assert_eq!(wal.append(&[write(1, b"y")]).await.unwrap(), 4);
        // Sequences are not reused even if the whole directory is missing.
        let empty = WalReplay::open(SimDisk::new(6), 1, options()).await.unwrap();
        let (wal, report) = empty.finish(9).await.unwrap();
        assert_eq!(report.corruptions, []);
        assert_eq!(wal.append(&[write(1, b"y")]).await.unwrap(), 10);
    });
}

#[test]
fn idle_wal_uses_no_space_until_the_next_append() {
    let mut disk = SimDisk::new(11);
    block_on(async {
        let mut last = 0;
        for session in 0..3 {
            let (wal, replayed) = open(&disk).await.unwrap();
            assert!(replayed.is_empty() && !wal.can_reclaim_space(), "there is no space to reclaim");
            for round in 0..2 {
                for _ in 0..30 {
                    last = wal.append(&[write(1, b"x")]).await.unwrap();
                    wal.mark_snapshotted(ShardId(1), last - 1);
                    wal.run_maintenance().await.unwrap();
                    assert!(!wal.can_reclaim_space(), "an entry is needed");
                }
                assert!(wal.stats().spares_now > 0);
                wal.mark_snapshotted(ShardId(1), last);
                assert!(wal.can_reclaim_space());
                wal.reclaim_space().await.unwrap();
                assert!(!wal.can_reclaim_space());
                assert_eq!(
                    (disk.used_bytes(), disk.files().len()),
                    (0, 1),
                    "session {session}, round {round}"
                );
                let stats = wal.stats();
                assert_eq!((stats.live_bytes_now, stats.segments_now, stats.spares_now), (0, 1, 0));
                assert_eq!(wal.last_sequence(), last);
            }
            disk = disk.crash();
        }
        let (wal, _) = open(&disk).await.unwrap();
        assert_eq!(wal.append(&[write(1, b"x")]).await.unwrap(), last + 1);
        wal.run_maintenance().await.unwrap();
        assert_eq!(disk.files().len(), 1, "the empty segment was removed");
        let disk = disk.crash();
        let (wal, replayed) = open(&disk).await.unwrap();
        assert_eq!(replayed, [(last + 1, ShardId(1), b"x".to_vec())]);
        // Segments from an earlier session are also released.
        wal.mark_snapshotted(ShardId(1), last + 1);
        assert!(wal.can_reclaim_space());
        wal.reclaim_space().await.unwrap();
        assert_eq!((disk.used_bytes(), wal.can_reclaim_space()), (0, false));
    });
}

/// The state that a store would have recorded across its sessions.
#[derive(Default)]
struct ExpectedState {
    /// The sequence and shard of each acknowledged entry, in order.
    acknowledged: Vec<(u64, u64)>,
    /// The snapshotted sequence of each shard, as its manifest would record it.
    snapshotted: [u64; 3],
}

/// Simulates one store session: group commits to three shards, occasional snapshots and concurrent
/// maintenance.
async fn run_session(disk: &SimDisk, expected: &RefCell<ExpectedState>) -> Result<()> {
    let (wal, _) = open(disk).await?;
    let work = async {
        for step in 0..18u64 {
            let batch = vec![step as u8; 1 + (step as usize * 937) % 9000];
            let entries: Vec<Entry> =
                (0..3).filter(|shard| (step + shard) % 3 != 0).map(|shard| write(shard, &batch)).collect();
            let sequence = wal.append(&entries).await?;
            for entry in &entries {
                expected.borrow_mut().acknowledged.push((sequence, entry.shard().0));
            }
            if step % 4 == 3 {
                let shard = step % 3;
                expected.borrow_mut().snapshotted[shard as usize] = sequence;
                wal.mark_snapshotted(ShardId(shard), sequence);
            }
            if step == 8 {
                // Go idle: snapshot everything and reclaim the WAL's space.
                expected.borrow_mut().snapshotted = [sequence; 3];
                (0..3).for_each(|shard| wal.mark_snapshotted(ShardId(shard), sequence));
                wal.reclaim_space().await?;
            }
            if step == 13 {
                // Some entries are still needed and must be retained.
                wal.reclaim_space().await?;
            }
        }
        wal.close().await
    };
    let ended = or(async { Some(work.await) }, async {
        wal.maintenance_loop(|_| {}).await;
        std::future::pending().await
    });
    ended.await.unwrap_or(Ok(()))
}

#[test]
fn crash_at_any_disk_write_keeps_group_commits_atomic() {
    let changes = {
        let disk = SimDisk::new(7);
        let expected = RefCell::default();
        block_on(async {
            run_session(&disk, &expected).await.unwrap();
            run_session(&disk, &expected).await.unwrap();
        });
        disk.changes()
    };
    for change in 0..changes {
        let stop_mode = if change % 2 == 0 { StopMode::Fails } else { StopMode::Hangs };
        let disk =
            SimDisk::with_options(SimOptions { seed: change, delay_polls_max: 3, capacity_bytes: None });
        disk.stop_at_change(change, stop_mode);
        let expected = RefCell::new(ExpectedState::default());
        let sessions = async {
            if run_session(&disk, &expected).await.is_ok() {
                let _ = run_session(&disk, &expected).await;
            }
        };
        block_on(or(sessions, disk.stopped()));
        let ExpectedState { acknowledged, snapshotted } = expected.into_inner();
        for seed in 0..3 {
            let (wal, replayed) = block_on(open(&disk.crash_with_seed(seed))).unwrap();
            let replayed: Vec<(u64, u64)> =
                replayed.iter().map(|(sequence, shard, _)| (*sequence, shard.0)).collect();
            let needed =
                acknowledged.iter().filter(|(sequence, shard)| *sequence > snapshotted[*shard as usize]);
            for entry in needed {
                assert!(
                    replayed.contains(entry),
                    "stopped at change {change}, image {seed}: {entry:?} is lost"
                );
            }
            assert!(replayed.is_sorted(), "stopped at change {change}, image {seed}: {replayed:?}");
            let last = acknowledged.last().map_or(0, |(sequence, _)| *sequence);
            let phantom_entries =
                replayed.iter().filter(|entry| entry.0 <= last && !acknowledged.contains(entry)).count();
            assert_eq!(phantom_entries, 0, "stopped at change {change}, image {seed}: {replayed:?}");
            // Each group contains two of the three shards.
            assert!(replayed.chunk_by(|a, b| a.0 == b.0).all(|group| group.len() == 2));
            assert!(wal.last_sequence() >= last);
        }
    }
}

#[test]
fn failed_write_makes_the_wal_read_only() {
    let disk = SimDisk::new(8);
    block_on(async {
        let (wal, _) = open(&disk).await.unwrap();
        wal.append(&[write(1, b"x")]).await.unwrap();
        disk.fail_write(0);
        let failed = wal.append(&[write(1, b"y")]).await;
        assert!(matches!(&failed, Err(Error::ReadOnly { reason }) if reason.contains("wal/1")), "{failed:?}");
        assert_eq!(wal.append(&[write(1, b"z")]).await, failed);
        assert_eq!(wal.write_error(), failed.err());
        assert_eq!(open(&disk.crash()).await.unwrap().1[0].2, b"x");
    });
}

#[test]
fn wal_recovers_from_disk_full_when_space_is_freed() {
    let segment_bytes = options().journal.segment_bytes;
    let disk = SimDisk::with_options(SimOptions {
        seed: 9,
        delay_polls_max: 0,
        capacity_bytes: Some(3 * segment_bytes),
    });
    block_on(async {
        let (wal, _) = open(&disk).await.unwrap();
        let mut acknowledged = 0;
        let full = loop {
            let space_check = wal.check_free_space().await;
            let appended = wal.append(&[write(1, b"x")]).await;
            assert_eq!(space_check, appended.clone().map(drop), "after {acknowledged}");
            match appended {
                Ok(_) => acknowledged += 1,
                Err(error) => break error,
            }
        };
        assert_eq!((acknowledged, full), (24, Error::DiskFull { free_bytes: 0 }));
        assert!(wal.check_free_space().await.is_err());
        assert_eq!(wal.write_error(), None);
        // A snapshot frees space by releasing segments.
        wal.mark_snapshotted(ShardId(1), 20);
        wal.run_maintenance().await.unwrap();
        assert_eq!(wal.check_free_space().await, Ok(()));
        wal.append(&[write(1, b"x")]).await.unwrap();
        let (_, replayed) = open(&disk.crash()).await.unwrap();
        assert_eq!(replayed.last().map(|(sequence, _, _)| *sequence), Some(25));
    });
}

#[test]
fn unknown_entry_kind_fails_replay() {
    let disk = SimDisk::new(10);
    block_on(async {
        let (journal, _) =
            Journal::open(disk.clone(), &dir(1), options().journal, |_, _| Ok(())).await.unwrap();
        journal.append(&[200; entry::ENTRY_HEADER_BYTES]).await.unwrap();
        let error = open(&disk).await.err();
        assert!(matches!(error, Some(Error::Corrupted { .. })), "{error:?}");
    });
}

#[test]
fn groups_are_replayed_and_released_on_a_real_disk() {
    direct::tests::on_disks(async |disk| {
        for is_zeroed in [true, false] {
            for session in 0..2u64 {
                let mut replay = WalReplay::open(disk.clone(), 5, options()).await.unwrap();
                let mut needed = 0;
                while let Some(group) = replay.next().await.unwrap() {
                    needed += group.entries.len();
                }
                // Ten entries are needed, but more remain because only whole segments are released.
                assert!(
                    if session == 0 { needed == 0 } else { (10..80).contains(&needed) },
                    "{needed} entries"
                );
                let (wal, report) = replay.finish(0).await.unwrap();
                assert_eq!(report.corruptions, []);
                wal.journal.set_preallocating(is_zeroed);
                let batch = vec![session as u8; 7000];
                for _ in 0..40 {
                    let sequence = wal.append(&[write(1, &batch), write(2, &batch)]).await.unwrap();
                    wal.mark_snapshotted(ShardId(1), sequence.saturating_sub(5));
                    wal.mark_snapshotted(ShardId(2), sequence.saturating_sub(5));
                    wal.run_maintenance().await.unwrap();
                }
                if session == 1 {
                    wal.mark_snapshotted(ShardId(1), u64::MAX);
                    wal.mark_snapshotted(ShardId(2), u64::MAX);
                }
                wal.close().await.unwrap();
            }
        }
    });
}
