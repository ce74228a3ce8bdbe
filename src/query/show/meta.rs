//! SHOW statements that read the cluster metadata, node status or running queries.

use std::collections::BTreeSet;

use tidemark_engine::data::{NodeId, ShardId};
use tidemark_influxql::display::rfc3339;
use tidemark_influxql::duration::{MICROSECOND, MILLISECOND, SECOND, format_duration_go};
use tidemark_influxql::redact_destination;
use tidemark_meta::admin::Problem;
use tidemark_meta::{ClusterMeta, Grant, NodeInfo, OwnerState, Privilege, ShardInfo, ShardOwner, UserInfo};

use crate::Reject;
use crate::error::{QueryError, Result};
use crate::result::{Cell, ResultSink, Series};

/// A running query as SHOW QUERIES lists it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningQuery {
    pub id: u64,
    /// Set only if the cluster has several nodes.
    pub node: Option<RunningNode>,
    /// The query text with passwords redacted.
    pub text: String,
    pub database: String,
    pub duration_ns: i64,
    /// `running` or `killed`.
    pub status: &'static str,
    pub sender: QuerySender,
}

/// Who sent a query. A field is `None` if it is unknown or does not apply.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct QuerySender {
    pub user: Option<String>,
    /// The token's name.
    pub token: Option<String>,
    pub address: Option<String>,
    pub dashboard: Option<String>,
}

tidemark_engine::binary_struct!(QuerySender { user, token, address, dashboard });

/// The node a query runs on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningNode {
    pub id: u64,
    /// The address in the form that KILL QUERY … ON accepts.
    pub host: String,
}

fn integer(number: u64) -> Cell {
    Cell::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}

/// Sends a series even if it has no rows, so that clients see the columns.
async fn send(sink: &mut dyn ResultSink, name: &str, columns: &[&str], rows: Vec<Vec<Cell>>) -> Result<()> {
    sink.series(Series::from_rows(name.as_bytes(), columns, rows)).await
}

/// Lists the databases that the user may read or write.
pub async fn databases(meta: &ClusterMeta, user: Option<&UserInfo>, sink: &mut dyn ResultSink) -> Result<()> {
    let visible = |name: &str| {
        user.is_none_or(|user| user.is_authorized(Privilege::Read, name) || user.may_append(name))
    };
    let databases = meta.databases.iter().filter(|database| visible(&database.name));
    let rows = databases.map(|database| vec![Cell::text(database.name.as_str())]).collect();
    send(sink, "databases", &["name"], rows).await
}

pub async fn retention_policies(meta: &ClusterMeta, database: &str, sink: &mut dyn ResultSink) -> Result<()> {
    let Some(database) = meta.database(database) else {
        return Err(QueryError::not_found(format!("database not found: {database}")));
    };
    // InfluxDB 1.12 always has these columns. Clients of earlier versions may rely on their absence.
    let has_limits = database.retention_policies.iter().any(|policy| policy.write_limits.is_set());
    let limit_columns: &[&str] = if has_limits { &["futureWriteLimit", "pastWriteLimit"] } else { &[] };
    let row = |policy: &std::sync::Arc<tidemark_meta::RetentionPolicyInfo>| {
        let mut row = vec![
            Cell::text(policy.name.as_str()),
            Cell::text(format_duration_go(policy.duration)),
            Cell::text(format_duration_go(policy.shard_group_duration)),
            integer(policy.replica_n.into()),
        ];
        if has_limits {
            let limits = [policy.write_limits.future, policy.write_limits.past];
            row.extend(limits.map(|limit| Cell::text(format_duration_go(limit))));
        }
        row.push(Cell::Boolean(policy.name == database.default_retention_policy));
        row
    };
    let rows = database.retention_policies.iter().map(row).collect();
    let columns = [&["name", "duration", "shardGroupDuration", "replicaN"], limit_columns, &["default"]];
    send(sink, "", &columns.concat(), rows).await
}

