//! The part of a cluster's data that a snapshot holds, or that a restore asks for.

use std::fmt;
use std::sync::Arc;

use tidemark_cli::server::Selection;
use tidemark_engine::binary_struct;
use tidemark_engine::data::ShardId;
use tidemark_meta::{ClusterMeta, DatabaseInfo, RetentionPolicyInfo, ShardGroupInfo};
use tidemark_model::TimeRange;

use crate::Result;
use crate::common::units::{format_time, parse_time};

/// A name that is `None` matches all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Scope {
    pub database: Option<String>,
    pub policy: Option<String>,
    pub time: TimeRange,
}

binary_struct!(Scope { database, policy, time });

impl Scope {
    pub(crate) const ALL: Self = Self { database: None, policy: None, time: TimeRange::ALL };

    /// Parses the flags `-database`, `-retention`, `-start` and `-end`.
    pub(crate) fn from_flags(selection: &Selection, start: Option<&str>, end: Option<&str>) -> Result<Self> {
        let name = |name: &str| (!name.is_empty()).then(|| name.to_owned());
        let time = TimeRange::new(
            start.map_or(Ok(TimeRange::ALL.start), |text| parse_time("start", text))?,
            end.map_or(Ok(TimeRange::ALL.end), |text| parse_time("end", text))?,
        );
        if time.is_empty() {
            let (start, end) = (format_time(time.start), format_time(time.end));
            return Err(format!("the time range is empty: -start {start} is not before -end {end}").into());
        }
        Ok(Self { database: name(selection.database()), policy: name(selection.retention_policy()), time })
    }

    /// Returns the scope of the shard group that has `shard`, if that group is in this scope.
    pub(crate) fn narrow_to_shard(&self, meta: &ClusterMeta, shard: ShardId) -> Option<Self> {
        let Group { database, policy, info } =
            self.groups(meta).find(|group| group.info.shard(shard).is_some())?;
        let time = info.range().intersect(&self.time);
        Some(Self { database: Some(database.name.clone()), policy: Some(policy.name.clone()), time })
    }

    pub(crate) fn has_database(&self, name: &str) -> bool {
        self.database.as_ref().is_none_or(|database| database == name)
    }

    pub(crate) fn has_policy(&self, database: &str, name: &str) -> bool {
        self.has_database(database) && self.policy.as_ref().is_none_or(|policy| policy == name)
    }

    /// Returns whether everything in `other` is in this scope.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        (self.database.is_none() || self.database == other.database)
            && (self.policy.is_none() || self.policy == other.policy)
            && self.time.intersect(&other.time) == other.time
    }

    /// Returns the retention policies of `meta` that are in the scope.
    pub(crate) fn policies<'m>(
        &self,
        meta: &'m ClusterMeta,
    ) -> impl Iterator<Item = (&'m DatabaseInfo, &'m RetentionPolicyInfo)> {
        policies(meta).filter(|(database, policy)| self.has_policy(&database.name, &policy.name))
    }

    /// Returns the shard groups of `meta` that overlap the scope.
    pub(crate) fn groups<'m>(&self, meta: &'m ClusterMeta) -> impl Iterator<Item = Group<'m>> {
        groups(meta).filter(|group| {
            self.has_policy(&group.database.name, &group.policy.name)
                && group.info.range().overlaps(&self.time)
        })
    }

    /// Fails if `meta` lacks the database or retention policy that the scope names.
    pub(crate) fn check_names(&self, meta: &ClusterMeta) -> Result<()> {
        match (&self.database, &self.policy) {
            (Some(name), _) if meta.database(name).is_none() => {
                Err(format!("database not found: {name}").into())
            }
            (_, Some(name)) if self.policies(meta).next().is_none() => {
                Err(format!("retention policy not found: {name}").into())
            }
            _ => Ok(()),
        }
    }

    /// Removes the databases and retention policies outside the scope from `meta`.
    pub(crate) fn retain_policies(&self, meta: &mut ClusterMeta) {
        meta.databases.retain(|database| self.has_database(&database.name));
        for database in meta.databases.iter_mut().map(Arc::make_mut) {
            let name = &database.name;
            database.retention_policies.retain(|policy| self.has_policy(name, &policy.name));
        }
    }

    /// Removes everything outside the scope from `meta`. The backup of one database has the grants on it, but
    /// no password hashes.
    pub(crate) fn apply(&self, meta: &mut ClusterMeta) {
        self.retain_policies(meta);
        retain_groups(meta, |group| group.deleted_at.is_none() && group.range().overlaps(&self.time));
        if self.database.is_some() {
            meta.users.edit().retain_mut(|user| {
                let user = Arc::make_mut(user);
                user.privileges.retain(|grant| self.has_database(&grant.database));
                user.clear_credentials();
                user.admin = false;
                !user.privileges.is_empty()
            });
        }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.database {
            Some(name) => write!(f, "database {name}")?,
            None => f.write_str("all databases")?,
        }
        self.policy.iter().try_for_each(|name| write!(f, ", retention policy {name}"))?;
        if self.time.start != TimeRange::ALL.start {
            write!(f, ", from {}", format_time(self.time.start))?;
        }
        if self.time.end != TimeRange::ALL.end {
            write!(f, ", before {}", format_time(self.time.end))?;
        }
        Ok(())
    }
}

/// A shard group with its database and retention policy.
#[derive(Clone, Copy)]
pub(crate) struct Group<'m> {
    pub database: &'m DatabaseInfo,
    pub policy: &'m RetentionPolicyInfo,
    pub info: &'m ShardGroupInfo,
}

impl fmt::Display for Group<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { database, policy, info } = self;
        write!(f, "{}.{}, group {} from {}", database.name, policy.name, info.id, format_time(info.start))
    }
}

pub(crate) fn policies(meta: &ClusterMeta) -> impl Iterator<Item = (&DatabaseInfo, &RetentionPolicyInfo)> {
    let databases = meta.databases.iter();
    databases
        .flat_map(|database| database.retention_policies.iter().map(move |policy| (&**database, &**policy)))
}

/// Returns all shard groups that are not deleted.
pub(crate) fn groups(meta: &ClusterMeta) -> impl Iterator<Item = Group<'_>> {
    policies(meta)
        .flat_map(|(database, policy)| policy.live_groups().map(move |info| Group { database, policy, info }))
}

pub(crate) fn retain_groups(meta: &mut ClusterMeta, should_retain: impl Fn(&ShardGroupInfo) -> bool) {
    for database in &mut meta.databases {
        for policy in &mut Arc::make_mut(database).retention_policies {
            Arc::make_mut(policy).shard_groups.retain(|group| should_retain(group));
        }
    }
}
