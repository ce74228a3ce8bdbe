//! Simulates power loss at every disk operation of a small workload, then reopens the store.
//!
//! Acknowledged writes must survive. Unacknowledged writes must be fully present or fully absent, and no
//! other data may appear. A second power loss during replay must not change the result.

use std::cell::RefCell;

use futures_lite::future::{block_on, or};
use tidemark_engine::disk::sim::{SimDisk, StopMode};

use crate::support::workload::{History, recycling_options, valid_states, workload};
use crate::support::{
    Model, Point, SECOND, apply_to_model, normalized, open, options, read_all, run, run_until_idle, shards,
};

/// Approximate number of operations that modify the disk between startup and the point when all data is in
/// TSM files.
const RECOVERY_CHANGES: u64 = 25;

/// Opens a store, runs the workload, and closes the store.
async fn run_workload(disk: &SimDisk, history: &RefCell<History>) -> tidemark_engine::Result<()> {
    let store = open(disk, recycling_options()).await?;
    crate::support::with_commit_loop(&store, async {
        workload(&store, history).await?;
        store.close(true).await
    })
    .await
}

/// Runs the workload until the simulated disk hangs at its `change`-th modifying operation. Returns the disk
/// and the history that the client observed.
fn run_until_change(change: u64) -> (SimDisk, History) {
    let disk = SimDisk::new(change + 7);
    disk.stop_at_change(change, StopMode::Hangs);
    let history = RefCell::default();
    block_on(or(
        async {
            let _ = run_workload(&disk, &history).await;
        },
        disk.stopped(),
    ));
    (disk, history.into_inner())
}

#[test]
fn power_loss_at_any_point_preserves_acknowledged_writes() {
    let disk = SimDisk::new(1);
    let history = RefCell::default();
    block_on(run_workload(&disk, &history)).expect("workload failed");
    let changes = disk.changes();
    assert!(changes > 60, "the workload made only {changes} disk changes");
    let mut has_recycled = false;
    for change in 0..changes {
        let (disk, history) = run_until_change(change);
        let has_records = |bytes: &[u8]| bytes.starts_with(b"TMJR");
        has_recycled |=
            disk.files().iter().any(|(path, bytes)| path.ends_with(".spare") && has_records(bytes));
        let allowed_states = valid_states(&history);
        let mut disk = disk.crash();
        // Lose power again during replay.
        let replaying = disk.clone();
        replaying.stop_at_change(change % 5, StopMode::Hangs);
        block_on(or(
            async {
                let _ = open(&replaying, recycling_options()).await;
            },
            replaying.stopped(),
        ));
        disk = disk.crash();
        let store = block_on(open(&disk, recycling_options())).expect("open failed after power loss");
        let stored = run(&store, async {
            let stored = normalized(read_all(&store).await.expect("read failed"));
            run_until_idle(&store, 100 * SECOND).await.expect("background work failed");
            assert_eq!(
                normalized(read_all(&store).await.expect("read failed")),
                stored,
                "background work changed the data"
            );
            stored
        });
        assert!(
            allowed_states.contains(&stored),
            "power loss at change {change}: {stored:?} is not one of {allowed_states:?}"
        );
    }
    assert!(has_recycled, "the workload recycled no WAL segment");
}

