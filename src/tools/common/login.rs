//! Connects to a running server with the credentials from the command line or the environment.

use std::path::PathBuf;

use tidemark_cli::server::Login;
use tidemark_shell::address_list;
use tidemark_shell::connection::{Address, Connection, DEFAULT_PORT, RequestError, Target};
use tidemark_shell::socket::WaitHooks;

use super::admin_client::PING_TIMEOUT;
use super::same_cluster;
use crate::Result;

/// The HTTP address of a local server with the default configuration.
pub(crate) const DEFAULT_HOST: &str = "127.0.0.1:8086";

/// Returns a connection that sends no credentials, and therefore need not verify a certificate.
pub(crate) fn anonymous(address: Address, unix: Option<PathBuf>) -> Connection {
    let (username, password) = Default::default();
    Connection::new(Target { address, unix, unsafe_ssl: true, username, password }, WaitHooks::default())
}

/// Returns whether `host` is a valid list of addresses, none of which responds.
pub(crate) fn is_unreachable(host: &str) -> bool {
    let ping = |address| anonymous(address, None).with_timeout(PING_TIMEOUT).ping();
    address_list::parse(host, false, DEFAULT_PORT)
        .is_ok_and(|all| all.into_iter().all(|it| matches!(ping(it), Err(RequestError::Unreachable(_)))))
}

/// Returns a connection to the server whose HTTP address is `host`, or to a comma-separated list of nodes.
/// Fails if an address is invalid or refuses the tool, or if the nodes belong to different clusters.
pub(crate) fn connect(host: &str, login: &Login) -> Result<Connection> {
    let flag_or_variable = |flag: &str, variable: &str| match flag {
        "" => std::env::var(variable).unwrap_or_default(),
        _ => flag.to_owned(),
    };
    let target = |address| Target {
        address,
        unix: None,
        unsafe_ssl: login.unsafe_ssl,
        username: flag_or_variable(&login.username, "INFLUX_USERNAME"),
        password: flag_or_variable(&login.password, "INFLUX_PASSWORD"),
    };
    let host = if host.is_empty() { DEFAULT_HOST } else { host };
    let targets = address_list::parse(host, false, DEFAULT_PORT)?.into_iter().map(target).collect();
    // A hung node would execute an abandoned upload or install when it resumes, and race with the resent one.
    same_cluster::restrict(Connection::with_targets(targets, WaitHooks::default()).with_unwatched_posts())
}
