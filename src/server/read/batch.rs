//! Sends a [read batch](tidemark_query::source::batch) to the local cores and to other nodes, and serves the
//! batches of other nodes.
//!
//! A node gets one request for all its cores. No result is used before the whole response has arrived, so the
//! shards of a node can move to other replicas at any point.

use futures_lite::future::zip;
use tidemark_engine::data::NodeId;
use tidemark_engine::data::binary::encode;
use tidemark_engine::task::join::join_all;
use tidemark_engine::{Error, Result};
use tidemark_memory::Urgency;
use tidemark_query::source::batch::{BatchReply, Read, Reads};
use tidemark_query::source::patterns::share_patterns;

use super::batch_messages::{RemoteBatchRequest, receive_replies, send_replies};
use super::messages::{ReadMessage, send, with_keepalive};
use super::remote_service::decode_request;
use super::replica_selection::{RemoteShard, ReplicaSelector};
use super::routing::ShardRouting;
use super::{FanOut, ShardsByCore};
use crate::cluster::{Responder, RpcError, RpcMethod};

/// The memory that even a busy node allows for the results of a batch. A single scan takes as much.
const RESULT_BYTES_MIN: u64 = 64 << 10;

impl FanOut {
    /// Runs a batch on all shards. The nodes divide `bytes_max` by their numbers of shards.
    pub(super) async fn read_cluster_batch(
        &self,
        ShardRouting { local, remote, .. }: ShardRouting,
        reads: &Reads,
        bytes_max: u64,
        selector: &ReplicaSelector,
    ) -> Result<Vec<BatchReply>> {
        let local_count: usize = local.values().map(Vec::len).sum();
        let shard_bytes = bytes_max / (local_count + remote.shards.len()).max(1) as u64;
        let send = async |node, shards: Vec<RemoteShard>, limits| {
            if self.lacks_all_series(node, &shards, reads) {
                return Ok(Default::default());
            }
            let body = encode(&RemoteBatchRequest {
                is_long: self.cores.runtime().is_long_query(),
                limits,
                shards: shards.iter().map(|remote| remote.shard).collect(),
                reads: reads.clone(),
                bytes_max: shard_bytes * shards.len() as u64,
            });
            let mut charge = self.cores.charge();
            charge.cover(body.len() as u64)?;
            let mut stream = self.peers.stream(node, RpcMethod::ReadBatch, body).await?;
            receive_replies(&mut *stream, reads, charge.account()).await
        };
        let remote = self.peers.send_with_failover(remote, selector, send);
        let local = self.read_local_batch(local, reads, shard_bytes * local_count as u64);
        // The remote requests are sent before the local cores start.
        let (remote, local) = zip(remote, local).await;
        Ok(local?.into_iter().chain(remote?.into_iter().flatten()).collect())
    }

    /// Returns whether a schema lease proves that none of the reads would find anything on a node.
    fn lacks_all_series(&self, node: NodeId, shards: &[RemoteShard], reads: &Reads) -> bool {
        let Some(leased) = self.leased(node, shards) else { return false };
        reads.iter().all(|read| match &**read {
            Read::Scan(scan) => leased.lacks_series(&scan.measurement, scan.series.as_ref()),
            Read::Lookup(query) => leased.known_replies(query).is_some_and(|replies| replies.is_empty()),
        })
    }

    /// Returns the replies in the order of the cores, on which the order of floating-point sums depends.
    async fn read_local_batch(
        &self,
        by_core: ShardsByCore,
        reads: &Reads,
        bytes_max: u64,
    ) -> Result<Vec<BatchReply>> {
        let core_bytes = bytes_max / by_core.len().max(1) as u64;
        let up_to_this = by_core.range(..=self.cores.this()).count();
        let read = |(core, shards)| self.cores.read_batch(core, shards, reads.clone(), core_bytes);
        let mut requests = Vec::from_iter(by_core.into_iter().map(read));
        // This core starts last, when the others have their requests.
        requests.rotate_left(up_to_this);
        let mut replies = join_all(requests).await;
        replies.rotate_right(up_to_this);
        replies.into_iter().collect()
    }

    /// Handles a batch RPC. Fails only if the caller has disconnected.
    pub(crate) async fn serve_batch(
        &self,
        body: &[u8],
        responder: &mut dyn Responder,
    ) -> Result<(), RpcError> {
        let (pool, runtime) = (self.cores.query_pool(), self.cores.runtime());
        let grant = pool.open(Urgency::Admitted);
        let source = self.charging(grant.account());
        let mut charge = source.cores.charge();
        if let Err(error) = charge.cover(Read::BYTES_PER_ENCODED_BYTE * body.len() as u64) {
            return send(responder, &ReadMessage::Failed(Error::from(error))).await;
        }
        let Some(mut request) = decode_request::<RemoteBatchRequest>(body, responder) else { return Ok(()) };
        share_patterns(&mut request.reads);
        let Some((_running, stale)) = self.begin_read(&request.shards, &request.limits, responder).await?
        else {
            return Ok(());
        };
        if !stale.is_empty() {
            send(responder, &ReadMessage::ServingStale(stale)).await?;
        }
        if request.is_long {
            runtime.mark_long_query().await;
        }
        // This node may have less memory than the coordinator, or more queries.
        let bytes_max = request.bytes_max.min(RESULT_BYTES_MIN.max(grant.account().spare() / 2));
        let replies = async {
            source.read_local_batch(self.group_by_core(&request.shards)?, &request.reads, bytes_max).await
        };
        let replies = with_keepalive(runtime, replies, responder).await?;
        // Only the results stay reserved while they are sent.
        drop((request, charge, grant));
        match replies {
            Ok(replies) => send_replies(replies, responder).await,
            Err(error) => send(responder, &ReadMessage::Failed(error)).await,
        }
    }
}
