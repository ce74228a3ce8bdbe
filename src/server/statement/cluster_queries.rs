//! Lists and kills running queries across the cluster.
//!
//! Query IDs are unique per node, not per cluster. `KILL QUERY` without a host first looks for the ID on this
//! node. Failing that, it kills the query on another node, provided that exactly one has that ID.
//!
//! The same RPC also carries other requests about a node, such as `SHOW REJECTS`; see [`NodeRequest`].

use std::time::Duration;

use tidemark_engine::data::NodeId;
use tidemark_engine::data::binary::{BinaryCodec, Malformed, decode_prefix, encode};
use tidemark_engine::task::join::join_all;
use tidemark_engine::{Error, binary_enum};
use tidemark_meta::{ClusterMeta, Feature, NodeInfo};
use tidemark_query::Reject;
use tidemark_query::error::{QueryError, Result};
use tidemark_query::show::meta::{QuerySender, RunningNode, RunningQuery};

use super::node_status::{self, ReportKind};
use super::user_usage::UsageReport;
use crate::cluster::RpcMethod;
use crate::cores::outbox::DestinationStatus;
use crate::cores::{Cores, KillOutcome, LatePointsPoll, QueryInfo};
use crate::read::remote::Peers;
use crate::write::late_points;

/// A node that does not respond within this time is omitted from the result and named in a warning.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a statement waits for every node to apply its command. A busy node may need several syncs.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before asking again, because a call to an unreachable node fails at once.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(100);

/// The body of an [`RpcMethod::Core`] RPC: a request about a node's queries or status.
#[derive(Debug, PartialEq)]
pub(crate) enum NodeRequest {
    /// Lists the node's running queries.
    List,
    /// Kills the query with this ID.
    Kill(u64),
    /// Returns a status report for the console.
    Report(ReportKind),
    /// Lists rejected lines for a database, or for all databases if the name is empty.
    Rejects(String),
    /// Sets the time ranges in which the node watches for late points: writes to windows that a continuous
    /// query has already computed. Returns its cores' unacknowledged reports of such points.
    ExchangeLate(LatePointsPoll),
    /// Returns whether the node has stopped serving clients.
    IsFenced,
    /// Returns a [`UsageReport`]. Needs [`Feature::UserUsage`].
    UserUsage,
    /// Returns the state of the node's queues. Needs [`Feature::DurableSubscriptions`].
    SubscriptionBacklogs,
}

binary_enum!(NodeRequest, "unknown node request", {
    1 => List,
    2 => Kill(id),
    3 => Report(topic),
    4 => Rejects(database),
    5 => ExchangeLate(request),
    6 => IsFenced,
    7 => UserUsage,
    8 => SubscriptionBacklogs,
});

impl BinaryCodec for QueryInfo {
    /// Omits the memory usage and the sender, because nodes on older releases cannot decode them.
    fn put(&self, out: &mut Vec<u8>) {
        let Self { id, text, database, duration_ns, is_killed, memory_bytes: _, sender: _ } = self;
        id.put(out);
        text.put(out);
        database.put(out);
        duration_ns.put(out);
        is_killed.put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let (id, text, database) = BinaryCodec::take(bytes)?;
        let (duration_ns, is_killed) = BinaryCodec::take(bytes)?;
        Ok(Self {
            id,
            text,
            database,
            duration_ns,
            is_killed,
            memory_bytes: 0,
            sender: QuerySender::default(),
        })
    }
}

/// The response to [`NodeRequest::List`]. The senders follow the list, where earlier releases ignore them.
#[derive(Debug, PartialEq)]
struct QueryList(Vec<QueryInfo>);

impl BinaryCodec for QueryList {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        Vec::from_iter(self.0.iter().map(|query| query.sender.clone())).put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let mut queries = Vec::<QueryInfo>::take(bytes)?;
        let senders = if bytes.is_empty() { Vec::new() } else { Vec::<QuerySender>::take(bytes)? };
        queries.iter_mut().zip(senders).for_each(|(query, sender)| query.sender = sender);
        Ok(Self(queries))
    }
}

binary_enum!(KillOutcome { 0 => Killed, 1 => AlreadyKilled, 2 => Unknown });

