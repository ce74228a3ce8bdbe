//! Plans and creates what must exist before the points: databases, policies, users, tokens and grants.

use std::collections::HashMap;

use tidemark_influxql::duration::format_duration_go;
use tidemark_meta::apply::apply;
use tidemark_meta::{
    ClusterMeta, Command, Grant, MetaError, NO_PASSWORD, RetentionPolicyChange, RetentionPolicyInfo,
    RetentionPolicySpec, TokenInfo, UserInfo, WriteLimitsChange,
};

use super::object::{Object, Objects, describe_tokens};
use super::{Database, Policy, Schema};
use crate::Result;
use crate::common::plan::{Line, Plan};

/// Above this cost, verifying a hash takes more than a second, and wrong passwords could overload the server.
const BCRYPT_COST_MAX: u32 = 14;

/// Keeps a request under 40 kB. The server reserves many times its size to decode it.
const TOKENS_PER_COMMAND: usize = 200;

pub(crate) fn plan_containers(schema: &Schema, target: &ClusterMeta, plan: &mut Plan) -> Objects {
    let mut planner = Planner::with_databases(schema, target, plan);
    schema.users.iter().for_each(|user| planner.add_user(user));
    planner.expected
}

/// Returns `target` as it will be with the databases and policies of `schema`, if it has imported buckets.
pub(super) fn foresee_buckets(schema: &Schema, target: &ClusterMeta) -> Option<ClusterMeta> {
    Planner::with_databases(schema, target, &mut Plan::default()).foreseen
}

struct Planner<'a> {
    schema: &'a Schema,
    target: &'a ClusterMeta,
    /// The target with the databases and policies planned so far. `None` if it has no imported buckets.
    foreseen: Option<ClusterMeta>,
    plan: &'a mut Plan,
    expected: Objects,
}

impl<'a> Planner<'a> {
    fn with_databases(schema: &'a Schema, target: &'a ClusterMeta, plan: &'a mut Plan) -> Self {
        let foreseen = target.imported_buckets().next().map(|_| target.clone());
        let mut planner = Self { schema, target, foreseen, plan, expected: Objects::default() };
        schema.databases.iter().for_each(|database| planner.add_database(database));
        planner
    }

    /// `detail` ends the line of an object that is created.
    fn expect(&mut self, object: Object, detail: &str, command: Command) {
        let is_new = !object.exists(self.target);
        self.plan.extend(Line::Create, is_new.then(|| format!("{object}{detail}")));
        if is_new
            && matches!(object, Object::Database(_) | Object::Policy { .. } | Object::DefaultPolicy { .. })
        {
            self.foresee(&object, &command);
        }
        self.expected.0.push((object, is_new.then_some(command)));
    }

    /// Reports what `command` does to the target's imported buckets, by applying it to a copy.
    fn foresee(&mut self, object: &Object, command: &Command) {
        let Some(before) = &mut self.foreseen else { return };
        let mut after = before.clone();
        match apply(&mut after, command) {
            Ok(_) => {
                let holders: HashMap<_, _> =
                    after.imported_buckets().map(|(it, bucket)| (bucket.id, it.1.id)).collect();
                for ((database, policy), bucket) in before.imported_buckets() {
                    if holders.get(&bucket.id) != Some(&policy.id) {
                        let former = format!("{}.{}", database.name, policy.name);
                        let text = format!("{object} takes over the bucket {} from {former}", bucket.name);
                        self.plan.push(Line::Note, text);
                    }
                }
                *before = after;
            }
            Err(MetaError::BucketInUse { database, policy }) => {
                let reason = format!("that name is mapped to {database}.{policy} on the target");
                let remedy = "restore the database with -newdb, or change that name in the source";
                self.plan.push(Line::Conflict, format!("{object}, because {reason}; {remedy}"));
            }
            // The run reports other failures, and continues with the next object.
            Err(_) => {}
        }
    }

    fn keep(&mut self, object: &Object, difference: &str) {
        self.plan.push(Line::Keep, format!("{object} already exists with {difference}"));
    }

    fn add_database(&mut self, database: &Database) {
        let (name, default) = (&database.name, &database.default_policy);
        let command = Command::CreateDatabase { name: name.clone(), spec: None, autocreate: false };
        self.expect(Object::Database(name.clone()), "", command);
        database.policies.iter().for_each(|policy| self.add_policy(name, policy));
        let existing = self.target.retention_policy(name, "").map(|policy| &policy.name);
        if database.has_policy(default) {
            if let Some(existing) = existing.filter(|existing| *existing != default) {
                let difference = format!("the default retention policy {existing} instead of {default}");
                self.keep(&Object::Database(name.clone()), &difference);
            }
            let change = RetentionPolicyChange { make_default: true, ..Default::default() };
            let command =
                Command::AlterRetentionPolicy { database: name.clone(), name: default.clone(), change };
            let object = Object::DefaultPolicy { database: name.clone(), name: default.clone() };
            self.expect(object, &format!(", {default}"), command);
        } else if existing.is_none() && !default.is_empty() {
            let text =
                format!("database {name} has no default retention policy, because {default} is not included");
            self.plan.push(Line::Note, text);
        }
    }

