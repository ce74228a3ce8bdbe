//! Verifies and decrypts the signed and encrypted parts of collectd's network protocol.
//!
//! The format is specified on the collectd wiki page "Binary protocol". Users and passwords come from a
//! collectd `AuthFile`. After the type and length, the parts contain:
//!
//!     0x0200  signature: HMAC-SHA256 (32), user
//!             The key is the password. The MAC covers the user and the rest of the datagram.
//!     0x0210  encrypted: user length (u16), user, IV (16), ciphertext
//!             The cipher is AES-256-OFB, keyed with the SHA-256 of the password.
//!             The plaintext is the SHA-1 (20) of the nested parts, followed by those parts.
//!
//! The protocol has two inherent weaknesses. Neither part has a sequence number or timestamp, so datagrams
//! can be replayed. The checksum in an encrypted part is not a MAC, so an attacker who knows the plaintext
//! can alter it.

use std::collections::HashMap;

use aes::Aes256;
use ofb::Ofb;
use ofb::cipher::{KeyIvInit, StreamCipher};
use ring::{digest, hmac};
use tidemark_runtime::PlainError;

/// A collectd security level, ordered from weakest to strongest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SecurityLevel {
    #[default]
    None,
    Sign,
    Encrypt,
}

impl SecurityLevel {
    /// Parses a `security-level` value.
    pub(crate) fn from_token(token: &str) -> Option<Self> {
        match token {
            "none" => Some(Self::None),
            "sign" => Some(Self::Sign),
            "encrypt" => Some(Self::Encrypt),
            _ => None,
        }
    }
}

/// The security requirements of a listener.
#[derive(Clone, Default)]
pub(crate) struct SecurityPolicy {
    /// Data below this level is dropped.
    pub level: SecurityLevel,
    pub users: Users,
}

/// The users of an `AuthFile` and their derived keys. Does not implement `Debug` because the keys are secret.
#[derive(Clone, Default)]
pub(crate) struct Users(HashMap<Vec<u8>, Keys>);

#[derive(Clone)]
struct Keys {
    signing: hmac::Key,
    encryption: [u8; 32],
}

impl Users {
    /// Parses an `AuthFile` with one `user: password` per line, skipping blank lines and `#` comments. If a
    /// user appears twice, the last password wins.
    ///
    /// # Errors
    ///
    /// Fails if a line is malformed or the file has no users. The error gives the line number but not the
    /// content, which may include a password.
    pub(crate) fn parse(text: &[u8]) -> Result<Self, PlainError> {
        let mut users = HashMap::new();
        for (at, line) in text.split(|byte| *byte == b'\n').enumerate() {
            let line = line.trim_ascii();
            if line.is_empty() || line.starts_with(b"#") {
                continue;
            }
            let colon = line.iter().position(|byte| *byte == b':');
            let parts = colon.map(|colon| (line[..colon].trim_ascii(), line[colon + 1..].trim_ascii()));
            match parts {
                Some((user, password)) if !user.is_empty() && !password.is_empty() => {
                    users.insert(user.to_vec(), Keys::from_password(password));
                }
                _ => return Err(format!("line {} is not `user: password`", at + 1).into()),
            }
        }
        if users.is_empty() {
            return Err("the file contains no users".into());
        }
        Ok(Self(users))
    }

    /// Returns true if `signature`, the body of a signature part, is a known user's valid signature of
    /// `rest`, the remainder of the datagram.
    pub(crate) fn verify_signature(&self, signature: &[u8], rest: &[u8]) -> bool {
        let Some((mac, user)) = signature.split_first_chunk::<32>() else { return false };
        let Some(keys) = self.0.get(user) else { return false };
        // Compares in constant time.
        hmac::verify(&keys.signing, &[user, rest].concat(), mac).is_ok()
    }

    /// Decrypts the body of an encrypted part and returns the nested parts. Returns `None` if the body is
    /// truncated, the user is unknown, or the checksum does not match.
    pub(crate) fn decrypt(&self, body: &[u8]) -> Option<Vec<u8>> {
        let (length, rest) = body.split_first_chunk::<2>()?;
        let (user, rest) = rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))?;
        let (iv, encrypted) = rest.split_first_chunk::<16>()?;
        let keys = self.0.get(user)?;
        let mut plain = encrypted.to_vec();
        Ofb::<Aes256>::new(&keys.encryption.into(), &(*iv).into()).apply_keystream(&mut plain);
        let (checksum, parts) = plain.split_first_chunk::<20>()?;
        // The listener never responds, so a variable-time comparison leaks nothing.
        let is_valid = digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, parts).as_ref() == checksum;
        is_valid.then(|| plain.split_off(20))
    }
}

impl Keys {
    fn from_password(password: &[u8]) -> Self {
        let mut encryption = [0; 32];
        encryption.copy_from_slice(digest::digest(&digest::SHA256, password).as_ref());
        Self { signing: hmac::Key::new(hmac::HMAC_SHA256, password), encryption }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(text: &str) -> String {
        Users::parse(text.as_bytes()).err().map(String::from).unwrap_or_default()
    }

    #[test]
    fn auth_file_parses_users_and_passwords() {
        let text = b"# who may send\n\n  alice: w0nderl4nd\r\nbob:\tbu1:der#\n\xff : \xfe\nbob: last";
        let users = Users::parse(text).unwrap();
        let has_password =
            |user: &[u8], password| users.0[user].encryption == Keys::from_password(password).encryption;
        assert_eq!(users.0.len(), 3);
        assert!(
            has_password(b"alice", b"w0nderl4nd")
                && has_password(b"bob", b"last")
                && has_password(b"\xff", b"\xfe")
        );
        let users = Users::parse(b"bob:\tbu1:der#").unwrap();
        assert_eq!(
            users.0[&b"bob"[..]].encryption,
            Keys::from_password(b"bu1:der#").encryption,
            "the first colon ends the user"
        );
    }

    #[test]
    fn malformed_auth_file_line_is_reported_by_number() {
        for line in ["secret", "alice:", ": secret", ":"] {
            assert_eq!(error(&format!("# c\nbob: b\n{line}\n")), "line 3 is not `user: password`");
        }
        assert_eq!(error("# alice: w0nderl4nd\n\n"), "the file contains no users");
        assert_eq!(error(""), "the file contains no users");
    }

    #[test]
    fn security_levels_are_ordered_by_strength() {
        let levels = ["none", "sign", "encrypt"].map(|token| SecurityLevel::from_token(token).unwrap());
        assert!(
            levels.is_sorted()
                && levels == [SecurityLevel::None, SecurityLevel::Sign, SecurityLevel::Encrypt]
        );
        assert_eq!((SecurityLevel::from_token("Sign"), SecurityLevel::from_token("")), (None, None));
    }
}
