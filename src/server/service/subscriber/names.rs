//! Identifies a subscription in the log.

use tidemark_influxql::redact_destination;
use tidemark_meta::{ClusterMeta, SubscriptionId};

/// The fields of a log line about one destination of a durable subscription. They hold no secrets.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Names {
    pub name: String,
    pub database: String,
    pub retention_policy: String,
    pub destination: String,
}

impl Names {
    /// Returns `None` if the subscription has been dropped.
    pub(super) fn of_durable(meta: &ClusterMeta, id: SubscriptionId, destination: usize) -> Option<Self> {
        let (database, policy, subscription) = meta.durable_subscription(id)?;
        Some(Self {
            name: subscription.name.clone(),
            database: database.name.clone(),
            retention_policy: policy.name.clone(),
            destination: redact_destination(subscription.destinations.get(destination)?),
        })
    }
}
