//! Plans and creates subscriptions. They change data on other servers, so they are never created on a guess.

use tidemark_cli::server::SubscriptionChoice;
use tidemark_meta::{Command, SubscriptionInfo};

use super::object::{self, Expected, Object};
use super::{Outcome, Schema};
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::plan::{Line, Plan};
use crate::common::target::{Target, host_and_port};

#[derive(Default)]
pub(crate) struct Subscriptions(Vec<Expected>);

impl Subscriptions {
    /// Without a `choice`, the subscriptions that the target lacks are reported as missing.
    pub(crate) fn plan(
        schema: &Schema,
        target: &Target,
        choice: Option<SubscriptionChoice>,
        plan: &mut Plan,
    ) -> Self {
        let mut planned = Self::default();
        for (database, policy) in schema.policies() {
            for subscription in &policy.subscriptions {
                planned.add((database, &policy.name, subscription), target, choice, plan);
            }
        }
        planned
    }

    fn add(
        &mut self,
        (database, policy, SubscriptionInfo { name, mode, destinations }): (&str, &str, &SubscriptionInfo),
        target: &Target,
        choice: Option<SubscriptionChoice>,
        plan: &mut Plan,
    ) {
        let (database, policy) = (database.to_owned(), policy.to_owned());
        let object =
            Object::Subscription { database: database.clone(), policy: policy.clone(), name: name.clone() };
        let (loops, destinations): (Vec<_>, Vec<_>) =
            destinations.iter().cloned().partition(|url| target.listens_at(url));
        let existing = target.meta.retention_policy(&database, &policy).into_iter();
        if let Some(existing) = existing.flat_map(|it| &it.subscriptions).find(|it| it.name == *name) {
            if existing.mode != *mode || existing.destinations != destinations {
                plan.push(Line::Keep, format!("{object} already exists with different destinations"));
            }
            return self.0.push((object, None));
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
            Some(SubscriptionChoice::Create) => {
                plan.push(Line::Create, description);
                let (retention_policy, name, mode) = (policy, name.clone(), *mode);
                let command =
                    Command::CreateSubscription { database, retention_policy, name, mode, destinations };
                self.0.push((object, Some(command)));
            }
        }
    }

    /// Call it after the queries have computed their missed windows, which the source has already forwarded.
    pub(crate) fn create(&self, target: &AdminClient) -> Result<Outcome> {
        object::create(&self.0, target)
    }
}
