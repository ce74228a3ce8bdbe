//! Collects the points of any series and measurements into batches, because each write waits for the disk.

use tidemark_engine::data::Column;
use tidemark_memory::{QueryAccount, Reservation};

use crate::context::QueryContext;
use crate::error::{QueryError, Result};
use crate::source::PolicyName;

/// Holds several thousand series of one point each, like a large request of a client.
const BATCH_BYTES_MAX: u64 = 4 << 20;

/// Set aside before the first write, because later series may have more rows.
const ROWS_BYTES: u64 = 256 << 10;

/// Rows of one series to write. Each row becomes a point whose fields are its non-null columns.
#[derive(Debug)]
pub struct PointRows<'a> {
    pub measurement: &'a [u8],
    pub tags: &'a [(Vec<u8>, Vec<u8>)],
    pub times: &'a [i64],
    /// The field name of each column.
    pub fields: &'a [Vec<u8>],
    pub columns: &'a [Column],
}

impl PointRows<'_> {
    /// Rows in which every column is null are not written.
    pub(super) fn point_count(&self) -> u64 {
        (0..self.times.len()).filter(|row| self.columns.iter().any(|it| it.is_present(*row))).count() as u64
    }
}

/// The destination of `SELECT … INTO`.
pub trait PointWriter {
    /// Adds rows from `start` on, as many as fit in one write to `target`, but at least one to an empty
    /// batch. Returns the end of the added rows, and the memory that the batch holds, in bytes.
    async fn add(&mut self, target: &PolicyName, rows: &PointRows<'_>, start: usize) -> (usize, u64);

    /// Makes the batch durable, and empties it even on failure. Fails with [`QueryError::PartialWrite`] if
    /// only some points were refused.
    async fn write(&mut self, target: &PolicyName) -> Result<()>;
}

/// Returns the size at which a batch is written. Like a scan's buffers, a batch only saves time.
fn batch_bytes(charge: &Reservation<QueryAccount>) -> u64 {
    BATCH_BYTES_MAX.min(charge.account().scan_target() / 4)
}

/// Keeps the statement from starting over, and sets aside the memory for its writes.
pub(super) fn commit(charge: &Reservation<QueryAccount>) -> Result<()> {
    Ok(charge.account().commit(ROWS_BYTES + batch_bytes(charge))?)
}

pub(super) struct Batches<'a, W> {
    writer: &'a mut W,
    target: PolicyName,
    context: &'a QueryContext,
    /// Covers the writer's batch.
    charge: Reservation<QueryAccount>,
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
        let mut start = 0;
        while start < rows.times.len() {
            let (end, bytes) = self.writer.add(&self.target, &rows, start).await;
            let fits = self.charge.cover(self.charge.chunk_share(bytes)).is_ok();
            if !fits || end < rows.times.len() || bytes >= batch_bytes(&self.charge) {
                self.write().await?;
            }
            start = end;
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
