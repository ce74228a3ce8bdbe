//! What every step of a scan needs to read a series.

use tidemark_model::TimeRange;

use super::budget::Budget;
use super::projection::{Batch, Projection, SeriesProjection};
use super::source::{LimitHint, Sources, UNCHARGED_BYTES_MAX, UnreadBlock};
use crate::disk::Disk;
use crate::error::Result;

/// Approximate fixed cost in nanoseconds of each block or batch that a cursor returns, and of each of its
/// columns.
const ITEM_NS: u64 = 100;
const COLUMN_NS: u64 = 40;

/// The state shared by all series of a scan.
pub(crate) struct ReadContext<'a, D: Disk> {
    pub sources: &'a Sources<D>,
    pub projection: &'a Projection,
    pub time: TimeRange,
    pub descending: bool,
    pub budget: &'a Budget,
}

impl<D: Disk> ReadContext<'_, D> {
    /// Reads the next rows of a block into `batch`, in ascending order, and projects them. Returns how many
    /// stored rows that took, or `None` if only [`read`](Self::read) can do it.
    #[inline]
    pub(crate) fn try_read(
        &self,
        series: &SeriesProjection,
        unread: &mut UnreadBlock,
        limit: LimitHint,
        batch: &mut Batch,
    ) -> Result<Option<usize>> {
        let limit = LimitHint { rows: limit.rows.min(self.projection.batch_rows), ..limit };
        if !self.sources.try_read(unread, &self.projection.all_fields, limit, &mut batch.stored)? {
            return Ok(None);
        }
        let count = batch.stored.times.len();
        let bytes = batch.stored.bytes();
        if bytes > UNCHARGED_BYTES_MAX {
            batch.was_large = true;
            self.budget.charge_working_copies(&mut batch.charge, bytes as u64)?;
        }
        self.projection.project(series, batch)?;

        self.sources
            .yield_budget
            .record(ITEM_NS + (COLUMN_NS + count as u64) * self.projection.width() as u64);
        Ok(Some(count))
    }

    pub(crate) async fn read(
        &self,
        series: &SeriesProjection,
        unread: &mut UnreadBlock,
        limit: LimitHint,
        batch: &mut Batch,
    ) -> Result<usize> {
        self.sources.load(unread, &self.projection.all_fields).await?;
        Ok(self.try_read(series, unread, limit, batch)?.expect("BUG: a loaded block must be readable"))
    }
}

/// Maps a timestamp so that it ascends in scan order.
#[inline]
pub(super) fn directed_time(time: i64, descending: bool) -> i64 {
    if descending { !time } else { time }
}
