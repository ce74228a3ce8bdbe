//! Per-core statement statistics since startup. Statements are grouped by database and by their text with
//! literals replaced by `?`.

use std::cell::RefCell;

use hashbrown::HashMap;
use tidemark_influxql::{bounded_name, without_literals};

use crate::cores::{StatementExample, StatementStats};

/// Maximum length of the example statement stored with an entry.
const EXAMPLE_BYTES_MAX: usize = 4 << 10;

pub(crate) struct Statistics {
    /// The entry with the lowest total time is evicted first, so expensive statements remain.
    entries_max: usize,
    /// Keyed by database and statement text.
    entries: RefCell<HashMap<(String, String), StatementStats>>,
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
            let cheapest = entries.iter().min_by_key(|(_, stats)| stats.total_ns).map(|(key, _)| key.clone());
            cheapest.and_then(|key| entries.remove(&key));
        }
        let stats = entries.entry(key).or_insert_with_key(|(database, text)| StatementStats {
            database: database.clone(),
            text: text.clone(),
            ..StatementStats::default()
        });
        stats.calls += 1;
        stats.errors += u64::from(execution.is_failed);
        stats.total_ns += execution.duration_ns;
        stats.longest_ns = stats.longest_ns.max(execution.duration_ns);
        stats.memory_bytes = stats.memory_bytes.max(execution.memory_bytes);
        stats.last_ms = stats.last_ms.max(execution.ended_ms);
        if stats.example.as_ref().is_none_or(|stored| stored.duration_ns < execution.duration_ns)
            && let Some(text) = example().filter(|text| text.len() <= EXAMPLE_BYTES_MAX)
        {
            let retention_policy = bounded_name(execution.retention_policy).to_owned();
            stats.example =
                Some(StatementExample { text, retention_policy, duration_ns: execution.duration_ns });
        }
    }

    pub(crate) fn list(&self) -> Vec<StatementStats> {
        self.entries.borrow().values().cloned().collect()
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
                sum.calls += stats.calls;
                sum.errors += stats.errors;
                sum.total_ns += stats.total_ns;
                sum.longest_ns = sum.longest_ns.max(stats.longest_ns);
                sum.memory_bytes = sum.memory_bytes.max(stats.memory_bytes);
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
    totals.sort_by(|a, b| b.total_ns.cmp(&a.total_ns).then_with(|| a.text.cmp(&b.text)));
    totals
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
        let totals = merged(core_0.list().into_iter().chain(core_1.list()));
        let expected = StatementStats {
            text: "SELECT v FROM m WHERE host = ? AND time > now() - ?".into(),
            database: "db".into(),
            calls: 3,
            errors: 1,
            total_ns: 60,
            longest_ns: 30,
            memory_bytes: 60,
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
        let stats = statistics.list().remove(0);
        assert_eq!((stats.database.len(), stats.example.unwrap().retention_policy.len()), (256, 256));
    }

    #[test]
    fn cheapest_statement_is_evicted() {
        let statistics = Statistics::new(STATEMENTS_MAX);
        for at in 0..STATEMENTS_MAX as u64 + 10 {
            statistics.record("", &format!("SELECT v{at} FROM m"), &run(1_000 - at, false), || None);
        }
        let totals = merged(statistics.list());
        assert_eq!((totals.len(), totals[0].total_ns), (STATEMENTS_MAX, 1_000));
    }
}
