//! A small workload that exercises every store operation, and the valid states after it is interrupted.

use std::cell::RefCell;

use tidemark_engine::disk::BLOCK_BYTES;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::store::{DeleteRequest, Store, StoreOptions};
use tidemark_model::TimeRange;

use super::{Model, Point, SECOND, apply_to_model, normalized, options, run_until_idle, shards, write};

/// Returns options with which the workload fills and recycles several WAL segments.
pub fn recycling_options() -> StoreOptions {
    StoreOptions { wal_segment_bytes: 2 * BLOCK_BYTES as u64, ..options(0, &[0]) }
}

/// Number of batches that the workload writes.
const BATCHES: i64 = 14;

fn points(batch: i64) -> Vec<Point> {
    (0..8)
        .map(|n| Point {
            measurement: 0,
            tag: (n % 2) as u8,
            time: batch * 10 + n / 2,
            fields: vec![(0, batch as u8), (1, n as u8)],
        })
        .collect()
}

/// The operations that the client has started, and those that the store has acknowledged.
#[derive(Default)]
pub struct History {
    /// Numbers of the acknowledged batches.
    pub acknowledged: Vec<i64>,
    /// The batch that was sent but not acknowledged, if any.
    pub in_flight: Option<i64>,
    /// Whether the workload's only delete was acknowledged.
    pub is_deleted: bool,
    /// Whether the delete was started. Stays true after it is acknowledged.
    pub is_delete_started: bool,
}

const DELETED: TimeRange = TimeRange { start: 20, end: 42 };

/// Runs writes, a delete, snapshots and compactions. The commit loop must be running.
pub async fn workload(store: &Store<SimDisk>, history: &RefCell<History>) -> tidemark_engine::Result<()> {
    let mut now = SECOND;
    for batch in 0..BATCHES {
        history.borrow_mut().in_flight = Some(batch);
        write(store, &points(batch), now, now).await?;
        history.borrow_mut().in_flight = None;
        history.borrow_mut().acknowledged.push(batch);
        now += SECOND;
        if batch % 3 == 2 {
            // Pause long enough for a snapshot, and once for a full compaction.
            now += if batch == 8 { 20 * SECOND } else { 6 * SECOND };
            run_until_idle(store, now).await?;
        }
        if batch == 6 {
            history.borrow_mut().is_delete_started = true;
            let request = DeleteRequest {
                shards: shards(),
                measurement: None,
                series: None,
                time: DELETED,
                version: None,
                fields: None,
            };
            store.delete(request, now).await?;
            history.borrow_mut().is_deleted = true;
        }
    }
    Ok(())
}

/// Returns every valid state of the store. An unacknowledged batch or delete may or may not have been
/// applied.
pub fn valid_states(history: &History) -> Vec<Model> {
    let mut contents = Vec::new();
    for with_in_flight in [false, true] {
        for with_delete in [false, true] {
            if with_delete && !history.is_delete_started || !with_delete && history.is_deleted {
                continue;
            }
            let mut model = Model::new();
            for &batch in
                history.acknowledged.iter().chain(history.in_flight.iter().filter(|_| with_in_flight))
            {
                apply_to_model(&mut model, &points(batch));
                if batch == 6 && with_delete {
                    model.values_mut().for_each(|series| series.retain(|time, _| !DELETED.contains(*time)));
                }
            }
            contents.push(normalized(model));
        }
    }
    contents
}
