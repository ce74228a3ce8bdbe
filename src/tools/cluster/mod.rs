//! `tidemarkd cluster`. Except for `recover`, the server makes all decisions; these commands print them.

mod decommission;
mod print;
mod recover;
mod recovery_report;
mod repair;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde_json::Value;
use tidemark_cli::outln;
use tidemark_cli::server::{ClusterArgs, NodeArgs, RebalanceArgs, RemoveArgs};
use tidemark_meta::admin::{NodeRemoval, Status, StopCheck};
use tidemark_shell::connection::{Connection, RequestError};

pub use self::decommission::decommission;
pub use self::recover::recover;
pub use self::repair::repair;
use crate::common::login::connect;
use crate::common::request_failure::{explain_refusal, explain_unreachable};
use crate::{Error, Result};

/// Covers the server's waits for the nodes' reports, for a proposal and for the leases.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(40);

/// A request may collect a report from every node.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const OUTAGE_MAX: Duration = Duration::from_secs(60);

/// The exit code for a negative answer. Errors have code 1.
const EXIT_NO: u8 = 2;

pub fn status(args: &ClusterArgs) -> Result<ExitCode> {
    let response = request(&open(args)?, "GET", "status", &[])?;
    let status: Status = show(args, &response, print::status)?;
    Ok(exit_code(status.problems.is_empty()))
}

pub fn rebalance(args: &RebalanceArgs) -> Result<ExitCode> {
    let response = request(&open(&args.cluster)?, "POST", "rebalance", &[("action", &args.action)])?;
    show(&args.cluster, &response, print::rebalancing)?;
    Ok(ExitCode::SUCCESS)
}

pub fn can_stop(args: &NodeArgs) -> Result<ExitCode> {
    let response = request(&open(&args.cluster)?, "GET", "can-stop", &[("node", &args.node)])?;
    let check: StopCheck = show(&args.cluster, &response, |check| print::stop_check(&args.node, check))?;
    Ok(exit_code(check.can_stop))
}

pub fn remove(args: &RemoveArgs) -> Result<ExitCode> {
    let NodeArgs { node, cluster } = &args.target;
    let connection = open(cluster)?;
    let mut response = request(&connection, "GET", "remove", &[("node", node)])?;
    let plan: NodeRemoval = parse(&response)?;
    let is_allowed = args.force || !plan.needs_force;
    if is_allowed && !args.dry_run {
        let (node, force) = (plan.node.to_string(), args.force.to_string());
        response = request(&connection, "POST", "remove", &[("node", &node), ("force", &force)])?;
    }
    show(cluster, &response, |removal| print::removal(node, removal))?;
    Ok(exit_code(is_allowed))
}

fn open(args: &ClusterArgs) -> Result<Connection> {
    Ok(connect(&args.host, &args.login)?.with_timeout(REQUEST_TIMEOUT))
}

fn request(connection: &Connection, method: &str, route: &str, parameters: &[(&str, &str)]) -> Result<Value> {
    connection
        .request_json(method, &format!("cluster/{route}"), parameters)
        .map_err(|failure| explain(connection, method, &failure))
}

/// Repeats a request for long enough to outlast a restart of the node. Calls `note` with its first failure.
fn retry(
    request: impl Fn() -> Result<Value, RequestError>,
    note: impl Fn(&str),
) -> Result<Value, RequestError> {
    let mut first_failure = None;
    loop {
        let failure = match request() {
            Err(failure) if !failure.is_permanent() => failure,
            result => return result,
        };
        if first_failure.is_none() {
            note(&format!("{failure}; retrying"));
        }
        if first_failure.get_or_insert_with(Instant::now).elapsed() > OUTAGE_MAX {
            return Err(failure);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn explain(connection: &Connection, method: &str, failure: &RequestError) -> Error {
    match failure {
        RequestError::Rejected { status: 404, .. } => format!(
            "{} lacks this command; give -host the HTTP address of a Tidemark node of this release",
            connection.target().address.url()
        )
        .into(),
        RequestError::Rejected { .. } => {
            explain_refusal(connection.target(), None, failure).unwrap_or_else(|| failure.into())
        }
        _ if method != "GET" => {
            Error::from(failure).advice("check the outcome with `tidemarkd cluster status`")
        }
        _ => explain_unreachable(connection.target(), failure),
    }
}

fn parse<T: DeserializeOwned>(response: &Value) -> Result<T> {
    T::deserialize(response).map_err(|error| Error::other(error).context("invalid response from the server"))
}

/// Prints a response. The JSON keeps the fields that a newer server has added.
fn show<T: DeserializeOwned>(args: &ClusterArgs, response: &Value, print_text: impl Fn(&T)) -> Result<T> {
    let parsed = parse(response)?;
    match args.json {
        true => outln!("{response:#}"),
        false => print_text(&parsed),
    }
    Ok(parsed)
}

fn exit_code(is_yes: bool) -> ExitCode {
    if is_yes { ExitCode::SUCCESS } else { ExitCode::from(EXIT_NO) }
}
