//! The messages of a read batch between nodes, specified in docs/internals/protocol/queries.md.

use tidemark_engine::data::ShardRef;
use tidemark_engine::data::binary::{BinaryCodec, Malformed};
use tidemark_engine::scan::request::{ScanChunk, SchemaQueryReply};
use tidemark_engine::task::YieldBudget;
use tidemark_engine::{binary_enum, binary_struct};
use tidemark_memory::{QueryAccount, Reservation};
use tidemark_query::source::batch::{BatchReply, Read, ReadResult, Reads};

use super::messages::{ReadLimits, ReadMessage, ShardStaleness, send};
use super::remote::{RemoteError, Served, next_message};
use super::response_window::ResponseWindow;
use crate::cluster::{Responder, ResponseStream, RpcError};

/// The size at which a part of the response ends. Several fit in the window of a response.
const PART_BYTES: usize = 64 << 10;
/// Estimated cost of encoding or decoding an item, apart from its bytes, in nanoseconds.
const ITEM_NS: u64 = 500;

const MISMATCH: Malformed = Malformed("results do not match the batch");

/// The body of [`RpcMethod::ReadBatch`](crate::cluster::RpcMethod::ReadBatch).
pub(super) struct RemoteBatchRequest {
    /// See [`RemoteScanRequest::is_long`](super::messages::RemoteScanRequest::is_long).
    pub is_long: bool,
    pub limits: ReadLimits,
    pub shards: Vec<ShardRef>,
    pub reads: Reads,
    /// The memory for the results of all cores.
    pub bytes_max: u64,
}

binary_struct!(RemoteBatchRequest { is_long, limits, shards, reads, bytes_max });

/// The response lists the results of one core after the other, as a sequence of items.
enum Item {
    /// Holds one tag set.
    Chunk(ScanChunk),
    EndOfScan {
        peak_bytes: u64,
    },
    Lookup(SchemaQueryReply),
    EndOfCore,
}

binary_enum!(Item, "unknown batch item", {
    0 => Chunk(chunk),
    1 => EndOfScan { peak_bytes },
    2 => Lookup(reply),
    3 => EndOfCore,
});

fn items(result: ReadResult) -> impl Iterator<Item = Item> {
    let (chunks, last) = match result {
        ReadResult::Scan { chunks, peak_bytes } => (chunks, Item::EndOfScan { peak_bytes }),
        ReadResult::Lookup(reply) => (Vec::new(), Item::Lookup(reply)),
    };
    chunks.into_iter().flat_map(ScanChunk::split).map(Item::Chunk).chain([last])
}

/// Sends the results of the reads that all cores have answered. Fails if the caller has disconnected.
pub(super) async fn send_replies(
    replies: Vec<BatchReply>,
    responder: &mut dyn Responder,
) -> Result<(), RpcError> {
    let answered = replies.iter().map(|reply| reply.results.len()).min().unwrap_or(0);
    let (mut bytes, yield_budget) = (Vec::new(), YieldBudget::new());
    for BatchReply { results, charge: _charge } in replies {
        for item in results.into_iter().take(answered).flat_map(items).chain([Item::EndOfCore]) {
            if bytes.len() >= PART_BYTES {
                let bytes = std::mem::take(&mut bytes);
                send(responder, &ReadMessage::Part { bytes, is_last: false }).await?;
            }
            let start = bytes.len();
            item.put(&mut bytes);
            yield_budget.consume(ITEM_NS + (bytes.len() - start) as u64).await;
        }
    }
    send(responder, &ReadMessage::Part { bytes, is_last: true }).await
}

/// Reads a node's response to `reads`, and charges it to `account`.
pub(super) async fn receive_replies(
    stream: &mut dyn ResponseStream,
    reads: &Reads,
    account: &QueryAccount,
) -> Served<Vec<BatchReply>> {
    let (mut decoder, mut stale) = (Decoder::new(reads, account), ShardStaleness::default());
    let (yield_budget, mut window) = (YieldBudget::new(), ResponseWindow::new(account));
    loop {
        match next_message(stream).await? {
            ReadMessage::ServingStale(shards) => stale = shards,
            ReadMessage::Part { bytes, is_last } => {
                let mut rest = bytes.as_slice();
                while let length @ 1.. = rest.len() {
                    decoder.push(Item::take(&mut rest)?)?;
                    yield_budget.consume(ITEM_NS + (length - rest.len()) as u64).await;
                }
                if is_last {
                    return Ok((decoder.finish()?, stale));
                }
                window.update(stream);
            }
            _ => return Err(MISMATCH.into()),
        }
    }
}

