//! The audit lines of requests.
//!
//! The router marks each request that can make a change, and logs it when it ends. A handler can describe the
//! change more exactly, or pass the duty to the executor, which logs each statement that it starts.

use std::mem::ManuallyDrop;

use tidemark_influxql::ResolvedStatement;
use tidemark_meta::Command;

use super::access_log::{loggable_path, loggable_target};
use super::head::{Change, Login};
use super::log_queue::truncated;
use super::reply::HttpResult;
use super::{Head, Http};
use crate::auth::audit::{Line, Outcome};
use crate::auth::caller::AuthError;
use crate::error::ApiError;
use crate::statement::executor::{display_text, has_secret, is_mutation};

/// The logged length of a URL, a command or a list of refused statements.
const DESCRIPTION_BYTES_MAX: usize = 2 << 10;

/// Logs the line of a request. If it is dropped before the request has finished, the outcome is unknown.
pub(super) struct RequestAudit<'a> {
    pub http: &'a Http,
    pub head: &'a Head,
}

impl RequestAudit<'_> {
    pub(super) fn finish(self, result: &HttpResult) {
        ManuallyDrop::new(self).end(Some(result));
    }

    /// `result` is `None` if the request was canceled.
    fn end(&self, result: Option<&HttpResult>) {
        let error = result.and_then(|result| result.as_ref().err());
        let change = self.head.change.replace(Change::None);
        if let Some(error) = error.filter(|error| error.status == 401) {
            return self.log_failed_login(&error.text);
        }
        // A form is read after the header's credentials have failed, and can end the request in another way.
        if let Login::Failed(failure) = &*self.head.login.borrow()
            && failure.cause != AuthError::Busy
        {
            self.log_failed_login(&failure.cause.to_string());
        }
        if !matches!(change, Change::None) {
            self.log(result.map_or(Outcome::Unknown, |_| outcome(&change, error)), change, error);
        }
    }

    fn log(&self, outcome: Outcome, change: Change, error: Option<&ApiError>) {
        let (head, mut error) = (self.head, error.map(|error| error.text.as_str()));
        let (database, text) = match change {
            Change::None => return,
            Change::Step if outcome != Outcome::Denied => return,
            Change::Url | Change::Step => {
                (String::new(), format!("{} {}", head.parts.method, loggable_target(head)))
            }
            Change::Command(text) => (String::new(), text),
            Change::Statements { database, text, has_secret } => {
                error = error.filter(|_| !has_secret);
                (database, text)
            }
        };
        let client = head.client(head.logged_caller().as_deref().cloned());
        let line = Line::new(&client, &database, truncated(text, DESCRIPTION_BYTES_MAX)).with_error(error);
        let (audit, is_verified) = (self.http.executor.audit(), client.caller.is_some());
        match outcome {
            Outcome::Denied => audit.record_refusal(outcome, line),
            Outcome::Failed if !is_verified => audit.record_refusal(outcome, line),
            // The request ended before its authentication.
            Outcome::Unknown if !is_verified && self.http.config.http.auth_enabled => {
                audit.record_refusal(Outcome::Failed, line)
            }
            _ => audit.record(outcome, &line),
        }
    }

    fn log_failed_login(&self, error: &str) {
        let (head, login) = (self.head, self.head.login.borrow());
        let (user, token) = match &*login {
            // Browsers and many clients first try without credentials.
            Login::None => return,
            // The user or the token was dropped during the request.
            Login::Verified(caller) => (Some(&*caller.user), caller.token()),
            Login::Failed(failure) => (failure.user.as_deref(), failure.token.as_deref()),
        };
        let text = format!("{} {}", head.parts.method, loggable_path(head.parts.uri.path()));
        let line = Line::new(&head.client(None), "", text).with_user(user, token);
        self.http.executor.audit().record_refusal(Outcome::LoginFailed, line.with_error(Some(error)));
    }
}

impl Drop for RequestAudit<'_> {
    fn drop(&mut self) {
        self.end(None);
    }
}

fn outcome(change: &Change, error: Option<&ApiError>) -> Outcome {
    match error.map(|error| error.status) {
        None => Outcome::Ok,
        Some(403) => Outcome::Denied,
        Some(500 | 503) if !matches!(change, Change::Statements { .. }) => Outcome::Unknown,
        Some(_) => Outcome::Failed,
    }
}

/// Describes those of the statements that make changes.
pub(super) fn describe_statements(statements: &[ResolvedStatement]) -> Change {
    let mut changes = statements.iter().filter(|it| is_mutation(it.original()));
    let Some(first) = changes.next() else { return Change::None };
    let mut text = display_text(first.original());
    for statement in changes {
        if text.len() > DESCRIPTION_BYTES_MAX {
            break;
        }
        text.extend(["; ", &display_text(statement.original())]);
    }
    let has_secret = statements.iter().any(|it| has_secret(it.original()));
    Change::Statements { database: first.database().to_owned(), text, has_secret }
}

/// Describes a command of `/move/catalogue` by its kind and names. Its other fields can hold secrets.
pub(super) fn describe_command(command: &Command) -> Change {
    use Command::*;
    let text = match command {
        CreateDatabase { name, .. } => format!("create database {name}"),
        CreateRetentionPolicy { database, spec, .. } | CreatePolicyWithLimits { database, spec, .. } => {
            format!("create retention policy {} on {database}", spec.name)
        }
        AlterRetentionPolicy { database, name, .. } => format!("alter retention policy {name} on {database}"),
        CreateShardGroup { database, retention_policy, .. }
        | CreateShardGroupWithRange { database, retention_policy, .. } => {
            format!("create a shard group in {database}.{retention_policy}")
        }
        SetBucket { database, policy, .. } => format!("set the bucket of {database}.{policy}"),
        SetSeriesLimit { database, max } => format!("set the series limit of {database} to {max}"),
        CreateUser { name, admin: true, .. } => format!("create administrator {name}"),
        CreateUser { name, .. } => format!("create user {name}"),
        CreateTokenUser { name, admin, tokens } => {
            let role = if *admin { "administrator" } else { "user" };
            format!("create {role} {name} with tokens: {}", tokens.len())
        }
        CreateTokens { user, tokens } => format!("create tokens for {user}: {}", tokens.len()),
        SetPrivilege { user, database, privilege } => {
            format!("grant {} on {database} to {user}", privilege.name())
        }
        SetAppend { user, database, is_granted: true } => format!("grant APPEND on {database} to {user}"),
        SetAppend { user, database, .. } => format!("revoke APPEND on {database} from {user}"),
        CreateContinuousQuery { database, name, .. } => {
            format!("create continuous query {name} on {database}")
        }
        RestoreContinuousQueries { queries, .. } => format!("restore continuous queries: {}", queries.len()),
        RecordContinuousQueryRuns { .. } => "record the progress of continuous queries".to_owned(),
        CreateSubscription { database, retention_policy, name, .. }
        | CreateDurableSubscription { database, retention_policy, name, .. } => {
            format!("create subscription {name} on {database}.{retention_policy}")
        }
        RecordBackup { .. } => "record a backup".to_owned(),
        RecordRepository { .. } => "record a backup repository".to_owned(),
        _ => return Change::Url,
    };
    Change::Command(text)
}
