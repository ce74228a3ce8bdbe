//! Explains why nodes cannot reach each other.

use tidemark_engine::data::NodeId;
use tidemark_meta::admin::Problem;

use super::kind::Kind;
use super::names::{node_name, node_names};
use crate::cluster::admin::overview::Overview;
use crate::cluster::error_text::{rejection, without_name};

const NO_REPORT: &str = "it does not report its state, as during its startup";

/// Returns the problem with reaching `target`, if there is one.
pub(super) fn problem(overview: &Overview, target: NodeId) -> Option<Problem> {
    if let Some(problem) = replacement(overview, target).filter(|_| !overview.reports.contains_key(&target)) {
        return Some(problem);
    }
    let links = overview.serving_reports().filter_map(|(from, it)| Some((from, it.link_error(target)?)));
    let mut links = Vec::from_iter(links);
    if links.is_empty() && !overview.reports.contains_key(&target) {
        links.push((overview.local, NO_REPORT));
    }
    // A rejection explains the most, and nodes below feature level 5 give no error at all.
    let rank = |(from, error): &&(NodeId, &str)| {
        (rejection(error).is_some(), !error.is_empty(), *from == overview.local)
    };
    let (witness, error) = *links.iter().max_by_key(rank)?;
    let (meta, name) = (&overview.meta, node_name(&overview.meta, target));
    let reason = if error.is_empty() { String::new() } else { format!(" ({})", without_name(&name, error)) };
    Some(match rejection(error) {
        Some(kind) => {
            let cause = format!("node {} cannot connect to node {name}{reason}", node_name(meta, witness));
            kind.problem(vec![name], cause)
        }
        None if overview.is_running(target) => {
            let mut nodes = node_names(meta, links.iter().map(|(from, _)| *from));
            let has_responded = overview.reports.contains_key(&target);
            // A peer's last contact does not show that the node is still running.
            let state = if has_responded { "is running" } else { "was running seconds ago" };
            let cause = format!("node {name} {state}, but {} cannot reach it{reason}", nodes.join(", "));
            nodes.insert(0, name);
            let mut problem = Kind::BrokenLink.problem(nodes, cause);
            if !has_responded {
                problem.next_step.insert_str(0, "unless it has just stopped, ");
            }
            problem
        }
        None => {
            let cause = format!("node {name} is unreachable{reason}");
            Kind::NodeUnreachable.problem(vec![name], cause)
        }
    })
}

/// Returns the problem with a node at whose address a later member responds.
fn replacement(overview: &Overview, target: NodeId) -> Option<Problem> {
    let address = &overview.meta.node(target)?.tcp_address;
    let mut later = overview.meta.nodes.iter().filter(|it| it.id > target && it.tcp_address == *address);
    let successor = later.find(|it| overview.reports.contains_key(&it.id))?.id;
    let name = overview.name(target);
    let cause = format!("node {name} is unreachable, and the new node {successor} has its address {address}");
    let next_step = format!("if its directories are lost, run `tidemarkd cluster remove {name}`");
    Some(Problem { next_step, ..Kind::NodeUnreachable.problem(vec![name], cause) })
}