/// Handles a request from another node. Returns `None` if this release cannot decode it.
pub(crate) async fn serve(cores: &Cores, started_wall_ns: i64, body: &[u8]) -> Option<Vec<u8>> {
    Some(match decode_prefix(body).ok()? {
        NodeRequest::List => encode(&local_queries(cores).await.ok().map(QueryList)),
        NodeRequest::UserUsage => encode(&UsageReport::local(cores, started_wall_ns).await.ok()),
        NodeRequest::SubscriptionBacklogs => encode(&cores.subscription_backlogs().await.ok()),
        NodeRequest::Kill(id) => encode(&kill_local(cores, id).await.ok()),
        NodeRequest::ExchangeLate(request) => {
            encode(&late_points::exchange_on_all_cores(cores, &request).await)
        }
        NodeRequest::IsFenced => encode(&Some(cores.fence_reason().is_some())),
        NodeRequest::Report(topic) => node_status::local_report(cores, topic).await.into_bytes(),
        NodeRequest::Rejects(database) => encode(&cores.rejected_lines(database).await.ok()),
    })
}

pub(crate) async fn local_queries(cores: &Cores) -> Result<Vec<QueryInfo>, Error> {
    let requests = (0..cores.count()).map(|core| cores.queries(core));
    let mut node_queries = Vec::new();
    for queries in join_all(requests.collect()).await {
        node_queries.extend(queries?);
    }
    Ok(node_queries)
}

async fn kill_local(cores: &Cores, id: u64) -> Result<KillOutcome, Error> {
    // Cores assign interleaved IDs: with 4 cores, core 0 assigns 1, 5, 9 and so on.
    let core = (id.wrapping_sub(1) % cores.count() as u64) as usize;
    cores.kill_query(core, id).await
}

/// The running queries, and the nodes that did not respond.
pub(crate) struct RunningQueries {
    pub queries: Vec<RunningQuery>,
    pub unreachable: Vec<String>,
}

/// The rejected lines, newest first, and the nodes that did not respond.
pub(crate) struct Rejects {
    pub rejects: Vec<Reject>,
    pub unreachable: Vec<String>,
}

/// The queues of one node, or `None` if it did not report them.
pub(crate) type NodeBacklogs = (NodeId, Option<Vec<DestinationStatus>>);

/// Lists and kills queries, and lists rejected lines, on all nodes.
pub(crate) struct ClusterQueries {
    cores: Cores,
    peers: Peers,
}

impl ClusterQueries {
    pub(crate) fn new(cores: Cores, peers: Peers) -> Self {
        Self { cores, peers }
    }

    /// Returns whether a node is unreachable.
    pub(crate) fn is_down(&self, node: NodeId) -> bool {
        node != NodeId(self.cores.node()) && !self.peers.is_reachable(node)
    }

    /// Returns the peers that respond, but have stopped serving clients.
    pub(crate) async fn fenced_nodes(&self, meta: &ClusterMeta) -> Vec<NodeId> {
        let ids = meta.nodes.iter().map(|node| node.id);
        let peers = ids.filter(|id| id.0 != self.cores.node() && !self.is_down(*id));
        let requests =
            peers.map(async |id| self.call::<bool>(id, NodeRequest::IsFenced).await?.then_some(id));
        join_all(requests.collect()).await.into_iter().flatten().collect()
    }

    pub(crate) async fn list(&self, meta: &ClusterMeta) -> Result<RunningQueries> {
        let local_node = NodeId(self.cores.node());
        let has_others = meta.nodes.len() > 1;
        let others = meta.nodes.iter().filter(|node| node.id != local_node);
        let requests = others.clone().map(|node| self.call::<QueryList>(node.id, NodeRequest::List));
        let mut running = RunningQueries { queries: Vec::new(), unreachable: Vec::new() };
        let mut queries_by_node = vec![(local_node, local_queries(&self.cores).await?)];
        for (node, queries) in others.zip(join_all(requests.collect()).await) {
            match queries {
                Some(QueryList(queries)) => queries_by_node.push((node.id, queries)),
                None => running.unreachable.push(display_address(node).to_owned()),
            }
        }
        for (id, queries) in queries_by_node {
            let node = meta.nodes.iter().find(|node| node.id == id).filter(|_| has_others);
            let node = node.map(|node| RunningNode { id: node.id.0, host: display_address(node).to_owned() });
            running.queries.extend(queries.into_iter().map(|query| RunningQuery {
                id: query.id,
                node: node.clone(),
                text: query.text,
                database: query.database,
                duration_ns: query.duration_ns as i64,
                status: if query.is_killed { "killed" } else { "running" },
                sender: query.sender,
            }));
        }
        running.queries.sort_by_key(|query| (query.node.as_ref().map(|node| node.id), query.id));
        Ok(running)
    }

