//! Connects to a running server with the credentials from the command line or the environment.

use tidemark_cli::server::Login;
use tidemark_shell::connection::{Address, Connection, Target};
use tidemark_shell::socket::WaitHooks;

use crate::Result;

/// The HTTP address of a local server with the default configuration.
pub(crate) const DEFAULT_HOST: &str = "127.0.0.1:8086";

/// Returns a connection to the server whose HTTP address is `host`. Fails if the address is invalid.
pub(crate) fn connect(host: &str, login: &Login) -> Result<Connection> {
    let flag_or_variable = |flag: &str, variable: &str| match flag {
        "" => std::env::var(variable).unwrap_or_default(),
        _ => flag.to_owned(),
    };
    let target = Target {
        address: Address::parse(host, false)?,
        unix: None,
        unsafe_ssl: login.unsafe_ssl,
        username: flag_or_variable(&login.username, "INFLUX_USERNAME"),
        password: flag_or_variable(&login.password, "INFLUX_PASSWORD"),
    };
    Ok(Connection::new(target, WaitHooks::default()))
}
