//! Password hashing with argon2id, in PHC string format. Users imported from InfluxDB keep their bcrypt
//! hashes until their password changes.
//!
//! Hashing and verifying deliberately take tens of milliseconds and 19 MiB, so they run on the helper thread,
//! never on a core.

use argon2::{Algorithm, Argon2, Params, PasswordHasher, PasswordVerifier, Version};
use tidemark_runtime::PlainError;

/// Returns a hasher with the recommended parameters: 19 MiB, 2 passes, 1 lane.
fn hasher() -> Argon2<'static> {
    Argon2::new(Algorithm::Argon2id, Version::V0x13, Params::default())
}

/// Hashes a password. `salt` must be random.
pub(crate) fn hash(password: &str, salt: [u8; 16]) -> Result<String, PlainError> {
    let hash = hasher().hash_password_with_salt(password.as_bytes(), &salt).map_err(PlainError::new)?;
    Ok(hash.to_string())
}

/// Returns whether `password` matches `hash`. A malformed hash matches no password.
pub(crate) fn verify(password: &str, hash: &str) -> bool {
    if hash.starts_with("$2") {
        return bcrypt::verify(password, hash).unwrap_or(false);
    }
    hasher().verify_password(password.as_bytes(), hash).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn influxdb_bcrypt_hashes_are_verified() {
        // influxd uses cost 10. The minimum cost keeps the test fast.
        let hash = bcrypt::hash_with_salt("secret", 4, [7; 16])
            .expect("failed to hash the password")
            .format_for_version(bcrypt::Version::TwoA);
        assert!(hash.starts_with("$2a$04$"));
        assert!(verify("secret", &hash) && !verify("Secret", &hash) && !verify("secret", "$2a$04$"));
    }

    #[test]
    fn user_without_a_password_accepts_none() {
        let hash = tidemark_meta::NO_PASSWORD;
        assert!(!verify("", hash) && !verify(hash, hash));
    }

    #[test]
    fn hash_of_an_earlier_release_is_verified() {
        let hash = "$argon2id$v=19$m=19456,t=2,p=1$RwmcvcHitHvgzGjfoKHEbQ$\
                    hudwmNF7LEQ/T+ZX0pOzrN051lfY0jJc7Q4zp0RZE/E";
        assert!(verify("secret", hash) && !verify("Secret", hash));
    }

    #[test]
    fn hash_matches_only_its_password() {
        let hash = hash("secret", [7; 16]).expect("failed to hash the password");
        assert!(hash.starts_with("$argon2id$"));
        assert!(verify("secret", &hash));
        assert!(!verify("Secret", &hash));
        assert!(!verify("secret", "no hash"));
    }
}
