//! The request and response messages for remote reads, specified in docs/internals/protocol/queries.md.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use tidemark_engine::data::binary::{BinaryCodec, Malformed, encode};
use tidemark_engine::data::{NodeId, ShardId, ShardRef};
use tidemark_engine::scan::request::{ScanChunk, ScanRequest, SchemaQuery, SchemaQueryReply};
use tidemark_engine::task::YieldBudget;
use tidemark_engine::{Error, binary_enum, binary_struct};
use tidemark_runtime::Runtime;

use crate::cluster::{Responder, RpcError};
use crate::cores::ClusterProgress;

/// The interval between keepalives while a node computes a response.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum size of one fragment ([`ReadMessage::Part`]) of a schema response.
pub(crate) const PART_BYTES: usize = 256 << 10;

/// The staleness that a node reports for a shard that it must not serve at all: it is not an owner, is still
/// copying the shard, has been replaced, or has yet to apply a delete.
pub(crate) const NOT_SERVING: u64 = ClusterProgress::MAX_STALENESS + 1;

/// A staleness for each shard. Only those above 0 are stored, so it is empty in a healthy cluster.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct ShardStaleness(BTreeMap<ShardId, u64>);

impl ShardStaleness {
    pub(crate) fn of(&self, shard: ShardId) -> u64 {
        self.0.get(&shard).copied().unwrap_or(0)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn is_within(&self, limits: &Self) -> bool {
        self.iter().all(|(shard, staleness)| staleness <= limits.of(shard))
    }

    /// Returns the shards whose staleness is above 0.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (ShardId, u64)> {
        self.0.iter().map(|(shard, staleness)| (*shard, *staleness))
    }
}

impl FromIterator<(ShardId, u64)> for ShardStaleness {
    fn from_iter<T: IntoIterator<Item = (ShardId, u64)>>(shards: T) -> Self {
        // `collect` would compile a sort for each caller.
        let mut stale = BTreeMap::<ShardId, u64>::new();
        stale.extend(shards.into_iter().filter(|(_, staleness)| *staleness > 0));
        Self(stale)
    }
}

impl BinaryCodec for ShardStaleness {
    fn put(&self, out: &mut Vec<u8>) {
        self.iter().collect::<Vec<_>>().put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(Vec::<(ShardId, u64)>::take(bytes)?.into_iter().collect())
    }
}

/// The conditions under which a node may serve a read.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct ReadLimits {
    /// The index of the metadata from which the coordinator took the shards and their owners. It is at least
    /// the epoch of each shard.
    pub meta_index: u64,
    /// The highest staleness at which the node may serve each shard.
    pub staleness_max: ShardStaleness,
    /// The coordinator's [steady nodes](crate::cores::ClusterProgress::steady).
    pub steady: Vec<NodeId>,
}

/// The body of [`RpcMethod::Scan`](crate::cluster::RpcMethod::Scan).
#[derive(Debug, PartialEq)]
pub(crate) struct RemoteScanRequest {
    /// Whether the coordinator has classified the query as long-running, which lowers its scheduling
    /// priority.
    pub is_long: bool,
    pub limits: ReadLimits,
    pub request: ScanRequest,
}

/// The body of a schema query RPC.
#[derive(Debug, PartialEq)]
pub(crate) struct RemoteSchemaRequest {
    /// The schema version of the coordinator's cached reply to the same query.
    pub cached_version: Option<u64>,
    pub limits: ReadLimits,
    pub request: SchemaQuery,
}

/// The response to a [`RemoteSchemaRequest`], reassembled from its parts.
#[derive(Debug, PartialEq)]
pub(crate) struct RemoteSchemaResponse {
    /// A counter that the node increments whenever a series, field or tag key changes
    /// ([`Cores::schema_changes`](crate::cores::Cores::schema_changes)), read before the lookup.
    pub schema_version: u64,
    /// One reply per core, or `None` if the cached version is still current.
    pub replies: Option<Vec<SchemaQueryReply>>,
    /// The requested shards whose replicas are stale.
    pub stale: ShardStaleness,
}

binary_struct!(ReadLimits { meta_index, staleness_max, steady });
binary_struct!(RemoteScanRequest { is_long, limits, request });
binary_struct!(RemoteSchemaRequest { cached_version, limits, request });
binary_struct!(RemoteSchemaResponse { schema_version, replies, stale });

impl RemoteSchemaResponse {
    /// Returns the encoding. It frees each reply once that is encoded, and yields between them.
    pub(super) async fn encode_gradually(self) -> Vec<u8> {
        let (mut bytes, yield_budget) = (Vec::new(), YieldBudget::new());
        self.schema_version.put(&mut bytes);
        self.replies.as_ref().map(|replies| replies.len() as u64).put(&mut bytes);
        for reply in self.replies.into_iter().flatten() {
            let start = bytes.len();
            reply.put(&mut bytes);
            yield_budget.consume((bytes.len() - start) as u64).await;
        }
        self.stale.put(&mut bytes);
        bytes
    }
}

