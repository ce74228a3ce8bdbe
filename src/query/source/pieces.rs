//! Bytes of questions to other nodes and of the pieces of their answers: docs/protocol/queries.md.

use std::pin::pin;
use std::time::Duration;

use tidemark_engine::model::coded::{Coded, Malformed, bytes_of, take_byte};
use tidemark_engine::scan::request::{CatalogReply, CatalogRequest, ScanChunk, ScanRequest, ShardRef};
use tidemark_engine::{Error, coded_struct};

use crate::cluster::{Answer, CallError};
use crate::runtime::Runtime;

/// A node that works for an answer says so this often.
pub const WORKING_EVERY: Duration = Duration::from_secs(1);

/// Bytes of an answer about what exists that travel together.
pub const PART_BYTES: usize = 256 << 10;

/// The body of [`Call::Scan`](crate::cluster::Call::Scan).
#[derive(Debug, PartialEq)]
pub struct ScanQuestion {
    /// Whether the query has worked for long already.
    pub is_long: bool,
    /// How much the node may lack ([`Lag::lack_of`](crate::cores::Lag::lack_of)) and still answer: others were asked first.
    pub lack_max: u64,
    pub request: ScanRequest,
}

/// The body of [`Call::Catalog`](crate::cluster::Call::Catalog).
#[derive(Debug, PartialEq)]
pub struct CatalogQuestion {
    /// The number of changes that a former answer to the same question came with.
    pub known: Option<u64>,
    /// As of a scan.
    pub lack_max: u64,
    pub request: CatalogRequest,
}

/// The parts of an answer to it, put together.
#[derive(Debug, PartialEq)]
pub struct CatalogAnswer {
    /// [`Cores::schema_changes`](crate::cores::Cores::schema_changes) of the node before its cores were asked.
    pub changes: u64,
    /// One per core. `None`: nothing has changed since the number that is known.
    pub replies: Option<Vec<CatalogReply>>,
}

coded_struct!(ScanQuestion { is_long, lack_max, request });
coded_struct!(CatalogQuestion { known, lack_max, request });
coded_struct!(CatalogAnswer { changes, replies });

/// A piece of an answer.
#[derive(Debug, PartialEq)]
pub enum Piece {
    /// There is nothing to be sent yet.
    Working,
    /// The next chunks of a scan.
    Chunks {
        chunks: Vec<ScanChunk>,
        is_last: bool,
        peak_bytes: u64,
    },
    /// Instead of chunks: these shards lie on several cores. Each list is a question of its own, so that nobody has to merge
    /// what is merged again.
    Apart(Vec<Vec<ShardRef>>),
    /// Bytes of a [`CatalogAnswer`].
    Part {
        bytes: Vec<u8>,
        is_last: bool,
    },
    Failed(Error),
    /// The node was away and lacks rows: others are to be asked first.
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
            _ => return Err(Malformed("piece of an answer")),
        })
    }
}

/// An error: whoever asked is gone.
pub async fn send(answer: &mut dyn Answer, piece: &Piece) -> Result<(), CallError> {
    answer.send(bytes_of(piece)).await
}

/// Works for an answer, and tells who waits for it that it goes on.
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
    use tidemark_engine::model::coded::whole;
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
