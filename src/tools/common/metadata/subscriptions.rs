//! Plans and creates subscriptions. They change data on other servers, so they are never created on a guess.
//! They are created after the queries have computed their missed windows, which the source has forwarded.

use tidemark_cli::server::SubscriptionChoice;
use tidemark_meta::{Command, SubscriptionInfo};

use super::Schema;
use super::object::{Object, Objects};
use crate::common::plan::{Line, Plan};
use crate::common::target::{Target, host_and_port};

/// Without a `choice`, the subscriptions that the target lacks are reported as missing.
pub(crate) fn plan_subscriptions(
    schema: &Schema,
    target: &Target,
    choice: Option<SubscriptionChoice>,
    plan: &mut Plan,
) -> Objects {
    let mut objects = Vec::new();
    let subscriptions = schema.policies().flat_map(|(database, policy)| {
        policy.subscriptions.iter().map(move |it| (database.to_owned(), policy.name.clone(), it))
    });
    for (database, policy, SubscriptionInfo { name, mode, destinations }) in subscriptions {
        let object =
            Object::Subscription { database: database.clone(), policy: policy.clone(), name: name.clone() };
        let (loops, destinations): (Vec<_>, Vec<_>) =
            destinations.iter().cloned().partition(|url| target.listens_at(url));
        let existing = target.meta.retention_policy(&database, &policy).into_iter();
        if let Some(existing) = existing.flat_map(|it| &it.subscriptions).find(|it| it.name == *name) {
            if existing.mode != *mode || existing.destinations != destinations {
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
            Some(SubscriptionChoice::Create) => {
                plan.push(Line::Create, description);
                let (retention_policy, name, mode) = (policy, name.clone(), *mode);
                let command =
                    Command::CreateSubscription { database, retention_policy, name, mode, destinations };
                objects.push((object, Some(command)));
            }
        }
    }
    Objects(objects)
}
