//! The requests with which `tidemarkd cluster repair` examines one replica. Each takes a bounded time.

use tidemark_engine::model::binary::{BinaryCodec, Malformed, take_byte};
use tidemark_engine::store::VerifyCursor;

/// Encoded as a `u8` tag, which counts from 0 in this order, and the argument.
#[derive(Debug, Clone)]
pub enum ReplicaCheck {
    /// Returns whether the replica is corrupt, and whether it is being repaired.
    State,
    /// Verifies a part of its files, and returns the next cursor unless that was the last part.
    Verify(Option<VerifyCursor>),
    /// Returns the part of its digest that starts at this series key.
    Digest(Vec<u8>),
    /// Returns whether the shard's replicas are being merged, after storing the new value if there is one.
    /// Core 0 of the shard's checker keeps this for all comparisons, wherever they run.
    Merging(Option<bool>),
}

impl BinaryCodec for ReplicaCheck {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::State => out.push(0),
            Self::Verify(cursor) => {
                out.push(1);
                cursor.put(out);
            }
            Self::Digest(first_key) => {
                out.push(2);
                first_key.put(out);
            }
            Self::Merging(update) => {
                out.push(3);
                update.put(out);
            }
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(match take_byte(bytes)? {
            0 => Self::State,
            1 => Self::Verify(BinaryCodec::take(bytes)?),
            2 => Self::Digest(BinaryCodec::take(bytes)?),
            3 => Self::Merging(BinaryCodec::take(bytes)?),
            _ => return Err(Malformed("unknown replica check")),
        })
    }
}
