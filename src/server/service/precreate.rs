//! Shard group precreation. Creates the next shard group of each active retention policy before its first
//! point arrives, so that writes do not stall at the boundary.

use std::time::Duration;

use tidemark_engine::model::NodeId;
use tidemark_meta::{ClusterMeta, Command};

use crate::cores::Cores;
use crate::write::WriteBackend;

/// Precreates shard groups periodically until the core shuts down.
pub(crate) async fn run(
    cores: Cores,
    backend: WriteBackend,
    check_interval: Duration,
    advance_period: Duration,
    shards_per_node: u32,
) {
    loop {
        cores.runtime().sleep(check_interval).await;
        if !cores.is_leader().await {
            continue;
        }
        let now = cores.runtime().wall_ns();
        for command in due_commands(
            &cores.view().current(),
            now,
            advance_period.as_nanos() as i64,
            shards_per_node,
            &backend.unreachable_nodes(),
        ) {
            let Command::CreateShardGroup { database, retention_policy, timestamp, .. } = command.clone()
            else {
                continue;
            };
            if let Err(error) = cores.propose(command).await {
                tracing::warn!(
                    %error,
                    database,
                    retention_policy,
                    timestamp,
                    "failed to precreate a shard group"
                );
            }
        }
    }
}

/// Returns a create command for each retention policy whose last shard group ends within `advance` of `now`.
fn due_commands(
    meta: &ClusterMeta,
    now: i64,
    advance: i64,
    shards_per_node: u32,
    unreachable: &[NodeId],
) -> Vec<Command> {
    let mut commands = Vec::new();
    for database in &meta.databases {
        for policy in &database.retention_policies {
            let Some(last_group) = policy.live_groups().last() else { continue };
            if now < last_group.end
                && last_group.end < now.saturating_add(advance)
                && policy.group_at(last_group.end).is_none()
            {
                commands.push(Command::CreateShardGroup {
                    database: database.name.clone(),
                    retention_policy: policy.name.clone(),
                    timestamp: last_group.end,
                    shards_per_node,
                    unreachable: unreachable.to_vec(),
                });
            }
        }
    }
    commands
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;

    use tidemark_meta::apply::apply;
    use tidemark_meta::{RetentionPolicySpec, ShardGroupInfo};

    use super::*;

    pub(crate) const HOUR: i64 = 3_600 * 1_000_000_000;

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
            Command::CreateShardGroup {
                database: "db".to_owned(),
                retention_policy: String::new(),
                timestamp,
                shards_per_node: 1,
                unreachable: Vec::new(),
            },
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
        let half_an_hour = HOUR / 2;
        assert_eq!(due_commands(&meta, group.end - HOUR, half_an_hour, 0, &[]), vec![]);
        let commands = due_commands(&meta, group.end - 1_000, half_an_hour, 0, &[]);
        assert_eq!(commands.len(), 1);
        apply(&mut meta, &commands[0]).expect("failed to create the shard group");
        assert_eq!(due_commands(&meta, group.end - 1_000, half_an_hour, 0, &[]), vec![]);
        let policy = meta.retention_policy("db", "").expect("retention policy not found");
        assert_eq!(policy.live_groups().nth(1).expect("no second shard group").start, group.end);
    }
}
