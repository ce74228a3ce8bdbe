//! The audit log: one line for each request that deletes data or changes metadata, and for failed logins.
//!
//! A line is an event of the server's log, so it has that log's format. Every field has a limited length, and
//! is passed as a string, which all formats quote. Callers redact their secrets.
//!
//! Anyone can cause a refusal, so those lines are rate-limited. Each core logs a refusal once a minute, and
//! repeats it at the end of the minute with the number that it suppressed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tidemark_meta::{TokenInfo, UserInfo};
use tidemark_net::socket::Peer;
use tidemark_runtime::{Priority, Runtime};

use super::caller::{Client, bounded};

/// The target of the events. The logger passes it at every level.
pub(crate) const TARGET: &str = "audit";

/// The period of the rate limit.
const WINDOW: Duration = Duration::from_secs(60);

/// The distinct refusals that a core logs in one window, for each outcome and [`Rank`].
const REFUSALS_MAX: usize = 32;

/// The logged length of an error, and of a refused statement.
const TEXT_BYTES_MAX: usize = 1 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Outcome {
    Ok,
    /// The sender lacks a privilege, or the request may not make changes.
    Denied,
    LoginFailed,
    /// The request failed, and has changed nothing.
    Failed,
    /// The request failed or was canceled, but the change may have been made, or may still be.
    Unknown,
}

impl Outcome {
    fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Denied => "denied",
            Self::LoginFailed => "login_failed",
            Self::Failed => "failed",
            Self::Unknown => "unknown",
        }
    }
}

/// Each rank has its own rate limit, so that a fleet of revoked devices cannot hide guesses at the password
/// of an administrator.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    #[default]
    Anonymous,
    User,
    Administrator,
}

/// The fields of a line, except for its outcome.
#[derive(Debug, Clone, Default)]
pub(crate) struct Line {
    rank: Rank,
    user: Option<String>,
    token: Option<String>,
    address: Option<String>,
    forwarded_for: Option<String>,
    request_id: Option<String>,
    database: Option<String>,
    statement: Option<String>,
    error: Option<String>,
}

impl Line {
    /// Describes a request. `statement` must be redacted and of limited length. `database` may be empty.
    pub(crate) fn new(client: &Client, database: &str, statement: String) -> Self {
        let line = Self {
            address: Some(client.peer.to_string()),
            forwarded_for: client.forwarded_for.clone(),
            request_id: client.request_id.clone(),
            database: (!database.is_empty()).then(|| bounded(database)),
            statement: Some(statement),
            ..Self::default()
        };
        line.with_user(client.user(), client.token())
    }

    /// Describes the login of a TCP connection.
    pub(crate) fn tcp_login(peer: Peer) -> Self {
        Self { address: Some(peer.to_string()), statement: Some("TCP login".to_owned()), ..Self::default() }
    }

    pub(crate) fn with_user(self, user: Option<&UserInfo>, token: Option<&TokenInfo>) -> Self {
        let rank =
            user.map_or(Rank::Anonymous, |user| if user.admin { Rank::Administrator } else { Rank::User });
        let (user, token) = (user.map(|user| bounded(&user.name)), token.map(|token| bounded(&token.name)));
        Self { rank, user, token, ..self }
    }

    pub(crate) fn with_error(self, error: Option<&str>) -> Self {
        Self { error: error.map(shortened), ..self }
    }

    /// Returns whether `other` only repeats this refusal.
    fn is_repeated_by(&self, other: &Self, outcome: Outcome) -> bool {
        (&self.user, &self.token, &self.address) == (&other.user, &other.token, &other.address)
            && (outcome == Outcome::LoginFailed
                || (&self.database, &self.statement) == (&other.database, &other.statement))
    }

    fn write(&self, outcome: Outcome, suppressed: Option<u64>) {
        tracing::info!(
            target: TARGET,
            outcome = outcome.name(),
            suppressed,
            user = self.user.as_deref(),
            token = self.token.as_deref(),
            address = self.address.as_deref(),
            forwarded_for = self.forwarded_for.as_deref(),
            request_id = self.request_id.as_deref(),
            database = self.database.as_deref(),
            statement = self.statement.as_deref(),
            error = self.error.as_deref(),
            "audit"
        );
    }
}

