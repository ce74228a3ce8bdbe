//! Tests the shortcuts for a `percentile` or `mode` whose result depends on the order of the rows.

use tidemark_model::TimeRange;

use super::pushdown::{Random, run};
use super::*;

/// Returns series with few distinct values. About one point in `gap_every` is missing.
fn hosts(count: u64, points: u64, gap_every: u64) -> MemorySource {
    let (mut random, mut lines) = (Random(count), String::new());
    for (host, time) in (0..count).flat_map(|host| (0..points).map(move |time| (host, time))) {
        if random.below(gap_every) > 0 {
            // Beyond 1,000 hosts, `h` does not identify the last series.
            let (h, value) = (host.min(999), random.below(9) as i64 - 4);
            lines += &format!("m,h={h},r={},u={host} i={value}i,f={value}.5 {time}\n", host.min(4) / 2);
        }
    }
    source(&lines, "")
}

/// Compares a query with a normal scan of rows. Returns the number of GROUP BY tags of each of its scans.
fn check(source: &MemorySource, query: &str, budget_bytes: u64) -> Vec<usize> {
    let expected = run(source, query, Limits { points_max: u64::MAX, ..Limits::default() }, 0);
    assert_eq!(source.scans.take().len(), 1, "{query}");
    let actual = run(source, query, Limits { budget_bytes, ..Limits::default() }, 0);
    assert_eq!(actual, Ok(expected.expect("the reference query failed")), "{query}");
    source.scans.take().iter().map(|scan| scan.dimensions.len()).collect()
}

#[test]
fn merging_in_memory_gives_the_results_of_a_scan() {
    for (count, points, gap_every) in [(2, 60, 999), (7, 60, 50), (12, 40, 3), (40, 60, 999), (1020, 24, 9)] {
        let mut source = hosts(count, points, gap_every);
        for group_count in [0, 4] {
            let range = |at: i64| TimeRange::new(15 * at * SECOND, 15 * (at + 1) * SECOND);
            source.shard_groups = (0..group_count).map(range).collect();
            assert_eq!(check(&source, "SELECT percentile(i, 95) FROM m", 0), [1]);
            assert_eq!(check(&source, "SELECT percentile(f, 40) FROM m WHERE i != 0 GROUP BY r", 0), [2]);
            check(&source, "SELECT mode(i) FROM m WHERE time < 60s GROUP BY time(5s), r", 0);
        }
    }
}

#[test]
fn scan_takes_over_from_the_first_tag_set_that_is_too_large() {
    assert_eq!(check(&hosts(20, 60, 999), "SELECT percentile(i, 50) FROM m GROUP BY r", 20_000), [2, 1]);
}

#[test]
fn scan_takes_over_for_many_short_series() {
    assert_eq!(check(&hosts(300, 2, 999), "SELECT percentile(i, 50) FROM m", 0), [1, 0]);
}

#[test]
fn tied_mode_reads_only_the_rows_of_a_long_series() {
    let query = "SELECT mode(v) FROM m GROUP BY h";
    for long in ["m", "m,h=b", "m,h=e"] {
        let mut lines: String = (0..4200).map(|at| format!("{long} v={} {at}\n", at * 3 % 7)).collect();
        lines.extend(["a", "c", "d"].map(|host| format!("m,h={host} v=1 1\nm,h={host} v=1 2\n")));
        let source = source(&lines, "");
        assert_eq!(check(&source, query, 0), [1, 1]);
        assert_eq!(query_chunks(&source, &format!("{query} ORDER BY time DESC")).1, 4200 + 3);
    }
}
