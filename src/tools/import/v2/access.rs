//! Converts tokens and 1.x users to Tidemark's users. A token becomes a user without a password, because
//! grants belong to users.
//!
//! InfluxDB 2 grants access to buckets, and Tidemark to whole databases. Invariant: without
//! `-partial-grants widen`, only an operator token can do something that InfluxDB denies it. This is checked
//! in every step, also for the grants of earlier steps, because a database can gain policies.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use tidemark_cli::server::PartialGrants;
use tidemark_influxql::quote_ident;
use tidemark_meta::{ClusterMeta, Grant, NO_PASSWORD, Privilege, TOKEN_NAME_BYTES_MAX, TokenInfo, UserInfo};

use super::catalog::{Credential, Id, Scope, Secret, TOKEN_USER_PREFIX};
use super::names::Placement;
use crate::common::metadata::{Database, Schema};
use crate::common::plan::{Line, Plan};

/// The credentials of a source, and the buckets to which they refer.
pub(crate) struct Access {
    pub(super) credentials: Vec<Credential>,
    /// The buckets of the selected organizations, including those that a backup lacks.
    pub(super) placements: Vec<Placement>,
    /// The buckets that are imported.
    pub(super) imported: BTreeSet<Id>,
    /// The organization of every bucket.
    pub(super) organizations: BTreeMap<Id, Id>,
    pub(super) choice: Option<PartialGrants>,
    /// The kind of line for a credential that cannot be imported.
    pub(super) unusable: Line,
}

/// Something that a grant on a database opens.
struct Part {
    name: String,
    /// `None` for a policy that the target has filled or created for itself.
    bucket: Option<Id>,
    /// Whether the source has it.
    is_imported: bool,
    /// Whether this run adds it to the target.
    is_new: bool,
}

impl Access {
    /// Returns the users to import, without their grants.
    pub(super) fn users(&self) -> Vec<UserInfo> {
        self.credentials.iter().filter_map(|it| self.to_user(it).ok()).collect()
    }

    /// Gives the users in `schema` their grants, and reports what is not imported or would be too wide.
    pub(crate) fn plan(&self, schema: &mut Schema, target: &ClusterMeta, plan: &mut Plan) {
        let databases = Vec::from_iter(schema.databases.iter().map(|it| (&it.name, self.parts(it, target))));
        let wanted = BTreeSet::from_iter(schema.users.drain(..).map(|it| it.name));
        let mut has_wide_scope = false;
        let has_password_access = |user: &UserInfo| {
            let reaches = |name: &str| user.is_authorized(Privilege::Read, name) || user.may_append(name);
            user.hash != NO_PASSWORD && !user.admin && databases.iter().any(|it| reaches(it.0))
        };
        for credential in &self.credentials {
            let user = self.to_user(credential).map_err(|(kind, reason)| {
                plan.push(kind, format!("{credential}, because {reason}"));
            });
            let user = user.ok().filter(|it| wanted.contains(&it.name));
            let existing = target.user(&credential.user);
            let holder = credential.holder(target);
            // A user's password may have changed before it was deactivated.
            let former = holder.or(existing.filter(|it| has_password_access(it)));
            if let Some(holder) = former.filter(|_| !credential.is_active) {
                plan.push(Line::Missing, credential.advise_revoking(holder));
                continue;
            }
            if let Some(holder) = holder.filter(|it| user.is_some() && it.name != credential.user) {
                plan.push(self.unusable, format!("{credential}, because user {} has it", holder.name));
                continue;
            }
            // A user whose password was changed on the target is still this one.
            let checked = holder.or(existing.filter(|it| user.is_some() && it.hash != NO_PASSWORD));
            if let Some(checked) = checked.filter(|it| !it.admin && !credential.is_operator) {
                databases.iter().for_each(|it| self.check_grant(credential, checked, it, plan));
            }
            let Some(mut user) = user else { continue };
            for database in databases.iter().filter(|_| !credential.is_operator) {
                let is_decided = existing.is_some_and(|it| it.admin || it.grant(database.0).is_some());
                user.privileges.extend(self.grant(credential, database, is_decided, plan));
            }
            let lacks =
                |it: &UserInfo| user.privileges.iter().any(|grant| it.grant(&grant.database).is_none());
            if existing.is_some_and(|it| it.hash != user.hash && !it.admin && lacks(it)) {
                let advice = "drop that user, or give it the source's grants yourself";
                plan.push(
                    Line::Conflict,
                    format!("user {} exists with another password; {advice}", user.name),
                );
            }
            has_wide_scope |=
                !user.admin && credential.actions().iter().any(|(_, scope)| scope.covers_future_buckets());
            schema.users.push(user);
        }
        let note = "tokens for all buckets get only the imported ones, and cannot create any";
        plan.extend(Line::Note, has_wide_scope.then_some(note));
        let is_known = |user: &UserInfo| self.credentials.iter().any(|it| it.user == user.name);
        for user in target.users.iter().filter(|it| has_password_access(it) && !is_known(it)) {
            let advice = format!("if it was deleted there, run: DROP USER {}", quote_ident(&user.name));
            plan.push(
                Line::Note,
                format!("this source lacks user {}, who can use its buckets; {advice}", user.name),
            );
        }
        self.plan_notes(&schema.users, target, plan);
    }