    /// See [`Environment::user_usage`](super::Environment::user_usage).
    pub(crate) async fn user_usage(
        &self,
        meta: &ClusterMeta,
        started_wall_ns: i64,
    ) -> Result<(UsageReport, Vec<String>)> {
        let mut total = UsageReport::local(&self.cores, started_wall_ns).await?;
        let others: Vec<&NodeInfo> =
            meta.nodes.iter().filter(|node| node.id.0 != self.cores.node()).collect();
        if !others.is_empty() && !meta.supports(Feature::UserUsage) {
            return Ok((total, vec!["only this node is counted until all nodes are upgraded".to_owned()]));
        }
        let requests = others.iter().map(|node| self.call::<UsageReport>(node.id, NodeRequest::UserUsage));
        let mut warnings = Vec::new();
        for (node, report) in others.iter().zip(join_all(requests.collect()).await) {
            match report {
                Some(report) => total.merge(&report),
                None => {
                    let node = display_address(node);
                    warnings.push(format!("node {node} is unreachable: its requests are not counted"));
                }
            }
        }
        Ok((total, warnings))
    }

    /// See [`Environment::subscription_backlogs`](super::Environment::subscription_backlogs).
    pub(crate) async fn subscription_backlogs(&self, meta: &ClusterMeta) -> Vec<NodeBacklogs> {
        // This also keeps the request from nodes of an earlier release.
        if meta.durable_subscriptions().next().is_none() {
            return Vec::new();
        }
        let requests = meta.nodes.iter().map(|node| node.id).map(async |node| {
            if node.0 == self.cores.node() {
                return (node, self.cores.subscription_backlogs().await.ok());
            }
            (node, self.call(node, NodeRequest::SubscriptionBacklogs).await)
        });
        join_all(requests.collect()).await
    }

    /// Returns the other nodes that did not confirm in time that they have applied `meta`.
    pub(crate) async fn wait_for_members(&self, meta: &ClusterMeta) -> Vec<NodeId> {
        let (Some(nodes), runtime) = (self.peers.nodes(), self.cores.runtime()) else { return Vec::new() };
        let others = meta.nodes.iter().map(|node| node.id).filter(|node| node.0 != self.cores.node());
        let requests = others.map(async |node| {
            let confirmation = async {
                let ask = || nodes.call(node, RpcMethod::WaitApplied, encode(&meta.index), CONFIRM_TIMEOUT);
                while ask().await != Ok(encode(&true)) {
                    runtime.sleep(CONFIRM_INTERVAL).await;
                }
            };
            runtime.timeout(CONFIRM_TIMEOUT, confirmation).await.is_none().then_some(node)
        });
        join_all(requests.collect()).await.into_iter().flatten().collect()
    }

    pub(crate) async fn rejects(&self, meta: &ClusterMeta, database: &str) -> Result<Rejects> {
        let local_node = NodeId(self.cores.node());
        let mut all_rejects = self.cores.rejected_lines(database.to_owned()).await?;
        let others: Vec<&NodeInfo> = meta.nodes.iter().filter(|node| node.id != local_node).collect();
        let requests = others
            .iter()
            .map(|node| self.call::<Vec<Reject>>(node.id, NodeRequest::Rejects(database.to_owned())));
        let mut unreachable = Vec::new();
        for (node, rejects) in others.iter().zip(join_all(requests.collect()).await) {
            match rejects {
                Some(rejects) => all_rejects.extend(rejects),
                None => unreachable.push(display_address(node).to_owned()),
            }
        }
        // Omit lines of dropped databases, which a node with older metadata may still return.
        all_rejects.retain(|reject| meta.database(&reject.database).is_some());
        all_rejects.sort_by_key(|reject| std::cmp::Reverse(reject.time_ns));
        Ok(Rejects { rejects: all_rejects, unreachable })
    }

