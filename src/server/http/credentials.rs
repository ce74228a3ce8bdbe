//! Extracts the credentials from a request's parameters and `Authorization` header. `auth` verifies them.

use http::HeaderMap;
use http::header::AUTHORIZATION;

use super::{Head, Parameters};

/// The credentials supplied with a request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RequestCredentials {
    Missing,
    Password { user: String, password: String },
    Bearer(String),
}

/// Extracts credentials in InfluxDB's order: parameters first, then the header.
pub(crate) fn request_credentials(head: &Head, parameters: &Parameters) -> RequestCredentials {
    let (user, password) = (parameters.get("u"), parameters.get("p"));
    if !user.is_empty() && !password.is_empty() {
        return RequestCredentials::Password { user: user.to_owned(), password: password.to_owned() };
    }
    from_header(&head.parts.headers)
}

/// Splits the `Authorization` header into its scheme and credentials. Non-ASCII UTF-8 is accepted, because a
/// `Token` header contains the password without encoding.
pub(crate) fn authorization(headers: &HeaderMap) -> Option<(&str, &str)> {
    let value = std::str::from_utf8(headers.get(AUTHORIZATION)?.as_bytes()).ok()?;
    Some(value.split_once(' ').unwrap_or((value, "")))
}

fn from_header(headers: &HeaderMap) -> RequestCredentials {
    let Some((scheme, rest)) = authorization(headers) else { return RequestCredentials::Missing };
    let pair = match scheme.to_ascii_lowercase().as_str() {
        // InfluxDB 3 clients send their token with this scheme. A JSON Web Token has no colon.
        "bearer" if rest.contains(':') => Some(rest.to_owned()),
        "bearer" => return RequestCredentials::Bearer(rest.trim().to_owned()),
        "token" => Some(rest.to_owned()),
        "basic" => decode_base64(rest.trim()).and_then(|bytes| String::from_utf8(bytes).ok()),
        _ => None,
    };
    match pair.as_deref().and_then(|pair| pair.split_once(':')) {
        Some((user, password)) => {
            RequestCredentials::Password { user: user.to_owned(), password: password.to_owned() }
        }
        None => RequestCredentials::Missing,
    }
}

/// Returns the username in a Basic or Token header, for logging.
pub(crate) fn username_from_header(headers: &HeaderMap) -> Option<String> {
    match from_header(headers) {
        RequestCredentials::Password { user, .. } => Some(user),
        _ => None,
    }
}

/// Decodes standard base64, with or without padding.
fn decode_base64(text: &str) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(text.len() / 4 * 3);
    let (mut bits, mut bit_count) = (0u32, 0);
    for byte in text.trim_end_matches('=').bytes() {
        let value = match byte {
            b'A'..=b'Z' => byte - b'A',
            b'a'..=b'z' => byte - b'a' + 26,
            b'0'..=b'9' => byte - b'0' + 52,
            b'+' => 62,
            b'/' => 63,
            _ => return None,
        };
        bits = bits << 6 | u32::from(value);
        bit_count += 6;
        if bit_count >= 8 {
            bit_count -= 8;
            out.push((bits >> bit_count) as u8);
        }
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn check(header: &str, expected: RequestCredentials) {
        let mut headers = HeaderMap::new();
        headers.insert(AUTHORIZATION, HeaderValue::from_str(header).unwrap());
        assert_eq!(from_header(&headers), expected, "{header}");
    }

    #[test]
    fn credentials_are_parsed_for_each_scheme() {
        let password = |user: &str, password: &str| RequestCredentials::Password {
            user: user.into(),
            password: password.into(),
        };
        check("Basic dXNlcjpwYTpzcw==", password("user", "pa:ss"));
        check("basic dTo=", password("u", ""));
        check("Token me:secret", password("me", "secret"));
        check("Bearer me:secret", password("me", "secret"));
        check("Bearer abc.def.ghi", RequestCredentials::Bearer("abc.def.ghi".into()));
        check("Basic ###", RequestCredentials::Missing);
        check("Digest x", RequestCredentials::Missing);
        check("Token me", RequestCredentials::Missing);
    }
}