pub async fn users(meta: &ClusterMeta, sink: &mut dyn ResultSink) -> Result<()> {
    let row = |user: &UserInfo| vec![Cell::text(user.name.as_str()), Cell::Boolean(user.admin)];
    send(sink, "", &["user", "admin"], meta.users.iter().map(|user| row(user)).collect()).await
}

pub async fn grants(meta: &ClusterMeta, user: &str, sink: &mut dyn ResultSink) -> Result<()> {
    let Some(user) = meta.user(user) else {
        return Err(QueryError::not_found("user not found"));
    };
    let mut privileges: Vec<_> = user.privileges.iter().collect();
    privileges.sort_by_key(|grant| &grant.database);
    let row = |grant: &Grant| vec![Cell::text(grant.database.as_str()), Cell::text(grant.name())];
    send(sink, "", &["database", "privilege"], privileges.into_iter().map(row).collect()).await
}

/// Lists the databases that have a series limit, with a row for each stopped measurement.
pub async fn series_limits(meta: &ClusterMeta, sink: &mut dyn ResultSink) -> Result<()> {
    let text = |bytes: &[u8]| Cell::text(&*String::from_utf8_lossy(bytes));
    let mut rows = Vec::new();
    for database in meta.databases.iter().filter(|database| database.series_limit.max != 0) {
        let limit = &database.series_limit;
        let row = |measurement, tag, series| {
            vec![Cell::text(database.name.as_str()), integer(limit.max), measurement, tag, series]
        };
        rows.extend(limit.stops.is_empty().then(|| row(Cell::Null, Cell::Null, Cell::Null)));
        rows.extend(limit.stops.iter().map(|stop| {
            row(text(&stop.measurement), stop.tag.as_deref().map_or(Cell::Null, text), integer(stop.series))
        }));
    }
    send(sink, "", &["database", "limit", "measurement", "tag", "series"], rows).await
}

pub async fn continuous_queries(
    meta: &ClusterMeta,
    may_read: impl Fn(&str) -> bool,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    for database in meta.databases.iter().filter(|database| may_read(&database.name)) {
        let queries = database.continuous_queries.iter();
        let rows =
            queries.map(|query| vec![Cell::text(query.name.as_str()), Cell::text(query.query.as_str())]);
        send(sink, &database.name, &["name", "query"], rows.collect()).await?;
    }
    Ok(())
}

/// Lists subscriptions by database, omitting databases that have none. Plain ones keep their secrets, because
/// Kapacitor reads them back.
pub async fn subscriptions(meta: &ClusterMeta, sink: &mut dyn ResultSink) -> Result<()> {
    for database in &meta.databases {
        let mut rows = Vec::new();
        for policy in &database.retention_policies {
            for subscription in &policy.subscriptions {
                let destinations =
                    subscription.destinations.iter().map(|url| url.as_bytes().to_vec()).collect();
                rows.push(vec![
                    Cell::text(policy.name.as_str()),
                    Cell::text(subscription.name.as_str()),
                    Cell::text(match subscription.mode {
                        tidemark_meta::SubscriptionMode::All => "ALL",
                        tidemark_meta::SubscriptionMode::Any => "ANY",
                    }),
                    Cell::List(destinations),
                ]);
            }
            for subscription in &policy.durable_subscriptions {
                let urls = subscription.destinations.iter().map(|url| redact_destination(url).into_bytes());
                let [policy, name, mode] =
                    [&*policy.name, &*subscription.name, "ALL DURABLE"].map(Cell::text);
                rows.push(vec![policy, name, mode, Cell::List(urls.collect())]);
            }
        }
        if !rows.is_empty() {
            send(sink, &database.name, &["retention_policy", "name", "mode", "destinations"], rows).await?;
        }
    }
    Ok(())
}

/// Formats a shard group's expiry time, which is its end plus the retention duration.
fn format_expiry(end: i64, duration: i64) -> String {
    format_time(end.saturating_add(duration))
}

