//! The request and response messages for remote reads, specified in docs/protocol/queries.md.

use std::pin::pin;
use std::time::Duration;

use tidemark_engine::model::ShardRef;
use tidemark_engine::model::binary::{Coded, Malformed, bytes_of, take_byte};
use tidemark_engine::scan::request::{CatalogReply, CatalogRequest, ScanChunk, ScanRequest};
use tidemark_engine::{Error, coded_struct};
use tidemark_runtime::Runtime;

use crate::cluster::{Answer, CallError};

/// The interval between keepalives while a node computes a response.
pub const WORKING_EVERY: Duration = Duration::from_secs(1);

/// The maximum size of one part of a schema response.
pub const PART_BYTES: usize = 256 << 10;

/// The body of [`Call::Scan`](crate::cluster::Call::Scan).
#[derive(Debug, PartialEq)]
pub struct ScanQuestion {
    /// Whether the query is already classified as long-running.
    pub is_long: bool,
    /// The highest staleness at which the node may serve the request: 0 if current, 1 if missing recent
    /// writes, 2 if recovering from downtime. The coordinator raises it after trying better replicas.
    pub lack_max: u64,
    pub request: ScanRequest,
}

/// The body of a schema query RPC.
#[derive(Debug, PartialEq)]
pub struct CatalogQuestion {
    /// The schema version of the coordinator's cached reply to the same query.
    pub known: Option<u64>,
    /// See [`RemoteScanRequest::staleness_max`].
    pub lack_max: u64,
    pub request: CatalogRequest,
}

/// The response to a [`RemoteSchemaRequest`], reassembled from its parts.
#[derive(Debug, PartialEq)]
pub struct CatalogAnswer {
    /// The node's [`Cores::schema_changes`](crate::cores::Cores::schema_changes) counter, read before the
    /// lookup.
    pub changes: u64,
    /// One reply per core, or `None` if the cached version is still current.
    pub replies: Option<Vec<CatalogReply>>,
}

coded_struct!(ScanQuestion { is_long, lack_max, request });
coded_struct!(CatalogQuestion { known, lack_max, request });
coded_struct!(CatalogAnswer { changes, replies });

/// One message in a response stream.
#[derive(Debug, PartialEq)]
pub enum Piece {
    /// The node is still working and has nothing to send yet.
    Working,
    /// The next chunks of a scan.
    Chunks {
        chunks: Vec<ScanChunk>,
        is_last: bool,
        peak_bytes: u64,
    },
    /// Sent instead of chunks if the shards span several cores. The coordinator requests each group
    /// separately, which avoids merging on both nodes.
    Apart(Vec<Vec<ShardRef>>),
    /// A fragment of an encoded [`RemoteSchemaResponse`].
    Part {
        bytes: Vec<u8>,
        is_last: bool,
    },
    Failed(Error),
    /// The node is missing writes, so the coordinator should try other replicas first.
    Behind,
}

impl Coded for Piece {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Working => out.push(0),
            Self::Chunks { chunks, is_last, peak_bytes } => {
                out.push(1);
                is_last.put(out);
                peak_bytes.put(out);
                chunks.put(out);
            }
            Self::Apart(lists) => {
                out.push(2);
                lists.put(out);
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
            Self::Behind => out.push(5),
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(match take_byte(bytes)? {
            0 => Self::Working,
            1 => {
                let (is_last, peak_bytes) = (Coded::take(bytes)?, Coded::take(bytes)?);
                Self::Chunks { chunks: Coded::take(bytes)?, is_last, peak_bytes }
            }
            2 => Self::Apart(Coded::take(bytes)?),
            3 => {
                let is_last = Coded::take(bytes)?;
                Self::Part { bytes: Coded::take(bytes)?, is_last }
            }
            4 => Self::Failed(Coded::take(bytes)?),
            5 => Self::Behind,
            _ => return Err(Malformed("read response message")),
        })
    }
}

/// Sends one message. Fails if the caller has disconnected.
pub async fn send(answer: &mut dyn Answer, piece: &Piece) -> Result<(), CallError> {
    answer.send(bytes_of(piece)).await
}

/// Runs `work` while sending keepalives to the caller.
pub async fn while_working<T>(
    runtime: &Runtime,
    work: impl Future<Output = T>,
    answer: &mut dyn Answer,
) -> Result<T, CallError> {
    let mut work = pin!(work);
    loop {
        match runtime.timeout(WORKING_EVERY, work.as_mut()).await {
            Some(done) => return Ok(done),
            None => send(answer, &Piece::Working).await?,
        }
    }
}

#[cfg(test)]
mod tests {
    use tidemark_engine::model::binary::whole;
    use tidemark_engine::model::{ShardGroupId, ShardId};

    use super::*;

    #[test]
    fn pieces_come_back() {
        let shard = ShardRef { shard: ShardId(3), group: ShardGroupId(2) };
        for piece in [
            Piece::Working,
            Piece::Chunks { chunks: Vec::new(), is_last: true, peak_bytes: 300 },
            Piece::Apart(vec![vec![shard], Vec::new()]),
            Piece::Part { bytes: vec![1, 2], is_last: false },
            Piece::Failed(Error::Closed),
            Piece::Behind,
        ] {
            assert_eq!(whole(&bytes_of(&piece)), Ok(piece));
        }
        let replies = Some(vec![CatalogReply::Series(vec![b"m".to_vec()])]);
        for answer in [CatalogAnswer { changes: 5, replies }, CatalogAnswer { changes: 5, replies: None }] {
            assert_eq!(whole(&bytes_of(&answer)), Ok(answer));
        }
        assert!(whole::<Piece>(&[6]).is_err());
    }
}
