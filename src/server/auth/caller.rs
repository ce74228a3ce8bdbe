//! Who sent a request.

use std::sync::Arc;

use tidemark_influxql::redact_tokens;
use tidemark_meta::{ClusterMeta, TokenInfo, UserInfo};
use tidemark_net::socket::Peer;
use tidemark_query::show::meta::QuerySender;

/// The length of a name or a header in logs and listings. It holds any valid name of a database.
const FIELD_BYTES_MAX: usize = 256;

/// An authentication failure. The messages match InfluxDB's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuthError {
    NoUser,
    /// An unknown user or token, or a wrong password. These are deliberately not distinguished.
    InvalidCredentials,
    Expired,
    /// Too many passwords are being checked.
    Busy,
}

impl std::fmt::Display for AuthError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::NoUser => "username required",
            Self::InvalidCredentials => "authorization failed",
            Self::Expired => "token is expired",
            Self::Busy => "too many passwords are being checked",
        })
    }
}

/// A failed login, with the user and the token that it was for, if they exist. An unknown name is not kept,
/// because it may be a misplaced secret.
#[derive(Debug, Clone)]
pub(crate) struct LoginError {
    pub cause: AuthError,
    pub user: Option<Arc<UserInfo>>,
    pub token: Option<Arc<TokenInfo>>,
}

impl From<AuthError> for LoginError {
    fn from(cause: AuthError) -> Self {
        Self { cause, user: None, token: None }
    }
}

/// A user whose credentials were verified, as of that time. Cloning allocates nothing.
#[derive(Debug, Clone)]
pub struct Caller {
    pub(crate) user: Arc<UserInfo>,
    /// `None` after a login with a password or a JSON Web Token.
    pub(super) token: Option<Arc<TokenInfo>>,
}

impl Caller {
    /// Returns a caller without a token. Only call this once the user's credentials are verified.
    pub fn verified(user: Arc<UserInfo>) -> Self {
        Self { user, token: None }
    }

    pub(crate) fn token(&self) -> Option<&TokenInfo> {
        self.token.as_deref()
    }

    /// Returns the user as it is in `meta`. Fails if the user or the token was dropped, or the token has
    /// expired by `now`.
    pub(crate) fn current_user<'m>(
        &self,
        meta: &'m ClusterMeta,
        now: i64,
    ) -> Result<&'m UserInfo, AuthError> {
        let Some(token) = &self.token else {
            return meta.user(&self.user.name).ok_or(AuthError::InvalidCredentials);
        };
        // By hash, because a new token may have the old name.
        match meta.users.by_token(&token.hash) {
            None => Err(AuthError::InvalidCredentials),
            Some((_, token)) if token.is_expired(now) => Err(AuthError::Expired),
            Some((user, _)) => Ok(user),
        }
    }
}

/// The sender of a request, for authorization, logs and listings.
#[derive(Debug)]
pub struct Client {
    /// `None` only if authentication is not required.
    pub caller: Option<Caller>,
    pub peer: Peer,
    /// These come from headers, so the client can invent them.
    pub forwarded_for: Option<String>,
    pub dashboard: Option<String>,
    pub request_id: Option<String>,
}

impl Client {
    pub fn new(caller: Option<Caller>, peer: Peer) -> Self {
        Self { caller, peer, forwarded_for: None, dashboard: None, request_id: None }
    }

    pub(crate) fn user(&self) -> Option<&UserInfo> {
        self.caller.as_ref().map(|caller| &*caller.user)
    }

    pub(crate) fn token(&self) -> Option<&TokenInfo> {
        self.caller.as_ref()?.token()
    }

    /// Returns what listings and the slow query log show.
    pub(crate) fn to_sender(&self) -> QuerySender {
        QuerySender {
            user: self.user().map(|user| user.name.clone()),
            token: self.token().map(|token| token.name.clone()),
            address: Some(self.peer.to_string()),
            dashboard: self.dashboard.clone(),
        }
    }
}

/// Returns the start of a client's text, without tokens.
pub(crate) fn bounded(text: &str) -> String {
    redact_tokens(&text[..text.floor_char_boundary(FIELD_BYTES_MAX)]).into_owned()
}
