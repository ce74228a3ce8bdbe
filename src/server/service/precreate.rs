//! Shard group precreation. Creates the next shard group of each active retention policy before its first
//! point arrives, so that writes do not stall at the boundary.

use std::time::Duration;

use tidemark_meta::ClusterMeta;

use crate::cores::Cores;
use crate::write::{Backend, NewGroup, WriteBackend};

/// Precreates shard groups periodically until the core shuts down.
pub(crate) async fn run(
    cores: Cores,
    backend: WriteBackend,
    check_interval: Duration,
    advance_period: Duration,
) {
    loop {
        cores.runtime().sleep(check_interval).await;
        if !cores.is_leader().await {
            continue;
        }
        let (meta, now) = (cores.view().current(), cores.runtime().wall_ns());
        for group in due_groups(&meta, now, advance_period.as_nanos() as i64) {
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

/// Returns the next group of each retention policy whose last shard group ends within `advance` of `now`.
fn due_groups(meta: &ClusterMeta, now: i64, advance: i64) -> Vec<NewGroup<'_>> {
    let mut groups = Vec::new();
    for database in &meta.databases {
        for policy in &database.retention_policies {
            let Some(last) = policy.shard_groups.live_until(i64::MAX).next() else { continue };
            if now < last.end && last.end < now.saturating_add(advance) {
                let (database, policy) = (&database.name, &policy.name);
                groups.push(NewGroup { database, policy, timestamp: last.end, is_bulk_load: false });
            }
        }
    }
    groups
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;

    use tidemark_engine::data::NodeId;
    use tidemark_meta::apply::apply;
    use tidemark_meta::{Command, RetentionPolicySpec, ShardGroupInfo};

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

    #[test]
    fn next_group_is_due_shortly_before_the_last_ends() {
        let (mut meta, group) = meta_with_group(48 * HOUR, 10 * 24 * HOUR);
        let due = |meta: &ClusterMeta, now| {
            Vec::from_iter(due_groups(meta, now, HOUR / 2).iter().map(|it| it.timestamp))
        };
        assert!(due(&meta, group.end - HOUR).is_empty());
        assert_eq!(due(&meta, group.end - 1_000), [group.end]);
        apply(&mut meta, &create_group(group.end)).expect("failed to create the shard group");
        assert!(due(&meta, group.end - 1_000).is_empty());
    }
}
