//! The state of a shell session: its connection, settings and output destination.

use std::io::{self, Write};

use tidemark_cli::shell::Flags;

use super::address_list;
use super::catalog::Catalog;
use super::connection::{Address, Connection, DEFAULT_PORT, RequestError, Target};
use super::error::Error;
use super::format::Format;
use super::interrupt::Interrupt;
use super::output::Output;
use super::socket::WaitHooks;

/// The reason why a command stopped.
#[derive(Debug)]
pub(crate) enum ShellError {
    /// Writing the output failed.
    Output(io::Error),
    /// A statement or command failed, which aborts a script. Interactive users have already seen the error.
    Statement(Error),
    /// The user wants to exit.
    Quit,
}

impl From<io::Error> for ShellError {
    fn from(error: io::Error) -> Self {
        Self::Output(error)
    }
}

pub(crate) type Result<T = (), E = ShellError> = std::result::Result<T, E>;

/// Session options, most of which the `settings` command prints.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub database: String,
    pub retention_policy: String,
    pub format: Format,
    /// The timestamp precision, such as `ns`. Empty selects RFC 3339.
    pub precision: String,
    pub pretty: bool,
    pub consistency: String,
    pub chunked: bool,
    /// Rows per chunk, or 0 for the server's default.
    pub chunk_size: u64,
    /// The node to query, or 0 for all nodes.
    pub node: i64,
    /// True if each query's elapsed time is printed (`\timing`).
    pub timing: bool,
    /// True if results are drawn as charts on a terminal (`\chart`).
    pub chart: bool,
    /// The format to restore when `\x` is toggled off.
    pub previous_format: Option<Format>,
}

pub(crate) struct Session {
    pub connection: Connection,
    pub settings: Settings,
    pub output: Output,
    pub interrupt: Interrupt,
    pub catalog: Catalog,
    /// True if the input comes from the prompt.
    pub is_interactive: bool,
    /// The query that `\watch` and `\delete` default to.
    pub last_query: String,
    /// The entries that `history` prints.
    pub history: Vec<String>,
    pub server_version: Option<String>,
    /// The `-ssl` flag, which `connect` applies to addresses without a scheme.
    ssl: bool,
    /// The current nesting depth of `\i`.
    pub script_depth: usize,
}

/// The supported timestamp precisions for queries and writes.
pub(crate) const PRECISIONS: [&str; 7] = ["rfc3339", "h", "m", "s", "ms", "u", "ns"];

impl Session {
    /// Connects to the server. On failure, returns the message to print before exiting.
    pub(crate) fn start(flags: &Flags, is_interactive: bool) -> Result<Self, Error> {
        super::connection::reject_embedded_password(&flags.host)?;
        let interrupt = Interrupt::default();
        let output = Output::new();
        let target = |address| Target {
            address,
            unix: (!flags.socket.is_empty()).then(|| flags.socket.clone().into()),
            unsafe_ssl: flags.unsafe_ssl,
            username: flags.username.clone(),
            password: flags.password.clone().unwrap_or_default(),
        };
        let targets = addresses(flags)?.into_iter().map(target).collect();
        let connection = Connection::with_targets(targets, WaitHooks::new(interrupt.clone()));
        let server_version =
            connection.ping().map_err(|failure| connect_error_message(&connection, &failure))?;
        let is_at_terminal = is_interactive && output.is_terminal;
        let mut session = Self {
            settings: Settings {
                database: flags.database.clone(),
                retention_policy: String::new(),
                format: if is_at_terminal { Format::Table } else { Format::Column },
                precision: if is_at_terminal { String::new() } else { "ns".to_owned() },
                pretty: flags.pretty,
                consistency: flags.consistency.clone(),
                chunked: true,
                chunk_size: 0,
                node: flags.node,
                timing: false,
                chart: false,
                previous_format: None,
            },
            connection,
            output,
            interrupt,
            catalog: Catalog::new(),
            is_interactive,
            last_query: String::new(),
            history: Vec::new(),
            server_version,
            ssl: flags.ssl,
            script_depth: 0,
        };
        session.reconnect_catalog();
        Ok(session)
    }