    fn plan_notes(&self, users: &[UserInfo], target: &ClusterMeta, plan: &mut Plan) {
        let known = BTreeSet::from_iter(self.credentials.iter().map(|it| &it.user));
        let holders = target.users.iter().filter(|it| it.hash == NO_PASSWORD && !known.contains(&it.name));
        for user in holders.filter(|it| it.name.starts_with(TOKEN_USER_PREFIX) && !it.tokens.is_empty()) {
            let advice = format!("if it was deleted there, run: DROP USER {}", quote_ident(&user.name));
            plan.push(Line::Note, format!("this source lacks the token of user {}; {advice}", user.name));
        }
        if users.is_empty() {
            return;
        }
        plan.push(Line::Note, "Tidemark checks tokens and passwords only with [http] auth-enabled = true");
        if !target.has_admin() && !users.iter().any(|it| it.admin) {
            plan.push(
                Line::Note,
                "the source has no operator token, and authentication needs an administrator; run: CREATE \
                 USER admin WITH PASSWORD '...' WITH ALL PRIVILEGES",
            );
        }
    }

    /// Returns the user without its grants, or the reason why there is none.
    fn to_user(&self, credential: &Credential) -> Result<UserInfo, (Line, &'static str)> {
        let reaches = |(_, scope): &(_, &Scope)| self.imported.iter().any(|id| self.covers(scope, Some(*id)));
        let (hash, token) = match &credential.secret {
            _ if !credential.is_active => return Err((Line::LeftOut, "it or its owner is not active")),
            _ if !credential.is_operator && !credential.actions().iter().any(reaches) => {
                return Err((Line::LeftOut, "it has no access to an imported bucket"));
            }
            Secret::Absent => return Err((Line::LeftOut, "it has no password")),
            Secret::Unusable(reason) => return Err((self.unusable, reason)),
            Secret::Password(hash) => (hash.as_str(), None),
            Secret::Token(hash) => (NO_PASSWORD, credential.token_name().zip(Some(*hash))),
        };
        let created_at = credential.created_at;
        let token =
            token.map(|(name, hash)| Arc::new(TokenInfo { name, hash, created_at, expires_at: None }));
        Ok(UserInfo {
            name: credential.user.clone(),
            hash: hash.to_owned(),
            admin: credential.is_operator,
            privileges: Vec::new(),
            tokens: Vec::from_iter(token),
        })
    }

    /// Returns the source's buckets in a database, and the other policies that the target has in it.
    fn parts(&self, database: &Database, target: &ClusterMeta) -> Vec<Part> {
        let existing = target.database(&database.name).map_or(&[][..], |it| &it.retention_policies[..]);
        let is_imported = |policy: &str| database.policies.iter().any(|it| it.name == policy);
        let mut parts = Vec::new();
        for Placement { policy, bucket, .. } in
            self.placements.iter().filter(|it| it.database == database.name)
        {
            let is_present =
                existing.iter().any(|it| it.bucket.imported().is_some_and(|it| it.id == bucket.id));
            parts.push(Part {
                name: format!("bucket {}", bucket.name),
                bucket: Some(Id(bucket.id)),
                is_imported: is_imported(policy),
                is_new: is_imported(policy) && !is_present,
            });
        }
        for policy in existing {
            let bucket = policy.bucket.imported().map(|it| Id(it.id));
            let is_listed = match bucket {
                Some(_) => parts.iter().any(|it| it.bucket == bucket),
                None => is_imported(&policy.name) && policy.live_groups().next().is_none(),
            };
            let name = format!("what the target has in {}.{}", database.name, policy.name);
            parts.extend((!is_listed).then_some(Part { name, bucket, is_imported: false, is_new: false }));
        }
        parts
    }

    fn covers(&self, scope: &Scope, bucket: Option<Id>) -> bool {
        bucket.is_some_and(|id| scope.covers(id, self.organizations.get(&id).copied()))
    }