/// Collects items into replies, and checks them against the reads.
struct Decoder<'a> {
    reads: &'a Reads,
    replies: Vec<BatchReply>,
    /// The reply of the current core. Its charge also covers `chunks`.
    reply: BatchReply,
    /// The chunks of the current scan.
    chunks: Vec<ScanChunk>,
}

impl<'a> Decoder<'a> {
    fn new(reads: &'a Reads, account: &QueryAccount) -> Self {
        let reply = BatchReply { results: Vec::new(), charge: Reservation::new(account) };
        Self { reads, replies: Vec::new(), reply, chunks: Vec::new() }
    }

    fn push(&mut self, item: Item) -> Result<(), RemoteError> {
        let BatchReply { results, charge } = &mut self.reply;
        match (item, self.reads.get(results.len()).map(|read| &**read)) {
            (Item::Chunk(chunk), Some(Read::Scan(request))) if chunk.matches_request(request) => {
                if self.chunks.last_mut().is_some_and(|last| last.has_room() && last.try_append(&chunk)) {
                    charge.grow(chunk.bytes())?;
                } else {
                    charge.grow(ReadResult::chunk_bytes(&chunk))?;
                    self.chunks.push(chunk);
                }
            }
            (Item::EndOfScan { peak_bytes }, Some(Read::Scan(_))) => {
                charge.grow(size_of::<ReadResult>() as u64)?;
                self.chunks.shrink_to_fit();
                results.push(ReadResult::Scan { chunks: std::mem::take(&mut self.chunks), peak_bytes });
            }
            (Item::Lookup(reply), Some(Read::Lookup(_))) => {
                let result = ReadResult::Lookup(reply);
                charge.grow(result.bytes())?;
                results.push(result);
            }
            (Item::EndOfCore, _) if self.chunks.is_empty() => {
                charge.grow(size_of::<BatchReply>() as u64)?;
                self.replies
                    .push(BatchReply { results: std::mem::take(results), charge: charge.split_off(0) });
            }
            _ => return Err(MISMATCH.into()),
        }
        Ok(())
    }

    fn finish(self) -> Result<Vec<BatchReply>, Malformed> {
        (self.chunks.is_empty() && self.reply.results.is_empty()).then_some(self.replies).ok_or(MISMATCH)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tidemark_engine::scan::request::{SchemaQuery, SchemaQueryKind};
    use tidemark_model::TimeRange;

    use super::*;

    /// Returns the number of results of each core for a batch of one lookup, or `None` for an error.
    fn decode(items: Vec<Item>) -> Option<Vec<usize>> {
        let (shards, measurements, series, limit, budget_bytes) = Default::default();
        let (time, kind) = (TimeRange::ALL, SchemaQueryKind::Series);
        let query = SchemaQuery { shards, measurements, time, series, kind, limit, budget_bytes };
        let reads = Arc::new(vec![Arc::new(Read::Lookup(query))]);
        let mut decoder = Decoder::new(&reads, &QueryAccount::default());
        items.into_iter().try_for_each(|item| decoder.push(item)).ok()?;
        Some(decoder.finish().ok()?.iter().map(|reply| reply.results.len()).collect())
    }

    #[test]
    fn results_that_do_not_match_the_reads_are_rejected() {
        let keys = || Item::Lookup(SchemaQueryReply::Series(Vec::new()));
        assert_eq!(decode(vec![keys(), Item::EndOfCore, Item::EndOfCore]), Some(vec![1, 0]));
        assert_eq!(decode(vec![keys()]), None);
        assert_eq!(decode(vec![keys(), keys(), Item::EndOfCore]), None);
        assert_eq!(decode(vec![Item::EndOfScan { peak_bytes: 0 }, Item::EndOfCore]), None);
    }
}
