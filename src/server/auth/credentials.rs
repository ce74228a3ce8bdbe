//! Verifies the credentials of all listeners. A token goes wherever a password goes.
//!
//! Verifying a password deliberately takes tens of milliseconds, so it runs on a helper thread with bounded
//! concurrency. To avoid repeating that work, each core caches a keyed digest of the password (never the
//! password itself) and the stored hash that it was checked against. Failures are cached too, so that an
//! agent with an outdated password is cheap to reject.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use tidemark_meta::{UserInfo, Users};

use super::caller::{AuthError, Caller, LoginError};
use super::{password, token};
use crate::cores::Cores;
use crate::cores::counters::GaugeGuard;

/// Maximum pending verifications per core. Working through 64 takes several seconds, and clients would time
/// out in a longer queue.
const VERIFICATIONS_MAX: u64 = 64;

/// A core's cache of password verification results. It has room for every user.
#[derive(Default)]
pub(crate) struct Credentials {
    /// Random keys for the two halves of [`CacheEntry::digest`].
    keys: [RandomState; 2],
    /// The last correct password of each user, by user name.
    accepted: RefCell<HashMap<String, CacheEntry>>,
    /// The last wrong password of each user.
    rejected: RefCell<HashMap<String, CacheEntry>>,
    verifications_in_flight: Cell<u64>,
}

struct CacheEntry {
    /// The stored hash at the time of verification. A password change invalidates the entry.
    hash: String,
    /// A keyed 128-bit digest of the password that the client sent.
    digest: [u64; 2],
}

impl Credentials {
    /// Verifies a token, for which `name` is ignored, or else the password of that user.
    pub(crate) async fn check(&self, cores: &Cores, name: &str, secret: &str) -> Result<Caller, LoginError> {
        let meta = cores.view().current();
        if let Some(login) = token::check(&meta, secret, cores.runtime().wall_ns()) {
            return login;
        }
        if name.is_empty() {
            return Err(AuthError::NoUser.into());
        }
        let user = Arc::clone(meta.users.by_name(name).ok_or(AuthError::InvalidCredentials)?);
        let is_valid = match self.cached_result(&user, secret) {
            Some(is_valid) => is_valid,
            None => {
                let is_valid = self.verify(cores, &user, secret).await.ok_or(AuthError::Busy)?;
                self.cache_result(&meta.users, &user, secret, is_valid);
                is_valid
            }
        };
        match is_valid {
            true => Ok(Caller::verified(user)),
            false => Err(LoginError { cause: AuthError::InvalidCredentials, user: Some(user), token: None }),
        }
    }

    /// Returns whether the password is correct, or `None` if too many are being verified.
    async fn verify(&self, cores: &Cores, user: &UserInfo, password: &str) -> Option<bool> {
        if self.verifications_in_flight.get() >= VERIFICATIONS_MAX {
            return None;
        }
        let _guard = GaugeGuard::new(&self.verifications_in_flight);
        let (hash, candidate) = (user.hash.clone(), password.to_owned());
        cores.runtime().offload(move || password::verify(&candidate, &hash)).await
    }

    fn digest(&self, password: &str) -> [u64; 2] {
        [self.keys[0].hash_one(password), self.keys[1].hash_one(password)]
    }

    /// Returns whether the password is correct, or `None` if the result is not cached.
    fn cached_result(&self, user: &UserInfo, password: &str) -> Option<bool> {
        let digest = self.digest(password);
        let is_in = |map: &RefCell<HashMap<String, CacheEntry>>| {
            map.borrow()
                .get(&user.name)
                .is_some_and(|entry| entry.digest == digest && entry.hash == user.hash)
        };
        if is_in(&self.accepted) {
            return Some(true);
        }
        is_in(&self.rejected).then_some(false)
    }

    fn cache_result(&self, users: &Users, user: &UserInfo, password: &str, is_valid: bool) {
        let mut cache = if is_valid { self.accepted.borrow_mut() } else { self.rejected.borrow_mut() };
        // Only existing users are inserted, so at least half of the entries are then of dropped ones.
        if cache.len() >= 2 * users.len() {
            cache.retain(|name, _| users.by_name(name).is_some());
        }
        cache
            .insert(user.name.clone(), CacheEntry { hash: user.hash.clone(), digest: self.digest(password) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_change_invalidates_cached_results() {
        let credentials = Credentials::default();
        let mut user = UserInfo { name: "u".into(), hash: "one".into(), ..UserInfo::default() };
        let users = Users::from_iter([user.clone()]);
        credentials.cache_result(&users, &user, "secret", true);
        credentials.cache_result(&users, &user, "Secret", false);
        assert_eq!(credentials.cached_result(&user, "secret"), Some(true));
        assert_eq!(credentials.cached_result(&user, "Secret"), Some(false));
        assert_eq!(credentials.cached_result(&user, "other"), None);
        user.hash = "two".into();
        assert_eq!(credentials.cached_result(&user, "secret"), None);
    }

    #[test]
    fn cache_keeps_every_user_until_it_is_dropped() {
        let credentials = Credentials::default();
        let user = |index| UserInfo { name: format!("u{index}"), ..UserInfo::default() };
        let users: Users = (0..3_000).map(user).collect();
        users.iter().for_each(|user| credentials.cache_result(&users, user, "p", true));
        assert!(users.iter().all(|user| credentials.cached_result(user, "p") == Some(true)));
        let remaining: Users = (0..2).map(user).collect();
        credentials.cache_result(&remaining, &user(0), "p", true);
        assert_eq!(credentials.accepted.borrow().len(), 2);
    }
}
