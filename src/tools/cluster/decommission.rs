//! `tidemarkd cluster decommission`. The cluster does the work, so the command is safe to interrupt.

use std::process::ExitCode;

use serde_json::Value;
use tidemark_cli::outln;
use tidemark_cli::server::{DecommissionArgs, NodeArgs};
use tidemark_meta::admin::{Decommission, DecommissionStage as Stage};
use tidemark_shell::connection::{Connection, RequestError};

use super::{POLL_INTERVAL, exit_code, open, parse, request, retry, show};
use crate::{Error, Result};

pub fn decommission(args: &DecommissionArgs) -> Result<ExitCode> {
    let NodeArgs { node, cluster } = &args.target;
    let (connection, method) = (open(cluster)?, if args.cancel { "DELETE" } else { "POST" });
    let mut response = request(&connection, method, "decommission", &[("node", node)])?;
    let (mut progress, mut shown): (Decommission, _) = (parse(&response)?, Vec::new());
    loop {
        if !cluster.json {
            let lines = progress_lines(&progress);
            lines.iter().filter(|line| !shown.contains(*line)).for_each(|line| outln!("{line}"));
            shown = lines;
        }
        if args.cancel || args.no_wait || matches!(progress.stage, Stage::Inactive | Stage::Decommissioned) {
            break;
        }
        let polled = poll(&connection, progress.node)?;
        let next: Decommission = parse(&polled)?;
        // A node with older metadata may not know of the decommission yet.
        if next.stage != Stage::Inactive || next.index >= progress.index {
            (response, progress) = (polled, Decommission { index: next.index.max(progress.index), ..next });
        }
    }
    show(cluster, &response, |progress| print_outcome(node, progress))?;
    Ok(exit_code((progress.stage == Stage::Inactive) == args.cancel && !has_lost_rows(&progress)))
}

fn has_lost_rows(progress: &Decommission) -> bool {
    progress.stage == Stage::Decommissioned && !progress.problems.is_empty()
}

fn poll(connection: &Connection, node: u64) -> Result<Value> {
    std::thread::sleep(POLL_INTERVAL);
    let request = || connection.request_json("GET", "cluster/decommission", &[("node", &node.to_string())]);
    retry(request, |_| {}).map_err(|failure| match failure {
        RequestError::Rejected { status: 400, .. } => {
            format!("node {node} was removed before it was drained; review SHOW LOSS").into()
        }
        _ => Error::from(failure)
            .context("failed to get the progress")
            .advice("this does not stop the decommission, so repeat the command through any member"),
    })
}

fn progress_lines(progress: &Decommission) -> Vec<String> {
    let notes = progress.notes.iter().map(|note| format!("note: {note}"));
    let waits = progress.waiting_for.iter().map(|event| format!("waiting for {event}"));
    notes.chain(waits).chain(progress.problems.iter().map(|problem| format!("PROBLEM: {problem}"))).collect()
}

fn print_outcome(node: &str, progress: &Decommission) {
    match progress.stage {
        Stage::Inactive => outln!("node {node} stays in the cluster; any decommission has been canceled"),
        Stage::Decommissioned if has_lost_rows(progress) => {
            outln!("decommissioned node {node}; stop it, but save quarantine/ from its data directory")
        }
        Stage::Decommissioned => outln!("decommissioned node {node}; stop it and delete its directories"),
        _ => outln!("node {node} is being decommissioned; repeat the command to see the progress"),
    }
}
