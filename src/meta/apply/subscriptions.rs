//! Creates, alters and drops subscriptions. The proposer checks their URLs.

use super::access::policy_mut;
use crate::{ClusterMeta, DurableSubscription, MetaError, RetentionPolicyInfo, SubscriptionId};

/// Returns the policy that gets a new subscription.
pub(super) fn policy_without<'a>(
    meta: &'a mut ClusterMeta,
    database: &str,
    policy: &str,
    name: &str,
) -> Result<&'a mut RetentionPolicyInfo, MetaError> {
    let policy = policy_mut(meta, database, policy)?;
    if policy.has_subscription(name) { Err(MetaError::SubscriptionExists) } else { Ok(policy) }
}

pub(super) fn create_durable(
    meta: &mut ClusterMeta,
    database: &str,
    policy: &str,
    name: &str,
    destinations: &[String],
) -> Result<(), MetaError> {
    let (id, destinations) = (SubscriptionId(meta.index), destinations.to_vec());
    let subscription = DurableSubscription { id, name: name.to_owned(), destinations };
    policy_without(meta, database, policy, name)?.durable_subscriptions.push(subscription);
    Ok(())
}

pub(super) fn alter(
    policy: &mut RetentionPolicyInfo,
    name: &str,
    destinations: &[String],
) -> Result<(), MetaError> {
    if policy.subscriptions.iter().any(|it| it.name == name) {
        return Err(MetaError::SubscriptionNotDurable);
    }
    let subscription = policy.durable_subscriptions.iter_mut().find(|it| it.name == name);
    let subscription = subscription.ok_or(MetaError::SubscriptionNotFound)?;
    if subscription.destinations.len() != destinations.len() {
        return Err(MetaError::DestinationCountChanged(subscription.destinations.len()));
    }
    subscription.destinations = destinations.to_vec();
    Ok(())
}

pub(super) fn remove(policy: &mut RetentionPolicyInfo, name: &str) -> Result<(), MetaError> {
    if !policy.has_subscription(name) {
        return Err(MetaError::SubscriptionNotFound);
    }
    policy.subscriptions.retain(|it| it.name != name);
    policy.durable_subscriptions.retain(|it| it.name != name);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::Command;
    use crate::apply::apply;
    use crate::apply::owners::tests::cluster;

    #[test]
    fn id_survives_an_alter_and_is_never_reused() {
        let mut meta = cluster(2);
        let mut run = |command: fn(String, String, String) -> Command| {
            let command = command("db".into(), String::new(), "s".into());
            apply(&mut meta, &command).expect("failed to apply the command");
            let subscription = meta.durable_subscriptions().next();
            (meta.index, subscription.map(|(_, _, it)| (it.id.0, it.destinations.concat())))
        };
        let create = |database, retention_policy, name| Command::CreateDurableSubscription {
            database,
            retention_policy,
            name,
            destinations: vec!["old".into()],
        };
        let (first, created) = run(create);
        assert_eq!(created, Some((first, "old".into())));
        let (_, altered) = run(|database, retention_policy, name| Command::AlterSubscription {
            database,
            retention_policy,
            name,
            destinations: vec!["new".into()],
        });
        assert_eq!(altered, Some((first, "new".into())));
        let (_, dropped) = run(|database, retention_policy, name| Command::DropSubscription {
            database,
            retention_policy,
            name,
        });
        assert_eq!(dropped, None);
        assert_eq!(run(create).1, Some((first + 3, "old".into())));
    }
}
