//! Creates the objects of a [`Schema`] that the target lacks.

mod queries;
mod unfed;

use tidemark_influxql::duration::format_duration_go;
use tidemark_meta::{
    ClusterMeta, Command, ContinuousQueryInfo, Privilege, RetentionPolicyChange, RetentionPolicySpec,
    SubscriptionInfo, WriteLimitsChange,
};

use self::unfed::UnfedQueries;
use super::backlog::{Backlog, Entry};
use super::{ContinuousQuery, Database, Outcome, Policy, Schema, User};
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::subscriptions::remove_loops;

/// Above this cost, verifying a hash takes more than a second, and wrong passwords could overload the server.
const BCRYPT_COST_MAX: u32 = 14;

impl Schema {
    /// Creates databases, retention policies, defaults, users and grants.
    pub(crate) fn create_containers(&self, target: &AdminClient) -> Result<Outcome> {
        let mut applier = Applier::new(self, target)?;
        for database in &self.databases {
            applier.create_database(database)?;
        }
        for user in &self.users {
            applier.create_user(user)?;
        }
        applier.verify()
    }

    /// Creates continuous queries with their progress, and subscriptions. Call it after the data is in place,
    /// because the queries start to read it.
    pub(crate) fn create_services(&self, target: &AdminClient, backlog: &mut Backlog) -> Result<Outcome> {
        let mut applier = Applier::new(self, target)?;
        applier.unfed = applier.find_unfed_queries();
        // A running server schedules a new query from the current time, and then overwrites any recorded
        // progress. The missed windows are therefore computed before the queries are created, and again for
        // those that end meanwhile. The second pass also retries the failures of the first.
        let mut progress = backlog.entries.clone();
        applier.catch_up(backlog, &mut progress)?;
        applier.create_continuous_queries(backlog)?;
        let failures = applier.catch_up(backlog, &mut progress)?;
        applier.outcome.failures.extend(failures);
        let after = target.metadata()?;
        for (database, query) in self.queries() {
            if find_query(&after, database, query).is_some()
                && applier.can_run(database, query)
                && let Some(entry) = backlog.entry(database, query)
                && let Some(advanced) = progress.iter().find(|it| it.is_for(database, query))
            {
                applier.record_progress(database, query, advanced)?;
                if advanced.is_done {
                    entry.clone_from(advanced);
                }
            }
        }
        // A query that was postponed needs the other entries too, to recognize their results.
        let is_included =
            |entry: &Entry| self.queries().any(|(database, query)| entry.is_for(database, query));
        if applier.outcome.failures.is_empty() && backlog.entries.iter().all(is_included) {
            backlog.entries.clear();
        }
        backlog.save()?;
        // Subscriptions come last, because the source has already forwarded some of the results above.
        for database in &self.databases {
            for policy in &database.policies {
                for subscription in &policy.subscriptions {
                    applier.create_subscription(&database.name, &policy.name, subscription)?;
                }
            }
        }
        applier.verify()
    }

    pub(crate) fn queries(&self) -> impl Iterator<Item = (&Database, &ContinuousQuery)> {
        self.databases.iter().flat_map(|it| it.continuous_queries.iter().map(move |query| (it, query)))
    }
}

pub(super) fn describe_query(database: &Database, query: &ContinuousQuery) -> String {
    format!("continuous query {} of {}", query.name, database.name)
}

/// An object that the target must have at the end.
struct Expected<'a> {
    description: String,
    is_present: Box<dyn Fn(&ClusterMeta) -> bool + 'a>,
    is_new: bool,
}

struct Applier<'a> {
    schema: &'a Schema,
    target: &'a AdminClient,
    /// The target's metadata before the first change.
    before: ClusterMeta,
    unfed: UnfedQueries,
    expected: Vec<Expected<'a>>,
    outcome: Outcome,
}

impl<'a> Applier<'a> {
    fn new(schema: &'a Schema, target: &'a AdminClient) -> Result<Self> {
        let before = target.metadata()?;
        let (unfed, outcome) = (UnfedQueries::default(), Outcome::default());
        Ok(Self { schema, target, before, unfed, expected: Vec::new(), outcome })
    }

    /// Calls `create` unless the target has the object. Returns whether it has the object afterward.
    fn ensure<T>(
        &mut self,
        description: &str,
        is_present: impl Fn(&ClusterMeta) -> bool + 'a,
        create: impl FnOnce(&AdminClient) -> Result<T>,
    ) -> Result<bool> {
        let is_new = !is_present(&self.before);
        // A command whose response was lost is sent again, and may then be rejected as a duplicate.
        if is_new
            && let Err(error) = create(self.target)
            && !is_present(&self.target.metadata()?)
        {
            self.outcome.failures.push(format!("{description}: {error}"));
            return Ok(false);
        }
        let description = description.to_owned();
        self.expected.push(Expected { description, is_present: Box::new(is_present), is_new });
        Ok(true)
    }