/// Formats a timestamp in whole seconds, as InfluxDB does for shard group bounds.
fn format_time(time: i64) -> String {
    rfc3339(time.div_euclid(SECOND).saturating_mul(SECOND))
}

/// Formats a shard owner, with a suffix if it is still copying the shard or is leaving.
fn format_owner(owner: &ShardOwner) -> String {
    match owner.state {
        OwnerState::Joining => format!("{} (copying)", owner.node),
        OwnerState::Serving => owner.node.to_string(),
        OwnerState::Leaving => format!("{} (leaving)", owner.node),
    }
}

pub async fn shards(meta: &ClusterMeta, sink: &mut dyn ResultSink) -> Result<()> {
    let columns = [
        "id",
        "database",
        "retention_policy",
        "shard_group",
        "start_time",
        "end_time",
        "expiry_time",
        "owners",
    ];
    for database in &meta.databases {
        let mut rows = Vec::new();
        for policy in &database.retention_policies {
            for group in policy.live_groups() {
                let row = |shard: &ShardInfo| {
                    let owners: Vec<String> = shard.owners.iter().map(format_owner).collect();
                    vec![
                        integer(shard.id.0),
                        Cell::text(database.name.as_str()),
                        Cell::text(policy.name.as_str()),
                        integer(group.id.0),
                        Cell::text(format_time(group.start)),
                        Cell::text(format_time(group.end)),
                        Cell::text(format_expiry(group.end, policy.duration)),
                        Cell::text(owners.join(",")),
                    ]
                };
                rows.extend(group.shards.iter().map(row));
            }
        }
        send(sink, &database.name, &columns, rows).await?;
    }
    Ok(())
}

pub async fn shard_groups(meta: &ClusterMeta, sink: &mut dyn ResultSink) -> Result<()> {
    let mut rows = Vec::new();
    for database in &meta.databases {
        for policy in &database.retention_policies {
            for group in policy.live_groups() {
                rows.push(vec![
                    integer(group.id.0),
                    Cell::text(database.name.as_str()),
                    Cell::text(policy.name.as_str()),
                    Cell::text(format_time(group.start)),
                    Cell::text(format_time(group.end)),
                    Cell::text(format_expiry(group.end, policy.duration)),
                ]);
            }
        }
    }
    let columns = ["id", "database", "retention_policy", "start_time", "end_time", "expiry_time"];
    send(sink, "shard groups", &columns, rows).await
}

/// Lists the unacknowledged reports of possible data loss.
pub async fn loss(meta: &ClusterMeta, sink: &mut dyn ResultSink) -> Result<()> {
    let unlisted = meta.losses.unlisted_shards;
    if unlisted > 0 {
        let warning = format!("{unlisted} more shards were reported, but the list was full");
        sink.message("warning", &warning).await?;
    }
    if meta.losses.may_omit_wrong_clocks() {
        sink.message("warning", "reports of a wrong clock may list only the newest shards").await?;
    }
    let rows = meta.losses.reports.iter().flat_map(|report| {
        meta.loss_rows(report).into_iter().map(move |(shard, time, impact)| {
            vec![
                integer(report.id),
                Cell::text(shard.database.as_str()),
                Cell::text(shard.retention_policy.as_str()),
                integer(shard.id.0),
                Cell::text(format_time(time.start)),
                Cell::text(format_time(time.end)),
                integer(report.node.0),
                Cell::text(report.cause.name()),
                Cell::text(format_time(report.detected_at)),
                Cell::text(impact),
            ]
        })
    });
    let columns = [
        "id",
        "database",
        "retention_policy",
        "shard",
        "start_time",
        "end_time",
        "node",
        "cause",
        "detected_at",
        "impact",
    ];
    send(sink, "loss", &columns, rows.collect()).await
}

