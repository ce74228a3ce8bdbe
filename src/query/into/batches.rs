//! Collects the points of any series and measurements into batches, because each write waits for the disk.

use tidemark_engine::account::Charge;

use super::{PointRows, PointWriter};
use crate::context::QueryContext;
use crate::error::{QueryError, Result};
use crate::source::PolicyName;

/// Holds several thousand series of one point each, like a large request of a client.
const BATCH_BYTES_MAX: u64 = 4 << 20;

/// Set aside before the first write, because later series may have more rows.
const ROWS_BYTES: u64 = 256 << 10;

/// Returns the size at which a batch is written. Like a scan's buffers, a batch only saves time.
fn batch_bytes(charge: &Charge) -> u64 {
    charge.account().map_or(BATCH_BYTES_MAX, |account| BATCH_BYTES_MAX.min(account.scan_target() / 4))
}

/// Keeps the statement from starting over, and sets aside the memory for its writes.
pub(super) fn commit(charge: &Charge) -> Result<()> {
    Ok(charge.commit(ROWS_BYTES + batch_bytes(charge))?)
}

pub(super) struct Batches<'a, W> {
    writer: &'a mut W,
    target: PolicyName,
    context: &'a QueryContext,
    /// Covers the writer's batch.
    charge: Charge,
    /// The number of points that have been added.
    pub points: u64,
}

impl<'a, W: PointWriter> Batches<'a, W> {
    pub(super) fn new(writer: &'a mut W, target: PolicyName, context: &'a QueryContext) -> Self {
        Self { writer, target, context, charge: context.charge(), points: 0 }
    }

    /// Adds rows, and writes the batch if it is full or memory is short.
    pub(super) async fn add(&mut self, rows: PointRows<'_>) -> Result<()> {
        // Running the statement again could read the points that it is about to write.
        commit(&self.charge)?;
        self.points += rows.point_count();
        let bytes = self.writer.add(rows).await;
        let fits = self.charge.cover(self.charge.chunk_share(bytes)).is_ok();
        if !fits || bytes >= batch_bytes(&self.charge) {
            self.write().await?;
        }
        Ok(())
    }

    /// Writes the batch, unless the query was canceled. Refused points are counted, and are no error yet.
    pub(super) async fn write(&mut self) -> Result<()> {
        self.context.check()?;
        match self.writer.write(&self.target).await {
            Err(QueryError::PartialWrite { reason, dropped }) => {
                self.context.record_dropped(dropped, || reason)
            }
            result => result?,
        }
        Ok(self.charge.cover(0)?)
    }
}
