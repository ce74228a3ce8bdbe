//! Generates `docs/reference/metrics.md`, and checks that it, the monitoring guide, the alert rules and the
//! dashboard match the code.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use tidemark_engine::data::ShardId;
use tidemark_engine::stats::{ShardStats, ShardWrites};

use super::latency::LATENCY_METRICS;
use super::metrics::Labels;
use super::{NodeStats, metrics, process_metrics, shards, statistics};
use crate::cores::CoreStats;

const PAGE: &str = "docs/reference/metrics.md";

/// The part of the page that describes `SHOW STATS`. It has a heading and a table for each statistic.
const STATISTICS: &str = include_str!("statistics.md");

/// The files that build the statistics of listeners, subscriptions, hinted handoff and databases.
const STATISTIC_SOURCES: [&str; 5] = [
    "src/server/cluster/handoff/mod.rs",
    "src/server/cluster/handoff/queue.rs",
    "src/server/node/inputs.rs",
    "src/server/service/subscriber/mod.rs",
    "src/server/stats/shards.rs",
];

const INTRODUCTION: &str = "\
# Metrics

<!-- Generated from src/server/stats. To update it, run the tests with TIDEMARK_REGENERATE=1. -->

Each node reports its own [Prometheus metrics](#prometheus-metrics) and [statistics](#statistics). Counters
start at zero when the process starts. [Monitoring](../monitoring.md) says which ones to watch.

## Prometheus metrics

`/metrics` serves these metrics in the Prometheus text format. The `core` label is the number of a core,
starting at 0, and `peer` is the id of another node. Durations are in seconds.

Metrics that were renamed are also exported under their old names, with a help text that gives the new name.
`/metrics?deprecated=false` omits them. Use it with `promtool check metrics`, which objects to the four old
names that end in `_ns_total`.

| Name | Type | Labels | Help |
|---|---|---|---|
";

fn path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(file)
}

fn read(file: &str) -> String {
    std::fs::read_to_string(path(file)).unwrap_or_else(|error| panic!("failed to read {file}: {error}"))
}

/// Returns the name, type, labels and help text of each metric that is not deprecated, sorted by name.
fn current_metrics() -> BTreeSet<[String; 4]> {
    let all = [metrics(&[CoreStats::default()]), NodeStats::default().metrics(), process_metrics()];
    let plain = all.iter().flatten().filter(|metric| !metric.is_deprecated()).map(|metric| {
        let labels = match metric.labels {
            Labels::None => "None",
            Labels::Core => "`core`",
            Labels::Peer(_) => "`peer`",
            Labels::Problem(_) => "`kind`, `severity`",
        };
        [metric.name.as_str(), metric.kind(), labels, metric.help.as_str()]
    });
    let histograms = LATENCY_METRICS.map(|metric| [metric.name, "histogram", "`le`", metric.help]);
    plain.chain(histograms).map(|row| row.map(str::to_owned)).collect()
}

/// Returns the statistic and field of each table row in [`STATISTICS`].
fn documented_fields() -> BTreeSet<(&'static str, &'static str)> {
    let sections = STATISTICS.split("### `").skip(1).filter_map(|section| section.split_once('`'));
    let fields = sections.flat_map(|(name, text)| {
        text.lines().filter_map(move |row| Some((name, row.strip_prefix("| `")?.split_once('`')?.0)))
    });
    fields.collect()
}

#[test]
fn reference_page_is_current() {
    let mut page = INTRODUCTION.to_owned();
    for [name, kind, labels, help] in current_metrics() {
        let _ = writeln!(page, "| `{name}` | {kind} | {labels} | {help} |");
    }
    let _ = write!(page, "\n{STATISTICS}");
    if std::env::var_os("TIDEMARK_REGENERATE").is_some_and(|value| value == "1") {
        std::fs::write(path(PAGE), &page).expect("failed to write the metrics page");
    }
    assert!(read(PAGE) == page, "{PAGE} is stale: run this test with TIDEMARK_REGENERATE=1");
}

#[test]
fn documented_statistics_match_the_code() {
    let config =
        tidemark_config::EffectiveConfig::load(None, |_| None).and_then(|effective| effective.config());
    let config = config.expect("failed to load the default configuration");
    let shard = ShardStats {
        shard: ShardId(1),
        dir: String::new(),
        writes: ShardWrites::default(),
        cache_bytes_now: 0,
        tsm_files_now: 0,
        tsm_bytes_now: 0,
        series_now: 0,
    };
    let mut documented = documented_fields();
    let mut built = statistics(&[], &config);
    shards::ShardStatistics::new("", "", &config)
        .visit(&shard, &mut |statistic| built.push(statistic.clone()));
    for statistic in built {
        for (field, _) in statistic.values {
            assert!(
                documented.remove(&(statistic.name, field)),
                "{}.{field} is missing from src/server/stats/statistics.md",
                statistic.name
            );
        }
    }
    // The other statistics need a running server, so compare them with the `("field", value)` pairs in
    // their source files.
    let source = STATISTIC_SOURCES.map(read).concat();
    let names: BTreeSet<_> = source.split("(\"").filter_map(|rest| Some(rest.split_once("\",")?.0)).collect();
    for (statistic, field) in documented {
        assert!(names.contains(field), "{statistic}.{field} is documented but does not exist");
    }
    let is_camel_case = |name: &&str| {
        name.starts_with(char::is_lowercase)
            && name.contains(char::is_uppercase)
            && name.chars().all(char::is_alphanumeric)
    };
    for name in names.into_iter().filter(is_camel_case) {
        assert!(
            STATISTICS.contains(&format!("`{name}`")),
            "describe {name} in src/server/stats/statistics.md"
        );
    }
}

#[test]
fn guide_alerts_and_dashboard_name_only_current_metrics() {
    let mut series = BTreeSet::new();
    for [name, kind, ..] in current_metrics() {
        let suffixes: &[&str] = if kind == "histogram" { &["_bucket", "_sum", "_count"] } else { &[""] };
        series.extend(suffixes.iter().map(|suffix| format!("{name}{suffix}")));
    }
    let files = [
        "docs/monitoring.md",
        "scripts/packaging/monitoring/alerts.yml",
        "scripts/packaging/monitoring/dashboard.json",
    ];
    let text = files.map(read).concat();
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let is_metric = |word: &&str| {
        ["tidemark_", "process_"].iter().any(|prefix| word.starts_with(prefix) && word != prefix)
    };
    // `process_continuous_queries` is a route.
    for word in words.filter(is_metric).filter(|word| *word != "process_continuous_queries") {
        assert!(series.contains(word), "{word} is not a current metric");
    }
}
