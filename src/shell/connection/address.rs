//! The address of a server, and the options for connecting to it.

use std::path::PathBuf;

use crate::error::Result;

/// The HTTP port of an address that has none.
pub const DEFAULT_PORT: u32 = 8086;

/// The HTTP address of a server.
#[derive(Debug, Clone, PartialEq)]
pub struct Address {
    pub ssl: bool,
    pub host: String,
    pub port: u32,
    /// Has no leading or trailing slash. Empty if there is no prefix.
    pub path_prefix: String,
}

impl Address {
    /// Parses `host`, `host:port` or `[v6]:port`, with an optional `http://` or `https://` scheme and an
    /// optional path.
    pub fn parse(text: &str, ssl: bool) -> Result<Self> {
        Self::parse_with_port(text, ssl, DEFAULT_PORT)
    }

    pub(crate) fn parse_with_port(text: &str, ssl: bool, default_port: u32) -> Result<Self> {
        let (ssl, rest) = match (text.strip_prefix("https://"), text.strip_prefix("http://")) {
            (Some(rest), _) => (true, rest),
            (_, Some(rest)) => (false, rest),
            _ => (ssl, text),
        };
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        reject_embedded_password(rest)?;
        let has_port = authority.rfind(':').is_some_and(|colon| !authority[colon..].contains(']'))
            && (authority.starts_with('[') || authority.matches(':').count() == 1);
        let (host, port) = match authority.rsplit_once(':').filter(|_| has_port) {
            Some((host, port)) => {
                let port = port.parse().map_err(|_| format!("invalid port number {port:?} in {text:?}"))?;
                (host, port)
            }
            None => (authority, default_port),
        };
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let host = if host.is_empty() { "localhost" } else { host };
        Ok(Self { ssl, host: host.to_owned(), port, path_prefix: path.trim_matches('/').to_owned() })
    }

    /// Returns the address as a URL without a trailing slash.
    pub fn url(&self) -> String {
        let scheme = if self.ssl { "https" } else { "http" };
        let host = match self.host.contains(':') {
            true => format!("[{}]", self.host),
            false => self.host.clone(),
        };
        let prefix = match self.path_prefix.as_str() {
            "" => String::new(),
            prefix => format!("/{prefix}"),
        };
        format!("{scheme}://{host}:{}{prefix}", self.port)
    }
}

/// Fails if an address has the form `user:password@host`, because later errors quote the address.
pub(crate) fn reject_embedded_password(address: &str) -> Result<()> {
    let rest = address.split_once("://").map_or(address, |(_, rest)| rest);
    let authority = rest.split_once('/').map_or(rest, |(authority, _)| authority);
    match authority.rsplit_once('@').is_some_and(|(login, _)| login.contains(':')) {
        true => Err("an address cannot contain a password: use -username and -password".into()),
        false => Ok(()),
    }
}

/// The address, TLS options and credentials of a connection.
#[derive(Debug, Clone)]
pub struct Target {
    pub address: Address,
    /// The path of a Unix socket to connect to instead of `address`.
    pub unix: Option<PathBuf>,
    /// True if the server's TLS certificate is not verified (`-unsafeSsl`).
    pub unsafe_ssl: bool,
    pub username: String,
    /// A password or a token.
    pub password: String,
}

impl Target {
    /// Returns whether the user certainly means to log in. A password alone may be a leftover variable.
    pub(crate) fn has_credentials(&self) -> bool {
        !self.username.is_empty() || tidemark_influxql::is_token_secret(&self.password)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_parses_all_supported_forms() {
        for (text, expected) in [
            ("localhost:8086", "http://localhost:8086"),
            ("h", "http://h:8086"),
            ("h:1", "http://h:1"),
            ("https://h:1/", "https://h:1"),
            ("http://h:1/a/b/", "http://h:1/a/b"),
            ("[::1]:9", "http://[::1]:9"),
            ("::1", "http://[::1]:8086"),
            (":9", "http://localhost:9"),
        ] {
            assert_eq!(Address::parse(text, false).unwrap().url(), expected);
        }
        assert_eq!(Address::parse("h", true).unwrap().url(), "https://h:8086");
        assert!(Address::parse("h:x", false).is_err());
    }
}
