//! Per-database and per-shard statistics, with InfluxDB's names and tags.

use std::collections::BTreeMap;

use hashbrown::HashMap;
use tidemark_config::Config;
use tidemark_engine::data::ShardRef;
use tidemark_engine::stats::{ShardStats, ShardsStats};
use tidemark_engine::task::join::join_all;
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_meta::{DatabaseInfo, RetentionPolicyInfo, ShardGroupInfo};

use super::Statistic;
use crate::cores::Cores;

/// The names of the statistics that this module produces.
pub(crate) const NAMES: [&str; 4] = ["database", "shard", "tsm1_cache", "tsm1_filestore"];

/// The number of databases queried concurrently. There may be thousands, each with a small result.
const CONCURRENT_DATABASES: usize = 64;

/// Estimated CPU time to build and format the statistics of one shard, in nanoseconds.
const SHARD_NS: u64 = 2_000;

/// Returns the statistics that [`for_each`] produces.
pub(crate) async fn statistics(cores: &Cores, config: &Config) -> Vec<Statistic> {
    let mut all = Vec::new();
    for_each(cores, config, |statistic| all.push(statistic.clone())).await;
    all
}

/// Calls `visit` with the statistics of all databases and shards, grouped by database, and yields to other
/// tasks in between. Shards are omitted if their core returns an error.
pub(crate) async fn for_each(cores: &Cores, config: &Config, mut visit: impl FnMut(&Statistic)) {
    let (meta, yield_budget) = (cores.view().current(), YieldBudget::new());
    for databases in meta.databases.chunks(CONCURRENT_DATABASES) {
        let requests = databases.iter().map(|database| collect_shard_stats(cores, database));
        for (database, collected) in databases.iter().zip(join_all(requests.collect()).await) {
            visit_database(database, &collected, config, &yield_budget, &mut visit).await;
        }
    }
}

async fn collect_shard_stats(cores: &Cores, database: &DatabaseInfo) -> ShardsStats {
    let mut by_core: BTreeMap<usize, Vec<ShardRef>> = BTreeMap::new();
    let mut groups = Vec::from_iter(database.retention_policies.iter().flat_map(|it| it.live_groups()));
    // A core opens a limited number of files per request, and the newest give the best estimates.
    groups.sort_by_key(|group| group.end);
    for group in groups.into_iter().rev() {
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

async fn visit_database(
    database: &DatabaseInfo,
    collected: &ShardsStats,
    config: &Config,
    yield_budget: &YieldBudget,
    visit: &mut impl FnMut(&Statistic),
) {
    let by_shard: HashMap<_, &ShardStats> =
        collected.shards.iter().map(|stats| (stats.shard, stats)).collect();
    // Estimate a policy's series count as that of its largest group. Shards within a group hold different
    // series, so their counts add up, but successive groups mostly repeat the same series.
    let group_series = |group: &ShardGroupInfo| -> u64 {
        group.shards.iter().filter_map(|shard| Some(by_shard.get(&shard.id)?.series_now)).sum()
    };
    let policy_series =
        |policy: &RetentionPolicyInfo| policy.live_groups().map(|group| group_series(group)).max();
    let series: u64 = database.retention_policies.iter().filter_map(|policy| policy_series(policy)).sum();
    visit(&Statistic {
        key: format!("database:{}", database.name),
        name: "database",
        tags: vec![("database", database.name.clone())],
        values: vec![("numMeasurements", collected.measurements.len() as i64), ("numSeries", series as i64)],
    });
    yield_budget.consume(SHARD_NS).await;
    for policy in &database.retention_policies {
        let mut builder = ShardStatistics::new(&database.name, &policy.name, config);
        let shards = policy.live_groups().flat_map(|group| &group.shards);
        for stats in shards.filter_map(|shard| by_shard.get(&shard.id)) {
            builder.visit(stats, visit);
            yield_budget.consume(SHARD_NS).await;
        }
    }
}

/// Builds the statistics of a retention policy's shards in one buffer, because they share most of their tags.
pub(super) struct ShardStatistics {
    statistic: Statistic,
    /// The length of the data directory's path, with which the `path` tag starts.
    data_dir_bytes: usize,
}

impl ShardStatistics {
    /// The positions of the tags that differ between shards.
    const ID: usize = 2;
    const PATH: usize = 3;

    pub(super) fn new(database: &str, policy: &str, config: &Config) -> Self {
        // Joining adds the trailing separator.
        let data_dir = config.data.dir.join("").display().to_string();
        let data_dir_bytes = data_dir.len();
        let wal_path = match config.data.wal_dir.as_os_str().is_empty() {
            true => config.data.dir.join("wal"),
            false => config.data.wal_dir.clone(),
        };
        let tags = vec![
            ("database", database.to_owned()),
            ("engine", "tsm1".to_owned()),
            ("id", String::new()),
            ("path", data_dir),
            ("retentionPolicy", policy.to_owned()),
            ("walPath", wal_path.display().to_string()),
        ];
        Self {
            statistic: Statistic { key: String::new(), name: "", tags, values: Vec::new() },
            data_dir_bytes,
        }
    }

    /// Calls `visit` with each statistic of a shard.
    pub(super) fn visit(&mut self, stats: &ShardStats, visit: &mut impl FnMut(&Statistic)) {
        let statistic = &mut self.statistic;
        statistic.tags[Self::ID].1 = stats.shard.to_string();
        statistic.tags[Self::PATH].1.truncate(self.data_dir_bytes);
        statistic.tags[Self::PATH].1.push_str(&stats.dir);
        let mut emit = |name: &'static str, values: &[(&'static str, u64)]| {
            statistic.name = name;
            statistic.key.clear();
            statistic.key.extend([
                name,
                ":",
                &statistic.tags[Self::PATH].1,
                ":",
                &statistic.tags[Self::ID].1,
            ]);
            statistic.values.clear();
            statistic.values.extend(values.iter().map(|(name, value)| (*name, *value as i64)));
            visit(statistic);
        };
        let writes = stats.writes;
        emit(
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
        );
        emit("tsm1_cache", &[("memBytes", stats.cache_bytes_now), ("writeOk", writes.batches)]);
        emit("tsm1_filestore", &[("diskBytes", stats.tsm_bytes_now), ("numFiles", stats.tsm_files_now)]);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_lite::future::block_on;
    use tidemark_config::EffectiveConfig;
    use tidemark_engine::data::{DatabaseId, NodeId, RetentionPolicyId, ShardGroupId, ShardId, Version};
    use tidemark_engine::stats::ShardWrites;
    use tidemark_meta::ShardInfo;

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
                last_delete: Version::default(),
                fingerprint: 0,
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
            durable_subscriptions: Vec::new(),
            bucket: Default::default(),
            write_limits: Default::default(),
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
            series_limit: Default::default(),
        };
        let mut all = Vec::new();
        let mut visit = |statistic: &Statistic| all.push(statistic.clone());
        block_on(visit_database(&database, &collected, &config, &YieldBudget::new(), &mut visit));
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
