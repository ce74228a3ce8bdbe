//! Authenticates requests against the users in the cluster metadata, by password, token or JSON Web Token.
//!
//! Debug endpoints are restricted to administrators and local clients.

use std::rc::Rc;
use std::sync::Arc;

use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use serde::Deserialize;
use tidemark_meta::ClusterMeta;
use tidemark_runtime::PlainError;

use super::credentials::{RequestCredentials, request_credentials};
use super::head::Login;
use super::origin::is_forwarded;
use super::{Head, Http, Parameters};
use crate::auth::caller::{AuthError, Caller, LoginError};
use crate::auth::token;
use crate::error::ApiError;

/// Minimum length of `shared-secret`. With a shorter secret, bearer tokens are disabled, because RFC 7518
/// requires a 256-bit key for HS256.
const SECRET_BYTES_MIN: usize = 32;

/// Maximum length of a bearer token's header, which is decoded before the signature is verified.
const TOKEN_HEADER_BYTES_MAX: usize = 8 << 10;

#[derive(Deserialize)]
struct Claims {
    username: Option<serde_json::Value>,
    exp: Option<serde_json::Value>,
    nbf: Option<serde_json::Value>,
}

impl Claims {
    /// Checks the expiration time (`exp`) and the not-before time (`nbf`) against `now`, in Unix seconds.
    /// This is not left to `jsonwebtoken`: with this build's `serde_json` features it cannot read the
    /// fractional times that RFC 7519 allows, and it ignores an unreadable `nbf`.
    fn check_times(&self, now: f64) -> Result<(), &'static str> {
        let expires = self.exp.as_ref().and_then(serde_json::Value::as_f64);
        if now >= expires.ok_or("token expiration required")? {
            return Err("token is expired");
        }
        match self.nbf.as_ref().map(serde_json::Value::as_f64) {
            Some(None) => Err("nbf in token must be a number"),
            Some(Some(not_before)) if now < not_before => Err("token is not valid yet"),
            _ => Ok(()),
        }
    }
}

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
        let name = self.verify_bearer_token(token).map_err(ApiError::unauthorized)?;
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

    /// Verifies a bearer token's signature and expiry, and returns its username.
    fn verify_bearer_token(&self, token: &str) -> Result<String, PlainError> {
        let secret = &self.config.http.shared_secret;
        if secret.len() < SECRET_BYTES_MIN {
            return Err("bearer auth disabled".into());
        }
        if token.find('.').unwrap_or(token.len()) > TOKEN_HEADER_BYTES_MAX {
            return Err("token header is too long".into());
        }
        let header = jsonwebtoken::decode_header(token).map_err(PlainError::new)?;
        // Only HMAC algorithms use the shared secret as their key.
        if !matches!(header.alg, Algorithm::HS256 | Algorithm::HS384 | Algorithm::HS512) {
            return Err(format!("unexpected signing method: {:?}", header.alg).into());
        }
        let mut validation = Validation::new(header.alg);
        validation.required_spec_claims.clear();
        validation.validate_exp = false;
        validation.validate_aud = false;
        let key = DecodingKey::from_secret(secret.as_bytes());
        let claims = jsonwebtoken::decode::<Claims>(token, &key, &validation).map_err(|error| {
            use jsonwebtoken::errors::ErrorKind;
            match error.kind() {
                ErrorKind::InvalidSignature => "signature is invalid".to_owned(),
                _ => error.to_string(),
            }
        })?;
        claims.claims.check_times(self.cores.runtime().wall_ns() as f64 / 1e9)?;
        match claims.claims.username {
            None => Err("token must contain a username".into()),
            Some(serde_json::Value::String(name)) if !name.is_empty() => Ok(name),
            Some(serde_json::Value::String(_)) => Err("token must contain a username".into()),
            Some(_) => Err("username in token must be a string".into()),
        }
    }
}
