//! Lists and kills running queries across the cluster.
//!
//! Query IDs are unique per node, not per cluster. An ID without a host refers to the local query with that
//! ID, or else to the query on the only other node that has one.

use std::time::Duration;

use tidemark_engine::model::NodeId;
use tidemark_engine::model::binary::{Coded, Malformed, bytes_of, take_byte, whole};
use tidemark_engine::task::join::together;
use tidemark_engine::{Error, coded_enum};
use tidemark_meta::{Data, NodeInfo};
use tidemark_query::Reject;
use tidemark_query::error::{QueryError, Result};
use tidemark_query::show::meta::{RunningNode, RunningQuery};

use super::node_status::{self, Topic};
use crate::cluster::Call;
use crate::cores::{Cores, KillOutcome, LateWatch, QueryInfo};
use crate::read::remote::Peers;
use crate::write::late_points;

/// A node that does not respond within this time is omitted from the result and named in a warning.
const ANSWER_MAX: Duration = Duration::from_secs(1);

/// The body of a [`Call::Core`] RPC: a request about a node's queries or status.
#[derive(Debug, PartialEq)]
pub enum Question {
    List,
    Kill(u64),
    Tell(Topic),
    /// Lists rejected lines for a database, or for all databases if the name is empty.
    Rejects(String),
    /// Replaces the node's watches for late points, and returns what the old ones recorded.
    ExchangeLate(Vec<LateWatch>),
}

impl Coded for Question {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::List => out.push(1),
            Self::Kill(id) => {
                out.push(2);
                id.put(out);
            }
            Self::Tell(topic) => {
                out.push(3);
                topic.put(out);
            }
            Self::Rejects(database) => {
                out.push(4);
                database.put(out);
            }
            Self::ExchangeLate(watches) => {
                out.push(5);
                watches.put(out);
            }
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(match take_byte(bytes)? {
            1 => Self::List,
            2 => Self::Kill(Coded::take(bytes)?),
            3 => Self::Tell(Coded::take(bytes)?),
            4 => Self::Rejects(Coded::take(bytes)?),
            5 => Self::ExchangeLate(Coded::take(bytes)?),
            _ => return Err(Malformed("node request")),
        })
    }
}

impl Coded for QueryInfo {
    /// Omits the memory usage, which the first releases cannot decode.
    fn put(&self, out: &mut Vec<u8>) {
        let Self { id, text, database, duration_ns, is_killed, memory_bytes: _ } = self;
        id.put(out);
        text.put(out);
        database.put(out);
        duration_ns.put(out);
        is_killed.put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(Self {
            id: Coded::take(bytes)?,
            text: Coded::take(bytes)?,
            database: Coded::take(bytes)?,
            duration_ns: Coded::take(bytes)?,
            is_killed: Coded::take(bytes)?,
            memory_bytes: 0,
        })
    }
}

coded_enum!(KillOutcome { 0 => Killed, 1 => AlreadyKilled, 2 => Unknown });

/// Handles a request from another node. Returns `None` if this release cannot decode it.
pub async fn serve(cores: &Cores, body: &[u8]) -> Option<Vec<u8>> {
    Some(match whole(body).ok()? {
        Question::List => bytes_of(&queries_here(cores).await.ok()),
        Question::Kill(id) => bytes_of(&kill_here(cores, id).await.ok()),
        Question::ExchangeLate(watches) => {
            bytes_of(&late_points::exchange_on_all_cores(cores, &watches).await)
        }
        Question::Tell(topic) => node_status::here(cores, topic).await.into_bytes(),
        Question::Rejects(database) => bytes_of(&cores.rejects(database).await.ok()),
    })
}

pub async fn queries_here(cores: &Cores) -> Result<Vec<QueryInfo>, Error> {
    let asked = (0..cores.count()).map(|core| cores.queries(core));
    let mut all = Vec::new();
    for queries in together(asked.collect()).await {
        all.extend(queries?);
    }
    Ok(all)
}

async fn kill_here(cores: &Cores, id: u64) -> Result<KillOutcome, Error> {
    // The ID determines the core that assigned it.
    let core = (id.wrapping_sub(1) % cores.count() as u64) as usize;
    cores.kill_query(core, id).await
}

/// The running queries, and the nodes that did not respond.
pub struct Running {
    pub queries: Vec<RunningQuery>,
    pub silent: Vec<String>,
}

/// The rejected lines, newest first, and the nodes that did not respond.
pub struct Rejects {
    pub rejects: Vec<Reject>,
    pub silent: Vec<String>,
}

/// A node's access to the queries of the whole cluster.
pub struct Queries {
    cores: Cores,
    peers: Peers,
}

impl Queries {
    pub fn new(cores: Cores, peers: Peers) -> Self {
        Self { cores, peers }
    }

    /// Returns whether a node is unreachable.
    pub fn is_away(&self, node: NodeId) -> bool {
        node != NodeId(self.cores.node()) && !self.peers.is_there(node)
    }

    pub async fn list(&self, data: &Data) -> Result<Running> {
        let this = NodeId(self.cores.node());
        let has_others = data.nodes.len() > 1;
        let others = data.nodes.iter().filter(|node| node.id != this);
        let asked = others.clone().map(|node| self.ask::<Vec<QueryInfo>>(node.id, Question::List));
        let mut running = Running { queries: Vec::new(), silent: Vec::new() };
        let mut found = vec![(this, queries_here(&self.cores).await.map_err(QueryError::Engine)?)];
        for (node, queries) in others.zip(together(asked.collect()).await) {
            match queries {
                Some(queries) => found.push((node.id, queries)),
                None => running.silent.push(name_of(node).to_owned()),
            }
        }
        for (id, queries) in found {
            let node = data.nodes.iter().find(|node| node.id == id).filter(|_| has_others);
            let node = node.map(|node| RunningNode { id: node.id.0, host: name_of(node).to_owned() });
            running.queries.extend(queries.into_iter().map(|query| RunningQuery {
                id: query.id,
                node: node.clone(),
                text: query.text,
                database: query.database,
                duration_ns: query.duration_ns as i64,
                status: if query.is_killed { "killed" } else { "running" },
            }));
        }
        running.queries.sort_by_key(|query| (query.node.as_ref().map(|node| node.id), query.id));
        Ok(running)
    }

