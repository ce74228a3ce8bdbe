//! Generates `docs/reference/metrics.md`, and checks that it and the monitoring guide match the code.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use tidemark_engine::model::ShardId;
use tidemark_engine::stats::{ShardStats, ShardWrites};

use super::metrics::OLD_NAMES;
use super::{Metric, metrics, process_metrics, shards, statistics};
use crate::cores::CoreStats;

const PAGE: &str = "docs/reference/metrics.md";

/// The part of the page that describes `SHOW STATS`. It has a heading and a table for each statistic.
const STATISTICS: &str = include_str!("statistics.md");

/// The files that build the statistics of listeners, subscriptions, hinted handoff and databases.
const STATISTIC_SOURCES: [&str; 5] = [
    "src/cluster/handoff/mod.rs",
    "src/cluster/handoff/queue.rs",
    "src/server/inputs.rs",
    "src/service/subscriber/mod.rs",
    "src/stats/shards.rs",
];

const INTRODUCTION: &str = "\
# Metrics

<!-- Generated from src/stats. To update it, run the tests with TIDEMARK_REGENERATE=1. -->

Each node reports its own [Prometheus metrics](#prometheus-metrics) and [statistics](#statistics). Counters
start at zero when the process starts. [Monitoring](../monitoring.md) says which ones to watch.

## Prometheus metrics

`/metrics` serves these metrics in the Prometheus text format. The `core` label is the number of a core,
starting at 0. Durations are in seconds. Metrics that were renamed are also exported under their old names,
with a help text that gives the new name.

| Name | Type | Labels | Help |
|---|---|---|---|
";

fn path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file)
}

fn read(file: &str) -> String {
    std::fs::read_to_string(path(file)).unwrap_or_else(|error| panic!("failed to read {file}: {error}"))
}

fn current_metrics() -> Vec<Metric> {
    let all = metrics(&[CoreStats::default()]).into_iter().chain(process_metrics());
    let mut current: Vec<_> =
        all.filter(|metric| OLD_NAMES.iter().all(|(old, _)| *old != metric.name)).collect();
    current.sort_by(|one, other| one.name.cmp(&other.name));
    current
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
    for metric in current_metrics() {
        let labels = if metric.is_per_core { "`core`" } else { "None" };
        let _ = writeln!(page, "| `{}` | {} | {labels} | {} |", metric.name, metric.kind(), metric.help);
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
    let built = statistics(&[], &config).into_iter().chain(shards::shard_statistics("", "", &shard, &config));
    for statistic in built {
        for (field, _) in statistic.values {
            assert!(
                documented.remove(&(statistic.name, field)),
                "{}.{field} is missing from src/stats/statistics.md",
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
        assert!(STATISTICS.contains(&format!("`{name}`")), "describe {name} in src/stats/statistics.md");
    }
}

#[test]
fn monitoring_guide_names_only_current_metrics() {
    let (guide, metrics) = (read("docs/monitoring.md"), current_metrics());
    let words = guide.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let is_metric = |word: &&str| {
        ["tidemark_", "process_"].iter().any(|prefix| word.starts_with(prefix) && word != prefix)
    };
    // `process_continuous_queries` is a route.
    for word in words.filter(is_metric).filter(|word| *word != "process_continuous_queries") {
        assert!(metrics.iter().any(|metric| metric.name == word), "{word} is not a current metric");
    }
}
