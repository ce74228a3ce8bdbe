//! Server configuration: InfluxDB's sections, keys and defaults, plus Tidemark's own.
//!
//! 1. `defaults.toml` lists every key with its default.
//! 2. The configuration file overrides the defaults. Keys are case-insensitive. Legacy InfluxDB keys, listed
//!    in `ignored.toml`, are accepted and ignored. Any other key is an error.
//! 3. Environment variables override the file (`TIDEMARK_HTTP_BIND_ADDRESS`, or `INFLUXDB_…`).
//! 4. The result is deserialized into [`Config`] and validated.
//!
//! To add a key, add it with a comment to `defaults.toml`, add a field to `sections.rs` and any
//! validation to `check.rs`. When a legacy key is implemented, remove it from `ignored.toml`. Then
//! run this crate's tests with `TIDEMARK_REGENERATE=1` to update `docs/reference/configuration.md`.

mod aliases;
mod check;
mod effective;
mod environment;
mod layers;
mod outline;
mod secrets;
mod sections;
mod spellings;
mod text;
mod value;

use std::path::Path;

pub use effective::EffectiveConfig;
pub use secrets::Secrets;
pub use sections::*;
pub use value::{Duration, Size};

/// Describes an invalid configuration to the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigError(pub String);

impl std::fmt::Display for ConfigError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ConfigError {}

type Result<T, E = ConfigError> = std::result::Result<T, E>;

/// Parses a configured address and resolves its host name. `:8086` means all interfaces.
pub fn socket_address(text: &str) -> Result<std::net::SocketAddr> {
    use std::net::{Ipv6Addr, SocketAddr, ToSocketAddrs};
    let invalid_address = |reason: &str| ConfigError(format!("bad address {text:?}: {reason}"));
    if let Some(port) = text.strip_prefix(':') {
        let port = port.parse().map_err(|_| invalid_address("invalid port number"))?;
        // Machines without IPv6 listen on IPv4 instead.
        let any = if Path::new("/proc/net/if_inet6").exists() {
            SocketAddr::from((Ipv6Addr::UNSPECIFIED, port))
        } else {
            SocketAddr::from(([0, 0, 0, 0], port))
        };
        return Ok(any);
    }
    let mut addresses = text.to_socket_addrs().map_err(|error| invalid_address(&error.to_string()))?;
    addresses.next().ok_or_else(|| invalid_address("the host name did not resolve to an address"))
}

#[cfg(test)]
mod reference;
#[cfg(test)]
mod tests;
