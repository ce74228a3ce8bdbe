//! Extracts the credentials from a request's parameters and `Authorization` header. `auth` verifies them.

use std::borrow::Cow;

use http::HeaderMap;
use http::header::AUTHORIZATION;

use super::{Head, Parameters};

/// The credentials supplied with a request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RequestCredentials<'a> {
    Missing,
    /// The password may be a token.
    Password {
        user: Cow<'a, str>,
        password: Cow<'a, str>,
    },
    /// `user:password`, or an imported token that has a colon.
    Pair(&'a str),
    Token(&'a str),
    /// A token or a JSON Web Token.
    Bearer(&'a str),
}

/// Extracts credentials in InfluxDB's order: parameters first, then the header.
pub(crate) fn request_credentials<'a>(head: &'a Head, parameters: &'a Parameters) -> RequestCredentials<'a> {
    let (user, password) = (parameters.get("u"), parameters.get("p"));
    if !user.is_empty() && !password.is_empty() {
        return RequestCredentials::Password { user: user.into(), password: password.into() };
    }
    from_header(&head.parts.headers)
}

/// Splits the `Authorization` header into its scheme and credentials. Non-ASCII UTF-8 is accepted, because a
/// `Token` header contains the password without encoding.
pub(crate) fn authorization(headers: &HeaderMap) -> Option<(&str, &str)> {
    let value = std::str::from_utf8(headers.get(AUTHORIZATION)?.as_bytes()).ok()?;
    Some(value.split_once(' ').unwrap_or((value, "")))
}

fn from_header(headers: &HeaderMap) -> RequestCredentials<'_> {
    let Some((scheme, rest)) = authorization(headers) else { return RequestCredentials::Missing };
    let is = |name: &str| scheme.eq_ignore_ascii_case(name);
    if is("basic") {
        let pair = decode_base64(rest.trim()).and_then(|bytes| String::from_utf8(bytes).ok());
        return pair.as_deref().and_then(|pair| pair.split_once(':')).map_or(
            RequestCredentials::Missing,
            |(user, password)| RequestCredentials::Password {
                user: user.to_owned().into(),
                password: password.to_owned().into(),
            },
        );
    }
    // InfluxDB 3 clients send with `Bearer` what those of InfluxDB 2 send with `Token`.
    match rest.trim() {
        _ if !is("token") && !is("bearer") => RequestCredentials::Missing,
        text if text.contains(':') => RequestCredentials::Pair(rest),
        text if is("bearer") => RequestCredentials::Bearer(text),
        "" => RequestCredentials::Missing,
        text => RequestCredentials::Token(text),
    }
}

/// Returns the username in a Basic header, for logging. In other headers, it may be the start of a token.
pub(crate) fn username_from_header(headers: &HeaderMap) -> Option<String> {
    match from_header(headers) {
        RequestCredentials::Password { user, .. } => Some(user.into_owned()),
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

    fn check(header: &str, expected: RequestCredentials<'_>) {
        let mut headers = HeaderMap::new();
        headers.insert(AUTHORIZATION, HeaderValue::from_bytes(header.as_bytes()).unwrap());
        assert_eq!(from_header(&headers), expected, "{header}");
    }

    #[test]
    fn credentials_are_parsed_for_each_scheme() {
        let password = |user: &'static str, password: &'static str| RequestCredentials::Password {
            user: user.into(),
            password: password.into(),
        };
        check("Basic dXNlcjpwYTpzcw==", password("user", "pa:ss"));
        check("basic dTo=", password("u", ""));
        check("Token me:secret", RequestCredentials::Pair("me:secret"));
        check("Bearer me:secret", RequestCredentials::Pair("me:secret"));
        check("Bearer abc.def.ghi", RequestCredentials::Bearer("abc.def.ghi"));
        check("Basic ###", RequestCredentials::Missing);
        check("Digest x", RequestCredentials::Missing);
        check("token secret ", RequestCredentials::Token("secret"));
        check("Token", RequestCredentials::Missing);
    }

    #[test]
    fn start_of_a_token_is_not_logged_as_a_username() {
        for (header, expected) in [("Token a:b", None), ("Bearer a:b", None), ("Basic dTo=", Some("u"))] {
            let headers = HeaderMap::from_iter([(AUTHORIZATION, HeaderValue::from_static(header))]);
            assert_eq!(username_from_header(&headers).as_deref(), expected, "{header}");
        }
    }
}
