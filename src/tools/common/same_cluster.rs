//! Keeps a tool with several addresses within one cluster.
//!
//! All addresses are compared before the tool starts. A node is checked again whenever the tool moves to it,
//! because it may have been down or replaced. That request also makes the node catch up with the metadata
//! changes that the tool has made through other nodes.

use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use tidemark_cli::errln;
use tidemark_meta::codec::{FORMAT, decode_meta};
use tidemark_shell::connection::{Connection, RequestError};

use super::request_failure::{explain_refusal, explain_unreachable, summary};
use crate::Result;

/// Time allowed for fetching the metadata, including the node's wait for a leader.
const METADATA_TIMEOUT: Duration = Duration::from_secs(30);

/// Time that an unresponsive node can delay the comparison at the start.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// `expected` holds the cluster id and the URL of the first node that reported one.
fn check(expected: &OnceLock<(u64, String)>, node: &Connection, id: u64) -> Result<()> {
    let url = node.target().address.url();
    match expected.get_or_init(|| (id, url.clone())) {
        (first_id, _) if *first_id == id => Ok(()),
        (first_id, first_url) => Err(format!(
            "{first_url} and {url} belong to different clusters ({first_id} and {id}); list only the nodes \
             of one cluster in -host"
        )
        .into()),
    }
}

/// Returns a connection that uses only the nodes of one cluster. Fails if the reachable nodes disagree, or
/// if an address gives a permanent error, because that address may be the cluster that the user means.
pub(super) fn restrict(connection: Connection) -> Result<Connection> {
    if connection.node_count() == 1 {
        return Ok(connection);
    }
    let expected = OnceLock::new();
    let compare = |node: Connection| identify(&node)?.map_or(Ok(()), |id| check(&expected, &node, id));
    thread::scope(|scope| {
        let threads = Vec::from_iter(connection.nodes().map(|node| scope.spawn(move || compare(node))));
        threads.into_iter().try_for_each(|thread| thread.join().expect("BUG: a cluster check panicked"))
    })?;
    Ok(connection.with_node_check(Arc::new(move |node| {
        check(&expected, node, cluster_id(node)?).map_err(RequestError::Unreachable)
    })))
}

/// Returns a node's cluster id, or prints a note and returns `None` if the node is unavailable for now.
fn identify(node: &Connection) -> Result<Option<u64>> {
    let (version, failure) = match node.with_timeout(PING_TIMEOUT).ping() {
        Ok(version) => match cluster_id(node) {
            Ok(id) => return Ok(Some(id)),
            Err(failure) => (version, failure),
        },
        Err(failure) => (None, failure),
    };
    let (target, url) = (node.target(), node.target().address.url());
    let reason = match &failure {
        RequestError::Rejected { status, message, .. } => summary(*status, message),
        _ if failure.is_permanent() => return Err(explain_unreachable(target, &failure)),
        _ => failure.to_string(),
    };
    if failure.is_permanent() {
        let explanation = explain_refusal(target, version.as_deref(), &failure);
        return Err(explanation.unwrap_or_else(|| format!("{url} refused the request: {reason}").into()));
    }
    errln!("note: {url} is unreachable, so its cluster was not checked: {reason}");
    Ok(None)
}

fn cluster_id(node: &Connection) -> Result<u64, RequestError> {
    let (node, format) = (node.with_timeout(METADATA_TIMEOUT), FORMAT.to_string());
    let bytes = node.exchange("GET", "move/catalogue", &[("format", &format)], None)?;
    let meta = decode_meta(&bytes).map_err(|error| {
        RequestError::Unreachable(format!("invalid metadata from the server: {}", error.0).into())
    })?;
    Ok(meta.cluster_id)
}
