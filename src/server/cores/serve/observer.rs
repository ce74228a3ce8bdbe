//! Lets the continuous query code see the rows that a core stores, whether they come from a write, a hint or
//! a repair. A row may be shown more than once.

use tidemark_engine::data::{Batch, Version};

/// Observes one write to one shard group. The store consumes the rows, so they are passed in beforehand.
pub trait WriteObserver {
    /// Adds the rows of a batch that is about to be stored.
    fn add_batch(&mut self, batch: &Batch);
    /// Adds the timestamps and versions of rows that a repair is about to import.
    fn add_rows(&mut self, measurement: &[u8], rows: &[(i64, Version)]);
    /// Called once queries can see the rows, and not at all if the write fails. `now` is the wall clock time
    /// in nanoseconds.
    fn on_stored(&mut self, now: i64);
}
