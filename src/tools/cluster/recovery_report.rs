//! The output of `tidemarkd cluster recover`, as text or JSON.

use serde::Serialize;
use tidemark_cli::outln;
use tidemark_engine::data::NodeId;
use tidemark_meta::NodeInfo;
use tidemark_meta::store::recover::RecoveryPlan;

use super::print::{node_list, shard_cells, table};
use crate::repository::scope::{Group, groups};
use crate::{Error, Result};

#[derive(Serialize)]
pub(super) struct Report {
    survivor: u64,
    term: u64,
    index: u64,
    nodes: Vec<Node>,
    lost_shards: Vec<LostShard>,
    pub recovered: bool,
    /// Where the recovery has saved the old metadata.
    pub old_metadata: Option<String>,
}

#[derive(Serialize)]
struct Node {
    id: u64,
    rpc_address: String,
    role: &'static str,
    state: &'static str,
    outcome: &'static str,
}

#[derive(Serialize)]
struct LostShard {
    id: u64,
    database: String,
    retention_policy: String,
    start: i64,
    end: i64,
    owners: Vec<u64>,
}

impl Report {
    pub(super) fn new(plan: &RecoveryPlan, running: &[NodeId]) -> Self {
        let describe = |node: &NodeInfo| Node {
            id: node.id.0,
            rpc_address: node.tcp_address.clone(),
            role: if plan.voters.contains(&Some(node.id)) { "voter" } else { "learner" },
            state: match running.contains(&node.id) {
                _ if node.id == plan.survivor => "this node",
                true => "running",
                false => "unreachable",
            },
            outcome: if plan.staying.contains(&node.id) { "kept" } else { "removed" },
        };
        let (term, index) = plan.last_entry;
        Self {
            survivor: plan.survivor.0,
            term,
            index,
            nodes: plan.former.nodes.iter().map(describe).collect(),
            lost_shards: lost_shards(plan),
            recovered: false,
            old_metadata: None,
        }
    }

    pub(super) fn print_plan(&self) {
        outln!("log position of node {}: term {}, index {}\n", self.survivor, self.term, self.index);
        let node_row = |it: &Node| {
            [&it.id.to_string(), &it.rpc_address, it.role, it.state, it.outcome].map(str::to_owned)
        };
        table(["ID", "RPC", "ROLE", "STATE", "OUTCOME"], self.nodes.iter().map(node_row));
        let shard_row = |it: &LostShard| {
            let [id, database, policy, start, end] =
                shard_cells(it.id, &it.database, &it.retention_policy, it.start..it.end);
            [id, database, policy, start, end, node_list(&it.owners)]
        };
        if self.lost_shards.is_empty() {
            outln!("no shard is lost, but writes that only the removed nodes had are");
        } else {
            outln!("these shards are lost, unless -keep lists one of their owners:");
            table(
                ["SHARD", "DATABASE", "POLICY", "START", "END", "OWNERS"],
                self.lost_shards.iter().map(shard_row),
            );
        }
    }

    pub(super) fn print_result(&self, is_json: bool) -> Result<()> {
        if is_json {
            outln!("{}", serde_json::to_string_pretty(self).map_err(Error::other)?);
        } else if let Some(directory) = &self.old_metadata {
            outln!("saved the old metadata in {directory}");
            outln!("recovered the cluster. Start this node, then any kept nodes, and review SHOW LOSS");
            outln!("if -keep lacks a survivor, run the command again before you start this node");
        } else {
            outln!(
                "nothing was changed. Choose the survivor with the highest term, and then the highest index. \
                 Run the command there with -force, and list all other survivors with -keep"
            );
        }
        Ok(())
    }
}

fn lost_shards(plan: &RecoveryPlan) -> Vec<LostShard> {
    let mut lost = Vec::new();
    for Group { database, policy, info: group } in groups(&plan.former) {
        lost.extend(group.shards.iter().filter(|shard| plan.loses(shard)).map(|shard| LostShard {
            id: shard.id.0,
            database: database.name.to_string(),
            retention_policy: policy.name.to_string(),
            start: group.start,
            end: group.end,
            owners: shard.serving_replicas().map(|node| node.0).collect(),
        }));
    }
    lost
}