pub async fn problems(problems: &[Problem], sink: &mut dyn ResultSink) -> Result<()> {
    let row = |problem: &Problem| {
        vec![
            Cell::text(problem.kind.as_str()),
            Cell::text(problem.severity.name()),
            Cell::text(problem.nodes.join(",")),
            Cell::text(problem.range_texts().join("; ")),
            Cell::text(problem.cause.as_str()),
            Cell::text(problem.next_step.as_str()),
        ]
    };
    let columns = ["kind", "severity", "nodes", "ranges", "cause", "next_step"];
    send(sink, "problems", &columns, problems.iter().map(row).collect()).await
}

/// Live node status that is not part of the cluster metadata.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterStatus {
    pub leader: Option<NodeId>,
    /// The nodes that respond, but refuse to serve until they restart.
    pub fenced: Vec<NodeId>,
    /// The nodes that are missing writes.
    pub lagging: Vec<NodeId>,
    /// The serving replicas that may be missing writes.
    pub stale_replicas: BTreeSet<(ShardId, NodeId)>,
    /// Lagging nodes with the age of their oldest missing write in nanoseconds, if known.
    pub lag_ns: Vec<(NodeId, Option<u64>)>,
    /// Unreachable nodes with the time since last contact in nanoseconds.
    pub unreachable: Vec<(NodeId, u64)>,
}

fn format_whole_seconds(ns: u64) -> String {
    format_duration_go(i64::try_from(ns).unwrap_or(i64::MAX) / SECOND * SECOND)
}

impl ClusterStatus {
    fn is_unavailable(&self, node: NodeId) -> bool {
        self.fenced.contains(&node) || self.unreachable.iter().any(|(unreachable, _)| *unreachable == node)
    }

    /// Returns the nodes that serve a shard, are reachable, and are not missing any of its writes.
    pub fn current_replicas(&self, shard: &ShardInfo) -> impl Iterator<Item = NodeId> {
        let is_stale = |node| self.stale_replicas.contains(&(shard.id, node));
        shard.serving_replicas().filter(move |node| !self.is_unavailable(*node) && !is_stale(*node))
    }

    fn format_replica(&self, shard: ShardId, owner: &ShardOwner) -> String {
        match owner.node {
            node if self.is_unavailable(node) => format!("{node} ({})", self.state(node)),
            node if self.stale_replicas.contains(&(shard, node)) => format!("{node} (catching up)"),
            _ => format_owner(owner),
        }
    }

    fn state(&self, node: NodeId) -> String {
        match self.unreachable.iter().find(|(unreachable, _)| *unreachable == node) {
            Some((_, ns)) => format!("silent for {}", format_whole_seconds(*ns)),
            None if self.fenced.contains(&node) => "fenced".to_owned(),
            None if self.lagging.contains(&node) => "catching up".to_owned(),
            None => "up".to_owned(),
        }
    }
}

pub async fn servers(meta: &ClusterMeta, status: &ClusterStatus, sink: &mut dyn ResultSink) -> Result<()> {
    let row = |node: &NodeInfo, role: &str| {
        let version = meta.members.iter().find(|member| member.node == node.id);
        vec![
            integer(node.id.0),
            Cell::text(node.http_address.as_str()),
            Cell::text(node.tcp_address.as_str()),
            Cell::text(role),
            Cell::text(status.state(node.id)),
            Cell::text(version.map_or("", |member| &member.version)),
            Cell::Boolean(status.unreachable.iter().any(|(unreachable, _)| *unreachable == node.id)),
        ]
    };
    let columns = ["id", "http_addr", "tcp_addr", "role", "state", "version", "unreachable"];
    let data_nodes = meta.nodes.iter().filter(|node| node.is_data).map(|node| row(node, "data"));
    send(sink, "data_nodes", &columns, data_nodes.collect()).await?;
    let role = |node: &NodeInfo| if status.leader == Some(node.id) { "leader" } else { "follower" };
    let meta = meta.nodes.iter().filter(|node| node.is_meta).map(|node| row(node, role(node)));
    send(sink, "meta_nodes", &columns, meta.collect()).await
}