/// If only the process is killed, the page cache survives, so the next process can read data that was never
/// synced. It must not rely on that data, which a power loss can still erase.
#[test]
fn power_loss_after_a_kill_causes_no_loss_or_corruption() {
    let disk = SimDisk::new(1);
    block_on(run_workload(&disk, &RefCell::default())).expect("workload failed");
    // Run three rounds for each kill point, each with the power loss at a different step of the recovery.
    for (round, change) in (0..3 * disk.changes()).map(|run| (run % 3, run / 3)) {
        let power_loss_at = (change * 3 + round * 8) % RECOVERY_CHANGES;
        let (disk, history) = run_until_change(change);
        let disk = disk.kill();
        disk.stop_at_change(power_loss_at, StopMode::Hangs);
        block_on(or(
            async {
                if let Ok(store) = open(&disk, recycling_options()).await {
                    let _ =
                        crate::support::with_commit_loop(&store, run_until_idle(&store, 100 * SECOND)).await;
                }
            },
            disk.stopped(),
        ));
        let store = block_on(open(&disk.crash(), recycling_options())).expect("open failed after power loss");
        let when = format!("killed at change {change}, power loss {power_loss_at} changes later");
        assert!(
            store.replays().iter().all(|wal| wal.report.corruptions.is_empty()),
            "{when}: WAL is corrupt"
        );
        assert!(store.take_field_corruptions().is_empty(), "{when}: field types are corrupt");
        let stored = run(&store, async { normalized(read_all(&store).await.expect("read failed")) });
        let allowed_states = valid_states(&history);
        assert!(allowed_states.contains(&stored), "{when}: {stored:?} is not one of {allowed_states:?}");
    }
}

/// Data written by two cores is readable after restarting with one core, and vice versa.
#[test]
fn changing_the_core_count_preserves_data() {
    use std::rc::Rc;
    use tidemark_engine::data::ShardRef;
    use tidemark_engine::store::{Placement, Store, StoreOptions};

    let disk = SimDisk::new(5);
    let core_of = |shard: ShardRef, cores: u64| shard.shard.0 % cores;
    let options_for = move |core: u64, cores: u64, wals: &[u64]| StoreOptions {
        shards: shards().into_iter().filter(|shard| core_of(*shard, cores) == core).collect(),
        placement: Rc::new(move |shard| {
            if core_of(shard, cores) == core { Placement::Here } else { Placement::Elsewhere }
        }),
        is_type_authority: Rc::new(move |group| group.0 % cores == core),
        ..options(core, wals)
    };
    block_on(async {
        let mut model = Model::new();
        for (version, cores) in (1..).zip([2u64, 1, 2, 2, 1]) {
            let round = version as usize - 1;
            let mut stores: Vec<Store<SimDisk>> = Vec::new();
            // WAL entries that one core replayed for shards that now belong to another core.
            let mut foreign = Vec::new();
            for core in 0..cores {
                // There are at most two WALs, and exactly one core replays each.
                let wals: Vec<u64> = (0..2).filter(|wal| wal % cores == core).collect();
                let (store, mut entries) =
                    Store::open(disk.clone(), options_for(core, cores, &wals)).await.expect("open failed");
                while let Some(part) = entries.next_part(&store).await.expect("read failed") {
                    foreign.extend(part);
                }
                stores.push(store);
            }
            for entry in foreign {
                let owner = core_of(entry.shard, cores) as usize;
                stores[owner].adopt(vec![entry]).await.expect("failed to adopt entry");
            }
            for store in &stores {
                store.release_foreign().await.expect("failed to release foreign entries");
            }
            let mut stored = Model::new();
            for store in &stores {
                for (key, series) in read_all(store).await.expect("read failed") {
                    stored.entry(key).or_default().extend(series);
                }
            }
            assert_eq!(normalized(stored), normalized(model.clone()), "round {round}");
            // Overwrite existing timestamps, so that replaying in the wrong order gives wrong values.
            let points: Vec<Point> = (0..40)
                .map(|n| Point {
                    measurement: 0,
                    tag: n % 4,
                    time: i64::from(n) * 40,
                    fields: vec![(0, 10 * round as u8 + n)],
                })
                .collect();
            for write in crate::support::shard_writes(&points, version) {
                let shard = ShardRef { shard: write.shard, group: write.group };
                let store = &stores[core_of(shard, cores) as usize];
                let authority = &stores[(write.group.0 % cores) as usize];
                let unknown = store.unknown_fields(write.group, &write.batch).flatten().collect();
                let definitions =
                    authority.register_fields(write.group, unknown).await.expect("failed to register fields");
                store.cache_field_types(write.group, &definitions);
                crate::support::with_commit_loop(store, store.write(vec![write], SECOND))
                    .await
                    .expect("write failed");
            }
            apply_to_model(&mut model, &points);
        }
    });
}
