//! Password authentication for all listeners.
//!
//! Verifying a password deliberately takes tens of milliseconds, so it runs on a helper thread with bounded
//! concurrency. To avoid repeating that work, each core caches a keyed digest of the password (never the
//! password itself) and the stored hash that it was checked against. Failures are cached too, so that an
//! agent with an outdated password is cheap to reject.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use tidemark_meta::UserInfo;

use super::password;
use crate::cores::Cores;
use crate::cores::counters::GaugeGuard;

/// Maximum users in a cache. A full cache is cleared.
const CACHED_USERS_MAX: usize = 1024;

/// Maximum pending verifications per core. Working through 64 takes several seconds, and clients would time
/// out in a longer queue.
const VERIFICATIONS_MAX: u64 = 64;

/// An authentication failure. The messages match InfluxDB's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuthError {
    NoUser,
    /// Unknown user or wrong password. The two are deliberately not distinguished.
    InvalidCredentials,
    /// Too many passwords are being checked.
    Busy,
}

impl std::fmt::Display for AuthError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::NoUser => "username required",
            Self::InvalidCredentials => "authorization failed",
            Self::Busy => "too many passwords are being checked",
        })
    }
}

/// A core's cache of password verification results.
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

#[derive(PartialEq, Eq)]
struct CacheEntry {
    /// The stored hash at the time of verification. A password change invalidates the entry.
    hash: String,
    /// A keyed 128-bit digest of the password that the client sent.
    digest: [u64; 2],
}

impl Credentials {
    /// Verifies the password and returns the user.
    pub(crate) async fn check(
        &self,
        cores: &Cores,
        name: &str,
        password: String,
    ) -> Result<UserInfo, AuthError> {
        if name.is_empty() {
            return Err(AuthError::NoUser);
        }
        let meta = cores.view().current();
        let user = meta.user(name).ok_or(AuthError::InvalidCredentials)?;
        if let Some(is_valid) = self.cached_result(user, &password) {
            return if is_valid { Ok(user.clone()) } else { Err(AuthError::InvalidCredentials) };
        }
        if self.verifications_in_flight.get() >= VERIFICATIONS_MAX {
            return Err(AuthError::Busy);
        }
        let _guard = GaugeGuard::new(&self.verifications_in_flight);
        let (hash, candidate) = (user.hash.clone(), password.clone());
        let verified = cores.runtime().offload(move || password::verify(&candidate, &hash)).await;
        let is_valid = verified.ok_or(AuthError::Busy)?;
        self.cache_result(user, &password, is_valid);
        if is_valid { Ok(user.clone()) } else { Err(AuthError::InvalidCredentials) }
    }

    fn cache_entry(&self, user: &UserInfo, password: &str) -> CacheEntry {
        let digest = [self.keys[0].hash_one(password), self.keys[1].hash_one(password)];
        CacheEntry { hash: user.hash.clone(), digest }
    }

    /// Returns whether the password is correct, or `None` if the result is not cached.
    fn cached_result(&self, user: &UserInfo, password: &str) -> Option<bool> {
        let entry = self.cache_entry(user, password);
        let is_in = |map: &RefCell<HashMap<String, CacheEntry>>| map.borrow().get(&user.name) == Some(&entry);
        if is_in(&self.accepted) {
            return Some(true);
        }
        is_in(&self.rejected).then_some(false)
    }

    fn cache_result(&self, user: &UserInfo, password: &str, is_valid: bool) {
        let mut cache = if is_valid { self.accepted.borrow_mut() } else { self.rejected.borrow_mut() };
        if cache.len() >= CACHED_USERS_MAX {
            cache.clear();
        }
        cache.insert(user.name.clone(), self.cache_entry(user, password));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_change_invalidates_cached_results() {
        let credentials = Credentials::default();
        let mut user = UserInfo { name: "u".into(), hash: "one".into(), ..UserInfo::default() };
        credentials.cache_result(&user, "secret", true);
        credentials.cache_result(&user, "Secret", false);
        assert_eq!(credentials.cached_result(&user, "secret"), Some(true));
        assert_eq!(credentials.cached_result(&user, "Secret"), Some(false));
        assert_eq!(credentials.cached_result(&user, "other"), None);
        user.hash = "two".into();
        assert_eq!(credentials.cached_result(&user, "secret"), None);
    }

    #[test]
    fn full_cache_is_cleared() {
        let credentials = Credentials::default();
        for index in 0..CACHED_USERS_MAX + 1 {
            let user = UserInfo { name: format!("u{index}"), hash: "h".into(), ..UserInfo::default() };
            credentials.cache_result(&user, "p", true);
        }
        assert_eq!(credentials.accepted.borrow().len(), 1);
    }
}
