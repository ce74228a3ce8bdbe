//! Lets a higher layer see the rows that a core stores as a replica, whichever way they arrive.

use tidemark_engine::model::Batch;

/// Observes one write to one shard group. The store consumes the rows, so they are passed in beforehand.
pub trait WriteObserver {
    fn add_batch(&mut self, batch: &Batch);
    fn add_rows(&mut self, measurement: &[u8], times: &[i64]);
    /// Called once queries can see the rows, and not at all if the write fails. `now` is the wall clock time
    /// in nanoseconds.
    fn stored(&mut self, now: i64);
}
