//! Runs a [read batch](tidemark_query::source::batch) on one core. Only one of its scans is open at a time.

use std::future::poll_fn;
use std::task::Poll;

use futures_lite::future::or;
use tidemark_engine::disk::Disk;
use tidemark_engine::scan::may_have_rows;
use tidemark_engine::scan::request::{ScanRequest, SchemaQuery, SchemaQueryKind};
use tidemark_engine::task::YieldBudget;
use tidemark_engine::{Error, Result};
use tidemark_memory::{QueryAccount, Reservation};
use tidemark_model::TimeRange;
use tidemark_query::source::batch::{BatchReply, Read, ReadResult};

use super::server::{SHARD_READ_BYTES, Server};
use crate::cores::request::ReadBatch;

/// Estimated cost of starting a read, in nanoseconds.
const READ_NS: u64 = 5_000;
/// Only the first read of a batch continues after this time, because the client gets no rows meanwhile.
const DURATION_NS_MAX: u64 = 1_000_000_000;

impl<D: Disk> Server<D> {
    /// Returns the results of the reads before the first that fails or is overdue. The coordinator sends that
    /// one again on its own, and then gets its error if it has one.
    pub(super) async fn read_batch(&self, batch: ReadBatch) -> Result<BatchReply> {
        let mut room = Room { charge: Reservation::new(&batch.account), bytes_max: batch.bytes_max };
        let mut results = Vec::new();
        let (yield_budget, deadline_ns) = (YieldBudget::new(), self.now_ns() + DURATION_NS_MAX);
        let mut views_charge = room.charge.sibling();
        views_charge.cover(SHARD_READ_BYTES * batch.shards.len() as u64)?;
        let views = self.unless_moved(&batch.shards, self.store.read_views(&batch.shards)).await?;
        for read in batch.reads.iter().take_while(|_| self.now_ns() < deadline_ns) {
            let bytes_before = room.charge.bytes();
            let running = async {
                match &**read {
                    Read::Scan(scan)
                        if !may_have_rows(&views, &scan.measurement, scan.time, &yield_budget).await? =>
                    {
                        room.admit(ReadResult::Scan { chunks: Vec::new(), peak_bytes: 0 })
                    }
                    Read::Scan(scan) => {
                        let request = ScanRequest { shards: batch.shards.to_vec(), ..scan.clone() };
                        self.scan_within(request, &mut room).await
                    }
                    Read::Lookup(query) => {
                        // As for a single schema query, only a cost depends on the time within a shard.
                        let time =
                            if query.kind == SchemaQueryKind::Cost { query.time } else { TimeRange::ALL };
                        let request = SchemaQuery { shards: batch.shards.to_vec(), time, ..query.clone() };
                        let reply = self.query_schema(request, room.charge.sibling());
                        reply.await.and_then(|reply| room.admit(ReadResult::Lookup(reply)))
                    }
                }
            };
            // Another core may have stopped before this read, and then its result would be discarded.
            let is_first = results.is_empty();
            let overdue = poll_fn(|_| match !is_first && self.now_ns() >= deadline_ns {
                true => Poll::Ready(None),
                false => Poll::Pending,
            });
            let result: Option<Result<ReadResult>> = or(async { Some(running.await) }, overdue).await;
            match result {
                Some(Ok(result)) => results.push(result),
                Some(Err(error)) if is_first && !may_succeed_alone(&error) => return Err(error),
                _ => {
                    room.charge.resize(bytes_before)?;
                    break;
                }
            }
            yield_budget.consume_at_least(READ_NS).await;
        }
        Ok(BatchReply { results, charge: room.charge })
    }

    async fn scan_within(&self, request: ScanRequest, room: &mut Room) -> Result<ReadResult> {
        room.take(size_of::<ReadResult>() as u64)?;
        let mut scan = self.open_scan(request, room.charge.account().clone()).await?;
        let mut chunks = Vec::new();
        while let Some(chunk) = scan.next().await? {
            room.take(ReadResult::chunk_bytes(&chunk))?;
            chunks.push(chunk);
        }
        chunks.shrink_to_fit();
        Ok(ReadResult::Scan { chunks, peak_bytes: scan.peak_bytes() })
    }
}

fn may_succeed_alone(error: &Error) -> bool {
    matches!(error, Error::Budget { .. } | Error::Full { .. } | Error::Limit { .. } | Error::Invalid(_))
}

/// The memory for the results of a batch.
struct Room {
    charge: Reservation<QueryAccount>,
    bytes_max: u64,
}

impl Room {
    fn admit(&mut self, result: ReadResult) -> Result<ReadResult> {
        self.take(result.bytes()).map(|()| result)
    }

    fn take(&mut self, bytes: u64) -> Result<()> {
        match self.charge.bytes() + bytes {
            requested if requested > self.bytes_max => Err(Error::Budget { requested, max: self.bytes_max }),
            _ => Ok(self.charge.grow(bytes)?),
        }
    }
}
