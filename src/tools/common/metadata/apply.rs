//! Creates the objects of a [`Schema`] that the target lacks.

use tidemark_influxql::ast::{CreateContinuousQuery, Measurement, Statement};
use tidemark_influxql::duration::format_duration_go;
use tidemark_meta::{
    ClusterMeta, Command, ContinuousQueryInfo, ContinuousQueryRun, Privilege, RetentionPolicyChange,
    RetentionPolicySpec, SubscriptionInfo, WriteLimitsChange,
};

use super::backlog::{Backlog, Entry};
use super::catch_up::{catch_up, may_overlap};
use super::{ContinuousQuery, Database, Outcome, Policy, Schema, User, location, measurements};
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::subscriptions::remove_loops;
use crate::common::units::now_ns;

/// Above this cost, verifying a hash takes more than a second, and wrong passwords could overload the server.
const BCRYPT_COST_MAX: u32 = 14;

/// The time allowed for a `CREATE CONTINUOUS QUERY` to take effect if the tool is killed after sending it.
const CREATE_DELAY_NS: i64 = 1_000_000_000;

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
    expected: Vec<Expected<'a>>,
    outcome: Outcome,
}

impl<'a> Applier<'a> {
    fn new(schema: &'a Schema, target: &'a AdminClient) -> Result<Self> {
        let before = target.metadata()?;
        Ok(Self { schema, target, before, expected: Vec::new(), outcome: Outcome::default() })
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

    /// A server runs a database's queries in the order of their creation, so a query waits for a rerun if it
    /// reads the results of one that could not be created.
    fn create_continuous_queries(&mut self, backlog: &mut Backlog) -> Result<()> {
        let schema = self.schema;
        // The targets and descriptions of the new queries so far.
        let (mut failed, mut skipped, mut created) = (Vec::new(), Vec::new(), Vec::new());
        for (database, query, mut create) in schema.queries_in_dependency_order() {
            let (description, can_run) = (describe_query(database, query), self.can_run(database, query));
            let used = measurements(&mut create.select);
            let input_among = |queries: &[(Measurement, String)]| {
                let is_read = |into| used.iter().skip(1).any(|source| may_overlap(into, source));
                queries.iter().find(|(into, _)| is_read(into)).map(|(_, name)| name.clone())
            };
            if find_query(&self.before, database, query).is_some() {
                self.create_continuous_query(database, query)?;
                self.outcome.notes.extend(input_among(&created).map(|input| {
                    format!(
                        "{description} may read the results of {input}, but is older; if its newest window \
                         is always partial, drop it and create it again"
                    )
                }));
                if !can_run && backlog.entry(database, query).is_some_and(|it| !it.is_done) {
                    self.outcome.notes.push(format!(
                        "the missed windows of {description} were not all computed; use SELECT INTO for them"
                    ));
                }
                continue;
            }
            let failed_before = self.outcome.failures.len();
            if let Some(input) = input_among(&failed) {
                self.outcome.failures.push(format!(
                    "{description}: it may read the results of {input}, which could not be created; fix that \
                     and run the same command again, or do without that query and run: {}",
                    query.query
                ));
            } else {
                if let Some(entry) = backlog.entry(database, query) {
                    entry.claimed_until = now_ns() + CREATE_DELAY_NS;
                    backlog.save()?;
                }
                self.create_continuous_query(database, query)?;
                self.outcome.notes.extend(input_among(&skipped).filter(|_| can_run).map(|input| {
                    format!("{description} may have incomplete results, because {input} does not run")
                }));
            }
            let list = match self.outcome.failures.len() > failed_before {
                true => &mut failed,
                false if can_run => &mut created,
                false => &mut skipped,
            };
            list.extend(used.first().map(|into| (Measurement::clone(into), description)));
        }
        let mut invalid = schema.queries().filter(|(database, query)| database.parse(query).is_err());
        invalid.try_for_each(|(database, query)| self.create_continuous_query(database, query))
    }

    fn create_continuous_query(&mut self, database: &'a Database, query: &'a ContinuousQuery) -> Result<()> {
        let description = describe_query(database, query);
        let mut create = match database.parse(query) {
            Ok(create) => create,
            Err(error) => {
                self.outcome.failures.push(format!("{description}: {error}"));
                return Ok(());
            }
        };
        let statement = Statement::CreateContinuousQuery(create.clone()).to_string();
        let existing = find_query(&self.before, database, query).map(|existing| existing.query.clone());
        let is_present = move |meta: &ClusterMeta| find_query(meta, database, query).is_some();
        match &existing {
            Some(text) if *text != statement && *text != query.query => {
                self.note_difference(&description, "a different definition");
                return self.ensure(&description, is_present, |_| Ok(())).map(drop);
            }
            Some(_) => {}
            None => match self.absent_dependency(database, &mut create) {
                None => {}
                Some(absent) if self.schema.is_whole => {
                    self.outcome.notes.push(format!("{description} cannot run until {absent} exists"));
                    // The statement would be rejected.
                    let (database, name) = (database.name.clone(), query.name.clone());
                    let command = Command::CreateContinuousQuery { database, name, query: statement };
                    return self
                        .ensure(&description, is_present, |target| target.propose(&command))
                        .map(drop);
                }
                Some(absent) => {
                    self.outcome
                        .notes
                        .push(format!("skipped {description}, because {absent} is not included"));
                    return Ok(());
                }
            },
        }
        self.ensure(&description, is_present, |target| target.execute(&statement)).map(drop)
    }

    /// Returns the name of a retention policy that a continuous query uses and that is left out.
    fn absent_dependency(&self, own: &Database, create: &mut CreateContinuousQuery) -> Option<String> {
        measurements(&mut create.select).into_iter().find_map(|measurement| {
            let (database, policy) = location(measurement);
            let is_included = match database == own.name {
                true => own.has_policy(policy),
                false => self.before.retention_policy(database, policy).is_some(),
            };
            (!is_included).then(|| format!("{database}.{policy}"))
        })
    }

    /// Returns whether a query has its retention policies, and the target has no other query of that name.
    fn can_run(&self, database: &Database, query: &ContinuousQuery) -> bool {
        let Ok(mut create) = database.parse(query) else { return false };
        let texts = [&query.query, &Statement::CreateContinuousQuery(create.clone()).to_string()];
        find_query(&self.before, database, query).is_none_or(|existing| texts.contains(&&existing.query))
            && self.absent_dependency(database, &mut create).is_none()
    }

    /// Claims the windows up to now in `backlog`, computes those after `progress`, and returns the failures.
    /// All new queries stop at the same time, and one that reads from a failed one does not advance, or it
    /// could pass a window whose input has not been written yet.
    fn catch_up(&mut self, backlog: &mut Backlog, progress: &mut [Entry]) -> Result<Vec<String>> {
        let (now, mut queries) = (now_ns(), self.schema.queries_in_dependency_order());
        queries.retain(|(database, query, _)| self.can_run(database, query));
        for (database, query, _) in &queries {
            // The server has taken over a query that an earlier run created.
            if find_query(&self.before, database, query).is_none()
                && let Some(entry) = backlog.entry(database, query)
            {
                (entry.claimed_until, entry.has_started) = (now, true);
            }
        }
        backlog.save()?;
        // A temporary server runs no queries, so the real one continues from the progress to be recorded.
        // It runs one database after another, though, which can be the wrong order for a chain across them.
        let crosses_databases = queries.iter_mut().any(|(database, _, create)| {
            measurements(&mut create.select).iter().any(|it| location(it).0 != database.name)
        });
        let is_offline = self.target.connection.target().unix.is_some();
        if is_offline && !crosses_databases {
            queries.retain(|(database, query, _)| has_progress(&self.before, database, query));
        }
        let (mut unfinished, mut failures) = (Vec::new(), Vec::new());
        for (database, query, create) in &mut queries {
            let entry = progress.iter_mut().find(|it| it.is_for(database, query));
            let Some((entry, claim)) = entry.zip(backlog.entry(database, query)) else { continue };
            if claim.is_done {
                continue;
            }
            (entry.claimed_until, entry.has_started) = (claim.claimed_until, true);
            let failed_before = failures.len();
            let description = describe_query(database, query);
            match catch_up(self.target, &self.before, create, entry) {
                Ok(note) => self.outcome.notes.extend(note.map(|note| format!("{description}: {note}"))),
                Err(error) => failures.push(format!(
                    "{description}: {error}; run the same command again, or compute them with SELECT INTO \
                     and delete {}",
                    backlog.path.display()
                )),
            }
            let mut used = measurements(&mut create.select).into_iter();
            let into = used.next();
            // A stopped server's own queries are behind too, so it must go over these windows again.
            entry.is_done = failures.len() == failed_before
                && (!is_offline || has_progress(&self.before, database, query))
                && !used.any(|source| unfinished.iter().any(|it| may_overlap(it, source)));
            match entry.is_done {
                true => (entry.last_run, entry.recompute) = (entry.claimed_until.min(now), Vec::new()),
                false => unfinished.extend(into.cloned()),
            }
        }
        Ok(failures)
    }

    /// Records a query's progress unless it has any. An earlier time would make it overwrite old results.
    fn record_progress(
        &mut self,
        database: &'a Database,
        query: &'a ContinuousQuery,
        entry: &Entry,
    ) -> Result<()> {
        let Some(id) = self.before.database(&database.name).map(|database| database.id) else {
            return Ok(());
        };
        let run = ContinuousQueryRun {
            database: id,
            name: query.name.clone(),
            last_run: entry.last_run,
            recompute: entry.recompute.clone(),
            replica_ranges: Vec::new(),
            error: String::new(),
        };
        let description = describe_query(database, query);
        let is_present = move |meta: &ClusterMeta| has_progress(meta, database, query);
        let command = Command::RecordContinuousQueryRuns { runs: vec![run] };
        self.ensure(&format!("the progress of {description}"), is_present, |target| target.propose(&command))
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

fn has_progress(meta: &ClusterMeta, database: &Database, query: &ContinuousQuery) -> bool {
    let id = meta.database(&database.name).map(|database| database.id);
    meta.continuous_query_runs.iter().any(|run| Some(run.database) == id && run.name == query.name)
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
