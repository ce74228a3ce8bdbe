//! The requests with which `tidemarkd cluster repair` examines one replica. Each takes a bounded time.

use tidemark_engine::binary_enum;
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

binary_enum!(ReplicaCheck, "unknown replica check", {
    0 => State,
    1 => Verify(cursor),
    2 => Digest(first_key),
    3 => Merging(update),
});
