//! Subscriptions whose points wait on disk until each destination has them.
//!
//! They are listed apart from the plain ones, so that no code and no earlier tool mistakes one for the other.
//! A name is unique across both lists of a retention policy.

use std::fmt;

use tidemark_engine::data::binary::{BinaryCodec, Malformed};

/// The log index of the command that created the subscription. Metadata with at least this index that lacks
/// the id therefore shows that the subscription was dropped, unless a recovery has come in between.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubscriptionId(pub u64);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DurableSubscription {
    pub id: SubscriptionId,
    pub name: String,
    /// URLs with their secrets, for [`WriteUrl::parse`](crate::WriteUrl::parse). Their number never changes,
    /// because a queue belongs to a position in this list.
    pub destinations: Vec<String>,
}

impl DurableSubscription {
    /// Each destination costs every write a sync.
    pub const DESTINATIONS_MAX: usize = 16;
}

impl fmt::Display for SubscriptionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl BinaryCodec for SubscriptionId {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        u64::take(bytes).map(Self)
    }
}
