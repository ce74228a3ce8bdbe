//! Finds the points that their retention policy would delete at once. A restore refuses them, and says what
//! to do.

use std::collections::BTreeSet;

use tidemark_cli::server::RestoreArgs;
use tidemark_influxql::duration::format_duration_go;
use tidemark_influxql::quote_ident;
use tidemark_meta::ClusterMeta;

use super::{Policy, Schema};
use crate::Result;
use crate::common::plan::{Line, Plan};
use crate::common::shard_groups::{RequiredRange, describe};
use crate::common::target::Target;
use crate::common::units::format_time;

/// The database in which a server stores its own statistics. Its expired points never stop a restore that has
/// not asked for it by name.
pub(crate) const MONITOR_DATABASE: &str = "_internal";

/// Retention at the time `now`. The target's policy applies if it exists, and otherwise the source's.
pub(crate) struct Expiry<'a> {
    pub schema: &'a Schema,
    pub target: &'a ClusterMeta,
    pub now: i64,
}

impl<'a> Expiry<'a> {
    pub(crate) fn for_restore(schema: &'a Schema, target: &'a Target, args: &RestoreArgs) -> Result<Self> {
        let now = if args.skip_expired { target.expiry_ns()? } else { target.now_ns() };
        Ok(Self { schema, target: &target.meta, now })
    }

    /// Returns whether retention would delete points of a shard group at its next check.
    pub(crate) fn is_expired(&self, RequiredRange { database, policy, time, .. }: &RequiredRange) -> bool {
        let existing = self.target.retention_policy(database, policy);
        let own = || self.schema.policies().find(|it| it.0 == database && it.1.name == *policy);
        let duration = existing.map(|it| it.duration).or_else(|| Some(own()?.1.duration));
        // The points expire with the target's groups, which may have other boundaries.
        let first = existing.and_then(|it| it.groups_in(*time).next());
        let end = first.map_or(time.end, |it| if it.start > time.start { it.start } else { it.end });
        duration.is_some_and(|duration| duration > 0 && end.saturating_add(duration) < self.now)
    }

    /// Adds the expired ones among a restore's `groups` to its plan, with a conflict unless they may be left
    /// out. `database` is the selected one, if any.
    pub(crate) fn plan(
        &self,
        groups: Vec<RequiredRange>,
        may_skip: bool,
        database: Option<&str>,
        plan: &mut Plan,
    ) {
        let (mut expired, remaining): (Vec<_>, Vec<_>) =
            groups.into_iter().partition(|it| self.is_expired(it));
        expired.sort_by_key(|it| (it.database.clone(), it.policy.clone(), it.time.start));
        let now = format_time(self.now);
        for groups in expired.chunk_by(|a, b| a.names() == b.names()) {
            let text = describe(groups);
            plan.push(Line::LeftOut, format!("{text}, which have expired as of {now}"));
        }
        let [expired, remaining] = [&expired, &remaining].map(|groups| {
            let policies = groups.iter().map(RequiredRange::names);
            BTreeSet::from_iter(policies.filter(|it| database.is_some() || it.0 != MONITOR_DATABASE))
        });
        if !may_skip && !expired.is_empty() {
            let names = expired.iter().map(|(database, policy)| format!("{database}.{policy}"));
            let conflict = format!(
                "retention would delete the older points of {} at once\n\
                 add -skip-expired to restore only the newer points, or first run: {}",
                Vec::from_iter(names).join(", "),
                extending_statements(self.schema, &expired, self.target).join("; ")
            );
            return plan.push(Line::Conflict, conflict);
        }
        // A new server has nothing to compare its clock with, so one that is far ahead shows only here.
        let kind = if remaining.is_empty() { Line::Missing } else { Line::Note };
        for (database, policy) in expired.difference(&remaining) {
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
