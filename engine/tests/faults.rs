//! Injects a failure into each disk write, sync and read of a workload in turn.
//!
//! After a failed write or sync, the store must become read-only, report why, and keep serving reads. A
//! restart must recover all acknowledged writes. A failed read must never produce wrong data.

use std::cell::RefCell;

use futures_lite::future::block_on;
use tidemark_engine::Error;
use tidemark_engine::disk::Operation;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::store::DeleteRequest;
use tidemark_model::TimeRange;

use crate::support::workload::{History, valid_states, workload};
use crate::support::{
    Model, Point, SECOND, apply_to_model, normalized, open, options, read_all, run, run_until_idle, shards,
    with_commit_loop, write,
};

/// Runs the workload on a disk that may fail, and returns the history that the client observed.
fn run_workload(disk: &SimDisk) -> RefCell<History> {
    let history = RefCell::default();
    block_on(async {
        let Ok(store) = open(disk, options(0, &[0])).await else {
            assert!(disk.has_failed(), "startup failed without a disk fault");
            return;
        };
        with_commit_loop(&store, async {
            let result = workload(&store, &history).await;
            // Yield so that the WAL maintenance task can report its error.
            futures_lite::future::yield_now().await;
            if !disk.has_failed() {
                return result.expect("workload failed without a disk fault");
            }
            let read_only =
                store.read_only_error().expect("store is still writable after a failed write or sync");
            assert!(
                matches!(&read_only, Error::ReadOnly { reason } if reason.contains("Input/output error"))
            );
            let late = Point { measurement: 3, tag: 0, time: 999, fields: vec![(0, 1)] };
            let result = write(&store, &[late], u64::MAX / 2, 90 * SECOND).await;
            assert!(matches!(result, Err(Error::ReadOnly { .. })), "{result:?} after {read_only}");
            assert_eq!(store.check_writable().await, Err(read_only));
            read_all(&store).await.expect("read failed on a read-only store");
        })
        .await;
    });
    history
}

/// Reopens the store and asserts that it holds every acknowledged operation. `when` describes the fault.
fn check_all_acknowledged(disk: &SimDisk, history: &History, when: &str) {
    let store = block_on(open(disk, options(0, &[0]))).unwrap_or_else(|error| panic!("{when}: {error}"));
    let stored = run(&store, async { normalized(read_all(&store).await.expect("read failed")) });
    let allowed_states = valid_states(history);
    assert!(allowed_states.contains(&stored), "{when}: {stored:?} is not one of {allowed_states:?}");
}

#[test]
fn failed_write_or_sync_stops_writes_and_loses_nothing() {
    let fault_free = SimDisk::new(1);
    run_workload(&fault_free);
    let (writes, syncs) = (fault_free.writes(), fault_free.syncs());
    assert!(writes > 20 && syncs > 20, "the workload made only {writes} writes and {syncs} syncs");
    let mut triggered = 0;
    for at in 0..writes + syncs {
        let disk = SimDisk::new(at + 3);
        match at < writes {
            true => disk.fail_write(at),
            false => disk.fail_sync(at - writes),
        }
        let history = run_workload(&disk);
        triggered += u64::from(disk.has_failed());
        let kind = if at < writes { format!("write {at}") } else { format!("sync {}", at - writes) };
        // First restart only the process, which preserves the page cache. Then repeat with a power loss.
        check_all_acknowledged(&disk.kill(), &history.borrow(), &format!("{kind} failed, then a kill"));
        let disk = SimDisk::new(at + 3);
        match at < writes {
            true => disk.fail_write(at),
            false => disk.fail_sync(at - writes),
        }
        let history = run_workload(&disk);
        check_all_acknowledged(
            &disk.crash(),
            &history.borrow(),
            &format!("{kind} failed, then a power loss"),
        );
    }
    assert!(
        triggered > (writes + syncs) * 9 / 10,
        "only {triggered} of {} faults were triggered",
        writes + syncs
    );
}

