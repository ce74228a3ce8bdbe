//! Merges and salvages replicas that have restored rows.

use tidemark_engine::codec::Format;
use tidemark_engine::data::{ShardRef, Version};
use tidemark_engine::store::upload_id;

use crate::overwrites::{Event, version};
use crate::repair::{NOW, Replica, advance, model_of, write};
use crate::restore::backup_of;
use crate::support::{run, shards};

fn shard() -> ShardRef {
    shards()[0]
}

fn delete(time: i64) -> Event {
    Event::Delete { tag: None, start: time, end: time + 1 }
}

fn import(replica: &Replica, event: &Event) {
    import_as(1, replica, event);
}

fn import_as(id: u64, replica: &Replica, event: &Event) {
    let backup = &backup_of(std::slice::from_ref(event));
    let files =
        run(&backup.store, backup.store.export_transfer(shard(), None, 1, NOW)).expect("export failed");
    replica.receive(backup, shard(), &files);
    let imported = replica.store.import_as_oldest(shard(), files.manifest.files[0].id, id, None);
    run(&replica.store, imported).expect("import failed");
}

fn flush(replica: &Replica) {
    run(&replica.store, replica.store.export_files(shard(), Format::Extended, NOW)).expect("flush failed");
}

/// Restarts a replica with one file unreadable.
fn corrupt(replica: &Replica, name: &str) -> Replica {
    let disk = replica.disk.crash();
    let (path, bytes) =
        disk.files().into_iter().find(|(path, _)| path.ends_with(name)).expect("no such file");
    disk.flip_bits(&path, bytes.len() - 8, 1);
    Replica::open_without_reading(disk)
}

#[derive(Clone, Copy)]
enum Repair {
    Merge,
    Salvage { last_delete: Version },
}

/// Repairs `local` with the files of `others`, and restarts it.
fn repair(local: &mut Replica, others: &[&Replica], kind: Repair) {
    let (store, mut manifests) = (&local.store, Vec::new());
    let before = run(store, store.begin_repair(shard())).expect("failed to begin the repair");
    for (index, other) in others.iter().enumerate() {
        let files =
            run(&other.store, other.store.export_transfer(shard(), None, 4, NOW)).expect("export failed");
        local.receive_as(other, shard(), &files, |id| upload_id(index, id));
        manifests.push(files.manifest);
    }
    let union = match kind {
        Repair::Merge => {
            run(store, store.unite(shard(), &manifests[0], 64)).expect("merge failed").expect("rows are lost")
        }
        Repair::Salvage { last_delete } => {
            run(store, store.salvage(shard(), &manifests, last_delete, 64)).expect("salvage failed")
        }
    };
    let replayed = [store.replay_position(shard())];
    run(store, store.install_transfer(shard(), &union, &before, &replayed, NOW)).expect("install failed");
    local.crash();
}

#[test]
fn union_applies_a_delete_only_to_the_replica_that_lacks_it() {
    for (kind, deleting) in
        [(Repair::Merge, 0), (Repair::Merge, 1), (Repair::Salvage { last_delete: version(4) }, 0)]
    {
        let replicas = [1, 2].map(Replica::new);
        for replica in &replicas {
            replica.deliver(0, &write(2, 1));
            replica.deliver(2, &delete(1));
            import(replica, &write(1, 1));
        }
        replicas[deleting].deliver(4, &delete(2));
        let [mut local, other] = replicas;
        repair(&mut local, &[&other], kind);
        // Late batches are still checked against both deletes.
        local.deliver(1, &write(1, 2));
        local.deliver(3, &write(2, 2));
        assert_eq!(local.contents(), model_of(&[write(1, 1)]));
    }
}

#[test]
fn salvage_keeps_the_rows_of_a_donor_that_missed_an_import_and_a_delete() {
    let [local, donor] = [1, 2].map(Replica::new);
    for replica in [&local, &donor] {
        replica.deliver(0, &write(1, 1));
        replica.deliver(1, &write(2, 1));
    }
    import(&local, &write(3, 1));
    let mut replicas = [corrupt(&local, "1.tsm"), donor];
    (0..2).for_each(|at| advance(&replicas, at, version(2).timestamp));
    let [local, donor] = &mut replicas;
    local.deliver(4, &delete(2));
    repair(local, &[donor], Repair::Salvage { last_delete: version(4) });
    assert_eq!(local.contents(), model_of(&[write(1, 1), write(3, 1)]));
}

#[test]
fn salvage_takes_an_overwrite_from_a_donor_that_missed_an_import() {
    // The watermark of the donor may be the higher one.
    for advanced in [0..2, 1..2] {
        let [local, donor] = [1, 2].map(Replica::new);
        for (number, event) in [write(1, 2), write(1, 1)].iter().enumerate() {
            [&local, &donor].iter().for_each(|replica| replica.deliver(number, event));
            flush(&local);
        }
        import(&local, &write(3, 1));
        let mut replicas = [corrupt(&local, "2.tsm"), donor];
        advanced.for_each(|at| advance(&replicas, at, version(2).timestamp));
        let [local, donor] = &mut replicas;
        repair(local, &[donor], Repair::Salvage { last_delete: Version::default() });
        assert_eq!(local.contents(), model_of(&[write(1, 1), write(3, 1)]));
    }
}

#[test]
fn salvage_applies_a_delete_that_one_donor_has_settled_and_another_has_lost() {
    let (replicas, rolled_back) = ([1, 2].map(Replica::new), Replica::new(3));
    rolled_back.deliver(0, &write(1, 1));
    for replica in &replicas {
        replica.deliver(0, &write(1, 1));
        replica.deliver(2, &delete(1));
        replica.deliver(4, &write(2, 1));
    }
    advance(&replicas, 1, version(5).timestamp);
    let [mut local, settled] = replicas;
    repair(&mut local, &[&settled, &rolled_back], Repair::Salvage { last_delete: version(2) });
    assert_eq!(local.contents(), model_of(&[write(2, 1)]));
}

#[test]
fn unfinished_import_is_lost_only_to_a_complete_one() {
    let [mut local, other] = [1, 2].map(Replica::new);
    import_as(1, &local, &write(1, 1));
    import_as(2, &other, &write(2, 1));
    assert!(local.repair(&other, true).is_err());
    repair(&mut local, &[&other], Repair::Merge);
    assert_eq!(local.contents(), model_of(&[write(1, 1), write(2, 1)]));
    assert_eq!(local.state(shard()).imports.len(), 2);

    import_as(3, &other, &write(3, 1));
    assert_eq!(run(&local.store, local.store.complete_import(shard(), 3)), Ok(false));
    assert_eq!(run(&other.store, other.store.complete_import(shard(), 3)), Ok(true));
    assert!(other.repair(&local, true).is_err());
    assert_eq!(local.repair(&other, true), Ok(true));
    assert_eq!(local.contents(), model_of(&[write(2, 1), write(3, 1)]));
}

#[test]
fn merge_does_not_apply_a_local_delete_to_rows_that_were_restored_after_it() {
    let [mut local, other] = [1, 2].map(Replica::new);
    [&local, &other].iter().for_each(|replica| replica.deliver(0, &write(1, 9)));
    local.deliver(2, &delete(1));
    import(&local, &write(1, 1));
    repair(&mut local, &[&other], Repair::Merge);
    local.deliver(1, &write(1, 2));
    assert_eq!(local.contents(), model_of(&[write(1, 1)]));
}