    fn uncovered<'a>(&self, scope: &Scope, parts: &'a [Part]) -> Vec<&'a Part> {
        parts.iter().filter(|part| !self.covers(scope, part.bucket)).collect()
    }

    /// Returns the grant on a database, if the credential has access to a part of it. If `is_decided`, the
    /// target keeps the grant that it has, so no choice is needed.
    fn grant(
        &self,
        credential: &Credential,
        (database, parts): &(&String, Vec<Part>),
        is_decided: bool,
        plan: &mut Plan,
    ) -> Option<Grant> {
        let [read, write] = credential.actions().map(|(action, scope)| {
            parts.iter().find(|part| part.is_imported && self.covers(scope, part.bucket))?;
            let gained = self.uncovered(scope, parts);
            if !gained.is_empty() && !is_decided {
                let (grant, gained) = (format!("{} on {database}", action.name()), list(&gained));
                let (kind, text) = match self.choice {
                    Some(PartialGrants::Widen) => {
                        (Line::Note, format!("{credential} gains {gained} with {grant}"))
                    }
                    Some(PartialGrants::Skip) => {
                        (Line::LeftOut, format!("{grant} for {credential}, which would gain {gained}"))
                    }
                    None => (
                        Line::Conflict,
                        format!(
                            "{credential} would gain {gained} with {grant}; add -partial-grants widen to \
                             accept that, or -partial-grants skip to leave the grant out"
                        ),
                    ),
                };
                plan.push(kind, text);
            }
            Some(gained.is_empty() || self.choice == Some(PartialGrants::Widen))
        });
        let privilege = match (read, write) {
            (None, None) => return None,
            (Some(true), Some(true)) => Privilege::All,
            (Some(true), _) => Privilege::Read,
            (_, Some(true)) => Privilege::Write,
            // The entry records the choice for later steps.
            _ => Privilege::None,
        };
        Some(Grant::new(database, privilege))
    }

    /// Reports a grant of the target's `user` that allows more than the source does.
    fn check_grant(
        &self,
        credential: &Credential,
        user: &UserInfo,
        (database, parts): &(&String, Vec<Part>),
        plan: &mut Plan,
    ) {
        let held = [user.is_authorized(Privilege::Read, database), user.may_append(database)];
        for ((action, scope), _) in credential.actions().into_iter().zip(held).filter(|(_, is_held)| *is_held)
        {
            let (gained, action) = (self.uncovered(scope, parts), action.name());
            if gained.is_empty() {
                continue;
            }
            let text = format!("{credential} has {action} on {database}, and so gains {}", list(&gained));
            if self.choice == Some(PartialGrants::Widen) {
                plan.push(Line::Note, text);
                continue;
            }
            let revoke =
                format!("REVOKE {action} ON {} FROM {}", quote_ident(database), quote_ident(&user.name));
            let kind = if gained.iter().any(|it| it.is_new) { Line::Conflict } else { Line::Missing };
            plan.push(kind, format!("{text}; add -partial-grants widen to accept that, or run: {revoke}"));
        }
    }
}

fn list(parts: &[&Part]) -> String {
    Vec::from_iter(parts.iter().map(|it| it.name.as_str())).join(", ")
}

impl Credential {
    fn actions(&self) -> [(Privilege, &Scope); 2] {
        [(Privilege::Read, &self.read), (Privilege::Write, &self.write)]
    }

    /// Returns the description of a token as a valid name.
    fn token_name(&self) -> Option<String> {
        let mut name = self.description.as_ref()?.replace(char::is_control, " ");
        name.truncate(name.floor_char_boundary(TOKEN_NAME_BYTES_MAX));
        Some(name)
    }

    /// Returns the user of the target that accepts this secret.
    fn holder<'a>(&self, target: &'a ClusterMeta) -> Option<&'a UserInfo> {
        match &self.secret {
            Secret::Token(hash) => target.users.by_token(hash).map(|(user, _)| user.as_ref()),
            Secret::Password(hash) => target.user(&self.user).filter(|it| it.hash == *hash),
            Secret::Absent | Secret::Unusable(_) => None,
        }
    }

    fn advise_revoking(&self, holder: &UserInfo) -> String {
        let token =
            holder.tokens.iter().find(|it| matches!(self.secret, Secret::Token(hash) if hash == it.hash));
        let statement = match (token, quote_ident(&holder.name)) {
            (Some(token), user) => format!("DROP TOKEN {} FOR {user}", quote_ident(&token.name)),
            (None, user) => format!("DROP USER {user}"),
        };
        format!("{self} is no longer active, but the target accepts it; run: {statement}")
    }
}

impl fmt::Display for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.token_name() {
            Some(name) => write!(f, "token {name:?} (user {})", self.user),
            None => write!(f, "user {}", self.user),
        }
    }
}
