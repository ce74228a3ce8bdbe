//! Per-database and per-shard statistics, with InfluxDB's names and tags.

use std::collections::BTreeMap;

use tidemark_config::Config;
use tidemark_engine::model::ShardRef;
use tidemark_engine::stats::{ShardStats, ShardsStats};
use tidemark_engine::task::join::join_all;
use tidemark_meta::DatabaseInfo;

use super::Statistic;
use crate::cores::Cores;

/// The names of the statistics that this module produces.
pub(crate) const NAMES: [&str; 4] = ["database", "shard", "tsm1_cache", "tsm1_filestore"];

/// The number of databases queried concurrently. There may be thousands, each with a small result.
const CONCURRENT_DATABASES: usize = 64;

/// Returns the statistics of all databases and shards, grouped by database. Shards are omitted if their core
/// returns an error.
pub(crate) async fn statistics(cores: &Cores, config: &Config) -> Vec<Statistic> {
    let meta = cores.view().current();
    let mut all = Vec::new();
    for databases in meta.databases.chunks(CONCURRENT_DATABASES) {
        let requests = databases.iter().map(|database| collect_shard_stats(cores, database));
        for (database, collected) in databases.iter().zip(join_all(requests.collect()).await) {
            append_database_statistics(database, &collected, config, &mut all);
        }
    }
    all
}

async fn collect_shard_stats(cores: &Cores, database: &DatabaseInfo) -> ShardsStats {
    let mut by_core: BTreeMap<usize, Vec<ShardRef>> = BTreeMap::new();
    for group in database.retention_policies.iter().flat_map(|policy| policy.live_groups()) {
        for shard in &group.shards {
            if let Some(core) = cores.core_of(shard) {
                by_core.entry(core).or_default().push(ShardRef { shard: shard.id, group: group.id });
            }
        }
    }
    let requests = by_core.into_iter().map(|(core, shards)| cores.shard_stats(core, shards));
    let mut collected = ShardsStats::default();
    for core_stats in join_all(requests.collect()).await {
        match core_stats {
            Ok(core_stats) => {
                collected.shards.extend(core_stats.shards);
                collected.measurements.extend(core_stats.measurements);
            }
            Err(error) => tracing::warn!(%error, "failed to collect shard statistics from a core"),
        }
    }
    collected
}

fn append_database_statistics(
    database: &DatabaseInfo,
    collected: &ShardsStats,
    config: &Config,
    out: &mut Vec<Statistic>,
) {
    let by_shard: BTreeMap<_, &ShardStats> =
        collected.shards.iter().map(|stats| (stats.shard, stats)).collect();
    let mut series = 0;
    let mut shards = Vec::new();
    for policy in &database.retention_policies {
        let mut max_group_series = 0;
        for group in policy.live_groups() {
            let group_stats = || group.shards.iter().filter_map(|shard| by_shard.get(&shard.id).copied());
            // Estimate the policy's series count as that of its largest group. Shards within a group hold
            // different series, so their counts add up, but successive groups mostly repeat the same series.
            max_group_series = max_group_series.max(group_stats().map(|stats| stats.series_now).sum::<u64>());
            for stats in group_stats() {
                shards.extend(shard_statistics(&database.name, &policy.name, stats, config));
            }
        }
        series += max_group_series;
    }
    out.push(Statistic {
        key: format!("database:{}", database.name),
        name: "database",
        tags: vec![("database", database.name.clone())],
        values: vec![("numMeasurements", collected.measurements.len() as i64), ("numSeries", series as i64)],
    });
    out.append(&mut shards);
}

