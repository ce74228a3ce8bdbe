//! Waits until a running server has computed the missed windows of restored continuous queries. The server
//! records all progress in its metadata, so a rerun continues to wait where an interrupted run stopped.

use std::time::{Duration, Instant};

use tidemark_cli::outln;

use super::object::Object;
use crate::Result;
use crate::common::admin_client::AdminClient;

const PRINT_INTERVAL: Duration = Duration::from_secs(10);
/// Time allowed for the leader to adopt the queries. It covers an election, and usually takes a second.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed between two steps of the server. One statement can read a thousand windows.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
const STALLED: &str = "the server makes no progress; check its log, enable [continuous_queries] on all nodes";
/// A query fails after this many attempts in a row, so that a short overload does not count.
const ATTEMPTS_MAX: u32 = 3;

/// Returns a message for each of the `queries` whose missed windows are not computed in the end.
pub(super) fn wait(queries: &[Object], target: &AdminClient) -> Result<Vec<String>> {
    let (first, started) = (target.metadata()?, Instant::now());
    let (mut meta, mut progressed, mut printed) = (first.clone(), started, started);
    loop {
        let (mut waiting, mut failures) = (0, Vec::new());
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
            }
        }
        if waiting == 0 {
            return Ok(failures);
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
