//! Leaves out the continuous queries and subscriptions of objects that were imported and then dropped.

use tidemark_meta::ClusterMeta;

use super::{ContinuousQuery, Database, Schema, location, measurements};
use crate::common::pinned_names::PinnedNames;

impl Schema {
    /// Removes the services that need a `pinned` object that `target` lacks, and returns a note for each.
    /// The caller must have checked that none was renamed.
    pub(crate) fn skip_dropped_services(
        &mut self,
        pinned: &PinnedNames,
        target: &ClusterMeta,
    ) -> Vec<String> {
        let dropped = |database: &str, policy: Option<&str>| match target.database(database) {
            None => pinned.contains(database, None).then(|| database.to_owned()),
            Some(info) => policy
                .filter(|name| info.retention_policy(name).is_none() && pinned.contains(database, policy))
                .map(|name| format!("{database}.{name}")),
        };
        let dropped_dependency = |database: &Database, query: &ContinuousQuery| {
            dropped(&database.name, None).or_else(|| {
                let mut create = database.parse(query).ok()?;
                measurements(&mut create.select).into_iter().find_map(|measurement| {
                    let (database, policy) = location(measurement);
                    dropped(database, Some(policy))
                })
            })
        };
        let mut notes = Vec::new();
        for database in &mut self.databases {
            for query in std::mem::take(&mut database.continuous_queries) {
                match dropped_dependency(database, &query) {
                    Some(name) => notes.push(format!(
                        "skipped continuous query {} of {}, because {name} was dropped",
                        query.name, database.name
                    )),
                    None => database.continuous_queries.push(query),
                }
            }
            for policy in &mut database.policies {
                let Some(name) = dropped(&database.name, Some(&policy.name)) else { continue };
                for subscription in policy.subscriptions.drain(..) {
                    notes.push(format!(
                        "skipped subscription {}, because {name} was dropped",
                        subscription.name
                    ));
                }
            }
        }
        notes
    }
}
