//! Restores the files of one store into another that has changed or become corrupt since.

use futures_lite::future::{block_on, or};
use proptest::prelude::*;
use tidemark_engine::codec::Format;
use tidemark_engine::compact::manifest::Manifest;
use tidemark_engine::data::{ShardRef, Version};
use tidemark_engine::disk::sim::StopMode;
use tidemark_engine::store::RestoreRequest;
use tidemark_engine::{Error, Result};

use crate::overwrites::{Event, event, version};
use crate::repair::{NOW, Replica, advance, model_of, write};
use crate::support::{Model, run, shards, with_commit_loop};

/// Long enough for a full compaction.
pub const COLD_SECONDS: u64 = 20_000;

/// Returns a store with the result of `events` in files without versions or tombstones, like a backup.
pub fn backup_of(events: &[Event]) -> Replica {
    let backup = [Replica::new(9)];
    events.iter().enumerate().for_each(|(number, event)| backup[0].deliver(number, event));
    advance(&backup, 0, version(events.len() + 1).timestamp);
    (1..=3).for_each(|round| backup[0].compact(round * COLD_SECONDS));
    let [backup] = backup;
    backup
}

/// Uploads the backup's files of a shard. Returns their IDs.
pub fn upload(target: &Replica, backup: &Replica, shard: ShardRef) -> Vec<u64> {
    let transfer =
        run(&backup.store, backup.store.export_transfer(shard, None, 1, NOW)).expect("export failed");
    assert!(transfer.manifest.files.iter().all(|file| file.versions.is_none()));
    target.receive(backup, shard, &transfer);
    transfer.manifest.files.iter().map(|file| file.id).collect()
}

fn restore(target: &Replica, backup: &Replica, shard: ShardRef, request: RestoreRequest) -> Result<bool> {
    let request = RestoreRequest { uploads: upload(target, backup, shard), ..request };
    let new_version = Version::new(target.store.stored_until().max(target.state(shard).watermark), 1);
    run(&target.store, target.store.restore(shard, &request, new_version, 64)).map(|it| it.is_repaired)
}

fn overlay(mut below: Model, above: Model) -> Model {
    for (key, series) in above {
        for (time, fields) in series {
            below.entry(key.clone()).or_default().entry(time).or_default().extend(fields);
        }
    }
    below
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn restore_adds_the_backup_below_or_above_the_existing_values(
        events in prop::collection::vec(event(), 1..12),
        backed_up in any::<prop::sample::Index>(),
        compacted in any::<prop::sample::Index>(),
        replace in any::<bool>(),
    ) {
        let backed_up = &events[..=backed_up.index(events.len())];
        let (backup, mut target) = (backup_of(backed_up), [Replica::new(1)]);
        for (number, event) in events.iter().enumerate() {
            target[0].deliver(number, event);
            if number == compacted.index(events.len()) {
                advance(&target, 0, version(number).timestamp);
                (1..=2).for_each(|round| target[0].compact(round * COLD_SECONDS));
            }
        }
        let ([target], [existing, restored]) = (&mut target, [&events[..], backed_up].map(model_of));
        for shard in shards() {
            let request = RestoreRequest { replace, ..RestoreRequest::default() };
            prop_assert_eq!(restore(target, &backup, shard, request), Ok(false));
        }
        let expected = if replace { overlay(existing, restored) } else { overlay(restored, existing) };
        prop_assert_eq!(&target.contents(), &expected);
        // The replay of an earlier delete must not remove the restored rows.
        target.crash();
        prop_assert_eq!(&target.contents(), &expected);
        let later = write(1, 77);
        target.deliver(events.len() + 2, &later);
        (3..=4).for_each(|round| target.compact(round * COLD_SECONDS));
        prop_assert_eq!(target.contents(), overlay(expected, model_of(&[later])));
    }
}