fn shortened(text: &str) -> String {
    let end = text.floor_char_boundary(TEXT_BYTES_MAX);
    format!("{}{}", &text[..end], if end < text.len() { "…" } else { "" })
}

/// The refusals of one window.
#[derive(Default)]
struct Refusals(BTreeMap<(Outcome, Rank), Group>);

#[derive(Default)]
struct Group {
    /// Each logged line, with the number of its repetitions.
    logged: Vec<(Line, u64)>,
    /// The refusals beyond [`REFUSALS_MAX`].
    unlisted: u64,
}

impl Refusals {
    /// Counts a refusal. Returns whether to log it.
    fn admit(&mut self, outcome: Outcome, line: &Line) -> bool {
        let group = self.0.entry((outcome, line.rank)).or_default();
        match group.logged.iter().position(|(logged, _)| logged.is_repeated_by(line, outcome)) {
            Some(at) => group.logged[at].1 += 1,
            None if group.logged.len() >= REFUSALS_MAX => group.unlisted += 1,
            None => {
                group.logged.push((line.clone(), 0));
                return true;
            }
        }
        false
    }

    /// Returns the lines that report what was suppressed.
    fn into_summary(self) -> impl Iterator<Item = (Outcome, Line, u64)> {
        self.0.into_iter().flat_map(|((outcome, _), group)| {
            let lines = group.logged.into_iter().chain([(Line::default(), group.unlisted)]);
            lines.filter(|(_, count)| *count > 0).map(move |(line, count)| (outcome, line, count))
        })
    }
}

/// A core's audit log.
pub(crate) struct AuditLog {
    is_enabled: bool,
    runtime: Runtime,
    /// If this is not empty, a task is waiting for the end of the window.
    refusals: Rc<RefCell<Refusals>>,
}

impl AuditLog {
    pub(crate) fn new(is_enabled: bool, runtime: Runtime) -> Self {
        Self { is_enabled, runtime, refusals: Rc::default() }
    }

    /// Logs a request that was authorized.
    pub(crate) fn record(&self, outcome: Outcome, line: &Line) {
        if self.is_enabled {
            line.write(outcome, None);
        }
    }

    /// Logs a request that was not authorized, within the rate limit.
    pub(crate) fn record_refusal(&self, outcome: Outcome, mut line: Line) {
        if !self.is_enabled {
            return;
        }
        line.statement = line.statement.as_deref().map(shortened);
        let opens_window = self.refusals.borrow().0.is_empty();
        if self.refusals.borrow_mut().admit(outcome, &line) {
            line.write(outcome, None);
        }
        if opens_window {
            let (runtime, refusals) = (self.runtime.clone(), Rc::clone(&self.refusals));
            self.runtime.spawn(Priority::Control, async move {
                runtime.sleep(WINDOW).await;
                for (outcome, line, count) in refusals.take().into_summary() {
                    line.write(outcome, Some(count));
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(rank: Rank, user: &str, statement: &str) -> Line {
        Line { rank, user: Some(user.to_owned()), statement: Some(statement.to_owned()), ..Line::default() }
    }

    fn summary(refusals: Refusals) -> Vec<(Option<String>, u64)> {
        refusals.into_summary().map(|(_, line, count)| (line.user, count)).collect()
    }

    #[test]
    fn repeated_refusal_is_logged_once_and_counted() {
        for (outcome, expected, repeats) in
            [(Outcome::LoginFailed, [true, false, false], 2), (Outcome::Denied, [true, false, true], 1)]
        {
            let mut refusals = Refusals::default();
            let logged = ["a", "a", "b"].map(|text| refusals.admit(outcome, &line(Rank::User, "u", text)));
            assert_eq!((logged, summary(refusals)), (expected, vec![(Some("u".to_owned()), repeats)]));
        }
    }

    #[test]
    fn failing_devices_do_not_hide_an_administrator() {
        let mut refusals = Refusals::default();
        let mut admit = |rank, user: &str| refusals.admit(Outcome::LoginFailed, &line(rank, user, ""));
        let logged = (0..REFUSALS_MAX + 5).filter(|at| admit(Rank::User, &format!("device{at}"))).count();
        assert!(admit(Rank::Administrator, "admin"));
        assert_eq!((logged, summary(refusals)), (REFUSALS_MAX, vec![(None, 5)]));
    }
}