    fn note_difference(&mut self, description: &str, difference: &str) {
        self.outcome
            .notes
            .push(format!("{description} already exists with {difference} and was not changed"));
    }

    /// Reads the metadata back and counts the objects.
    fn verify(mut self) -> Result<Outcome> {
        let meta = self.target.metadata()?;
        for Expected { description, is_present, is_new } in self.expected {
            match (is_present(&meta), is_new) {
                (true, true) => self.outcome.created += 1,
                (true, false) => self.outcome.existing += 1,
                (false, _) => self.outcome.failures.push(format!("{description}: it was dropped meanwhile")),
            }
        }
        Ok(self.outcome)
    }

    fn create_database(&mut self, database: &'a Database) -> Result<()> {
        let name = &database.name;
        let command = Command::CreateDatabase { name: name.clone(), spec: None, autocreate: false };
        let is_present = |meta: &ClusterMeta| meta.database(name).is_some();
        self.ensure(&format!("database {name}"), is_present, |target| target.propose(&command))?;
        for policy in &database.policies {
            self.create_policy(name, policy)?;
        }
        self.set_default_policy(database)
    }

    fn create_policy(&mut self, database: &'a str, policy: &'a Policy) -> Result<()> {
        let description = format!("retention policy {database}.{}", policy.name);
        if let Some(existing) = self.before.retention_policy(database, &policy.name).cloned() {
            let durations = [
                ("duration", existing.duration, policy.duration),
                ("shard duration", existing.shard_group_duration, policy.shard_group_duration),
                ("future limit", existing.write_limits.future, policy.write_limits.future),
                ("past limit", existing.write_limits.past, policy.write_limits.past),
            ];
            let differing = durations.into_iter().filter(|(_, kept, wanted)| kept != wanted);
            let mut differences = Vec::from_iter(differing.map(|(setting, kept, wanted)| {
                format!("{setting} {} instead of {}", format_duration_go(kept), format_duration_go(wanted))
            }));
            if let Some(wanted) = policy.replica_n.filter(|wanted| *wanted != existing.replica_n) {
                differences.push(format!("replication {} instead of {wanted}", existing.replica_n));
            }
            if !differences.is_empty() {
                self.note_difference(&description, &differences.join(", "));
            }
        }
        let spec = RetentionPolicySpec {
            name: policy.name.clone(),
            duration: Some(policy.duration),
            replica_n: policy.replica_n,
            shard_group_duration: Some(policy.shard_group_duration),
        };
        let command = if policy.write_limits.is_set() {
            let limits = WriteLimitsChange {
                future: Some(policy.write_limits.future),
                past: Some(policy.write_limits.past),
            };
            Command::CreatePolicyWithLimits {
                database: database.to_owned(),
                spec,
                make_default: false,
                limits,
            }
        } else {
            Command::CreateRetentionPolicy { database: database.to_owned(), spec, make_default: false }
        };
        let is_present = |meta: &ClusterMeta| meta.retention_policy(database, &policy.name).is_some();
        self.ensure(&description, is_present, |target| target.propose(&command)).map(drop)
    }

    fn set_default_policy(&mut self, database: &'a Database) -> Result<()> {
        let (name, default) = (&database.name, &database.default_policy);
        let existing = self.before.retention_policy(name, "").map(|policy| policy.name.clone());
        if !database.has_policy(default) {
            if existing.is_none() && !default.is_empty() {
                self.outcome.notes.push(format!(
                    "database {name} has no default retention policy, because {default} is not included"
                ));
            }
            return Ok(());
        }
        if let Some(existing) = existing.filter(|existing| existing != default) {
            let difference = format!("the default retention policy {existing} instead of {default}");
            self.note_difference(&format!("database {name}"), &difference);
        }
        let change = RetentionPolicyChange { make_default: true, ..Default::default() };
        let command = Command::AlterRetentionPolicy { database: name.clone(), name: default.clone(), change };
        let is_present = |meta: &ClusterMeta| meta.retention_policy(name, "").is_some();
        self.ensure(&format!("default retention policy of {name}"), is_present, |target| {
            target.propose(&command)
        })
        .map(drop)
    }

