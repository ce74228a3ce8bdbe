//! Serves scans and schema queries from other nodes.
//!
//! As for local queries, requests go only to the cores that may have matching series. The coordinator
//! receives a keepalive every second. If it disconnects, the work is canceled. A read never waits for
//! memory, because its query holds memory on other nodes.

use std::pin::pin;
use std::rc::Rc;

use tidemark_engine::data::binary::{BinaryCodec, decode_exact};
use tidemark_engine::data::{NodeId, ShardRef};
use tidemark_engine::{Error, Result as EngineResult};
use tidemark_memory::{Grant, QueryAccount, Reservation, Urgency};

use super::reply_memory::reply_bytes;
use super::{FanOut, ShardsByCore};
use crate::cluster::{Responder, RpcError};
use crate::cores::{ScanBatch, ScanStream};
use crate::read::messages::{
    ESSENTIAL_BUDGET, PART_BYTES, ReadLimits, ReadMessage, RemoteScanRequest, RemoteSchemaRequest,
    RemoteSchemaResponse, ShardStaleness, encode_chunks, send, with_keepalive,
};

type SendResult = Result<(), RpcError>;

impl FanOut {
    /// Handles a scan RPC. Fails only if the caller has disconnected.
    pub(crate) async fn serve_scan(
        &self,
        coordinator: NodeId,
        body: &[u8],
        responder: &mut dyn Responder,
    ) -> SendResult {
        let Some(RemoteScanRequest { is_long, limits, mut request }) = decode_request(body, responder) else {
            return Ok(());
        };
        let Some((_running, stale)) = self.begin_read(&request.shards, &limits, responder).await? else {
            return Ok(());
        };
        if !stale.is_empty() {
            send(responder, &ReadMessage::ServingStale(stale)).await?;
        }
        if is_long {
            self.cores.runtime().mark_long_query().await;
        }
        let mut by_core = match self.group_by_core(&request.shards) {
            Ok(by_core) => by_core,
            Err(error) => return send(responder, &ReadMessage::Failed(error)).await,
        };
        self.prune_cores(&mut by_core, &request.measurement, request.series.as_ref());
        if by_core.len() > 1 {
            return send(responder, &ReadMessage::SplitByCore(by_core.into_values().collect())).await;
        }
        let Some((core, shards)) = by_core.pop_first() else {
            return send(
                responder,
                &ReadMessage::Chunks { chunks: Vec::new(), is_last: true, peak_bytes: 0 },
            )
            .await;
        };
        request.shards = shards;
        let grant = self.cores.query_pool().open(Urgency::Admitted);
        let cores = self.cores.for_statement(grant.account());
        match with_keepalive(cores.runtime(), cores.scan(vec![(core, request)], true), responder).await? {
            // A scan on one core has exactly one stream.
            Ok(mut streams) => self.forward_scan(coordinator, streams.remove(0), grant, responder).await,
            Err(error) => send(responder, &ReadMessage::Failed(error)).await,
        }
    }

    async fn forward_scan(
        &self,
        coordinator: NodeId,
        mut stream: ScanStream,
        grant: Grant,
        responder: &mut dyn Responder,
    ) -> SendResult {
        let (runtime, account) = (self.cores.runtime(), grant.account());
        let mut has_sent = false;
        let error = loop {
            let ScanBatch { chunks, is_last, peak_bytes, charge: _charge, .. } =
                match with_keepalive(runtime, next_committed(&mut stream, &account), responder).await? {
                    Ok(batch) if batch.chunks.is_empty() && !batch.is_last => continue,
                    Ok(batch) => batch,
                    Err(error) => break error,
                };
            let message = encode_chunks(chunks, is_last, peak_bytes).await;
            if is_last {
                // Frees the scan's memory before the coordinator receives the last chunk.
                drop((stream, grant));
                responder.send(message).await?;
                // The message may be queued behind others that the coordinator is slow to take. The scan must
                // count as running until it has left, which an empty chunk waits for.
                return if has_sent { responder.send(Vec::new()).await } else { Ok(()) };
            }
            has_sent = true;
            let mut sending = pin!(responder.send(message));
            let Some(sent) = self.unless_stalled(coordinator, sending.as_mut()).await else {
                drop((stream, grant));
                sending.await?;
                break Error::QUERY_POOL_FULL;
            };
            sent?;
        };
        send(responder, &ReadMessage::Failed(error)).await
    }