    pub async fn rejects(&self, data: &Data, database: &str) -> Result<Rejects> {
        let this = NodeId(self.cores.node());
        let mut found = self.cores.rejects(database.to_owned()).await.map_err(QueryError::Engine)?;
        let others: Vec<&NodeInfo> = data.nodes.iter().filter(|node| node.id != this).collect();
        let asked = others
            .iter()
            .map(|node| self.ask::<Vec<Reject>>(node.id, Question::Rejects(database.to_owned())));
        let mut silent = Vec::new();
        for (node, rejects) in others.iter().zip(together(asked.collect()).await) {
            match rejects {
                Some(rejects) => found.extend(rejects),
                None => silent.push(name_of(node).to_owned()),
            }
        }
        // Another node may not have applied a drop yet.
        found.retain(|reject| data.database(&reject.database).is_some());
        found.sort_by_key(|reject| std::cmp::Reverse(reject.time_ns));
        Ok(Rejects { rejects: found, silent })
    }

    /// Kills a query, on the node `host` if given. `local_names` are the host names of this node.
    pub async fn kill(&self, data: &Data, own: &[&str], id: u64, host: Option<&str>) -> Result<()> {
        let this = NodeId(self.cores.node());
        let host = host.filter(|host| !host.is_empty());
        let mut others: Vec<&NodeInfo> = data.nodes.iter().filter(|node| node.id != this).collect();
        let is_own = |host: &str| {
            own.contains(&host) || data.nodes.iter().any(|node| node.id == this && is_named(node, host))
        };
        let mut outcome = KillOutcome::Unknown;
        if host.is_none_or(is_own) {
            outcome = kill_here(&self.cores, id).await.map_err(QueryError::Engine)?;
        }
        if outcome == KillOutcome::Unknown && !others.is_empty() {
            match host {
                Some(host) => others.retain(|node| is_named(node, host)),
                None => others = self.that_run(others, id).await,
            }
            outcome = match &others[..] {
                [] => KillOutcome::Unknown,
                [node] => self
                    .ask(node.id, Question::Kill(id))
                    .await
                    .ok_or_else(|| QueryError::statement(format!("node {} is unreachable", name_of(node))))?,
                _ => {
                    let hosts: Vec<&str> = others.iter().map(|node| name_of(node)).collect();
                    let hosts = hosts.join(", ");
                    let text =
                        format!("query id {id} runs on several nodes: add ON \"host\", one of {hosts}");
                    return Err(QueryError::statement(text));
                }
            };
        }
        match outcome {
            KillOutcome::Killed => Ok(()),
            KillOutcome::AlreadyKilled => Err(QueryError::statement("already killed")),
            KillOutcome::Unknown => Err(QueryError::statement(format!("no such query id: {id}"))),
        }
    }

    /// Returns the nodes that are running a query with this ID.
    async fn that_run<'a>(&self, nodes: Vec<&'a NodeInfo>, id: u64) -> Vec<&'a NodeInfo> {
        let asked = nodes.iter().map(|node| self.ask::<Vec<QueryInfo>>(node.id, Question::List));
        let lists = together(asked.collect()).await;
        let runs =
            |queries: Option<Vec<QueryInfo>>| queries.is_some_and(|all| all.iter().any(|q| q.id == id));
        nodes.into_iter().zip(lists).filter_map(|(node, queries)| runs(queries).then_some(node)).collect()
    }

    /// Sends a request to a node. Returns `None` if there is no valid response.
    async fn ask<T: Coded>(&self, node: NodeId, question: Question) -> Option<T> {
        let answer = self.peers.nodes()?.call(node, Call::Core, bytes_of(&question), ANSWER_MAX).await;
        whole::<Option<T>>(&answer.ok()?).ok()?
    }
}

/// Returns the address that identifies a node in listings.
pub fn name_of(node: &NodeInfo) -> &str {
    if node.tcp_address.is_empty() { &node.http_address } else { &node.tcp_address }
}

/// Returns whether `host` is one of the node's addresses, with or without the port.
fn is_named(node: &NodeInfo, host: &str) -> bool {
    [&node.tcp_address, &node.http_address].into_iter().any(|address| {
        address == host || address.rsplit_once(':').is_some_and(|(name, _)| !name.is_empty() && name == host)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_named_by_its_addresses_with_or_without_ports() {
        let node = NodeInfo {
            id: NodeId(2),
            http_address: "10.0.0.2:8086".to_owned(),
            tcp_address: "two:8088".to_owned(),
            is_meta: true,
            is_data: true,
            cores: 1,
        };
        for host in ["two", "two:8088", "10.0.0.2", "10.0.0.2:8086"] {
            assert!(is_named(&node, host), "{host}");
        }
        for host in ["", "tw", "two:8086", "10.0.0"] {
            assert!(!is_named(&node, host), "{host}");
        }
    }

    #[test]
    fn questions_about_queries_come_back() {
        for question in [
            Question::List,
            Question::Kill(300),
            Question::Tell(Topic::Queries),
            Question::Rejects("db".into()),
        ] {
            assert_eq!(whole(&bytes_of(&question)), Ok(question));
        }
        assert!(whole::<Question>(&[0]).is_err());
    }
}