#[test]
fn failed_read_returns_an_error_and_store_stays_writable() {
    let disk = SimDisk::new(1);
    let history = run_workload(&disk);
    let allowed_states = valid_states(&history.borrow());
    let store = block_on(open(&disk, options(0, &[0]))).expect("open failed");
    run(&store, store.read_views(&[])).expect("failed to replay the WAL");
    let mut errors = 0;
    for at in 0..60 {
        disk.fail_read(at);
        match run(&store, read_all(&store)) {
            Ok(stored) => assert!(allowed_states.contains(&normalized(stored)), "read {at} failed"),
            Err(Error::Io { operation: Operation::Read, .. }) => errors += 1,
            Err(error) => panic!("read {at} failed: {error}"),
        }
        assert_eq!(store.read_only_error(), None);
    }
    assert!(errors > 0, "no read failed");
}

/// A disk fault: no free space, or a failure of the write or sync with this index.
#[derive(Debug, Clone, Copy)]
enum Fault {
    Full,
    Write(u64),
    Sync(u64),
}

fn delete_all() -> DeleteRequest {
    DeleteRequest {
        shards: shards(),
        measurement: None,
        series: None,
        time: TimeRange::ALL,
        version: None,
        fields: None,
    }
}

fn point(value: u8) -> Point {
    Point { measurement: 0, tag: 0, time: 1, fields: vec![(1, value)] }
}

#[test]
fn failed_delete_never_exposes_an_older_value() {
    let faults = (0..12).flat_map(|at| [Fault::Write(at), Fault::Sync(at)]).chain([Fault::Full]);
    let (mut newest, mut failures) = (Model::new(), 0);
    apply_to_model(&mut newest, &[point(2)]);
    for (seed, fault) in faults.enumerate() {
        let disk = SimDisk::new(seed as u64);
        let is_acknowledged = block_on(async {
            let store = open(&disk, options(0, &[0])).await.expect("open failed");
            with_commit_loop(&store, async {
                // One value in a file, a newer one in the cache.
                write(&store, &[point(1)], 1, SECOND).await.expect("write failed");
                run_until_idle(&store, 60 * SECOND).await.expect("background work failed");
                write(&store, &[point(2)], 2, 61 * SECOND).await.expect("write failed");
                match fault {
                    Fault::Full => disk.set_capacity(Some(disk.used_bytes())),
                    Fault::Write(at) => disk.fail_write(at),
                    Fault::Sync(at) => disk.fail_sync(at),
                }
                let deleted = store.delete(delete_all(), 62 * SECOND).await;
                let stored = normalized(read_all(&store).await.expect("read failed"));
                assert!(stored.is_empty() || stored == newest && deleted.is_err(), "{fault:?}: {stored:?}");
                failures += u64::from(deleted.is_err());
                deleted.is_ok()
            })
            .await
        });
        let (killed, crashed) = (disk.kill(), disk.crash());
        for (disk, failure_kind) in [(killed, "killed"), (crashed, "power loss")] {
            disk.set_capacity(None);
            let store = block_on(open(&disk, options(0, &[0]))).expect("open failed");
            let stored = run(&store, async { normalized(read_all(&store).await.expect("read failed")) });
            assert!(
                stored.is_empty() || stored == newest && !is_acknowledged,
                "{fault:?}, {failure_kind}: {stored:?}"
            );
        }
    }
    assert!(failures > 4, "only {failures} deletes failed");
}

#[test]
fn a_delete_repeated_after_a_full_disk_is_durable() {
    let disk = SimDisk::new(1);
    block_on(async {
        let store = open(&disk, options(0, &[0])).await.expect("open failed");
        with_commit_loop(&store, async {
            // Flush the row, so that it exists only in a file and the delete needs no WAL entry.
            write(&store, &[point(1)], 1, SECOND).await.expect("write failed");
            run_until_idle(&store, 60 * SECOND).await.expect("background work failed");
            disk.set_capacity(Some(disk.used_bytes()));
            let full = store.delete(delete_all(), 62 * SECOND).await;
            assert!(matches!(full, Err(Error::DiskFull { .. })), "{full:?}");
            disk.set_capacity(None);
            store.delete(delete_all(), 63 * SECOND).await.expect("delete failed with free space");
        })
        .await;
    });
    let store = block_on(open(&disk.crash(), options(0, &[0]))).expect("open failed");
    let stored = run(&store, async { normalized(read_all(&store).await.expect("read failed")) });
    assert!(stored.is_empty(), "{stored:?}");
}
