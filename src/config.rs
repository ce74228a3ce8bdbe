//! The configuration: InfluxDB's sections, key names and defaults, Tidemark's own beside them.
//!
//! 1. `config/defaults.toml` names every key with its default: the one table of defaults.
//! 2. A file is laid over it, whatever encoding and letter case it has. Keys that other releases of InfluxDB had stand in
//!    `config/former.toml` and change nothing; a key in neither table is an error that names the nearest one.
//! 3. The environment is laid over that (`TIDEMARK_HTTP_BIND_ADDRESS`, or `INFLUXDB_…`).
//! 4. The result is read into [`Config`] and checked.
//!
//! A new key is a line in `defaults.toml` and a field in `config/sections.rs`; what must hold of it stands in
//! `config/check.rs`. A key that gets an effect moves out of `former.toml`.

mod check;
mod effective;
mod environment;
mod layers;
mod secrets;
mod sections;
mod spellings;
mod text;
mod value;

use std::path::Path;

pub use effective::Effective;
pub use secrets::Secrets;
pub use sections::*;
pub use value::{Duration, Size};

/// What is wrong with a configuration, in a sentence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigError(pub String);

impl std::fmt::Display for ConfigError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ConfigError {}

type Result<T, E = ConfigError> = std::result::Result<T, E>;

/// An address as configurations write it: `:8086` is every address of this machine, a name is asked for.
pub fn socket_address(text: &str) -> Result<std::net::SocketAddr> {
    use std::net::{Ipv6Addr, SocketAddr, ToSocketAddrs};
    let bad = |why: &str| ConfigError(format!("bad address {text:?}: {why}"));
    if let Some(port) = text.strip_prefix(':') {
        let port = port.parse().map_err(|_| bad("no port number"))?;
        // Machines without IPv6 listen on IPv4 instead.
        let any = if Path::new("/proc/net/if_inet6").exists() {
            SocketAddr::from((Ipv6Addr::UNSPECIFIED, port))
        } else {
            SocketAddr::from(([0, 0, 0, 0], port))
        };
        return Ok(any);
    }
    let mut addresses = text.to_socket_addrs().map_err(|error| bad(&error.to_string()))?;
    addresses.next().ok_or_else(|| bad("the name has no address"))
}

#[cfg(test)]
mod tests;