#[test]
fn identical_file_is_restored_if_a_delete_has_masked_it() {
    let events = [write(1, 1), write(2, 1)];
    let (backup, target) = (backup_of(&events), backup_of(&events));
    target.deliver(10, &Event::Delete { tag: None, start: 0, end: 2 });
    assert_eq!(restore(&target, &backup, shards()[0], RestoreRequest::default()), Ok(false));
    assert_eq!(target.contents(), model_of(&events));
}

/// Returns a store with one file for each of `events`, of which the second is corrupt.
fn corrupt_store(events: &[Event]) -> Replica {
    let target = Replica::new(1);
    for (number, event) in events.iter().enumerate() {
        target.deliver(2 * number, event);
        run(&target.store, target.store.export_files(shards()[0], Format::Extended, NOW))
            .expect("flush failed");
    }
    let disk = target.disk.crash();
    let (path, bytes) =
        disk.files().into_iter().find(|(path, _)| path.ends_with("2.tsm")).expect("no such file");
    disk.flip_bits(&path, bytes.len() - 8, 1);
    Replica::open_without_reading(disk)
}

/// Returns a request that allows a repair, from a backup that lists the files `backed_up` of `target`.
fn repair_request(target: &Replica, backed_up: &[u64]) -> RestoreRequest {
    let manifest = run(&target.store, target.store.export_files(shards()[0], Format::Extended, NOW))
        .expect("flush failed");
    let files = Manifest::from_bytes(&manifest).expect("malformed manifest").files;
    let backed_up = files.iter().filter(|file| backed_up.contains(&file.id)).map(Into::into).collect();
    RestoreRequest { repair: true, backed_up, ..RestoreRequest::default() }
}

#[test]
fn repair_overwrites_a_readable_value_only_if_its_file_was_backed_up() {
    for (backed_up, value) in [(&[][..], 1), (&[2], 1), (&[1], 9)] {
        let (backup, target) = (backup_of(&[write(1, 9)]), corrupt_store(&[write(1, 1), write(1, 2)]));
        assert_eq!(restore(&target, &backup, shards()[0], repair_request(&target, backed_up)), Ok(true));
        assert_eq!(target.contents(), model_of(&[write(1, value)]));
    }
}

#[test]
fn corrupt_shard_is_repaired_only_on_request_and_serves_no_overwritten_value() {
    let events = [write(1, 1), write(1, 2), write(2, 3)];
    let (backup, mut target, shard) = (backup_of(&events[..2]), corrupt_store(&events), shards()[0]);
    let refused = restore(&target, &backup, shard, RestoreRequest::default());
    assert!(matches!(refused, Err(Error::Corrupted { .. })), "{refused:?}");
    assert_eq!(restore(&target, &backup, shard, repair_request(&target, &[1, 2])), Ok(true));
    target.crash();
    assert_eq!(target.contents(), model_of(&events));
    let files = target.disk.files();
    assert!(files.iter().any(|(path, _)| path.starts_with("quarantine/") && path.ends_with(".corrupt")));
}

#[test]
fn repair_can_be_repeated_after_a_power_loss_at_any_point() {
    let events = [write(1, 1), write(1, 2), write(2, 3)];
    let (backup, shard) = (backup_of(&events[..2]), shards()[0]);
    let repair = repair_request(&corrupt_store(&events), &[1, 2]);
    for change in 0.. {
        let target = corrupt_store(&events);
        let request = RestoreRequest { uploads: upload(&target, &backup, shard), ..repair.clone() };
        target.disk.stop_at_change(target.disk.changes() + change, StopMode::Hangs);
        let restoring =
            with_commit_loop(&target.store, target.store.restore(shard, &request, version(9), 64));
        let is_done = block_on(or(async { restoring.await.is_ok() }, async {
            target.disk.stopped().await;
            false
        }));
        let target = Replica::open_without_reading(target.disk.crash());
        let is_repaired =
            restore(&target, &backup, shard, repair.clone()).expect("the second restore failed");
        assert_eq!(target.contents(), model_of(&events), "power loss at change {change}");
        if is_done {
            assert!(change > 10 && !is_repaired);
            break;
        }
    }
}
