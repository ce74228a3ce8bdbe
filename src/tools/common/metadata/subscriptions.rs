//! Plans and creates subscriptions. They change data on other servers, so they are never created on a guess.
//! They are created after the queries have computed their missed windows, which the source has forwarded.

use tidemark_cli::server::SubscriptionChoice;
use tidemark_meta::{Command, Feature, MetaError, RetentionPolicyInfo, SubscriptionMode};

use super::Schema;
use super::object::{Object, Objects};
use crate::common::plan::{Line, Plan};
use crate::common::target::{Target, host_and_port};

/// A subscription of either kind. A durable one starts with an empty queue.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Subscription {
    pub name: String,
    pub delivery: Delivery,
    pub destinations: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Delivery {
    Plain(SubscriptionMode),
    Durable,
}

impl Subscription {
    pub(crate) fn all_of(policy: &RetentionPolicyInfo) -> impl Iterator<Item = Self> {
        let plain =
            policy.subscriptions.iter().map(|it| (&it.name, Delivery::Plain(it.mode), &it.destinations));
        let durable =
            policy.durable_subscriptions.iter().map(|it| (&it.name, Delivery::Durable, &it.destinations));
        plain.chain(durable).map(|(name, delivery, destinations)| Self {
            name: name.clone(),
            delivery,
            destinations: destinations.clone(),
        })
    }

    fn into_command(self, database: String, retention_policy: String) -> Command {
        let Self { name, delivery, destinations } = self;
        match delivery {
            Delivery::Plain(mode) => {
                Command::CreateSubscription { database, retention_policy, name, mode, destinations }
            }
            Delivery::Durable => {
                Command::CreateDurableSubscription { database, retention_policy, name, destinations }
            }
        }
    }
}

/// Without a `choice`, the subscriptions that the target lacks are reported as missing.
pub(crate) fn plan_subscriptions(
    schema: &Schema,
    target: &Target,
    choice: Option<SubscriptionChoice>,
    plan: &mut Plan,
) -> Objects {
    let mut objects = Vec::new();
    // A stopped server is started with this release.
    let supports_durable = target.client().is_none() || target.meta.supports(Feature::DurableSubscriptions);
    let subscriptions = schema.policies().flat_map(|(database, policy)| {
        policy.subscriptions.iter().map(move |it| (database.to_owned(), policy.name.clone(), it))
    });
    for (database, policy, Subscription { name, delivery, destinations }) in subscriptions {
        let object =
            Object::Subscription { database: database.clone(), policy: policy.clone(), name: name.clone() };
        let (loops, destinations): (Vec<_>, Vec<_>) =
            destinations.iter().cloned().partition(|url| target.listens_at(url));
        let existing = target.meta.retention_policy(&database, &policy).into_iter();
        if let Some(existing) = existing.flat_map(|it| Subscription::all_of(it)).find(|it| it.name == *name) {
            if existing.delivery != *delivery || existing.destinations != destinations {
                plan.push(Line::Keep, format!("{object} already exists with different destinations"));
            }
            objects.push((object, None));
            continue;
        }
        // A URL may have a password.
        let describe = |urls: &[String]| {
            format!("{object} to {}", Vec::from_iter(urls.iter().map(|url| host_and_port(url))).join(", "))
        };
        if !loops.is_empty() {
            plan.push(
                Line::LeftOut,
                format!("{}, because that destination is this server", describe(&loops)),
            );
        }
        let description = describe(&destinations);
        match choice {
            _ if destinations.is_empty() => {}
            None => plan.push(
                Line::Missing,
                format!(
                    "{description}, because the backup is from another cluster; add -subscriptions create if \
                     this one replaces it, or -subscriptions skip for a test"
                ),
            ),
            Some(SubscriptionChoice::Skip) => plan.push(Line::LeftOut, description),
            Some(SubscriptionChoice::Create) if *delivery == Delivery::Durable && !supports_durable => {
                plan.push(Line::Conflict, format!("{object}: {}", MetaError::UpgradeIncomplete));
            }
            Some(SubscriptionChoice::Create) => {
                plan.push(Line::Create, description);
                let subscription = Subscription { name: name.clone(), delivery: *delivery, destinations };
                objects.push((object, Some(subscription.into_command(database, policy))));
            }
        }
    }
    Objects(objects)
}
