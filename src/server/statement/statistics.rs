//! Per-core statement statistics, since startup and for the last hour. Statements are grouped by database
//! and by their text with literals replaced by `?`.

use std::cell::RefCell;

use hashbrown::HashMap;
use tidemark_influxql::{bounded_name, without_literals};

use crate::cores::{StatementCost, StatementExample, StatementStats};

/// Maximum length of the example statement stored with an entry.
const EXAMPLE_BYTES_MAX: usize = 4 << 10;

/// The last hour consists of the current period and the five before it.
const PERIODS: usize = 6;
const PERIOD_MS: i64 = 3_600_000 / PERIODS as i64;

pub(crate) struct Statistics {
    /// Entries that did not run in the last hour are evicted first, and the cheapest before the others.
    entries_max: usize,
    /// Keyed by database and statement text.
    entries: RefCell<HashMap<(String, String), Entry>>,
}

#[derive(Default)]
struct Entry {
    /// Its `last_hour` is not maintained.
    stats: StatementStats,
    /// A ring of periods, each with its number since the Unix epoch.
    periods: [(i64, StatementCost); PERIODS],
}

fn is_in_last_hour(period: i64, now_ms: i64) -> bool {
    (0..PERIODS as i64).contains(&(now_ms / PERIOD_MS - period))
}

impl Entry {
    fn add(&mut self, execution: &Execution) {
        let cost = StatementCost {
            calls: 1,
            errors: u64::from(execution.is_failed),
            total_ns: execution.duration_ns,
            longest_ns: execution.duration_ns,
            memory_bytes: execution.memory_bytes,
        };
        self.stats.since_startup.add(&cost);
        self.stats.last_ms = self.stats.last_ms.max(execution.ended_ms);
        let period = execution.ended_ms / PERIOD_MS;
        let slot = &mut self.periods[period.rem_euclid(PERIODS as i64) as usize];
        if slot.0 != period {
            *slot = (period, StatementCost::default());
        }
        slot.1.add(&cost);
    }

    fn stats_at(&self, now_ms: i64) -> StatementStats {
        let mut stats = self.stats.clone();
        for (_, cost) in self.periods.iter().filter(|(period, _)| is_in_last_hour(*period, now_ms)) {
            stats.last_hour.add(cost);
        }
        stats
    }
}

/// The cost and outcome of one statement execution.
pub(crate) struct Execution<'a> {
    pub retention_policy: &'a str,
    pub duration_ns: u64,
    /// Peak memory use.
    pub memory_bytes: u64,
    pub is_failed: bool,
    /// Unix time at which the execution ended.
    pub ended_ms: i64,
}

impl Statistics {
    pub(crate) fn new(entries_max: usize) -> Self {
        Self { entries_max, entries: RefCell::default() }
    }

    /// Records an execution. `text` is the possibly truncated statement. Each entry also keeps its slowest
    /// execution as an example, with literals. `example` returns the text for that, or `None` if it must not
    /// be stored, and is called only if this execution is slower than the stored example.
    pub(crate) fn record(
        &self,
        database: &str,
        text: &str,
        execution: &Execution,
        example: impl FnOnce() -> Option<String>,
    ) {
        let mut entries = self.entries.borrow_mut();
        let key = (bounded_name(database).to_owned(), without_literals(text));
        if entries.len() >= self.entries_max && !entries.contains_key(&key) {
            let evicted = entries.iter().min_by_key(|(_, Entry { stats, .. })| {
                (is_in_last_hour(stats.last_ms / PERIOD_MS, execution.ended_ms), stats.since_startup.total_ns)
            });
            let evicted = evicted.map(|(key, _)| key.clone());
            evicted.and_then(|key| entries.remove(&key));
        }
        let entry = entries.entry(key).or_insert_with_key(|(database, text)| Entry {
            stats: StatementStats { database: database.clone(), text: text.clone(), ..Default::default() },
            ..Entry::default()
        });
        entry.add(execution);
        let stats = &mut entry.stats;
        if stats.example.as_ref().is_none_or(|stored| stored.duration_ns < execution.duration_ns)
            && let Some(text) = example().filter(|text| text.len() <= EXAMPLE_BYTES_MAX)
        {
            let retention_policy = bounded_name(execution.retention_policy).to_owned();
            stats.example =
                Some(StatementExample { text, retention_policy, duration_ns: execution.duration_ns });
        }
    }

    pub(crate) fn list(&self, now_ms: i64) -> Vec<StatementStats> {
        self.entries.borrow().values().map(|entry| entry.stats_at(now_ms)).collect()
    }
}

/// Merges the statistics of all cores, sorted by descending total time.
pub(crate) fn merged(per_core: impl IntoIterator<Item = StatementStats>) -> Vec<StatementStats> {
    let mut totals: HashMap<(String, String), StatementStats> = HashMap::new();
    for stats in per_core {
        match totals.entry((stats.database.clone(), stats.text.clone())) {
            hashbrown::hash_map::Entry::Vacant(entry) => _ = entry.insert(stats),
            hashbrown::hash_map::Entry::Occupied(mut entry) => {
                let sum = entry.get_mut();
                sum.since_startup.add(&stats.since_startup);
                sum.last_hour.add(&stats.last_hour);
                sum.last_ms = sum.last_ms.max(stats.last_ms);
                sum.example = sum
                    .example
                    .take()
                    .into_iter()
                    .chain(stats.example)
                    .max_by_key(|example| example.duration_ns);
            }
        }
    }
    let mut totals: Vec<_> = totals.into_values().collect();
    totals.sort_by(|a, b| {
        b.since_startup.total_ns.cmp(&a.since_startup.total_ns).then_with(|| a.text.cmp(&b.text))
    });
    totals
}