    /// Points the completion cache at the current server and user.
    pub(crate) fn reconnect_catalog(&mut self) {
        // Use a separate interrupt flag, so that canceling a query does not break completion.
        let connection =
            Connection::with_targets(self.connection.targets().cloned().collect(), WaitHooks::default());
        self.catalog.connect(connection);
        self.catalog.set_database(&self.settings.database);
    }

    pub(crate) fn connect(&mut self, address: &str) -> Result {
        let target = self.connection.target().clone();
        let addresses = match address {
            "" => self.connection.targets().map(|target| target.address.clone()).collect(),
            address => match address_list::parse(address, self.ssl, DEFAULT_PORT) {
                Ok(addresses) => addresses,
                Err(error) => return self.fail(error.message()),
            },
        };
        let targets = addresses.into_iter().map(|address| Target { address, unix: None, ..target.clone() });
        let connection = Connection::with_targets(targets.collect(), self.connection.wait_hooks.clone());
        match connection.ping() {
            Ok(version) => {
                self.server_version = version;
                self.connection = connection;
                self.reconnect_catalog();
                Ok(())
            }
            Err(failure) => self.fail(&format!("{}: {failure}", connection.target().address.url())),
        }
    }

    /// Returns the prompt, which shows the current database and retention policy.
    pub(crate) fn prompt(&self) -> String {
        match (self.settings.database.as_str(), self.settings.retention_policy.as_str()) {
            ("", _) => "> ".to_owned(),
            (database, "") => format!("{database}> "),
            (database, policy) => format!("{database}.{policy}> "),
        }
    }

    /// Prints a line to standard output.
    pub(crate) fn print_line(&self, text: &str) -> Result {
        let mut stdout = io::stdout().lock();
        writeln!(stdout, "{text}")?;
        Ok(stdout.flush()?)
    }

    /// Returns an error that aborts a script. In an interactive session, also prints it.
    pub(crate) fn fail(&self, error: &str) -> Result {
        if self.is_interactive {
            self.print_line(&format!("ERR: {error}"))?;
        }
        Err(ShellError::Statement(error.into()))
    }
}

/// Returns the addresses in `-host`. `-ssl`, `-port` and `-path-prefix` supply the parts that they omit.
fn addresses(flags: &Flags) -> Result<Vec<Address>, Error> {
    let path_prefix = flags.path_prefix.trim_matches('/').to_owned();
    let is_list = address_list::is_list(&flags.host);
    // A bare IPv6 address has at least two colons.
    if !is_list && !flags.host.contains("://") && flags.host.matches(':').count() != 1 {
        return Ok(vec![Address { ssl: flags.ssl, host: flags.host.clone(), port: flags.port, path_prefix }]);
    }
    if is_list && !flags.socket.is_empty() {
        return Err("-socket cannot be combined with several addresses in -host".into());
    }
    let mut addresses = address_list::parse(&flags.host, flags.ssl, flags.port)?;
    for address in addresses.iter_mut().filter(|address| address.path_prefix.is_empty()) {
        address.path_prefix.clone_from(&path_prefix);
    }
    Ok(addresses)
}

fn connect_error_message(connection: &Connection, failure: &RequestError) -> String {
    let target = connection.target();
    let endpoint = match &target.unix {
        Some(path) => path.display().to_string(),
        None => target.address.url(),
    };
    let mut hint = "Please check your connection settings and ensure the server is running.";
    if connection.node_count() > 1 {
        return format!("Failed to connect: {failure}\n{hint}");
    }
    let can_connect = |ssl: bool, unsafe_ssl: bool| {
        let address = Address { ssl, ..target.address.clone() };
        Connection::new(Target { address, unsafe_ssl, ..target.clone() }, WaitHooks::default()).ping().is_ok()
    };
    if target.unix.is_none() {
        if !target.address.ssl && can_connect(true, true) {
            hint = "Please use the -ssl flag to connect using SSL.";
        } else if target.address.ssl && !target.unsafe_ssl && can_connect(true, true) {
            hint = "Set SSL_CERT_FILE to the server's certificate or to that of its issuer.\n\
                    You may use -unsafeSsl to connect anyway, but the SSL connection will not be secure.";
        }
    }
    format!("Failed to connect to {endpoint}: {failure}\n{hint}")
}
