//! The statements that create and alter subscriptions, and that show the backlogs of durable ones.

use tidemark_engine::data::NodeId;
use tidemark_influxql::ast::{self, AlterSubscription, CreateSubscription};
use tidemark_influxql::duration::SECOND;
use tidemark_influxql::{is_public_destination_parameter, redact_destination};
use tidemark_meta::admin::node_name;
use tidemark_meta::{ClusterMeta, Command, DurableSubscription, Feature, SubscriptionMode, WriteUrl};
use tidemark_query::error::{QueryError, Result};
use tidemark_query::result::{Cell, ResultSink, Series};

use super::cluster_queries::NodeBacklogs;
use super::{Environment, ddl};
use crate::cores::outbox::{DeliveryState, DestinationStatus};

pub(super) async fn create(
    environment: &impl Environment,
    create: &CreateSubscription,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    let CreateSubscription { name, database, retention_policy, mode, destinations, is_durable } =
        create.clone();
    if is_durable {
        WriteUrl::parse_all(&destinations).map_err(QueryError::statement)?;
        let command = Command::CreateDurableSubscription { database, retention_policy, name, destinations };
        check_all_nodes_are_up(environment)?;
        ddl::propose(environment, command).await?;
        for warning in wait_for_all_nodes(environment).await {
            sink.message("warning", &warning).await?;
        }
        return warn_of_unknown_parameters(&create.destinations, sink).await;
    }
    if let Some(url) = destinations.iter().find(|url| !is_plain_url(url)) {
        return Err(QueryError::statement(format!("invalid subscription URL: {}", redact_destination(url))));
    }
    let mode = match mode {
        ast::SubscriptionMode::All => SubscriptionMode::All,
        ast::SubscriptionMode::Any => SubscriptionMode::Any,
    };
    let command = Command::CreateSubscription { database, retention_policy, name, mode, destinations };
    ddl::propose(environment, command).await
}

/// Such a parameter may be a typo, which would send the points elsewhere, or may be meant for a proxy.
async fn warn_of_unknown_parameters(urls: &[String], sink: &mut dyn ResultSink) -> Result<()> {
    for (at, url) in urls.iter().enumerate() {
        let query = url.split_once('?').map_or("", |(_, query)| query);
        // The warning quotes nothing, because any part of an unknown parameter may be a secret.
        for (position, parameter) in query.split('&').filter(|it| !it.is_empty()).enumerate() {
            let name = parameter.split_once('=').map_or(parameter, |(name, _)| name);
            if !is_public_destination_parameter(name) && !["p", "orgID", "no_sync"].contains(&name) {
                let warning = format!(
                    "parameter {} of destination {} is unknown, and is passed on; to choose where the \
                     points go, use db, rp or bucket",
                    position + 1,
                    at + 1
                );
                sink.message("warning", &warning).await?;
            }
        }
    }
    Ok(())
}

/// Returns whether `url` is an `http`, `https` or `udp` URL with a host and a port.
fn is_plain_url(url: &str) -> bool {
    let Some((scheme, rest)) = url.split_once("://") else { return false };
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let address = authority.rsplit_once('@').map_or(authority, |(_, address)| address);
    let Some((host, port)) = address.rsplit_once(':') else { return false };
    let bracketed = host.starts_with('[') && host.ends_with(']');
    matches!(scheme.to_ascii_lowercase().as_str(), "http" | "https" | "udp")
        && (bracketed || !host.contains(':'))
        && port.parse::<u16>().is_ok()
}

/// Precedes the creation of a durable subscription. A node that is cut off may go on accepting writes, and
/// queues them only once it knows the subscription.
pub(crate) fn check_all_nodes_are_up(environment: &impl Environment) -> Result<()> {
    let meta = environment.meta();
    // During an upgrade, the proposal fails with a better reason.
    if meta.supports(Feature::DurableSubscriptions)
        && let Some(node) = meta.nodes.iter().find(|node| environment.is_down(node.id))
    {
        return Err(QueryError::statement(format!(
            "node {} is unreachable, and every node must learn of a durable subscription; start or remove it",
            node_name(&meta, node.id)
        )));
    }
    Ok(())
}

/// Follows the creation of a durable subscription. Returns a warning for each node that does not confirm it.
pub(crate) async fn wait_for_all_nodes(environment: &impl Environment) -> Vec<String> {
    let meta = environment.meta();
    let warning = |node| {
        format!(
            "node {} has not confirmed the subscription: it forwards writes only once it has caught up",
            node_name(&meta, node)
        )
    };
    environment.wait_for_members().await.into_iter().map(warning).collect()
}

