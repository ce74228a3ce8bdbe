//! Waits until a running server has computed the missed windows of restored continuous queries. The server
//! records all progress in its metadata, so a rerun continues to wait where an interrupted run stopped.
//! For the same reason, a server with continuous queries disabled loses nothing by computing them later.

use std::time::{Duration, Instant};

use tidemark_cli::outln;
use tidemark_shell::connection::{Address, Connection, RequestError, Target};

use super::object::Object;
use crate::Result;
use crate::common::admin_client::AdminClient;

const PRINT_INTERVAL: Duration = Duration::from_secs(10);
/// Time allowed for the leader to adopt the queries. It covers an election, and usually takes a second.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the server may make no progress before it is asked whether it runs continuous queries at all.
const PROBE_DELAY: Duration = Duration::from_secs(2);
/// Time allowed for each request of that probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed between two steps of the server. One statement can read a thousand windows.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
const STALLED: &str = "the server makes no progress; check its log, enable [continuous_queries] on all nodes";
/// A query fails after this many attempts in a row, so that a short overload does not count.
const ATTEMPTS_MAX: u32 = 3;

/// Returns a message for each of the `queries` whose missed windows are not computed in the end. If
/// the server does not run continuous queries, it prints a note instead.
pub(super) fn wait(queries: &[Object], target: &AdminClient) -> Result<Vec<String>> {
    let (first, started) = (target.metadata()?, Instant::now());
    let (mut meta, mut progressed, mut printed) = (first.clone(), started, started);
    let mut next_probe = started;
    loop {
        let (mut waiting, mut is_adopted, mut failures) = (0, true, Vec::new());
        for query in queries {
            let Object::Query { database, name } = query else { continue };
            let Some((state, error)) = meta.unfinished_catch_up(database, name) else { continue };
            // The cause of a failure from before this run may have been fixed.
            let earlier = first.unfinished_catch_up(database, name).map(|(it, _)| it.failures);
            let failure =
                |cause| format!("the missed windows of {query}: {cause}, and run the command again");
            if state.failures >= ATTEMPTS_MAX && Some(state.failures) != earlier {
                failures.push(failure(format!("{error}; fix that or drop the query")));
            } else if progressed.elapsed() > state.request.map_or(STALL_TIMEOUT, |_| START_TIMEOUT) {
                failures.push(failure(STALLED.to_owned()));
            } else {
                waiting += 1;
                is_adopted &= state.request.is_none();
            }
        }
        if waiting == 0 {
            return Ok(failures);
        }
        if progressed.elapsed() > PROBE_DELAY && Instant::now() >= next_probe {
            if are_queries_disabled(&target.connection, is_adopted) {
                outln!(
                    "note: [continuous_queries] is disabled on the server, so the missed windows of \
                     {waiting} queries stay pending; once enabled, it computes those whose input has not \
                     expired"
                );
                return Ok(failures);
            }
            next_probe = Instant::now() + PRINT_INTERVAL;
        }
        if printed.elapsed() > PRINT_INTERVAL {
            printed = Instant::now();
            outln!("waiting for the server to compute the missed windows of {waiting} continuous queries");
        }
        std::thread::sleep((started.elapsed() / 4).min(Duration::from_secs(1)));
        // Any query's progress counts, because these may be waiting for it.
        let previous = std::mem::replace(&mut meta, target.metadata()?);
        if meta.active_catch_ups().ne(previous.active_catch_ups()) {
            progressed = Instant::now();
        }
    }
}

/// Returns whether the leader, which alone runs continuous queries, has them disabled. If this machine cannot
/// reach the leader, the connected node answers for it, unless a leader has adopted the queries.
fn are_queries_disabled(connection: &Connection, is_adopted: bool) -> bool {
    // Every release checks the setting before the time, and an invalid time keeps it from running anything.
    let probe = |node: &Connection| {
        let node = node.with_timeout(PROBE_TIMEOUT);
        match node.request_json("POST", "data/process_continuous_queries", &[("time", "none")]) {
            Err(RequestError::Rejected { status: status @ (400 | 501), .. }) => Some(status == 501),
            _ => None,
        }
    };
    let answer = leader(connection).and_then(|leader| probe(&leader));
    answer.unwrap_or_else(|| !is_adopted && probe(connection) == Some(true))
}

fn leader(connection: &Connection) -> Option<Connection> {
    let status = connection.with_timeout(PROBE_TIMEOUT).request_json("GET", "cluster/status", &[]).ok()?;
    let nodes = status["nodes"].as_array()?;
    if nodes.len() == 1 {
        return Some(connection.clone());
    }
    let leader = nodes.iter().find(|node| node["id"] == status["leader"])?;
    let address = Address::parse(leader["http_address"].as_str()?, connection.target().address.ssl).ok()?;
    Some(Connection::new(Target { address, ..connection.target().clone() }, Default::default()))
}
