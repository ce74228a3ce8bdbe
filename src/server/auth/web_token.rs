//! Verifies JSON Web Tokens (RFC 7519) that are signed with the shared secret.
//!
//! A token is `header.claims.signature`, each part in unpadded URL-safe Base64. The claims are decoded only
//! after the signature is verified. All header parameters but `alg` are ignored, even `crit`, and so are the
//! claims that [`Claims`] does not name, whatever their types.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tidemark_runtime::PlainError;

/// Minimum length of `shared-secret`. With a shorter secret, bearer tokens are disabled, because RFC 7518
/// requires a 256-bit key for HS256.
const SECRET_BYTES_MIN: usize = 32;

/// Maximum length of a token's header, which is decoded before the signature is verified.
const HEADER_BYTES_MAX: usize = 8 << 10;

#[derive(Deserialize)]
struct Header {
    alg: String,
}

#[derive(Deserialize)]
struct Claims {
    username: Option<Value>,
    exp: Option<Value>,
    nbf: Option<Value>,
}

impl Claims {
    /// Checks the expiration time (`exp`) and the not-before time (`nbf`) against `now`, in Unix seconds.
    /// They may have fractions.
    fn check_times(&self, now: f64) -> Result<(), &'static str> {
        let expires = self.exp.as_ref().and_then(Value::as_f64);
        if now >= expires.ok_or("token expiration required")? {
            return Err("token is expired");
        }
        match self.nbf.as_ref().map(Value::as_f64) {
            Some(None) => Err("nbf in token must be a number"),
            Some(Some(not_before)) if now < not_before => Err("token is not valid yet"),
            _ => Ok(()),
        }
    }
}

/// Verifies a token's signature, and that it is valid at `now`, in Unix seconds. Returns its username.
pub(crate) fn verify(token: &str, secret: &str, now: f64) -> Result<String, PlainError> {
    const MALFORMED: &str = "token contains an invalid number of segments";
    if secret.len() < SECRET_BYTES_MIN {
        return Err("bearer auth disabled".into());
    }
    if token.find('.').unwrap_or(token.len()) > HEADER_BYTES_MAX {
        return Err("token header is too long".into());
    }
    let (signed, signature) = token.rsplit_once('.').ok_or(MALFORMED)?;
    let (header, claims) = signed.split_once('.').filter(|(_, it)| !it.contains('.')).ok_or(MALFORMED)?;
    let header: Header = decode(header).ok_or("token header is invalid")?;
    // Only HMAC algorithms use the shared secret as their key.
    let algorithm = match header.alg.as_str() {
        "HS256" => hmac::HMAC_SHA256,
        "HS384" => hmac::HMAC_SHA384,
        "HS512" => hmac::HMAC_SHA512,
        other => return Err(format!("unexpected signing method: {}", other.escape_debug()).into()),
    };
    let key = hmac::Key::new(algorithm, secret.as_bytes());
    if !URL_SAFE_NO_PAD.decode(signature).is_ok_and(|it| hmac::verify(&key, signed.as_bytes(), &it).is_ok()) {
        return Err("signature is invalid".into());
    }
    let claims: Claims = decode(claims).ok_or("token claims are invalid")?;
    claims.check_times(now)?;
    match claims.username {
        Some(Value::String(name)) if !name.is_empty() => Ok(name),
        None | Some(Value::String(_)) => Err("token must contain a username".into()),
        Some(_) => Err("username in token must be a string".into()),
    }
}

fn decode<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "0123456789abcdef0123456789abcdef";
    const HEADER: &str = r#"{"alg":"HS256"}"#;
    const CLAIMS: &str = r#"{"username":"a","exp":2}"#;

    fn sign(header: &str, claims: &str) -> String {
        let signed = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
        let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes()), signed.as_bytes());
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
    }

    #[track_caller]
    fn check(token: &str, expected: Result<&str, &str>) {
        let result = verify(token, SECRET, 1.0).map_err(|error| error.to_string());
        assert_eq!(result.as_deref().map_err(String::as_str), expected);
    }

    /// The tokens were signed with Python's `hmac` module.
    #[test]
    fn tokens_of_another_implementation_are_accepted() {
        check(
            "eyJhbGciOiJIUzI1NiJ9.eyJ1c2VybmFtZSI6ImEiLCJleHAiOjJ9.\
             1jWNZDmtGMKBuGk8jyS1H89_hCXUbO5xjLjySk1vCTc",
            Ok("a"),
        );
        check(
            "eyJhbGciOiJIUzM4NCJ9.eyJ1c2VybmFtZSI6ImEiLCJleHAiOjJ9.\
             -ICxWVZ90AfLjykBqe_pfznIh1F-fM7QE2SBD-1V2tm3shp--ZuG52Mn7Kb39KoA",
            Ok("a"),
        );
        check(
            "eyJhbGciOiJIUzUxMiJ9.eyJ1c2VybmFtZSI6ImEiLCJleHAiOjJ9.\
             tOLtfq7AYbolh6FkY2R4l_QJno7usj3XzkdhxHYEIf1VlZl6-hiTe2aehIrTYWUK8oX2FMV0UGy1jnxdjGuT3A",
            Ok("a"),
        );
    }

    #[test]
    fn other_parameters_and_claims_are_ignored() {
        check(&sign(r#"{"alg":"HS256","crit":["x"],"x":1}"#, CLAIMS), Ok("a"));
        check(&sign(r#"{"alg":"HS256","nonce":1,"url":{},"zip":true}"#, CLAIMS), Ok("a"));
        check(&sign(HEADER, r#"{"username":"a","exp":1.5,"sub":7,"iss":[1],"aud":{}}"#), Ok("a"));
    }

    #[test]
    fn malformed_and_altered_tokens_are_rejected() {
        let token = sign(HEADER, CLAIMS);
        let (signed, signature) = token.rsplit_once('.').unwrap();
        let other = sign(HEADER, r#"{"username":"b","exp":2}"#);
        for token in ["", signed, &format!("{token}.")] {
            check(token, Err("token contains an invalid number of segments"));
        }
        check(&format!("{signed}."), Err("signature is invalid"));
        check(&format!("{token}="), Err("signature is invalid"));
        check(&format!("{}.{signature}", other.rsplit_once('.').unwrap().0), Err("signature is invalid"));
        check(&sign(r#"{"alg":"HS512"}"#, CLAIMS), Err("signature is invalid"));
        check(&sign(r#"{"alg":"none"}"#, CLAIMS), Err("unexpected signing method: none"));
        check(&sign("{}", CLAIMS), Err("token header is invalid"));
        check(&sign(&" ".repeat(HEADER_BYTES_MAX), CLAIMS), Err("token header is too long"));
        check(&sign(HEADER, "{"), Err("token claims are invalid"));
    }
}