pub(super) async fn alter(
    environment: &impl Environment,
    alter: &AlterSubscription,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    let AlterSubscription { name, database, retention_policy, destinations } = alter.clone();
    let urls = WriteUrl::parse_all(&destinations).map_err(QueryError::statement)?;
    let meta = environment.meta();
    let policy = meta.retention_policy(&database, &retention_policy);
    let current = policy.and_then(|it| it.durable_subscriptions.iter().find(|it| it.name == name));
    // The command itself refuses another number of URLs.
    let current = current.filter(|it| it.destinations.len() == urls.len());
    if let Some((from, to)) = current.and_then(|it| moved_destination(it, &urls)) {
        return Err(QueryError::statement(format!(
            "destination {} would get the backlog of destination {}; keep the order of SHOW SUBSCRIPTIONS",
            from + 1,
            to + 1
        )));
    }
    let command = Command::AlterSubscription { database, retention_policy, name, destinations };
    ddl::propose(environment, command).await?;
    warn_of_unknown_parameters(&alter.destinations, sink).await
}

/// Returns the old and the new position of a destination that `urls` lists elsewhere.
fn moved_destination(subscription: &DurableSubscription, urls: &[WriteUrl]) -> Option<(usize, usize)> {
    let old = WriteUrl::parse_all(&subscription.destinations).ok()?;
    let mut changed = urls.iter().enumerate().filter(|(at, url)| !old[*at].has_same_destination(url));
    changed.find_map(|(to, url)| Some((old.iter().position(|it| it.has_same_destination(url))?, to)))
}

/// Fails if `node` is down and may have a backlog. `DROP SERVER` has no way to accept its loss.
pub(super) fn check_removal(environment: &impl Environment, node: NodeId) -> Result<()> {
    let meta = environment.meta();
    if meta.node(node).is_some() && environment.is_down(node) && meta.durable_subscriptions().next().is_some()
    {
        return Err(QueryError::statement(format!(
            "server {node} may have points that a durable subscription has not delivered: start it and use \
             `tidemarkd cluster decommission`, or give them up with `tidemarkd cluster remove`"
        )));
    }
    Ok(())
}

const BACKLOG_COLUMNS: [&str; 14] = [
    "database",
    "retention_policy",
    "name",
    "destination",
    "node",
    "state",
    "points",
    "bytes",
    "limit_bytes",
    "age_seconds",
    "sent",
    "dropped",
    "rejected",
    "error",
];

/// Sends one row for each destination and node. `now` is in Unix nanoseconds.
pub(super) async fn show_backlog(
    meta: &ClusterMeta,
    nodes: &[NodeBacklogs],
    now: i64,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    let mut queues = Vec::new();
    for (node, statuses) in nodes {
        queues.extend(statuses.iter().flatten().map(|status| (*node, status)));
        if statuses.is_none() {
            let node = node_name(meta, *node);
            sink.message("warning", &format!("node {node} did not respond: its backlog is not listed"))
                .await?;
        }
    }
    queues.sort_by_key(|(node, status)| (status.subscription, status.destination, *node));
    let rows = queues.into_iter().filter_map(|(node, status)| backlog_row(meta, node, status, now));
    sink.series(Series::from_rows(b"", &BACKLOG_COLUMNS, rows.collect())).await
}

/// Returns `None` if the subscription is gone, which a node with older metadata does not know yet.
fn backlog_row(meta: &ClusterMeta, node: NodeId, status: &DestinationStatus, now: i64) -> Option<Vec<Cell>> {
    let (database, policy, subscription) = meta.durable_subscription(status.subscription)?;
    let destination = redact_destination(subscription.destinations.get(status.destination as usize)?);
    let integer = |number: u64| Cell::Integer(i64::try_from(number).unwrap_or(i64::MAX));
    let mut row = Vec::from(
        [&database.name, &policy.name, &subscription.name, &destination].map(|it| Cell::text(it.as_str())),
    );
    row.extend([integer(node.0), Cell::text(state_name(status.state))]);
    let age = status.oldest_at.map_or(0, |at| now.saturating_sub(at).max(0) / SECOND) as u64;
    let numbers =
        [status.points, status.bytes, status.limit_bytes, age, status.sent, status.dropped, status.rejected];
    row.extend(numbers.map(|number| if status.is_counted() { integer(number) } else { Cell::Null }));
    row.push(Cell::text(status.error.as_str()));
    Some(row)
}

fn state_name(state: DeliveryState) -> &'static str {
    match state {
        DeliveryState::Opening => "opening",
        DeliveryState::Idle => "idle",
        DeliveryState::Sending => "sending",
        DeliveryState::Retrying => "retrying",
        DeliveryState::Paused => "paused",
        DeliveryState::Failed => "failed",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_urls_have_a_known_scheme_a_host_and_a_port() {
        for url in ["udp://h:1", "http://x:2", "https://user:pw@h:8086/path", "http://[::1]:80"] {
            assert!(is_plain_url(url), "{url}");
        }
        for url in ["foo", "ftp://h:1", "udp://h", "http://x", "http://h:99999", "http://::1:x"] {
            assert!(!is_plain_url(url), "{url}");
        }
    }
}
