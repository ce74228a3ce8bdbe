//! Exposes the cores' counters: per core for `/metrics`, and summed into InfluxDB's statistics for
//! `/debug/vars` and `_internal`.

mod exposition;
pub(crate) mod history;
pub(crate) mod json;
mod latency;
mod metrics;
mod node;
mod process;
#[cfg(test)]
mod reference;
pub(crate) mod shards;

use hashbrown::HashMap;
use serde_json::{Value, json};
use tidemark_config::Config;
use tidemark_engine::task::join::join_all;

pub(crate) use self::exposition::{MetricNames, prometheus_text};
pub(crate) use self::metrics::{Metric, metrics, process_metrics};
pub(crate) use self::node::{NodeStats, PeerStats};
use crate::cores::{CoreStats, Cores, TaggedStats};

/// A statistic in InfluxDB's format.
#[derive(Clone)]
pub(crate) struct Statistic {
    /// The JSON key in `/debug/vars`.
    pub key: String,
    /// The measurement name in `_internal`.
    pub name: &'static str,
    pub tags: Vec<(&'static str, String)>,
    pub values: Vec<(&'static str, i64)>,
}

/// Returns a snapshot of every core's counters. A core that has stopped reports zeros.
pub(crate) async fn collect_core_stats(cores: &Cores) -> Vec<CoreStats> {
    let requests = (0..cores.count()).map(|core| async move { cores.stats(core).await.unwrap_or_default() });
    join_all(requests.collect()).await
}

/// Collects the statistics that are reported per listener, subscription or hint queue from all cores, and
/// sums those with the same name and tags.
pub(crate) async fn collect_tagged(cores: &Cores) -> Vec<Statistic> {
    let requests =
        (0..cores.count()).map(|core| async move { cores.tagged_stats(core).await.unwrap_or_default() });
    sum_by_tags(join_all(requests.collect()).await)
}

fn sum_by_tags(per_core: Vec<Vec<TaggedStats>>) -> Vec<Statistic> {
    let mut totals: Vec<Statistic> = Vec::new();
    let mut indexes = HashMap::new();
    for stats in per_core.into_iter().flatten() {
        let values = stats.values.into_iter().map(|(name, value)| (name, value as i64));
        let index = *indexes.entry((stats.name, stats.tags.clone())).or_insert(totals.len());
        match totals.get_mut(index) {
            Some(existing) => {
                existing.values.iter_mut().zip(values).for_each(|(sum, (_, value))| sum.1 += value)
            }
            None => {
                let parts = stats.tags.iter().map(|(_, value)| value.as_str());
                let key = std::iter::once(stats.name).chain(parts).collect::<Vec<_>>().join(":");
                totals.push(Statistic { key, name: stats.name, tags: stats.tags, values: values.collect() });
            }
        }
    }
    totals
}

/// Returns the InfluxDB monitor statistics that have an equivalent in Tidemark.
pub(crate) fn statistics(cores: &[CoreStats], config: &Config) -> Vec<Statistic> {
    let sum = |value: fn(&CoreStats) -> u64| cores.iter().map(value).sum::<u64>() as i64;
    let bind = config.http.bind_address.clone();
    vec![
        Statistic {
            key: format!("httpd:{bind}"),
            name: "httpd",
            tags: vec![("bind", bind)],
            values: vec![
                ("req", sum(|core| core.counters.requests)),
                ("reqActive", sum(|core| core.counters.requests_active_now)),
                ("reqDurationNs", sum(|core| core.counters.requests_ns)),
                ("queryReq", sum(|core| core.counters.query_requests)),
                ("queryReqDurationNs", sum(|core| core.counters.query_requests_ns)),
                ("queryRespBytes", sum(|core| core.counters.query_response_bytes)),
                ("writeReq", sum(|core| core.counters.write_requests)),
                ("writeReqActive", sum(|core| core.counters.write_requests_active_now)),
                ("writeReqBytes", sum(|core| core.counters.write_request_bytes)),
                ("writeReqDurationNs", sum(|core| core.counters.write_requests_ns)),
                ("pingReq", sum(|core| core.counters.ping_requests)),
                ("statusReq", sum(|core| core.counters.status_requests)),
                ("clientError", sum(|core| core.counters.client_errors)),
                ("serverError", sum(|core| core.counters.server_errors)),
                ("authFail", sum(|core| core.counters.auth_failures)),
                ("pointsWrittenOK", sum(|core| core.counters.points_written_ok)),
                ("pointsWrittenDropped", sum(|core| core.counters.points_written_dropped)),
                ("pointsWrittenFail", sum(|core| core.counters.points_written_fail)),
                ("promWriteReq", sum(|core| core.counters.prometheus_writes)),
                ("promSamplesLeftOut", sum(|core| core.counters.prometheus_samples_dropped)),
                ("promReadReq", sum(|core| core.counters.prometheus_reads)),
                ("recoveredPanics", 0),
            ],
        },
        Statistic {
            key: "queryExecutor".to_owned(),
            name: "queryExecutor",
            tags: Vec::new(),
            values: vec![
                ("queriesActive", sum(|core| core.counters.queries_active_now)),
                ("queriesExecuted", sum(|core| core.counters.queries_executed)),
                ("queriesFinished", sum(|core| core.counters.queries_finished)),
                ("queryDurationNs", sum(|core| core.counters.query_duration_ns)),
                ("queryMemoryBytes", sum(|core| core.counters.query_memory_bytes)),
                ("recoveredPanics", 0),
            ],
        },
        Statistic {
            key: "write".to_owned(),
            name: "write",
            tags: Vec::new(),
            values: vec![
                (
                    "pointReq",
                    sum(|core| core.counters.points_written_ok + core.counters.points_written_dropped),
                ),
                ("pointReqLocal", sum(|core| core.store.points_written + core.store.points_dropped)),
                ("req", sum(|core| core.counters.write_requests)),
                ("writeOk", sum(|core| core.store.batches_written)),
                ("writeDrop", sum(|core| core.store.points_dropped)),
                ("writeError", sum(|core| core.store.writes_rejected)),
                ("writeTimeout", sum(|core| core.counters.write_timeouts)),
            ],
        },
        Statistic {
            key: "cq".to_owned(),
            name: "cq",
            tags: Vec::new(),
            values: vec![
                ("queryOk", sum(|core| core.counters.continuous_queries_ok)),
                ("queryFail", sum(|core| core.counters.continuous_queries_failed)),
                ("pointsWritten", sum(|core| core.counters.continuous_query_points)),
            ],
        },
        Statistic {
            key: "tidemark_engine".to_owned(),
            name: "tidemark_engine",
            tags: Vec::new(),
            values: vec![
                ("pointsWritten", sum(|core| core.store.points_written)),
                ("valuesWritten", sum(|core| core.store.values_written)),
                ("walWrites", sum(|core| core.store.wal_writes)),
                ("walBytes", sum(|core| core.store.wal_bytes)),
                ("cacheBytes", sum(|core| core.store.cache_bytes_now)),
                ("seriesActive", sum(|core| core.store.series_active_now)),
                ("snapshots", sum(|core| core.store.snapshots)),
                ("compactions", sum(|core| core.store.compactions)),
                ("tsmFiles", sum(|core| core.store.tsm_files_now)),
                ("tsmBytes", sum(|core| core.store.tsm_bytes_now)),
                ("shards", sum(|core| core.store.shards_now)),
            ],
        },
    ]
}

/// Returns the fields of Go's `MemStats` that monitoring agents read. All sizes are reported as the resident
/// memory.
pub(crate) fn go_mem_stats() -> Value {
    // Agents expect integers.
    let resident = process::resident_bytes();
    json!({ "Alloc": resident, "HeapAlloc": resident, "HeapInuse": resident, "Sys": resident, "NumGC": 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> Config {
        tidemark_config::EffectiveConfig::load(None, |_| None).unwrap().config().unwrap()
    }

    /// Returns two cores' counters with distinct values. The second core's are 1,000 higher.
    fn cores() -> [CoreStats; 2] {
        let mut cores = [CoreStats::default(); 2];
        for (core, base) in cores.iter_mut().zip([1_000, 2_000]) {
            let (counters, store) = (&mut core.counters, &mut core.store);
            (counters.requests, counters.requests_active_now, counters.auth_failures) =
                (base + 1, base + 2, base + 3);
            (counters.points_written_ok, counters.points_written_dropped, counters.points_written_fail) =
                (base + 10, base + 20, base + 30);
            (counters.queries_executed, counters.queries_finished, counters.query_memory_bytes) =
                (base + 4, base + 5, base + 6);
            (counters.continuous_queries_ok, counters.continuous_queries_failed) = (base + 7, base + 8);
            (store.points_written, store.points_dropped, store.batches_written, store.writes_rejected) =
                (base + 40, base + 50, base + 60, base + 70);
            (core.body_pool_used, core.net.connections_open) = (base + 80, base + 90);
        }
        cores
    }

    #[test]
    fn influxdb_statistics_sum_all_cores() {
        let all = statistics(&cores(), &config());
        let value = |name: &str, value: &str| {
            let statistic = all.iter().find(|entry| entry.name == name).expect("statistic not found");
            statistic.values.iter().find(|(key, _)| *key == value).expect("statistic value not found").1
        };
        for (name, field, sum) in [
            ("httpd", "req", 3_002),
            ("httpd", "reqActive", 3_004),
            ("httpd", "authFail", 3_006),
            ("httpd", "pointsWrittenOK", 3_020),
            ("httpd", "pointsWrittenDropped", 3_040),
            ("httpd", "pointsWrittenFail", 3_060),
            ("queryExecutor", "queriesExecuted", 3_008),
            ("queryExecutor", "queriesFinished", 3_010),
            ("queryExecutor", "queryMemoryBytes", 3_012),
            ("cq", "queryOk", 3_014),
            ("cq", "queryFail", 3_016),
            ("write", "pointReq", 3_020 + 3_040),
            ("write", "pointReqLocal", 3_080 + 3_100),
            ("write", "writeOk", 3_120),
            ("write", "writeDrop", 3_100),
            ("write", "writeError", 3_140),
            ("tidemark_engine", "pointsWritten", 3_080),
        ] {
            assert_eq!(value(name, field), sum, "{name} {field}");
        }
        let httpd = all.iter().find(|entry| entry.name == "httpd").expect("no httpd statistic");
        assert_eq!(
            (httpd.key.as_str(), &httpd.tags[..]),
            ("httpd:127.0.0.1:8086", &[("bind", "127.0.0.1:8086".to_owned())][..])
        );
        for statistic in &all {
            let mut names: Vec<_> = statistic.values.iter().map(|(name, _)| name).collect();
            names.sort_unstable();
            assert!(names.windows(2).all(|pair| pair[0] != pair[1]), "{}: duplicate name", statistic.name);
        }
    }

    #[test]
    fn metrics_are_per_core_counters_or_gauges() {
        let metrics = metrics(&cores());
        let metric = |name: &str| metrics.iter().find(|entry| entry.name == name).expect("metric not found");
        let counter = metric("tidemark_store_points_total");
        assert_eq!((&counter.values[..], counter.is_gauge), (&[1_040, 2_040][..], false));
        let gauge = metric("tidemark_requests_active");
        assert_eq!((&gauge.values[..], gauge.is_gauge), (&[1_002, 2_002][..], true));
        assert_eq!(metric("tidemark_body_pool_bytes").values, [1_080, 2_080]);
        assert_eq!(metric("tidemark_connections_open").values, [1_090, 2_090]);
        assert_eq!(metric("tidemark_points_written_ok_total").values, [1_010, 2_010]);
        let mut names: Vec<_> = metrics.iter().map(|entry| &entry.name).collect();
        names.sort_unstable();
        assert!(names.windows(2).all(|pair| pair[0] != pair[1]), "duplicate metric name");
    }

    #[test]
    fn statistics_with_equal_name_and_tags_are_summed() {
        let stats = |name, tag: &str, points, failures| TaggedStats {
            name,
            tags: vec![("bind", tag.to_owned()), ("database", "db".to_owned())],
            values: vec![("points", points), ("failures", failures)],
        };
        let per_core = vec![
            vec![stats("udp", ":1", 1, 10), stats("udp", ":2", 2, 20)],
            vec![stats("udp", ":2", 3, 30), stats("graphite", ":2", 4, 40)],
        ];
        let all: Vec<_> = sum_by_tags(per_core).into_iter().map(|entry| (entry.key, entry.values)).collect();
        let want =
            |key: &str, points, failures| (key.to_owned(), vec![("points", points), ("failures", failures)]);
        assert_eq!(all, [want("udp::1:db", 1, 10), want("udp::2:db", 5, 50), want("graphite::2:db", 4, 40)]);
    }
}
