//! The request and response messages for remote reads, specified in docs/internals/protocol/queries.md.

use std::pin::pin;
use std::time::Duration;

use tidemark_engine::model::ShardRef;
use tidemark_engine::model::binary::{BinaryCodec, Malformed, encode, take_byte};
use tidemark_engine::scan::request::{ScanChunk, ScanRequest, SchemaQuery, SchemaQueryReply};
use tidemark_engine::{Error, binary_struct};
use tidemark_runtime::Runtime;

use crate::cluster::{Responder, RpcError};

/// The interval between keepalives while a node computes a response.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum size of one fragment ([`ReadMessage::Part`]) of a schema response.
pub(crate) const PART_BYTES: usize = 256 << 10;

/// The body of [`RpcMethod::Scan`](crate::cluster::RpcMethod::Scan).
#[derive(Debug, PartialEq)]
pub(crate) struct RemoteScanRequest {
    /// Whether the coordinator has classified the query as long-running, which lowers its scheduling
    /// priority.
    pub is_long: bool,
    /// The highest staleness at which the node may serve the request: 0 if current, 1 if missing recent
    /// writes, 2 if recovering from downtime. The coordinator raises it after trying better replicas.
    pub staleness_max: u64,
    pub request: ScanRequest,
}

/// The body of a schema query RPC.
#[derive(Debug, PartialEq)]
pub(crate) struct RemoteSchemaRequest {
    /// The schema version of the coordinator's cached reply to the same query.
    pub cached_version: Option<u64>,
    /// See [`RemoteScanRequest::staleness_max`].
    pub staleness_max: u64,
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
}

binary_struct!(RemoteScanRequest { is_long, staleness_max, request });
binary_struct!(RemoteSchemaRequest { cached_version, staleness_max, request });
binary_struct!(RemoteSchemaResponse { schema_version, replies });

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
    /// The node is missing writes, so the coordinator should try other replicas first.
    Stale,
}

impl BinaryCodec for ReadMessage {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Keepalive => out.push(0),
            Self::Chunks { chunks, is_last, peak_bytes } => {
                out.push(1);
                is_last.put(out);
                peak_bytes.put(out);
                chunks.put(out);
            }
            Self::SplitByCore(shard_lists) => {
                out.push(2);
                shard_lists.put(out);
            }
            Self::Part { bytes, is_last } => {
                out.push(3);
                is_last.put(out);
                bytes.put(out);
            }
            Self::Failed(error) => {
                out.push(4);
                error.put(out);
            }
            Self::Stale => out.push(5),
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(match take_byte(bytes)? {
            0 => Self::Keepalive,
            1 => {
                let (is_last, peak_bytes) = (BinaryCodec::take(bytes)?, BinaryCodec::take(bytes)?);
                Self::Chunks { chunks: BinaryCodec::take(bytes)?, is_last, peak_bytes }
            }
            2 => Self::SplitByCore(BinaryCodec::take(bytes)?),
            3 => {
                let is_last = BinaryCodec::take(bytes)?;
                Self::Part { bytes: BinaryCodec::take(bytes)?, is_last }
            }
            4 => Self::Failed(BinaryCodec::take(bytes)?),
            5 => Self::Stale,
            _ => return Err(Malformed("unknown read response message")),
        })
    }
}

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
    use tidemark_engine::model::binary::decode_exact;
    use tidemark_engine::model::{ShardGroupId, ShardId};

    use super::*;

    #[test]
    fn messages_round_trip() {
        let shard = ShardRef { shard: ShardId(3), group: ShardGroupId(2) };
        for message in [
            ReadMessage::Keepalive,
            ReadMessage::Chunks { chunks: Vec::new(), is_last: true, peak_bytes: 300 },
            ReadMessage::SplitByCore(vec![vec![shard], Vec::new()]),
            ReadMessage::Part { bytes: vec![1, 2], is_last: false },
            ReadMessage::Failed(Error::Closed),
            ReadMessage::Stale,
        ] {
            assert_eq!(decode_exact(&encode(&message)), Ok(message));
        }
        let replies = Some(vec![SchemaQueryReply::Series(vec![b"m".to_vec()])]);
        for response in [
            RemoteSchemaResponse { schema_version: 5, replies },
            RemoteSchemaResponse { schema_version: 5, replies: None },
        ] {
            assert_eq!(decode_exact(&encode(&response)), Ok(response));
        }
        assert!(decode_exact::<ReadMessage>(&[6]).is_err());
    }
}
