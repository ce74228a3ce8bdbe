//! Shard group precreation. Creates the next shard groups of each active retention policy before their first
//! points arrive, so that writes do not stall at a boundary, and outlast an outage of the only voter.

use std::time::Duration;

use futures_lite::future::or;
use tidemark_meta::{ClusterMeta, RetentionPolicyInfo};

use crate::cluster::health::majority::has_one_voter;
use crate::cores::Cores;
use crate::write::{Backend, NewGroup, WriteBackend};

/// InfluxDB's default.
const DEFAULT_ADVANCE: Duration = Duration::from_secs(30 * 60);

/// While an only voter is down, the others can write only to the groups that exist. This leaves time to
/// repair it. More would delay a change of the width or duration of groups, which are fixed at creation.
const ONE_VOTER_ADVANCE: Duration = Duration::from_secs(24 * 3_600);

/// Precreates shard groups until the core shuts down. An `advance_period` of zero selects the default.
pub(crate) async fn run(
    cores: Cores,
    backend: WriteBackend,
    check_interval: Duration,
    advance_period: Duration,
) {
    // The id of the last shard group at the start of the last pass.
    let mut checked = None;
    loop {
        or(cores.runtime().sleep(check_interval), wait_for_unchecked_group(&cores, checked)).await;
        if !cores.is_leader().await {
            checked = None;
            continue;
        }
        let (meta, now) = (cores.view().current(), cores.runtime().wall_ns());
        checked = Some(meta.last_shard_group_id);
        for group in due_groups(&meta, now, advance_period) {
            if let Err(error) = backend.create_shard_group(group).await {
                let NewGroup { database, policy: retention_policy, timestamp, .. } = group;
                tracing::warn!(
                    %error, database, retention_policy, timestamp,
                    "failed to precreate a shard group"
                );
            }
        }
    }
}

/// Waits until this node is the only voter of a cluster, and has groups after `checked`. The voter may fail
/// at any time, so a policy that lacks groups then gets one per second instead of one per interval.
async fn wait_for_unchecked_group(cores: &Cores, checked: Option<u64>) {
    loop {
        let (is_due, index) = {
            let meta = cores.view().current();
            (has_one_voter(&meta) && checked != Some(meta.last_shard_group_id), meta.index)
        };
        if !is_due {
            cores.view().wait_for_index(index + 1).await;
            continue;
        }
        cores.runtime().housekeeping_tick().await;
        if cores.is_leader().await {
            return;
        }
    }
}

/// Returns the next missing group of each retention policy, if it starts within the advance period.
fn due_groups(meta: &ClusterMeta, now: i64, advance_period: Duration) -> Vec<NewGroup<'_>> {
    let advance = match advance_period {
        Duration::ZERO if has_one_voter(meta) => ONE_VOTER_ADVANCE,
        Duration::ZERO => DEFAULT_ADVANCE,
        configured => configured,
    };
    let horizon = now.saturating_add(advance.as_nanos() as i64);
    let mut groups = Vec::new();
    for database in &meta.databases {
        for policy in &database.retention_policies {
            if let Some(timestamp) = first_gap(policy, now, horizon) {
                let (database, policy) = (&database.name, &policy.name);
                groups.push(NewGroup { database, policy, timestamp, is_bulk_load: false });
            }
        }
    }
    groups
}

/// Returns the first time before `horizon` that has no group. Returns `None` if `now` has none either,
/// because the policy then receives no live points.
fn first_gap(policy: &RetentionPolicyInfo, now: i64, horizon: i64) -> Option<i64> {
    let mut end = policy.group_at(now)?.end;
    while end < horizon {
        let Some(next) = policy.group_at(end) else { return Some(end) };
        end = next.end;
    }
    None
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;

    use tidemark_engine::data::NodeId;
    use tidemark_meta::apply::apply;
    use tidemark_meta::{Command, NodeInfo, RetentionPolicySpec, ShardGroupInfo};

    use super::*;

    pub(crate) const HOUR: i64 = 3_600 * 1_000_000_000;

    fn create_group(timestamp: i64) -> Command {
        Command::CreateShardGroup {
            database: "db".to_owned(),
            retention_policy: String::new(),
            timestamp,
            shards_per_node: 1,
            unreachable: Vec::new(),
        }
    }

    /// Returns metadata with one database, one retention policy and one shard group.
    pub(crate) fn meta_with_group(duration: i64, timestamp: i64) -> (ClusterMeta, Arc<ShardGroupInfo>) {
        let mut meta = ClusterMeta::default();
        let spec = RetentionPolicySpec { duration: Some(duration), ..RetentionPolicySpec::default() };
        let commands = [
            Command::SetNode {
                id: NodeId(1),
                http_address: String::new(),
                tcp_address: String::new(),
                is_meta: true,
                is_data: true,
                cores: 1,
            },
            Command::CreateDatabase { name: "db".to_owned(), spec: Some(spec), autocreate: true },
            create_group(timestamp),
        ];
        for command in commands {
            apply(&mut meta, &command).expect("failed to apply the command");
        }
        let group = meta
            .retention_policy("db", "")
            .expect("retention policy not found")
            .live_groups()
            .next()
            .expect("no shard group")
            .clone();
        (meta, group)
    }

    fn due(meta: &ClusterMeta, now: i64, advance_hours: u64) -> Vec<i64> {
        let advance = Duration::from_secs(advance_hours * 3_600);
        due_groups(meta, now, advance).iter().map(|group| group.timestamp).collect()
    }

    #[test]
    fn next_group_is_due_shortly_before_the_current_one_ends() {
        let (mut meta, group) = meta_with_group(48 * HOUR, 10 * 24 * HOUR);
        assert!(due(&meta, group.end - HOUR, 0).is_empty());
        assert_eq!(due(&meta, group.end - 1_000, 0), [group.end]);
        assert!(due(&meta, group.end, 0).is_empty(), "the policy is idle");
        apply(&mut meta, &create_group(group.end + 9_000 * HOUR)).expect("failed to create the shard group");
        assert_eq!(due(&meta, group.end - 1_000, 0), [group.end], "a stray point made no difference");
        apply(&mut meta, &create_group(group.end)).expect("failed to create the shard group");
        assert!(due(&meta, group.end - 1_000, 0).is_empty());
    }

    #[test]
    fn default_advance_is_a_day_with_one_voter() {
        // Returns the number of hourly groups after the current one, once none is due.
        let precreated = |nodes: u64, advance_hours| {
            let (mut meta, group) = meta_with_group(24 * HOUR, 10 * 24 * HOUR);
            let first = meta.nodes[0].clone();
            meta.nodes.extend((2..=nodes).map(|id| NodeInfo { id: NodeId(id), ..first.clone() }));
            while let [timestamp] = due(&meta, group.end - 1_000, advance_hours)[..] {
                apply(&mut meta, &create_group(timestamp)).expect("failed to create the shard group");
            }
            meta.last_shard_group_id - 1
        };
        assert_eq!([1, 2, 3].map(|nodes| precreated(nodes, 0)), [1, 24, 1]);
        assert_eq!([1, 2, 3].map(|nodes| precreated(nodes, 3)), [3; 3]);
    }
}