/// Keeps the first `count` of [`merged`] statistics, and the `count` most expensive ones of the last hour.
pub(crate) fn most_expensive(sorted: Vec<StatementStats>, count: usize) -> Vec<StatementStats> {
    let mut recent: Vec<usize> = (0..sorted.len()).filter(|at| sorted[*at].last_hour.calls > 0).collect();
    recent.sort_by_key(|at| std::cmp::Reverse(sorted[*at].last_hour.total_ns));
    recent.truncate(count);
    recent.sort_unstable();
    let kept =
        sorted.into_iter().enumerate().filter(|(at, _)| *at < count || recent.binary_search(at).is_ok());
    kept.map(|(_, stats)| stats).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATEMENTS_MAX: usize = 500;

    fn run(duration_ns: u64, is_failed: bool) -> Execution<'static> {
        Execution {
            retention_policy: "",
            duration_ns,
            memory_bytes: duration_ns * 2,
            is_failed,
            ended_ms: duration_ns as i64,
        }
    }

    #[test]
    fn statements_differing_only_in_literals_are_grouped() {
        let (core_0, core_1) = (Statistics::new(STATEMENTS_MAX), Statistics::new(STATEMENTS_MAX));
        let slowest = "SELECT v FROM m WHERE host = 'b' AND time > now() - 5m";
        for (statistics, text, run) in [
            (&core_0, "SELECT v FROM m WHERE host = 'a' AND time > now() - 1h", run(10, false)),
            (&core_0, slowest, run(30, true)),
            (&core_1, "SELECT v FROM m WHERE host = 'c' AND time > now() - 5m", run(20, false)),
            (&core_1, "SHOW DATABASES", run(1, false)),
        ] {
            statistics.record("db", text, &run, || Some(text.to_owned()));
        }
        let totals = merged(core_0.list(1_000).into_iter().chain(core_1.list(1_000)));
        let cost = StatementCost { calls: 3, errors: 1, total_ns: 60, longest_ns: 30, memory_bytes: 60 };
        let expected = StatementStats {
            text: "SELECT v FROM m WHERE host = ? AND time > now() - ?".into(),
            database: "db".into(),
            since_startup: cost,
            last_hour: cost,
            last_ms: 30,
            example: Some(StatementExample {
                text: slowest.into(),
                retention_policy: "".into(),
                duration_ns: 30,
            }),
        };
        assert_eq!((totals.len(), &totals[0]), (2, &expected));
    }

    #[test]
    fn overlong_names_are_truncated() {
        let (statistics, long) = (Statistics::new(STATEMENTS_MAX), "x".repeat(100_000));
        let run = Execution { retention_policy: &long, ..run(1, true) };
        statistics.record(&long, "SHOW USERS", &run, || Some("SHOW USERS".to_owned()));
        let stats = statistics.list(1_000).remove(0);
        assert_eq!((stats.database.len(), stats.example.unwrap().retention_policy.len()), (256, 256));
    }

    fn record_at(statistics: &Statistics, text: &str, duration_ns: u64, minute: i64) {
        statistics.record(
            "",
            text,
            &Execution { ended_ms: minute * 60_000, ..run(duration_ns, false) },
            || None,
        );
    }

    #[test]
    fn last_hour_omits_older_runs() {
        let statistics = Statistics::new(STATEMENTS_MAX);
        for (duration_ns, minute) in [(100, 5), (10, 25), (1, 65)] {
            record_at(&statistics, "SHOW USERS", duration_ns, minute);
        }
        let totals = |minute: i64| {
            let stats = statistics.list(minute * 60_000).remove(0);
            (stats.since_startup.total_ns, stats.last_hour.total_ns)
        };
        assert_eq!([65, 80, 120].map(totals), [(111, 11), (111, 1), (111, 0)]);
    }

    #[test]
    fn recent_statements_are_kept_and_reported_beside_expensive_old_ones() {
        let statistics = Statistics::new(3);
        for (text, duration_ns, minute) in [("a", 100, 0), ("b", 90, 0), ("c", 1, 70), ("d", 2, 70)] {
            record_at(&statistics, text, duration_ns, minute);
        }
        let texts = |count| {
            let kept = most_expensive(merged(statistics.list(70 * 60_000)), count);
            kept.into_iter().map(|stats| stats.text).collect::<String>()
        };
        assert_eq!([1, 3].map(texts), ["ad", "adc"]);
    }

    #[test]
    fn cheapest_statement_is_evicted() {
        let statistics = Statistics::new(STATEMENTS_MAX);
        for at in 0..STATEMENTS_MAX as u64 + 10 {
            statistics.record("", &format!("SELECT v{at} FROM m"), &run(1_000 - at, false), || None);
        }
        let totals = merged(statistics.list(1_000));
        assert_eq!((totals.len(), totals[0].since_startup.total_ns), (STATEMENTS_MAX, 1_000));
    }
}