/// Lists every shard with its target and up-to-date replica counts. Under-replicated shards come first,
/// starting with those that have the fewest replicas.
pub async fn replication(
    meta: &ClusterMeta,
    status: &ClusterStatus,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    let mut rows = Vec::new();
    for database in &meta.databases {
        for policy in &database.retention_policies {
            let shards =
                policy.live_groups().flat_map(|group| group.shards.iter().map(move |shard| (group, shard)));
            for (group, shard) in shards {
                let target = u64::from(policy.replica_n.max(1));
                let current = status.current_replicas(shard).count() as u64;
                let is_behind = |node| {
                    shard.has_replica_on(node) && status.current_replicas(shard).all(|other| other != node)
                };
                let mut lags_ns =
                    status.lag_ns.iter().filter(|(node, _)| is_behind(*node)).map(|(_, ns)| *ns);
                let lag_ns = lags_ns.try_fold(0, |max, ns| Some(ns?.max(max)));
                let owners = shard.owners.iter().map(|owner| status.format_replica(shard.id, owner));
                let row = vec![
                    integer(shard.id.0),
                    Cell::text(database.name.as_str()),
                    Cell::text(policy.name.as_str()),
                    Cell::text(format_time(group.start)),
                    integer(target),
                    integer(current),
                    lag_ns.map_or(Cell::Null, |ns| Cell::text(format_whole_seconds(ns))),
                    Cell::text(owners.collect::<Vec<_>>().join(",")),
                ];
                rows.push((if current < target { current } else { u64::MAX }, row));
            }
        }
    }
    rows.sort_by_key(|(sort_key, _)| *sort_key);
    let columns =
        ["id", "database", "retention_policy", "start_time", "wanted", "current", "behind", "owners"];
    send(sink, "replication", &columns, rows.into_iter().map(|(_, row)| row).collect()).await
}

pub async fn rejects(rejects: &[Reject], sink: &mut dyn ResultSink) -> Result<()> {
    let row = |reject: &Reject| {
        let texts = [
            &reject.reason,
            &reject.line,
            &reject.database,
            &reject.retention_policy,
            &reject.precision,
            &reject.sender,
        ];
        let mut row = vec![Cell::Time(reject.time_ns)];
        row.extend(texts.map(|text| Cell::text(text.as_str())));
        row
    };
    let columns = ["time", "reason", "line", "database", "retention_policy", "precision", "sender"];
    let rows: Vec<_> = rejects.iter().map(row).collect();
    if rows.is_empty() { Ok(()) } else { send(sink, "rejects", &columns, rows).await }
}

pub async fn queries(running: &[RunningQuery], is_full: bool, sink: &mut dyn ResultSink) -> Result<()> {
    let row = |query: &RunningQuery| {
        // Truncates the duration to the largest unit that fits.
        let unit = [SECOND, MILLISECOND, MICROSECOND]
            .into_iter()
            .find(|unit| query.duration_ns >= *unit)
            .unwrap_or(1);
        let mut row = vec![integer(query.id)];
        if let Some(node) = &query.node {
            row.extend([integer(node.id), Cell::text(node.host.as_str())]);
        }
        row.extend([
            Cell::text(query.text.as_str()),
            Cell::text(query.database.as_str()),
            Cell::text(format_duration_go(query.duration_ns / unit * unit)),
            Cell::text(query.status),
        ]);
        if is_full {
            let QuerySender { user, token, address, dashboard } = &query.sender;
            row.extend(
                [user, token, address, dashboard].map(|it| it.as_deref().map_or(Cell::Null, Cell::text)),
            );
        }
        row
    };
    let mut columns = vec!["qid", "query", "database", "duration", "status"];
    if is_full {
        columns.extend(["user", "token", "address", "dashboard"]);
    }
    if running.iter().any(|query| query.node.is_some()) {
        columns.splice(1..1, ["node_id", "tcp_host"]);
    }
    send(sink, "", &columns, running.iter().map(row).collect()).await
}
