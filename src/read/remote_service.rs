//! Serves scans and schema queries from other nodes.
//!
//! As for local queries, requests go only to the cores that may have matching series. The coordinator
//! receives a keepalive every second. If it disconnects, the work is canceled.

use tidemark_engine::model::ShardRef;
use tidemark_engine::model::binary::{BinaryCodec, decode_exact, encode};
use tidemark_engine::{Error, Result as EngineResult};

use super::{FanOut, HINT_WAIT_MAX, META_WAIT_MAX, ShardsByCore};
use crate::cluster::{Responder, RpcError};
use crate::cores::ClusterProgress;
use crate::read::messages::{
    PART_BYTES, ReadMessage, RemoteScanRequest, RemoteSchemaRequest, RemoteSchemaResponse, send,
    with_keepalive,
};

type SendResult = Result<(), RpcError>;

impl FanOut {
    /// Handles a scan RPC. Fails only if the caller has disconnected.
    pub(crate) async fn serve_scan(&self, body: &[u8], responder: &mut dyn Responder) -> SendResult {
        let Some(RemoteScanRequest { is_long, staleness_max, mut request }) = decode_request(body, responder)
        else {
            return Ok(());
        };
        if !self.wait_until_fresh_enough(staleness_max).await {
            return send(responder, &ReadMessage::Stale).await;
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
        let started =
            with_keepalive(self.cores.runtime(), self.cores.scan(vec![(core, request)], true), responder)
                .await?;
        let mut stream = match started {
            // A scan on one core has exactly one stream.
            Ok(mut streams) => streams.remove(0),
            Err(error) => return send(responder, &ReadMessage::Failed(error)).await,
        };
        loop {
            let message = match with_keepalive(self.cores.runtime(), stream.next_batch(), responder).await? {
                Ok(message) => message,
                Err(error) => return send(responder, &ReadMessage::Failed(error)).await,
            };
            let is_last = message.is_last;
            let message =
                ReadMessage::Chunks { chunks: message.chunks, is_last, peak_bytes: message.peak_bytes };
            if is_last {
                // Frees the scan's memory before the coordinator receives the last chunk.
                drop(stream);
                return send(responder, &message).await;
            }
            send(responder, &message).await?;
        }
    }

    /// Handles a schema RPC. Fails only if the caller has disconnected.
    pub(crate) async fn serve_schema_query(&self, body: &[u8], responder: &mut dyn Responder) -> SendResult {
        let Some(RemoteSchemaRequest { cached_version, staleness_max, request }) =
            decode_request(body, responder)
        else {
            return Ok(());
        };
        if !self.wait_until_fresh_enough(staleness_max).await {
            return send(responder, &ReadMessage::Stale).await;
        }
        let schema_version = self.cores.schema_changes();
        let replies = if cached_version == Some(schema_version) {
            None
        } else {
            let replies =
                async { self.query_local_schema(self.group_by_core(&request.shards)?, &request).await };
            match with_keepalive(self.cores.runtime(), replies, responder).await? {
                Ok(replies) => Some(replies),
                Err(error) => return send(responder, &ReadMessage::Failed(error)).await,
            }
        };
        let bytes = encode(&RemoteSchemaResponse { schema_version, replies });
        let mut parts = bytes.chunks(PART_BYTES).peekable();
        while let Some(part) = parts.next() {
            let message = ReadMessage::Part { bytes: part.to_vec(), is_last: parts.peek().is_none() };
            send(responder, &message).await?;
        }
        Ok(())
    }

    /// Returns whether this node may serve a request that accepts `staleness_max` (0 if current, 1 if missing
    /// recent writes, 2 if recovering from downtime). May first wait briefly for the node to catch up.
    async fn wait_until_fresh_enough(&self, staleness_max: u64) -> bool {
        if staleness_max == ClusterProgress::MAX_STALENESS {
            // The coordinator has no better replica.
            self.wait_until(HINT_WAIT_MAX, || !self.expects_hints()).await;
        }
        // With stale metadata, this node could be unaware of a delete.
        let is_current = staleness_max > 0 || self.wait_until(META_WAIT_MAX, || self.is_meta_current()).await;
        is_current && self.local_staleness() <= staleness_max && self.wait_for_deletes().await
    }

    /// Groups shards by local core and skips dropped shards. Fails if a shard has moved to another node, so
    /// that the coordinator tries another replica.
    fn group_by_core(&self, shards: &[ShardRef]) -> EngineResult<ShardsByCore> {
        let placements = self.placements();
        let mut by_core = ShardsByCore::new();
        for shard in shards {
            if let Some(core) = placements.get(&shard.shard) {
                by_core.entry(*core).or_default().push(*shard);
            } else if self
                .cores
                .view()
                .current()
                .live_group(shard.group)
                .is_some_and(|group| group.shard(shard.shard).is_some())
            {
                return Err(Error::Closed);
            }
        }
        Ok(by_core)
    }
}

/// Decodes a request body. Responds with "unsupported" if another release encoded it in an unknown format.
fn decode_request<T: BinaryCodec>(body: &[u8], responder: &mut dyn Responder) -> Option<T> {
    decode_exact(body).inspect_err(|_| responder.unsupported()).ok()
}
