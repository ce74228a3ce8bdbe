//! `tidemarkd cluster can-stop`.

use tidemark_engine::data::NodeId;
use tidemark_meta::admin::{ShardList, StopCheck};

use super::overview::Overview;

const HAVE: (&str, &str) = ("has", "have");

/// Checks that the other nodes keep the voter majority, and a current quorum of each of `node`'s shards.
pub(crate) async fn can_stop(overview: &Overview, node: NodeId) -> StopCheck {
    let (raft, mut reasons) = (overview.raft(), Vec::new());
    if raft.voter_sets == [[Some(node)]] {
        reasons.push(
            "it is the only voter; grow the cluster to three nodes, of which one may be a witness, or \
             accept the outage"
                .to_owned(),
        );
    } else if !raft
        .has_majority(|voter| voter != node && overview.working(voter).is_some_and(|it| it.raft.can_vote))
    {
        reasons.push("the other working nodes are not a majority of the voters".to_owned());
    } else if raft.leader.is_none() {
        reasons.push("the cluster has no leader".to_owned());
    }
    let links = overview.broken_links().filter(|(from, to)| *from != node && *to != node);
    let names = links.map(|(from, to)| (overview.name(from), overview.name(to)));
    reasons.extend(names.map(|(from, to)| format!("node {from} cannot reach node {to}")));

    let [mut only, mut last_current, mut no_quorum, mut pairs, mut statistics]: [ShardList; 5] =
        Default::default();
    let classify = overview.for_each_shard(|shard| {
        let list = match (shard.info.serving_replicas().count(), shard.current_besides(node)) {
            _ if !shard.info.serving_replicas().any(|owner| owner == node) => return,
            (1, _) if shard.is_statistics() => &mut statistics,
            (1, _) => &mut only,
            (_, 0) => &mut last_current,
            (2, _) if shard.info.owners.len() == 2 || shard.policy.replica_n <= 2 => &mut pairs,
            (replicas, remaining) if remaining <= replicas / 2 => &mut no_quorum,
            _ => return,
        };
        list.add(|| shard.describe());
    });
    classify.await;
    reasons.extend(summarize(
        &only,
        HAVE,
        "no other replica; raise the replication factor, or accept the outage",
    ));
    reasons.extend(summarize(&last_current, HAVE, "no other current replica"));
    reasons.extend(summarize(&no_quorum, ("would", "would"), "have too few current replicas for a quorum"));
    let hint_bytes = overview.reports.get(&node).map_or(0, |report| report.hint_bytes);
    let notes = [
        summarize(&pairs, HAVE, "two replicas, so writes at `quorum` fail while the node is down"),
        summarize(&statistics, ("is", "are"), "unavailable while the node is down"),
        (hint_bytes > 0).then(|| format!("its {hint_bytes} bytes of hints wait until it is back")),
    ];
    StopCheck {
        node: node.0,
        can_stop: reasons.is_empty(),
        reasons,
        notes: notes.into_iter().flatten().collect(),
    }
}

fn summarize(list: &ShardList, (singular, plural): (&str, &str), effect: &str) -> Option<String> {
    let first = list.shards.first()?;
    let example = format!("shard {} of {:?}", first.id, first.database);
    Some(match list.count {
        1 => format!("{example} {singular} {effect}"),
        count => format!("{count} shards, such as {example}, {plural} {effect}"),
    })
}