    /// Handles a schema RPC. Fails only if the caller has disconnected.
    pub(crate) async fn serve_schema_query(&self, body: &[u8], responder: &mut dyn Responder) -> SendResult {
        let Some(RemoteSchemaRequest { cached_version, limits, request }) = decode_request(body, responder)
        else {
            return Ok(());
        };
        let Some((_running, stale)) = self.begin_read(&request.shards, &limits, responder).await? else {
            return Ok(());
        };
        let schema_version = self.cores.schema_changes();
        let mut charge = Reservation::default();
        let replies = if cached_version == Some(schema_version) {
            None
        } else {
            let urgency =
                if request.budget_bytes == ESSENTIAL_BUDGET { Urgency::Essential } else { Urgency::Admitted };
            let grant = self.cores.query_pool().open(urgency);
            let source = self.charging(grant.account());
            charge = source.cores.charge();
            let replies = async {
                let replies =
                    source.query_local_schema(self.group_by_core(&request.shards)?, &request).await?;
                charge.cover(replies.iter().map(reply_bytes).sum())?;
                Ok(replies)
            };
            match with_keepalive(self.cores.runtime(), replies, responder).await? {
                Ok(replies) => Some(replies),
                Err(error) => return send(responder, &ReadMessage::Failed(error)).await,
            }
        };
        let bytes = RemoteSchemaResponse { schema_version, replies, stale }.encode_gradually().await;
        let mut parts = bytes.chunks(PART_BYTES).peekable();
        while let Some(part) = parts.next() {
            let message = ReadMessage::Part { bytes: part.to_vec(), is_last: parts.peek().is_none() };
            send(responder, &message).await?;
        }
        drop(charge);
        Ok(())
    }

    /// Admits a read. Returns a guard that counts it as running, and its stale shards. Returns `None` after
    /// it has sent a refusal.
    pub(super) async fn begin_read(
        &self,
        shards: &[ShardRef],
        limits: &ReadLimits,
        responder: &mut dyn Responder,
    ) -> Result<Option<(Rc<()>, ShardStaleness)>, RpcError> {
        let Some(running) = self.remote_reads.begin() else {
            return send(responder, &ReadMessage::Failed(Error::Closed)).await.map(|()| None);
        };
        match with_keepalive(self.cores.runtime(), self.admit_read(shards, limits), responder).await? {
            Ok(stale) => Ok(Some((running, stale))),
            Err(stale) => send(responder, &ReadMessage::TooStale(stale)).await.map(|()| None),
        }
    }

    /// Groups shards by local core and skips dropped shards. Fails if a shard has moved to another node, so
    /// that the coordinator tries another replica.
    pub(super) fn group_by_core(&self, shards: &[ShardRef]) -> EngineResult<ShardsByCore> {
        let mut by_core = ShardsByCore::new();
        for shard in shards {
            if let Some(core) = self.with_shard(*shard, |info| self.cores.core_of(info)) {
                by_core.entry(core.ok_or(Error::Closed)?).or_default().push(*shard);
            }
        }
        Ok(by_core)
    }
}

/// Returns the next batch. Once it is sent no other replica can take over, so the scan first secures the
/// memory for the batches that follow.
async fn next_committed(stream: &mut ScanStream, account: &QueryAccount) -> EngineResult<ScanBatch> {
    let batch = stream.next_batch(account).await?;
    if !batch.is_last {
        account.commit(2 * batch.bytes)?;
    }
    Ok(batch)
}

/// Decodes a request body. Responds with "unsupported" if another release encoded it in an unknown format.
pub(super) fn decode_request<T: BinaryCodec>(body: &[u8], responder: &mut dyn Responder) -> Option<T> {
    decode_exact(body).inspect_err(|_| responder.unsupported()).ok()
}
