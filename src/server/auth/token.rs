//! Generates the secrets of tokens, and finds the token that a secret belongs to.
//!
//! A secret is random and too long to guess, so it needs neither a salt nor a slow hash.

use std::sync::Arc;

use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};
use tidemark_influxql::{TOKEN_DIGITS, TOKEN_PREFIX, is_token_secret};
use tidemark_meta::{ClusterMeta, TokenHash};
use tidemark_runtime::PlainError;

use super::caller::{AuthError, Caller, LoginError};

/// Longer text is not hashed. InfluxDB 2's tokens have 88 bytes.
const SECRET_BYTES_MAX: usize = 1 << 10;

/// Returns a new secret. It comes from the operating system, because the runtime's numbers are predictable.
pub(crate) fn generate() -> Result<String, PlainError> {
    let mut bytes = [0; TOKEN_DIGITS / 2];
    SystemRandom::new().fill(&mut bytes).map_err(|_| "failed to get random bytes for the token")?;
    Ok(bytes.iter().fold(TOKEN_PREFIX.to_owned(), |secret, byte| secret + &format!("{byte:02x}")))
}

pub(crate) fn hash(secret: &str) -> TokenHash {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, secret.as_bytes()).as_ref());
    TokenHash(hash)
}

/// Logs in with a token at the time `now`. Returns `None` if `secret` may be another kind of credential.
pub(crate) fn check(meta: &ClusterMeta, secret: &str, now: i64) -> Option<Result<Caller, LoginError>> {
    if secret.len() > SECRET_BYTES_MAX || (meta.users.token_count() == 0 && !is_token_secret(secret)) {
        return None;
    }
    let Some((user, token)) = meta.users.by_token(&hash(secret)) else {
        // Revoked devices must not queue for password hashing.
        return is_token_secret(secret).then(|| Err(AuthError::InvalidCredentials.into()));
    };
    let is_expired = token.is_expired(now);
    let (user, token) = (Arc::clone(user), Some(Arc::clone(token)));
    Some(match is_expired {
        true => Err(LoginError { cause: AuthError::Expired, user: Some(user), token }),
        false => Ok(Caller { user, token }),
    })
}

/// Like [`check`], for a `secret` that can only be a token.
pub(crate) fn require(meta: &ClusterMeta, secret: &str, now: i64) -> Result<Caller, LoginError> {
    check(meta, secret, now).unwrap_or_else(|| Err(AuthError::InvalidCredentials.into()))
}

#[cfg(test)]
mod tests {
    use tidemark_meta::{TokenInfo, UserInfo, Users};

    use super::*;

    fn meta_with_token(secret: &str) -> ClusterMeta {
        let token = TokenInfo { name: "t".into(), hash: hash(secret), created_at: 0, expires_at: Some(10) };
        let user = UserInfo { name: "u".into(), tokens: vec![Arc::new(token)], ..UserInfo::default() };
        ClusterMeta { users: Users::from_iter([user]), ..ClusterMeta::default() }
    }

    #[test]
    fn secret_is_valid_until_it_expires() {
        let (secret, other) = (generate().unwrap(), generate().unwrap());
        assert!(is_token_secret(&secret) && secret != other);
        let meta = meta_with_token(&secret);
        let cause = |secret: &str, now| check(&meta, secret, now).map(|it| it.err().map(|it| it.cause));
        assert_eq!(cause(&secret, 9), Some(None));
        assert_eq!(cause(&secret, 10), Some(Some(AuthError::Expired)));
        assert_eq!(cause(&other, 9), Some(Some(AuthError::InvalidCredentials)));
        assert_eq!(cause("a password", 9), None);
        let without_tokens = |secret: &str| check(&ClusterMeta::default(), secret, 0).map(|it| it.is_ok());
        assert_eq!((without_tokens(&secret), without_tokens("a password")), (Some(false), None));
    }

    #[test]
    fn login_ends_when_its_token_expires_or_is_replaced() {
        let (before, after) = (meta_with_token("imported=="), meta_with_token("rotated"));
        let caller = require(&before, "imported==", 0).unwrap();
        let error = |meta, now| caller.current_user(meta, now).err();
        assert_eq!(error(&before, 9), None);
        assert_eq!(error(&before, 10), Some(AuthError::Expired));
        assert_eq!(error(&after, 9), Some(AuthError::InvalidCredentials));
    }
}