    fn add_policy(&mut self, database: &str, policy: &Policy) {
        let object = Object::Policy { database: database.to_owned(), name: policy.name.clone() };
        let existing = self.target.retention_policy(database, &policy.name);
        if let Some(differences) = existing.map(|it| differences(it, policy)).filter(|it| !it.is_empty()) {
            self.keep(&object, &differences.join(", "));
        }
        let spec = RetentionPolicySpec {
            name: policy.name.clone(),
            duration: Some(policy.duration),
            replica_n: policy.replica_n,
            shard_group_duration: Some(policy.shard_group_duration),
        };
        let (database, limits) = (database.to_owned(), policy.write_limits);
        let command = if limits.is_set() {
            let limits = WriteLimitsChange { future: Some(limits.future), past: Some(limits.past) };
            Command::CreatePolicyWithLimits { database, spec, make_default: false, limits }
        } else {
            Command::CreateRetentionPolicy { database, spec, make_default: false }
        };
        self.expect(object, "", command);
    }

    fn add_user(&mut self, user: &UserInfo) {
        let (object, existing) = (Object::User(user.name.clone()), self.target.user(&user.name));
        let hash = Some(&user.hash).filter(|hash| !hash.is_empty());
        match (hash, existing) {
            (None, None) => {
                return self
                    .plan
                    .push(Line::LeftOut, format!("the privileges of {object}, who does not exist"));
            }
            (Some(hash), None) => {
                if let Err(error) = check_hash(hash) {
                    return self.plan.push(Line::Missing, format!("{object}: {error}"));
                }
            }
            (Some(_), Some(it)) if it.admin != user.admin => {
                self.keep(&object, "a different administrator status")
            }
            (Some(hash), Some(it)) if it.hash != *hash => self.keep(&object, "its own password"),
            _ => {}
        }
        if let Some(hash) = hash.cloned() {
            let (name, admin) = (user.name.clone(), user.admin);
            let command = if hash == NO_PASSWORD {
                // Without its token, such a user would look as if that had been revoked.
                let tokens = user.tokens.iter().take(TOKENS_PER_COMMAND).map(|it| TokenInfo::clone(it));
                Command::CreateTokenUser { name, admin, tokens: tokens.collect() }
            } else {
                Command::CreateUser { name, hash, admin }
            };
            self.expect(object, if user.admin { ", an administrator" } else { "" }, command);
            self.add_tokens(user, existing);
        }
        user.privileges.iter().for_each(|grant| self.add_grant(&user.name, grant));
    }

    /// Only a user that this run creates gets its tokens. An existing one may be another user of the same
    /// name, or may have had them revoked.
    fn add_tokens(&mut self, user: &UserInfo, existing: Option<&UserInfo>) {
        let name = &user.name;
        if let Some(existing) = existing {
            let is_present = |token: &TokenInfo| {
                self.target.users.by_token(&token.hash).is_some_and(|(owner, _)| owner.name == *name)
            };
            let count = user.tokens.iter().filter(|token| !is_present(token)).count();
            // Without an administrator, anyone can create the next one.
            let first = if existing.admin { "log in as an administrator of another name, " } else { "" };
            let advice = format!(
                "to restore tokens, {first}drop the user and run this command again, unless you \
                 revoked them"
            );
            let tokens = describe_tokens(name, count);
            let line = (count > 0).then(|| format!("{tokens}, because the user already exists; {advice}"));
            let kind = if is_partly_restored(existing, user) { Line::Missing } else { Line::LeftOut };
            return self.plan.extend(kind, line);
        }
        let count = user.tokens.len();
        self.plan.extend(Line::Create, (count > 0).then(|| describe_tokens(name, count)));
        for tokens in user.tokens.chunks(TOKENS_PER_COMMAND).skip(usize::from(user.hash == NO_PASSWORD)) {
            let tokens = Vec::from_iter(tokens.iter().map(|token| TokenInfo::clone(token)));
            let object =
                Object::Tokens { user: name.clone(), hashes: tokens.iter().map(|it| it.hash).collect() };
            self.expected.0.push((object, Some(Command::CreateTokens { user: name.clone(), tokens })));
        }
    }

