//! Subscriptions whose points wait on disk until each destination has them.
//!
//! They are listed apart from the plain ones, so that no code and no earlier tool mistakes one for the other.
//! A name is unique across both lists of a retention policy.

use std::fmt;

use tidemark_engine::data::binary::{BinaryCodec, Malformed};

use crate::data::{ClusterMeta, DatabaseInfo, RetentionPolicyInfo};

/// The log index of the command that created the subscription. Metadata with at least this index that lacks
/// the id therefore shows that the subscription was dropped, unless a recovery has skipped the index.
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

impl ClusterMeta {
    /// Returns the durable subscriptions of all retention policies.
    pub fn durable_subscriptions(
        &self,
    ) -> impl Iterator<Item = (&DatabaseInfo, &RetentionPolicyInfo, &DurableSubscription)> {
        self.databases.iter().flat_map(|database| {
            database.retention_policies.iter().flat_map(move |policy| {
                policy.durable_subscriptions.iter().map(move |it| (&**database, &**policy, it))
            })
        })
    }

    pub fn durable_subscription(
        &self,
        id: SubscriptionId,
    ) -> Option<(&DatabaseInfo, &RetentionPolicyInfo, &DurableSubscription)> {
        self.durable_subscriptions().find(|(_, _, subscription)| subscription.id == id)
    }

    /// Names a durable subscription in a message, as in "up of plant.autogen".
    pub fn subscription_name(&self, id: SubscriptionId) -> String {
        self.durable_subscription(id).map_or_else(
            || id.to_string(),
            |(database, policy, it)| format!("{} of {}.{}", it.name, database.name, policy.name),
        )
    }
}

impl RetentionPolicyInfo {
    /// Returns whether a subscription of either kind has this name.
    pub fn has_subscription(&self, name: &str) -> bool {
        self.subscriptions.iter().any(|it| it.name == name)
            || self.durable_subscriptions.iter().any(|it| it.name == name)
    }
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