/// One message in a response stream.
#[derive(Debug, PartialEq)]
pub(crate) enum ReadMessage {
    /// The node is still working and has nothing to send yet.
    Keepalive,
    /// The next chunks of a scan. `peak_bytes` is the scan's highest memory use so far.
    Chunks {
        chunks: Vec<ScanChunk>,
        is_last: bool,
        peak_bytes: u64,
    },
    /// Sent instead of chunks if the shards span several cores. Holds one list of shards per core. The
    /// coordinator requests each list separately, so that only the coordinator has to merge results.
    SplitByCore(Vec<Vec<ShardRef>>),
    /// A fragment of an encoded [`RemoteSchemaResponse`].
    Part {
        bytes: Vec<u8>,
        is_last: bool,
    },
    Failed(Error),
    /// The request is refused, because some shards exceed their staleness limits. Lists the stale shards.
    TooStale(ShardStaleness),
    /// Precedes the response to a scan if the node serves stale shards, and lists them.
    ServingStale(ShardStaleness),
}

binary_enum!(ReadMessage, "unknown read response message", {
    0 => Keepalive,
    1 => Chunks { is_last, peak_bytes, chunks },
    2 => SplitByCore(shard_lists),
    3 => Part { is_last, bytes },
    4 => Failed(error),
    5 => TooStale(stale),
    6 => ServingStale(stale),
});

/// Estimated cost of copying a tag set out of its chunk, apart from its bytes, in nanoseconds.
const TAG_SET_NS: u64 = 500;

/// Encodes [`ReadMessage::Chunks`] with one chunk for each tag set, as the protocol requires.
pub(crate) async fn encode_chunks(chunks: Vec<ScanChunk>, is_last: bool, peak_bytes: u64) -> Vec<u8> {
    let mut message = encode(&ReadMessage::Chunks { chunks: Vec::new(), is_last, peak_bytes });
    // The message ends with the number of chunks.
    message.pop();
    chunks.iter().map(|chunk| chunk.groups().len() as u64).sum::<u64>().put(&mut message);
    let yield_budget = YieldBudget::new();
    for chunk in chunks.into_iter().flat_map(ScanChunk::split) {
        chunk.put(&mut message);
        yield_budget.consume(TAG_SET_NS + chunk.bytes()).await;
    }
    message
}

/// As the memory limit of a schema query, asks a node to run it even if its query pool is full.
pub(crate) const ESSENTIAL_BUDGET: u64 = u64::MAX;

/// Sends one message. Fails if the caller has disconnected.
pub(crate) async fn send(responder: &mut dyn Responder, message: &ReadMessage) -> Result<(), RpcError> {
    responder.send(encode(message)).await
}

/// Runs `work` while sending keepalives to the caller.
pub(crate) async fn with_keepalive<T>(
    runtime: &Runtime,
    work: impl Future<Output = T>,
    responder: &mut dyn Responder,
) -> Result<T, RpcError> {
    let mut work = pin!(work);
    loop {
        match runtime.timeout(KEEPALIVE_INTERVAL, work.as_mut()).await {
            Some(output) => return Ok(output),
            None => send(responder, &ReadMessage::Keepalive).await?,
        }
    }
}

#[cfg(test)]
mod tests {
    use tidemark_engine::data::ShardGroupId;
    use tidemark_engine::data::binary::decode_exact;
    use tidemark_engine::scan::request::{Groups, ScanGroup};

    use super::*;

    #[test]
    fn joined_tag_sets_are_sent_as_separate_chunks() {
        let chunk = |host: &str| ScanChunk::Rows {
            groups: Groups::one(&ScanGroup { values: vec![host.into()] }, 1),
            times: vec![1],
            columns: Vec::new(),
            series: vec![0],
            series_keys: [host].into_iter().collect(),
        };
        let mut joined = chunk("a");
        assert!(joined.try_append(&chunk("b")));
        let message = futures_lite::future::block_on(encode_chunks(vec![joined, chunk("c")], true, 300));
        let chunks = ["a", "b", "c"].map(chunk).into();
        assert_eq!(
            decode_exact(&message),
            Ok(ReadMessage::Chunks { chunks, is_last: true, peak_bytes: 300 })
        );
    }

    #[test]
    fn messages_round_trip() {
        let shard = ShardRef { shard: ShardId(3), group: ShardGroupId(2) };
        let stale: ShardStaleness = [(ShardId(3), 2), (ShardId(4), 0)].into_iter().collect();
        for message in [
            ReadMessage::Keepalive,
            ReadMessage::Chunks { chunks: Vec::new(), is_last: true, peak_bytes: 300 },
            ReadMessage::SplitByCore(vec![vec![shard], Vec::new()]),
            ReadMessage::Part { bytes: vec![1, 2], is_last: false },
            ReadMessage::Failed(Error::Closed),
            ReadMessage::TooStale(stale.clone()),
            ReadMessage::ServingStale(stale.clone()),
        ] {
            assert_eq!(decode_exact(&encode(&message)), Ok(message));
        }
        let replies = Some(vec![SchemaQueryReply::Series(vec![b"m".to_vec()])]);
        for response in [
            RemoteSchemaResponse { schema_version: 5, replies, stale },
            RemoteSchemaResponse { schema_version: 5, replies: None, stale: ShardStaleness::default() },
        ] {
            assert_eq!(decode_exact(&encode(&response)), Ok(response));
        }
        assert!(decode_exact::<ReadMessage>(&[7]).is_err());
    }
}