    fn add_grant(&mut self, user: &str, grant: &Grant) {
        let database = grant.database.as_str();
        let object = Object::Grant { user: user.to_owned(), database: database.to_owned() };
        let reason = if !self.schema.databases.iter().any(|listed| listed.name == database) {
            Some("is not included")
        } else {
            // The grant would also open the data that is already there.
            (self.schema.is_copy && self.target.database(database).is_some()).then_some("already exists")
        };
        if let Some(reason) = reason {
            return self.plan.push(Line::LeftOut, format!("{object}, because that database {reason}"));
        }
        if self.target.user(user).and_then(|it| it.grant(database)).is_some_and(|it| it != grant) {
            self.plan.push(Line::Keep, format!("{object}, which differs from the source"));
        }
        let (user, database) = (user.to_owned(), database.to_owned());
        let command = match grant.is_append {
            true => Command::SetAppend { user, database, is_granted: true },
            false => Command::SetPrivilege { user, database, privilege: grant.privilege },
        };
        self.expect(object, "", command);
    }
}

/// Returns whether `existing` looks as a restore of `wanted` leaves it if it stops before one of the commands
/// for tokens. Password hashes are salted, so equal ones belong to the same user. A user without a password
/// is created together with its first tokens.
fn is_partly_restored(existing: &UserInfo, wanted: &UserInfo) -> bool {
    existing.hash == wanted.hash
        && (existing.hash != NO_PASSWORD || !existing.tokens.is_empty())
        && existing.tokens.len().is_multiple_of(TOKENS_PER_COMMAND)
        && wanted.tokens.starts_with(&existing.tokens)
}

fn differences(existing: &RetentionPolicyInfo, wanted: &Policy) -> Vec<String> {
    let durations = [
        ("duration", existing.duration, wanted.duration),
        ("shard duration", existing.shard_group_duration, wanted.shard_group_duration),
        ("future limit", existing.write_limits.future, wanted.write_limits.future),
        ("past limit", existing.write_limits.past, wanted.write_limits.past),
    ];
    let differing = durations.into_iter().filter(|(_, kept, wanted)| kept != wanted);
    let durations = differing.map(|(setting, kept, wanted)| {
        format!("{setting} {} instead of {}", format_duration_go(kept), format_duration_go(wanted))
    });
    let replicas = wanted.replica_n.filter(|wanted| *wanted != existing.replica_n);
    let replicas = replicas.map(|wanted| format!("replication {} instead of {wanted}", existing.replica_n));
    durations.chain(replicas).collect()
}

/// Checks that the server can verify passwords against a hash, at an acceptable cost.
fn check_hash(hash: &str) -> Result<()> {
    if hash.starts_with("$argon2id$") || hash == NO_PASSWORD {
        return Ok(());
    }
    let cost = hash.split('$').nth(2).and_then(|cost| cost.parse::<u32>().ok());
    match cost.filter(|_| hash.starts_with("$2")) {
        None => Err("the password hash is not a bcrypt hash; create the user with a new password".into()),
        Some(cost) if cost > BCRYPT_COST_MAX => Err(format!(
            "the password's bcrypt cost of {cost} exceeds the maximum of {BCRYPT_COST_MAX}; create the user \
             with a new password"
        )
        .into()),
        Some(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tidemark_meta::{Feature, TokenHash};

    use super::*;

    #[test]
    fn tokens_and_append_grants_need_an_upgraded_target() {
        let token = TokenInfo { name: "t".into(), hash: TokenHash([1; 32]), created_at: 0, expires_at: None };
        let user = UserInfo { name: "u".into(), hash: "$argon2id$".into(), ..UserInfo::default() };
        for (user, expected) in [
            (UserInfo { tokens: vec![Arc::new(token)], ..user.clone() }, Some("1 token of user u")),
            (
                UserInfo { privileges: vec![Grant::append("d")], ..user.clone() },
                Some("the privilege of user u on d"),
            ),
            (UserInfo { hash: NO_PASSWORD.into(), ..user.clone() }, Some("user u")),
            (user, None),
        ] {
            let databases = vec![Database { name: "d".into(), ..Database::default() }];
            let schema = Schema { databases, users: vec![user], ..Schema::default() };
            let unsupported = |feature_level| {
                let target = ClusterMeta { feature_level, ..ClusterMeta::default() };
                plan_containers(&schema, &target, &mut Plan::default()).first_unsupported(&target)
            };
            assert_eq!(unsupported(Feature::Tokens.level() - 1).as_deref(), expected);
            assert_eq!(unsupported(Feature::Tokens.level()), None);
        }
    }
}
