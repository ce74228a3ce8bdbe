//! Authenticates requests against the users in the cluster metadata, by password, token or JSON Web Token.
//!
//! Debug endpoints are restricted to administrators and local clients.

use std::rc::Rc;
use std::sync::Arc;

use tidemark_meta::ClusterMeta;

use super::credentials::{RequestCredentials, request_credentials};
use super::head::Login;
use super::origin::is_forwarded;
use super::{Head, Http, Parameters};
use crate::auth::caller::{AuthError, Caller, LoginError};
use crate::auth::{token, web_token};
use crate::error::ApiError;

impl From<AuthError> for ApiError {
    fn from(error: AuthError) -> Self {
        match error {
            AuthError::Busy => Self::overload(error.to_string()),
            AuthError::NoUser | AuthError::InvalidCredentials | AuthError::Expired => {
                Self::unauthorized(error.to_string())
            }
        }
    }
}

impl Http {
    /// Fails with 503 if this node is fenced, so that the client retries on another node.
    pub(crate) fn refuse_if_fenced(&self) -> Result<(), ApiError> {
        self.cores.fence_reason().map_or(Ok(()), |reason| Err(ApiError::overload(reason)))
    }

    /// Returns the caller, or `None` if authentication is disabled or no administrator exists yet.
    pub(crate) async fn authenticate(self: &Rc<Self>, head: &Head) -> Result<Option<Caller>, ApiError> {
        self.authenticate_with(head, &head.parameters).await
    }

    /// Like [`authenticate`](Self::authenticate), but uses `parameters`, which may include form fields.
    pub(crate) async fn authenticate_with(
        self: &Rc<Self>,
        head: &Head,
        parameters: &Parameters,
    ) -> Result<Option<Caller>, ApiError> {
        if !self.config.http.auth_enabled {
            return Ok(None);
        }
        head.login.replace(Login::None);
        self.refuse_if_fenced()?;
        let meta = self.cores.view().current();
        if !meta.has_admin() {
            return Ok(None);
        }
        let now = || self.cores.runtime().wall_ns();
        let result = match request_credentials(head, parameters) {
            RequestCredentials::Missing => {
                return Err(ApiError::unauthorized("unable to parse authentication credentials"));
            }
            RequestCredentials::Password { user, password } => {
                self.credentials.check(&self.cores, &user, &password).await
            }
            RequestCredentials::Pair(text) => {
                let (user, password) = text.split_once(':').unwrap_or_default();
                let login = self.credentials.check(&self.cores, user, password).await;
                login.or_else(|failure| token::check(&meta, text.trim(), now()).unwrap_or(Err(failure)))
            }
            RequestCredentials::Token(secret) => token::require(&meta, secret, now()),
            RequestCredentials::Bearer(secret) => match token::check(&meta, secret, now()) {
                Some(result) => result,
                None => Ok(self.authenticate_web_token(&meta, secret).inspect_err(|_| {
                    head.login.replace(Login::Failed(LoginError::from(AuthError::InvalidCredentials)));
                })?),
            },
        };
        head.login.replace(result.clone().map_or_else(Login::Failed, Login::Verified));
        Ok(Some(result.map_err(|failure| failure.cause)?))
    }

    fn authenticate_web_token(&self, meta: &ClusterMeta, token: &str) -> Result<Caller, ApiError> {
        let now = self.cores.runtime().wall_ns() as f64 / 1e9;
        let name =
            web_token::verify(token, &self.config.http.shared_secret, now).map_err(ApiError::unauthorized)?;
        let user = meta.users.by_name(&name).ok_or_else(|| ApiError::unauthorized("user not found"))?;
        Ok(Caller::verified(Arc::clone(user)))
    }

    /// Requires valid credentials if `ping-auth-enabled` is set.
    pub(crate) async fn authorize_ping(self: &Rc<Self>, head: &Head) -> Result<(), ApiError> {
        if self.config.http.ping_auth_enabled { self.authenticate(head).await.map(drop) } else { Ok(()) }
    }

    /// Authorizes access to the debug endpoints for administrators and, unless `pprof-auth-enabled` is set,
    /// local clients.
    pub(crate) async fn authorize_debug(self: &Rc<Self>, head: &Head) -> Result<(), ApiError> {
        let is_local = head.peer.is_local() && !is_forwarded(&head.parts.headers);
        if !self.config.http.auth_enabled || (!self.config.http.pprof_auth_enabled && is_local) {
            return Ok(());
        }
        self.authorize_admin(head).await
    }

    /// Requires an administrator if authentication is enabled.
    pub(crate) async fn authorize_admin(self: &Rc<Self>, head: &Head) -> Result<(), ApiError> {
        if !self.config.http.auth_enabled {
            return Ok(());
        }
        match self.authenticate(head).await? {
            Some(caller) if caller.user.admin => Ok(()),
            _ => Err(ApiError::forbidden("error authorizing admin access")),
        }
    }
}
