//! Serves scans and schema queries from other nodes.
//!
//! As for local queries, requests go only to the cores that may have matching series. The coordinator
//! receives a keepalive every second. If it disconnects, the work is canceled.

use tidemark_engine::model::ShardRef;
use tidemark_engine::model::binary::{BinaryCodec, decode_exact, encode};
use tidemark_engine::{Error, Result as EngineResult};

use super::{FanOut, ShardsByCore};
use crate::cluster::{Responder, RpcError};
use crate::read::messages::{
    PART_BYTES, ReadMessage, RemoteScanRequest, RemoteSchemaRequest, RemoteSchemaResponse, send,
    with_keepalive,
};

type SendResult = Result<(), RpcError>;

impl FanOut {
    /// Handles a scan RPC. Fails only if the caller has disconnected.
    pub(crate) async fn serve_scan(&self, body: &[u8], responder: &mut dyn Responder) -> SendResult {
        let Some(RemoteScanRequest { is_long, limits, mut request }) = decode_request(body, responder) else {
            return Ok(());
        };
        let admission = self.admit_read(&request.shards, &limits);
        let stale = match with_keepalive(self.cores.runtime(), admission, responder).await? {
            Ok(stale) => stale,
            Err(stale) => return send(responder, &ReadMessage::TooStale(stale)).await,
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
        let Some(RemoteSchemaRequest { cached_version, limits, request }) = decode_request(body, responder)
        else {
            return Ok(());
        };
        let admission = self.admit_read(&request.shards, &limits);
        let stale = match with_keepalive(self.cores.runtime(), admission, responder).await? {
            Ok(stale) => stale,
            Err(stale) => return send(responder, &ReadMessage::TooStale(stale)).await,
        };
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
        let bytes = encode(&RemoteSchemaResponse { schema_version, replies, stale });
        let mut parts = bytes.chunks(PART_BYTES).peekable();
        while let Some(part) = parts.next() {
            let message = ReadMessage::Part { bytes: part.to_vec(), is_last: parts.peek().is_none() };
            send(responder, &message).await?;
        }
        Ok(())
    }

    /// Groups shards by local core and skips dropped shards. Fails if a shard has moved to another node, so
    /// that the coordinator tries another replica.
    fn group_by_core(&self, shards: &[ShardRef]) -> EngineResult<ShardsByCore> {
        let mut by_core = ShardsByCore::new();
        for shard in shards {
            if let Some(core) = self.with_shard(*shard, |info| self.cores.core_of(info)) {
                by_core.entry(core.ok_or(Error::Closed)?).or_default().push(*shard);
            }
        }
        Ok(by_core)
    }
}

/// Decodes a request body. Responds with "unsupported" if another release encoded it in an unknown format.
fn decode_request<T: BinaryCodec>(body: &[u8], responder: &mut dyn Responder) -> Option<T> {
    decode_exact(body).inspect_err(|_| responder.unsupported()).ok()
}
