//! The metadata objects that a restore or import creates, and how it verifies them.

use std::fmt;

use tidemark_meta::{Bucket, ClusterMeta, Command, Feature, TokenHash};

use super::outcome::{KeptDefault, Outcome};
use crate::Result;
use crate::common::admin_client::AdminClient;

/// The name of an object on the target.
#[derive(Debug, Clone)]
pub(super) enum Object {
    Database(String),
    Policy { database: String, name: String },
    DefaultPolicy { database: String, name: String },
    Bucket { database: String, policy: String, bucket: Bucket },
    User(String),
    Grant { user: String, database: String },
    Tokens { user: String, hashes: Vec<TokenHash> },
    SeriesLimit { database: String },
    Query { database: String, name: String },
    Subscription { database: String, policy: String, name: String },
}

impl Object {
    pub(super) fn exists(&self, meta: &ClusterMeta) -> bool {
        match self {
            Self::Database(name) => meta.database(name).is_some(),
            Self::Policy { database, name } => meta.retention_policy(database, name).is_some(),
            Self::DefaultPolicy { database, .. } => meta.retention_policy(database, "").is_some(),
            Self::Bucket { database, policy, bucket } => {
                let id = |bucket: &Bucket| bucket.imported().map(|it| it.id);
                let found = meta.retention_policy(database, policy).map(|it| &it.bucket);
                let mut mappings = bucket.imported().into_iter().flat_map(|it| &it.mappings);
                let stored = found.and_then(Bucket::imported);
                found.is_some_and(|it| *it != Bucket::Derived && id(it) == id(bucket))
                    && mappings.all(|it| stored.is_some_and(|stored| stored.mappings.contains(it)))
            }
            Self::User(name) => meta.user(name).is_some(),
            // `REVOKE` leaves an entry, so it is not undone. `DROP DATABASE` removes the entries.
            Self::Grant { user, database } => meta.user(user).is_some_and(|it| it.grant(database).is_some()),
            Self::Tokens { user, hashes } => {
                hashes.iter().all(|hash| meta.users.by_token(hash).is_some_and(|it| it.0.name == *user))
            }
            Self::SeriesLimit { database } => {
                meta.database(database).is_some_and(|it| it.series_limit.max != 0)
            }
            Self::Query { database, name } => meta
                .database(database)
                .is_some_and(|it| it.continuous_queries.iter().any(|it| it.name == *name)),
            Self::Subscription { database, policy, name } => {
                meta.retention_policy(database, policy).is_some_and(|it| it.has_subscription(name))
            }
        }
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Database(name) => write!(f, "database {name}"),
            Self::Policy { database, name } => write!(f, "retention policy {database}.{name}"),
            Self::DefaultPolicy { database, .. } => write!(f, "the default retention policy of {database}"),
            Self::Bucket { database, policy, bucket } => {
                f.write_str(&describe_bucket(database, policy, bucket))
            }
            Self::User(name) => write!(f, "user {name}"),
            Self::Grant { user, database } => write!(f, "the privilege of user {user} on {database}"),
            Self::Tokens { user, hashes } => f.write_str(&describe_tokens(user, hashes.len())),
            Self::SeriesLimit { database } => write!(f, "the series limit of {database}"),
            Self::Query { database, name } => write!(f, "continuous query {name} of {database}"),
            Self::Subscription { database, policy, name } => {
                write!(f, "subscription {name} of {database}.{policy}")
            }
        }
    }
}

pub(crate) fn describe_bucket(database: &str, policy: &str, bucket: &Bucket) -> String {
    let name = bucket.imported().map_or(database, |it| &it.name);
    format!("the bucket name {name} for {database}.{policy}")
}

pub(crate) fn describe_tokens(user: &str, count: usize) -> String {
    format!("{count} {} of user {user}", if count == 1 { "token" } else { "tokens" })
}

/// The objects that the target must have in the end, each with the command that creates it. There is none if
/// the plan found the object.
#[derive(Default)]
pub(crate) struct Objects(pub(super) Vec<(Object, Option<Command>)>);

impl Objects {
    pub(crate) fn append(&mut self, later: Self) {
        self.0.extend(later.0);
    }

    /// Returns the first object that a cluster cannot create until its nodes have been upgraded.
    pub(crate) fn first_unsupported(&self, target: &ClusterMeta) -> Option<String> {
        let is_unsupported = |command: &Command| match command {
            Command::CreateTokens { .. } | Command::CreateTokenUser { .. } => {
                !target.supports(Feature::Tokens)
            }
            Command::SetBucket { .. } => !target.supports(Feature::Buckets),
            Command::SetAppend { .. } => !target.supports(Feature::AppendGrants),
            Command::SetSeriesLimit { .. } => !target.supports(Feature::SeriesLimits),
            _ => false,
        };
        let (object, _) = self.0.iter().find(|(_, command)| command.as_ref().is_some_and(is_unsupported))?;
        Some(object.to_string())
    }

    /// Creates the objects in order, and reads them back. A failed object does not stop the others.
    pub(crate) fn create(&self, target: &AdminClient) -> Result<Outcome> {
        let (before, mut outcome) = (target.metadata()?, Outcome::default());
        let results = Vec::from_iter(self.0.iter().map(|(object, command)| {
            command.as_ref().filter(|_| !object.exists(&before)).map(|command| match object {
                Object::Tokens { user, .. } if before.user(user).is_some() => {
                    Err("someone else has created the user meanwhile".into())
                }
                _ => target.propose(command),
            })
        }));
        let after = target.metadata()?;
        for ((object, _), result) in self.0.iter().zip(results) {
            match object {
                Object::DefaultPolicy { database, name } => {
                    outcome.kept_defaults.extend(KeptDefault::find(&after, database, name));
                }
                Object::User(name) if result.is_some() => {
                    outcome.created_users.extend(after.user(name).map(|it| (name.clone(), it.admin)));
                }
                _ => {}
            }
            // A command whose response was lost is sent again, and may then be rejected as a duplicate.
            match (object.exists(&after), result) {
                (true, Some(_)) => outcome.created += 1,
                (true, None) => outcome.existing += 1,
                (false, Some(Err(error))) => outcome.failures.push(format!("{object}: {error}")),
                (false, _) => outcome.failures.push(format!("{object}: it was dropped meanwhile")),
            }
        }
        Ok(outcome)
    }
}