pub(super) fn shard_statistics(
    database: &str,
    policy: &str,
    stats: &ShardStats,
    config: &Config,
) -> [Statistic; 3] {
    let path = config.data.dir.join(&stats.dir).display().to_string();
    let wal_path = match config.data.wal_dir.as_os_str().is_empty() {
        true => config.data.dir.join("wal"),
        false => config.data.wal_dir.clone(),
    };
    let statistic = |name: &'static str, values: &[(&'static str, u64)]| Statistic {
        key: format!("{name}:{path}:{}", stats.shard),
        name,
        tags: vec![
            ("database", database.to_owned()),
            ("engine", "tsm1".to_owned()),
            ("id", stats.shard.to_string()),
            ("path", path.clone()),
            ("retentionPolicy", policy.to_owned()),
            ("walPath", wal_path.display().to_string()),
        ],
        values: values.iter().map(|(name, value)| (*name, *value as i64)).collect(),
    };
    let writes = stats.writes;
    [
        statistic(
            "shard",
            &[
                ("diskBytes", stats.tsm_bytes_now),
                ("writePointsDropped", writes.points_dropped),
                ("writePointsErr", writes.points_cache_full),
                ("writePointsOk", writes.points),
                ("writeReq", writes.batches),
                ("writeReqOk", writes.batches),
                ("writeValuesOk", writes.values),
            ],
        ),
        statistic("tsm1_cache", &[("memBytes", stats.cache_bytes_now), ("writeOk", writes.batches)]),
        statistic("tsm1_filestore", &[("diskBytes", stats.tsm_bytes_now), ("numFiles", stats.tsm_files_now)]),
    ]
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tidemark_config::EffectiveConfig;
    use tidemark_engine::model::{DatabaseId, NodeId, RetentionPolicyId, ShardGroupId, ShardId};
    use tidemark_engine::stats::ShardWrites;
    use tidemark_meta::{RetentionPolicyInfo, ShardGroupInfo, ShardInfo};

    use super::*;

    /// Builds a retention policy from `(group ID, is live, shard IDs)` tuples.
    fn policy(name: &str, groups: &[(u64, bool, &[u64])]) -> Arc<RetentionPolicyInfo> {
        let shard = |id: &u64| ShardInfo { id: ShardId(*id), epoch: 0, owners: Vec::new() };
        let group = |(id, is_live, shards): &(u64, bool, &[u64])| {
            Arc::new(ShardGroupInfo {
                id: ShardGroupId(*id),
                start: 0,
                end: 1,
                deleted_at: (!is_live).then_some(1),
                type_authority: NodeId(1),
                last_delete: (0, 0),
                shards: shards.iter().map(shard).collect(),
            })
        };
        Arc::new(RetentionPolicyInfo {
            id: RetentionPolicyId(1),
            name: name.to_owned(),
            duration: 0,
            shard_group_duration: 1,
            replica_n: 1,
            shard_groups: groups.iter().map(group).collect(),
            subscriptions: Vec::new(),
        })
    }

    fn stats(shard: u64, series_now: u64) -> ShardStats {
        ShardStats {
            shard: ShardId(shard),
            dir: format!("data/7/{shard}"),
            writes: ShardWrites { batches: 1, points: 2, values: 3, points_dropped: 4, points_cache_full: 5 },
            cache_bytes_now: 6,
            tsm_files_now: 7,
            tsm_bytes_now: 8,
            series_now,
        }
    }

    fn build_statistics(configuration: &str, collected: ShardsStats) -> Vec<Statistic> {
        let config = EffectiveConfig::from_text(configuration, |_| None).unwrap().config().unwrap();
        let week = policy("week", &[(1, true, &[1, 2]), (2, true, &[3, 4]), (3, false, &[5])]);
        let database = DatabaseInfo {
            id: DatabaseId(1),
            name: "db".to_owned(),
            default_retention_policy: "week".to_owned(),
            retention_policies: vec![week, policy("year", &[(4, true, &[6])])],
            continuous_queries: Vec::new(),
        };
        let mut all = Vec::new();
        append_database_statistics(&database, &collected, &config, &mut all);
        all
    }

    const BASE_CONFIG: &str = "[meta]\ndir = \"/m\"\n[data]\ndir = \"/d\"\n";

    #[test]
    fn series_count_sums_the_largest_group_of_each_policy() {
        let collected = ShardsStats {
            shards: vec![
                stats(1, 10),
                stats(2, 20),
                stats(3, 25),
                stats(4, 1),
                stats(5, 1_000),
                stats(6, 300),
            ],
            measurements: [1, 2, 3].into(),
        };
        let all = build_statistics(BASE_CONFIG, collected);
        assert_eq!((all[0].key.as_str(), all[0].name), ("database:db", "database"));
        assert_eq!(all[0].tags, [("database", "db".to_owned())]);
        assert_eq!(all[0].values, [("numMeasurements", 3), ("numSeries", 30 + 300)]);
        let ids = all
            .iter()
            .filter(|statistic| statistic.name == "shard")
            .map(|statistic| statistic.tags[2].1.as_str());
        assert_eq!(
            ids.collect::<Vec<_>>(),
            ["1", "2", "3", "4", "6"],
            "shards of deleted groups are excluded"
        );
    }

    #[test]
    fn shard_statistics_have_paths_and_values() {
        let all = build_statistics(
            BASE_CONFIG,
            ShardsStats { shards: vec![stats(6, 1)], ..ShardsStats::default() },
        );
        let names: Vec<_> = all.iter().map(|statistic| statistic.name).collect();
        assert_eq!(names, NAMES, "NAMES should list every statistic");
        for statistic in &all[1..] {
            assert_eq!(statistic.key, format!("{}:/d/data/7/6:6", statistic.name));
            let tags = statistic.tags.iter().map(|(name, value)| format!("{name}={value}"));
            assert_eq!(
                tags.collect::<Vec<_>>().join(" "),
                "database=db engine=tsm1 id=6 path=/d/data/7/6 retentionPolicy=year walPath=/d/wal"
            );
        }
        let [_, shard, cache, files] = all.as_slice() else {
            panic!("expected three statistics for the shard")
        };
        assert_eq!(
            shard.values,
            [
                ("diskBytes", 8),
                ("writePointsDropped", 4),
                ("writePointsErr", 5),
                ("writePointsOk", 2),
                ("writeReq", 1),
                ("writeReqOk", 1),
                ("writeValuesOk", 3),
            ]
        );
        assert_eq!(cache.values, [("memBytes", 6), ("writeOk", 1)]);
        assert_eq!(files.values, [("diskBytes", 8), ("numFiles", 7)]);
        let with_wal_dir = format!("{BASE_CONFIG}wal-dir = \"/w\"\n");
        let all = build_statistics(
            &with_wal_dir,
            ShardsStats { shards: vec![stats(6, 1)], ..ShardsStats::default() },
        );
        assert_eq!(all[1].tags[5], ("walPath", "/w".to_owned()));
    }
}