    /// Kills a query, on the node `host` if given. `local_names` are the host names of this node.
    pub(crate) async fn kill(
        &self,
        meta: &ClusterMeta,
        local_names: &[&str],
        id: u64,
        host: Option<&str>,
    ) -> Result<()> {
        let local_node = NodeId(self.cores.node());
        let host = host.filter(|host| !host.is_empty());
        let mut others: Vec<&NodeInfo> = meta.nodes.iter().filter(|node| node.id != local_node).collect();
        let is_local = |host: &str| {
            local_names.contains(&host)
                || meta.nodes.iter().any(|node| node.id == local_node && node.has_address(host))
        };
        let mut outcome = KillOutcome::Unknown;
        if host.is_none_or(is_local) {
            outcome = kill_local(&self.cores, id).await?;
        }
        if outcome == KillOutcome::Unknown && !others.is_empty() {
            match host {
                Some(host) => others.retain(|node| node.has_address(host)),
                None => others = self.nodes_running_query(others, id).await,
            }
            outcome = match &others[..] {
                [] => KillOutcome::Unknown,
                [node] => self.call(node.id, NodeRequest::Kill(id)).await.ok_or_else(|| {
                    QueryError::statement(format!("node {} is unreachable", display_address(node)))
                })?,
                _ => {
                    let hosts: Vec<&str> = others.iter().map(|node| display_address(node)).collect();
                    let hosts = hosts.join(", ");
                    let text = format!(
                        "query id {id} is ambiguous: add ON \"<host>\", where <host> is one of {hosts}"
                    );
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
    async fn nodes_running_query<'a>(&self, nodes: Vec<&'a NodeInfo>, id: u64) -> Vec<&'a NodeInfo> {
        let requests = nodes.iter().map(|node| self.call::<Vec<QueryInfo>>(node.id, NodeRequest::List));
        let lists = join_all(requests.collect()).await;
        let has_query =
            |queries: Option<Vec<QueryInfo>>| queries.is_some_and(|all| all.iter().any(|q| q.id == id));
        nodes
            .into_iter()
            .zip(lists)
            .filter_map(|(node, queries)| has_query(queries).then_some(node))
            .collect()
    }

    /// Sends a request to a node. Returns `None` if there is no valid response.
    async fn call<T: BinaryCodec>(&self, node: NodeId, request: NodeRequest) -> Option<T> {
        let response = self.peers.nodes()?.call(node, RpcMethod::Core, encode(&request), RPC_TIMEOUT).await;
        decode_prefix::<Option<T>>(&response.ok()?).ok()?
    }
}

/// Returns the address that identifies a node in listings.
pub(crate) fn display_address(node: &NodeInfo) -> &str {
    if node.tcp_address.is_empty() { &node.http_address } else { &node.tcp_address }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_matches_address_with_or_without_port() {
        let node = NodeInfo {
            id: NodeId(2),
            http_address: "10.0.0.2:8086".to_owned(),
            tcp_address: "two:8088".to_owned(),
            is_meta: true,
            is_data: true,
            cores: 1,
        };
        for host in ["two", "two:8088", "10.0.0.2", "10.0.0.2:8086"] {
            assert!(node.has_address(host), "{host}");
        }
        for host in ["", "tw", "two:8086", "10.0.0"] {
            assert!(!node.has_address(host), "{host}");
        }
    }

    #[test]
    fn lists_with_and_without_senders_are_compatible() {
        let query = |user: Option<&str>| QueryInfo {
            id: 1,
            text: "SHOW QUERIES".to_owned(),
            database: String::new(),
            duration_ns: 2,
            is_killed: false,
            memory_bytes: 0,
            sender: QuerySender { user: user.map(str::to_owned), ..QuerySender::default() },
        };
        let (current, released) = (encode(&QueryList(vec![query(Some("u"))])), encode(&vec![query(None)]));
        assert_eq!(decode_prefix(&current), Ok(QueryList(vec![query(Some("u"))])));
        assert_eq!(decode_prefix(&current), Ok(vec![query(None)]));
        assert_eq!(decode_prefix(&released), Ok(QueryList(vec![query(None)])));
    }

    #[test]
    fn node_requests_round_trip() {
        for request in [
            NodeRequest::List,
            NodeRequest::Kill(300),
            NodeRequest::Report(ReportKind::Queries),
            NodeRequest::Rejects("db".into()),
        ] {
            assert_eq!(decode_prefix(&encode(&request)), Ok(request));
        }
        assert!(decode_prefix::<NodeRequest>(&[0]).is_err());
    }
}
