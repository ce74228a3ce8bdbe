//! Refuses to restore points that their retention policy would delete at once, and says what to do.

use std::collections::BTreeSet;

use tidemark_influxql::duration::format_duration_go;
use tidemark_influxql::quote_ident;
use tidemark_meta::ClusterMeta;

use super::{Policy, Schema};
use crate::common::plan::{Line, Plan};
use crate::common::units::format_time;

/// The database in which a server stores its own statistics. Its expired points never stop a restore that has
/// not asked for it by name.
pub(crate) const MONITOR_DATABASE: &str = "_internal";

/// The shard groups of a restore, divided by whether retention would delete them at time `now`.
pub(crate) struct Expiry<'a> {
    pub now: i64,
    /// The database and policy of the expired groups.
    pub expired: BTreeSet<(&'a str, &'a str)>,
    /// The same of the other groups that have data.
    pub remaining: BTreeSet<(&'a str, &'a str)>,
}

impl Expiry<'_> {
    /// Adds a conflict unless the expired groups may be left out. `database` is the selected one, if any.
    pub(crate) fn check(
        mut self,
        may_skip: bool,
        database: Option<&str>,
        (schema, target): (&Schema, &ClusterMeta),
        plan: &mut Plan,
    ) {
        if database.is_none() {
            self.expired.retain(|(database, _)| *database != MONITOR_DATABASE);
            self.remaining.retain(|(database, _)| *database != MONITOR_DATABASE);
        }
        let names = self.expired.iter().map(|(database, policy)| format!("{database}.{policy}"));
        if !may_skip && !self.expired.is_empty() {
            let conflict = format!(
                "retention would delete the older points of {} at once\n\
                 add -skip-expired to restore only the newer points, or first run: {}",
                Vec::from_iter(names).join(", "),
                extending_statements(schema, &self.expired, target).join("; ")
            );
            return plan.push(Line::Conflict, conflict);
        }
        // A new server has nothing to compare its clock with, so one that is far ahead shows only here.
        let (kind, now) =
            (if self.remaining.is_empty() { Line::Missing } else { Line::Note }, format_time(self.now));
        for (database, policy) in self.expired.difference(&self.remaining) {
            let text = format!(
                "all points of {database}.{policy} have expired; correct the clock if the time is not {now}"
            );
            plan.push(kind, text);
        }
    }
}

/// Returns the statements that make the `expiring` policies keep their points.
fn extending_statements(
    schema: &Schema,
    expiring: &BTreeSet<(&str, &str)>,
    target: &ClusterMeta,
) -> Vec<String> {
    let mut statements = Vec::new();
    for database in &schema.databases {
        let is_expiring = |policy: &Policy| expiring.contains(&(&database.name, &policy.name));
        let (name, mut policies) = (quote_ident(&database.name), Vec::from_iter(&database.policies));
        let is_default = |policy: &Policy| policy.name == database.default_policy;
        let existing = target.database(&database.name);
        // A database is created together with its default policy.
        let needs_database = existing.is_none() && database.policies.iter().any(is_expiring);
        policies.retain(|policy| is_expiring(policy) || needs_database && is_default(policy));
        policies.sort_by_key(|policy| !is_default(policy));
        for (at, policy) in policies.into_iter().enumerate() {
            let duration = match is_expiring(policy) || policy.duration == 0 {
                true => "INF".to_owned(),
                false => format_duration_go(policy.duration),
            };
            let replicas = policy.replica_n.map_or(target.nodes.len().clamp(1, 3), |count| count as usize);
            let group_duration = format_duration_go(policy.shard_group_duration);
            let settings =
                format!("DURATION {duration} REPLICATION {replicas} SHARD DURATION {group_duration}");
            let policy_name = quote_ident(&policy.name);
            statements.push(if existing.is_some_and(|it| it.retention_policy(&policy.name).is_some()) {
                format!("ALTER RETENTION POLICY {policy_name} ON {name} DURATION INF")
            } else if needs_database && at == 0 {
                format!("CREATE DATABASE {name} WITH {settings} NAME {policy_name}")
            } else {
                format!("CREATE RETENTION POLICY {policy_name} ON {name} {settings}")
            });
        }
    }
    statements
}