    fn create_user(&mut self, user: &'a User) -> Result<()> {
        let description = format!("user {}", user.name);
        let existing = self.before.user(&user.name).cloned();
        if let Some(hash) = &user.hash {
            match &existing {
                Some(existing) if existing.admin != user.admin => {
                    self.note_difference(&description, "a different administrator status");
                }
                Some(existing) if existing.hash != *hash => {
                    self.outcome.notes.push(format!(
                        "{description} already exists and keeps its password, but gets any missing privileges"
                    ));
                }
                None if user.admin => {
                    self.outcome.notes.push(format!("creating administrator {}", user.name))
                }
                _ => {}
            }
            let create = |target: &AdminClient| {
                check_hash(hash)?;
                let (name, hash) = (user.name.clone(), hash.clone());
                target.propose(&Command::CreateUser { name, hash, admin: user.admin })
            };
            if !self.ensure(&description, |meta| meta.user(&user.name).is_some(), create)? {
                return Ok(());
            }
        } else if existing.is_none() {
            self.outcome.notes.push(format!("skipped the privileges of {description}, who does not exist"));
            return Ok(());
        }
        user.privileges.iter().try_for_each(|(database, privilege)| self.grant(user, database, *privilege))
    }

    /// Grants a privilege unless the user has an entry for the database. `REVOKE` leaves an entry, so it is
    /// not undone. `DROP DATABASE` removes the entries, so they are granted again.
    fn grant(&mut self, user: &'a User, database: &'a str, privilege: Privilege) -> Result<()> {
        let description = format!("the privilege of user {} on {database}", user.name);
        if !self.schema.databases.iter().any(|listed| listed.name == database) {
            self.outcome.notes.push(format!("skipped {description}, because that database is not included"));
            return Ok(());
        }
        let entry = move |meta: &ClusterMeta| {
            let mut privileges = meta.user(&user.name)?.privileges.iter();
            privileges.find(|(name, _)| name == database).map(|(_, privilege)| *privilege)
        };
        if entry(&self.before).is_some_and(|existing| existing != privilege) {
            self.outcome.notes.push(format!("{description} differs from the source and was not changed"));
        }
        let command =
            Command::SetPrivilege { user: user.name.clone(), database: database.to_owned(), privilege };
        self.ensure(&description, move |meta| entry(meta).is_some(), |target| target.propose(&command))
            .map(drop)
    }

    fn create_subscription(
        &mut self,
        database: &'a str,
        policy: &'a str,
        subscription: &'a SubscriptionInfo,
    ) -> Result<()> {
        let SubscriptionInfo { name, mode, destinations } = subscription;
        let description = format!("subscription {name} of {database}.{policy}");
        let find = move |meta: &ClusterMeta| {
            let mut subscriptions = meta.retention_policy(database, policy)?.subscriptions.iter();
            subscriptions.find(|existing| existing.name == *name).cloned()
        };
        let (destinations, note) = remove_loops(&description, destinations, self.target, &self.before);
        match find(&self.before) {
            Some(existing) if existing.mode != *mode || existing.destinations != destinations => {
                self.note_difference(&description, "different destinations");
            }
            Some(_) => {}
            None => {
                self.outcome.notes.extend(note);
                if destinations.is_empty() {
                    return Ok(());
                }
            }
        }
        let command = Command::CreateSubscription {
            database: database.to_owned(),
            retention_policy: policy.to_owned(),
            name: name.clone(),
            mode: *mode,
            destinations,
        };
        self.ensure(&description, move |meta| find(meta).is_some(), |target| target.propose(&command))
            .map(drop)
    }
}

pub(super) fn find_query<'m>(
    meta: &'m ClusterMeta,
    database: &Database,
    query: &ContinuousQuery,
) -> Option<&'m ContinuousQueryInfo> {
    meta.database(&database.name)?.continuous_queries.iter().find(|existing| existing.name == query.name)
}

/// Checks that the server can verify passwords against a hash, at an acceptable cost.
fn check_hash(hash: &str) -> Result<()> {
    if hash.starts_with("$argon2id$") {
        return Ok(());
    }
    let cost = hash.split('$').nth(2).and_then(|cost| cost.parse::<u32>().ok());
    match cost.filter(|_| hash.starts_with("$2")) {
        None => Err("the password hash is not a bcrypt hash; create the user with a new password".to_owned()),
        Some(cost) if cost > BCRYPT_COST_MAX => Err(format!(
            "the password's bcrypt cost of {cost} exceeds the maximum of {BCRYPT_COST_MAX}; create the user \
             with a new password"
        )),
        Some(_) => Ok(()),
    }
}
