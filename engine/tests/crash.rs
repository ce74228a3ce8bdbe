//! Simulates power loss at every disk operation of a small workload, then reopens the store.
//!
//! Acknowledged writes must survive. Unacknowledged writes must be fully present or fully absent, and no
//! other data may appear. A second power loss during replay must not change the result.

use std::cell::RefCell;

use futures_lite::future::{block_on, or};
use tidemark_engine::disk::sim::{SimDisk, Stopped};

use crate::support::workload::{Known, possible, workload};
use crate::support::{Model, Point, SECOND, open, options, read_all, run, settle, shards, tidy, write_to};

/// Approximate number of disk changes from startup until all data is in TSM files.
const STARTS_CHANGES: u64 = 25;

/// Opens a store, runs the workload, and closes the store.
async fn life(disk: &SimDisk, known: &RefCell<Known>) -> tidemark_engine::Result<()> {
    let store = open(disk, options(0, &[0])).await?;
    crate::support::beside(&store, async {
        workload(&store, known).await?;
        store.close(true).await
    })
    .await
}

/// Runs the workload until the disk stops at `change`. Returns the disk and the history that the client
/// observed.
fn life_until(change: u64) -> (SimDisk, Known) {
    let disk = SimDisk::new(change + 7);
    disk.stop_at_change(change, Stopped::Hangs);
    let known = RefCell::default();
    block_on(or(
        async {
            let _ = life(&disk, &known).await;
        },
        disk.stopped(),
    ));
    (disk, known.into_inner())
}

#[test]
fn a_power_cut_at_any_change_loses_nothing_acknowledged_and_invents_nothing() {
    let disk = SimDisk::new(1);
    let known = RefCell::default();
    block_on(life(&disk, &known)).expect("workload completes");
    let changes = disk.changes();
    assert!(changes > 60, "the workload made only {changes} disk changes");
    for change in 0..changes {
        let (disk, known) = life_until(change);
        let possible = possible(&known);
        let mut disk = disk.crash();
        // Lose power again during replay.
        let replaying = disk.clone();
        replaying.stop_at_change(change % 5, Stopped::Hangs);
        block_on(or(
            async {
                let _ = open(&replaying, options(0, &[0])).await;
            },
            replaying.stopped(),
        ));
        disk = disk.crash();
        let store = block_on(open(&disk, options(0, &[0]))).expect("store opens after power loss");
        let held = run(&store, async {
            let held = tidy(read_all(&store).await.expect("reads"));
            settle(&store, 100 * SECOND).await.expect("settles");
            assert_eq!(
                tidy(read_all(&store).await.expect("reads")),
                held,
                "background work changed the data"
            );
            held
        });
        assert!(
            possible.contains(&held),
            "power loss at change {change}: {held:?} is not one of {possible:?}"
        );
    }
}

/// After a kill, the next process can read data that was never synced. It must not rely on that data, which a
/// power loss can still erase.
#[test]
fn a_power_cut_soon_after_a_kill_loses_nothing_acknowledged_and_nothing_is_taken_for_damage() {
    let disk = SimDisk::new(1);
    block_on(life(&disk, &RefCell::default())).expect("workload completes");
    // Kill three times at each change, spreading the power losses over the recovery.
    for (round, change) in (0..3 * disk.changes()).map(|run| (run % 3, run / 3)) {
        let cut = (change * 3 + round * 8) % STARTS_CHANGES;
        let (disk, known) = life_until(change);
        let disk = disk.kill();
        disk.stop_at_change(cut, Stopped::Hangs);
        block_on(or(
            async {
                if let Ok(store) = open(&disk, options(0, &[0])).await {
                    let _ = crate::support::beside(&store, settle(&store, 100 * SECOND)).await;
                }
            },
            disk.stopped(),
        ));
        let store = block_on(open(&disk.crash(), options(0, &[0]))).expect("store opens after power loss");
        let when = format!("killed at change {change}, power loss {cut} changes later");
        assert!(store.replays().iter().all(|wal| wal.report.damages.is_empty()), "{when}: WAL is corrupt");
        assert!(store.take_damages().is_empty(), "{when}: field types are corrupt");
        let held = run(&store, async { tidy(read_all(&store).await.expect("reads")) });
        let possible = possible(&known);
        assert!(possible.contains(&held), "{when}: {held:?} is not one of {possible:?}");
    }
}

/// Data written by two cores is readable after restarting with one core, and vice versa.
#[test]
fn another_number_of_cores_finds_everything() {
    use std::rc::Rc;
    use tidemark_engine::model::ShardRef;
    use tidemark_engine::store::{Placement, Store, StoreOptions};

    let disk = SimDisk::new(5);
    let core_of = |shard: ShardRef, cores: u64| shard.shard.0 % cores;
    let options_of = move |core: u64, cores: u64, wals: &[u64]| StoreOptions {
        shards: shards().into_iter().filter(|shard| core_of(*shard, cores) == core).collect(),
        placement: Rc::new(move |shard| {
            if core_of(shard, cores) == core { Placement::Here } else { Placement::Elsewhere }
        }),
        is_registrar: Rc::new(move |group| group.0 % cores == core),
        ..options(core, wals)
    };
    block_on(async {
        let mut model = Model::new();
        for (version, cores) in (1..).zip([2u64, 1, 2, 2, 1]) {
            let round = version as usize - 1;
            let mut stores: Vec<Store<SimDisk>> = Vec::new();
            let mut foreign = Vec::new();
            for core in 0..cores {
                // There are at most two WALs, and exactly one core replays each.
                let wals: Vec<u64> = (0..2).filter(|wal| wal % cores == core).collect();
                let (store, entries) =
                    Store::open(disk.clone(), options_of(core, cores, &wals)).await.expect("opens");
                stores.push(store);
                foreign.extend(entries);
            }
            for entry in foreign {
                let owner = core_of(entry.shard, cores) as usize;
                stores[owner].adopt(vec![entry]).await.expect("adopts");
            }
            for store in &stores {
                store.release_foreign().await.expect("releases");
            }
            let mut held = Model::new();
            for store in &stores {
                for (key, series) in read_all(store).await.expect("reads") {
                    held.entry(key).or_default().extend(series);
                }
            }
            assert_eq!(tidy(held), tidy(model.clone()), "round {round}");
            // Overwrite existing timestamps, so that replaying in the wrong order gives wrong values.
            let points: Vec<Point> = (0..40)
                .map(|n| Point {
                    measurement: 0,
                    tag: n % 4,
                    time: i64::from(n) * 40,
                    fields: vec![(0, 10 * round as u8 + n)],
                })
                .collect();
            for write in crate::support::writes_of(&points, version) {
                let shard = ShardRef { shard: write.shard, group: write.group };
                let store = &stores[core_of(shard, cores) as usize];
                let registrar = &stores[(write.group.0 % cores) as usize];
                let unknown = store.unknown_fields(write.group, &write.batch).flatten().collect();
                let known = registrar.register_fields(write.group, unknown).await.expect("registers");
                store.learn_fields(write.group, &known);
                crate::support::beside(store, store.write(vec![write], SECOND)).await.expect("written");
            }
            write_to(&mut model, &points);
        }
    });
}
