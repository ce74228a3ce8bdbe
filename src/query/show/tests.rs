//! Tests SHOW against an in-memory schema. The expected results were recorded from influxd 1.6.7.

use futures_lite::future::{block_on, poll_once};
use tidemark_influxql::ast::Statement;
use tidemark_influxql::parse_statement;
use tidemark_model::FieldType;

use super::fixture::{FakeSource, format_result};
use super::*;
use crate::result::{CollectingSink, Series};

/// Also checks that the result is the same if a page or a pass holds only one item, or a few.
fn run_show(text: &str, database: &str) -> std::string::String {
    let whole = run_within(text, database, 1 << 20);
    for budget_bytes in [1, 1_000, 2_000] {
        assert_eq!(run_within(text, database, budget_bytes), whole, "{text} in {budget_bytes} bytes");
    }
    whole
}

fn run_within(text: &str, database: &str, budget_bytes: u64) -> std::string::String {
    let source = FakeSource::recorded();
    let yield_budget = YieldBudget::new();
    let now = 1_000_000;
    let meta = source.meta.borrow().clone();
    let mut sink = CollectingSink::default();
    let statement = parse_statement(text).unwrap_or_else(|error| panic!("{text}: {error}"));
    let resolved = tidemark_influxql::ResolvedStatement::new(statement, database, "");
    let context = ShowContext {
        database: resolved.database(),
        retention_policy: "",
        now,
        budget_bytes,
        yield_budget: &yield_budget,
    };
    let result = block_on(async {
        match resolved.statement() {
            Statement::ShowMeasurements(show) => {
                measurements(show, &context, &source, &meta, None, &mut sink).await
            }
            Statement::ShowSeries(show) => series(show, &context, &source, &mut sink).await,
            Statement::ShowFieldKeys(show) => field_keys(show, &context, &source, &mut sink).await,
            Statement::ShowTagKeys(show) => tags::tag_keys(show, &context, &source, &mut sink).await,
            Statement::ShowTagValues(show) => tags::tag_values(show, &context, &source, &mut sink).await,
            Statement::ShowCardinality(show) => {
                cardinality::cardinality(show, &context, &source, &mut sink).await
            }
            other => panic!("not a schema SHOW statement: {other}"),
        }
    });
    match result {
        Ok(()) => format_result(&sink),
        Err(error) => format!("error: {error}"),
    }
}

fn check(cases: &[(&str, &str)]) {
    for (text, expected) in cases {
        assert_eq!(run_show(text, "db0"), *expected, "{text}");
    }
}

#[test]
fn show_measurements_applies_filters() {
    check(&[
        ("SHOW MEASUREMENTS", "measurements: cpu, disk, gpu, notags, we ird"),
        ("SHOW MEASUREMENTS LIMIT 2 OFFSET 1", "measurements: disk, gpu"),
        ("SHOW MEASUREMENTS OFFSET 10", ""),
        ("SHOW MEASUREMENTS ON nope", ""),
        ("SHOW MEASUREMENTS WITH MEASUREMENT = cpu", "measurements: cpu"),
        ("SHOW MEASUREMENTS WITH MEASUREMENT =~ /c|g/", "measurements: cpu, gpu, notags"),
        ("SHOW MEASUREMENTS WHERE host = 'server01'", "measurements: cpu"),
        ("SHOW MEASUREMENTS WHERE host != 'server01'", "measurements: disk, gpu"),
        ("SHOW MEASUREMENTS WHERE host != 'server03'", "measurements: cpu"),
        ("SHOW MEASUREMENTS WHERE host !~ /server0[12]/", "measurements: disk"),
        ("SHOW MEASUREMENTS WHERE host = ''", ""),
        ("SHOW MEASUREMENTS WHERE host = '' OR host =~ /3$/", "measurements: disk, gpu"),
        ("SHOW MEASUREMENTS WHERE host =~ /.*/", "measurements: cpu, disk, gpu"),
        ("SHOW MEASUREMENTS WHERE host != ''", "measurements: cpu, disk, gpu"),
        ("SHOW MEASUREMENTS WHERE host = 'server03' AND region = 'caeast'", "measurements: disk, gpu"),
        ("SHOW MEASUREMENTS WHERE (host = 'server01') OR region = 'caeast'", "measurements: cpu, disk, gpu"),
        ("SHOW MEASUREMENTS WHERE host = 'server01' AND host = 'server02'", "measurements: cpu"),
        ("SHOW MEASUREMENTS WHERE nope != 'x' OR host = 'server03'", "measurements: disk, gpu"),
        ("SHOW MEASUREMENTS WHERE _name = 'cpu'", "measurements: cpu"),
        ("SHOW MEASUREMENTS WHERE _name != 'cpu'", "measurements: disk, gpu, notags, we ird"),
        ("SHOW MEASUREMENTS WHERE _name =~ /^.pu$/", "measurements: cpu, gpu"),
        ("SHOW MEASUREMENTS WHERE _name !~ /u/", "measurements: disk, notags, we ird"),
        ("SHOW MEASUREMENTS WHERE _name = 'gpu' OR host = 'server01'", "measurements: cpu, gpu"),
        ("SHOW MEASUREMENTS WHERE value > 10", "error: invalid tag comparison operator"),
        ("SHOW MEASUREMENTS WHERE value = 10", "error: right side of '=' must be a tag value string"),
        ("SHOW MEASUREMENTS WHERE 'server01' = host", "error: left side of '=' must be a tag key"),
        ("SHOW MEASUREMENTS WHERE time > 0", "error: SHOW MEASUREMENTS doesn't support time in WHERE clause"),
        ("SHOW MEASUREMENTS ON *.* LIMIT 1", "measurements: cpu db0 autogen"),
        ("SHOW MEASUREMENTS ON db0.autogen LIMIT 1", "measurements: cpu db0 autogen"),
        (
            "SHOW MEASUREMENTS ON *",
            "error: query 'SHOW MEASUREMENTS ON *' not supported. use 'ON *.*' or specify a database",
        ),
    ]);
    assert_eq!(run_show("SHOW MEASUREMENTS", ""), "error: database name required");
}

#[test]
fn show_series_filters_by_tags() {
    let caeast = ": disk,host=server03,region=caeast, gpu,host=server03,region=caeast";
    check(&[
        (
            "SHOW SERIES LIMIT 2 OFFSET 2",
            ": cpu,host=server01,region=uswest, cpu,host=server02,region=useast",
        ),
        ("SHOW SERIES OFFSET 100", ""),
        ("SHOW SERIES FROM nope", ""),
        ("SHOW SERIES FROM db0.autogen.disk", ": disk,host=server03,region=caeast"),
        ("SHOW SERIES FROM db0.nope.cpu", "error: retention policy not found: nope"),
        ("SHOW SERIES FROM nope..cpu", "error: database not found: nope"),
        ("SHOW SERIES WHERE region = 'caeast'", caeast),
        ("SHOW SERIES WHERE region =~ /^ca/ AND time > 0", caeast),
        ("SHOW SERIES WHERE host = ''", ": notags, we\\ ird,t\\ k=a\\,b"),
        ("SHOW SERIES FROM /n/ WHERE host = ''", ": notags"),
        ("SHOW SERIES WHERE false", ""),
        ("SHOW SERIES WHERE time < 0", ""),
        ("SHOW SERIES WHERE host", "error: invalid condition expression: host"),
        ("SHOW SERIES WHERE host < 'a'", "error: invalid tag comparison operator"),
        ("SHOW SERIES WHERE f(host) = 'a'", "error: invalid function call in condition: f(host)"),
        // A condition on a field does not filter series.
        (
            "SHOW SERIES FROM gpu, disk WHERE value = 'x'",
            ": gpu,host=server02,region=useast, gpu,host=server03,region=caeast",
        ),
        ("SHOW SERIES FROM disk WHERE value = 100", ": disk,host=server03,region=caeast"),
    ]);
    assert_eq!(run_show("SHOW SERIES", "nope"), "error: database not found: nope");
}

#[test]
fn tag_keys_and_values_are_listed_per_measurement() {
    check(&[
        ("SHOW TAG KEYS", "cpu: host, region; disk: host, region; gpu: host, region; we ird: t k"),
        ("SHOW TAG KEYS OFFSET 1", "cpu: region; disk: region; gpu: region"),
        ("SHOW TAG KEYS FROM cpu, gpu LIMIT 1", "cpu: host; gpu: host"),
        ("SHOW TAG KEYS WHERE region = ''", "cpu: host; we ird: t k"),
        ("SHOW TAG KEYS WHERE value = 'x'", "cpu: host, region; gpu: host, region"),
        ("SHOW TAG KEYS WHERE value > 10", "error: invalid tag comparison operator"),
        ("SHOW TAG KEYS FROM nope", ""),
        ("SHOW TAG KEYS ON nope", "error: database not found: nope"),
        (
            "SHOW TAG VALUES WITH KEY = host",
            "cpu: host server01, host server02; disk: host server03; gpu: host server02, host server03",
        ),
        ("SHOW TAG VALUES WITH KEY = host OFFSET 1", "cpu: host server02; gpu: host server03"),
        (
            "SHOW TAG VALUES FROM gpu WITH KEY IN (host, region) LIMIT 3",
            "gpu: host server02, host server03, region caeast",
        ),
        ("SHOW TAG VALUES FROM disk, /we/ WITH KEY != host", "disk: region caeast; we ird: t k a,b"),
        ("SHOW TAG VALUES FROM disk WITH KEY !~ /host/", "disk: region caeast"),
        ("SHOW TAG VALUES FROM disk WITH KEY =~ /ho/", "disk: host server03"),
        ("SHOW TAG VALUES WITH KEY = nope", ""),
        ("SHOW TAG VALUES WITH KEY = host WHERE region = ''", "cpu: host server01"),
        (
            "SHOW TAG VALUES WITH KEY = host WHERE region = 'caeast' AND time > 0",
            "disk: host server03; gpu: host server03",
        ),
        (
            "SHOW TAG VALUES WITH KEY = host WHERE value = 'server03'",
            "disk: host server03; gpu: host server03",
        ),
        ("SHOW TAG VALUES WITH KEY = host WHERE value = 5000", ""),
        ("SHOW TAG VALUES WITH KEY = host WHERE value > 10", "error: invalid tag comparison operator"),
    ]);
}

#[test]
fn comparing_two_names_tests_tag_presence() {
    check(&[
        ("SHOW TAG KEYS WHERE s != \"ok\"", "cpu: host, region"),
        ("SHOW TAG KEYS WHERE \"ok\" = s", "cpu: host, region"),
        ("SHOW SERIES WHERE host = \"ok\"", ""),
        ("SHOW SERIES WHERE host != region", ": cpu,host=server01"),
        ("SHOW TAG VALUES FROM disk WITH KEY = host WHERE host = region", "disk: host server03"),
        ("SHOW SERIES WHERE s > \"ok\"", "error: invalid tag comparison operator"),
        (
            "SHOW SERIES EXACT CARDINALITY WHERE host = region",
            "error: tags cannot be compared with each other: host = region",
        ),
    ]);
}

#[test]
fn show_field_keys_lists_types() {
    check(&[
        (
            "SHOW FIELD KEYS",
            "cpu: s string, value float; disk: b boolean; gpu: value integer; \
             notags: v float; we ird: f f float",
        ),
        ("SHOW FIELD KEYS FROM cpu, /d$|i/ LIMIT 1", "cpu: s string; disk: b boolean; we ird: f f float"),
        ("SHOW FIELD KEYS OFFSET 1", "cpu: value float"),
        ("SHOW FIELD KEYS FROM db0.nope.cpu", "error: retention policy not found: nope"),
    ]);
}

#[test]
fn cardinality_is_counted_per_measurement_and_tag_set() {
    check(&[
        ("SHOW SERIES CARDINALITY", ": 9"),
        ("SHOW SERIES CARDINALITY ON nope", ": 0"),
        ("SHOW SERIES EXACT CARDINALITY", "cpu: 4; disk: 1; gpu: 2; notags: 1; we ird: 1"),
        ("SHOW SERIES CARDINALITY FROM cpu", "cpu: 4"),
        ("SHOW SERIES EXACT CARDINALITY OFFSET 1", ""),
        (
            "SHOW SERIES EXACT CARDINALITY FROM gpu, notags GROUP BY host",
            "gpu{host=server02}: 1; gpu{host=server03}: 1; notags{host=}: 1",
        ),
        ("SHOW SERIES EXACT CARDINALITY FROM disk GROUP BY *", "disk{host=server03,region=caeast}: 1"),
        (
            "SHOW SERIES EXACT CARDINALITY WHERE time > 0",
            "error: SHOW SERIES EXACT CARDINALITY doesn't support time in WHERE clause",
        ),
        ("SHOW MEASUREMENT CARDINALITY", ": 5"),
        ("SHOW MEASUREMENT EXACT CARDINALITY FROM /c|g/", ": 3"),
        ("SHOW MEASUREMENT EXACT CARDINALITY FROM nope", ""),
        (
            "SHOW MEASUREMENT EXACT CARDINALITY GROUP BY host",
            "{host=}: 2; {host=server01}: 1; {host=server02}: 2; {host=server03}: 2",
        ),
        ("SHOW TAG KEY CARDINALITY", "cpu: 2; disk: 2; gpu: 2; we ird: 1"),
        ("SHOW TAG VALUES CARDINALITY WITH KEY IN (host, region)", "cpu: 4; disk: 2; gpu: 4"),
        ("SHOW TAG VALUES EXACT CARDINALITY WITH KEY = host WHERE region = 'caeast'", "disk: 1; gpu: 1"),
        (
            "SHOW TAG VALUES EXACT CARDINALITY FROM cpu WITH KEY = region GROUP BY host",
            "cpu{host=server01}: 2; cpu{host=server02}: 1",
        ),
        ("SHOW FIELD KEY CARDINALITY", "cpu: 2; disk: 1; gpu: 1; notags: 1; we ird: 1"),
    ]);
}

#[test]
fn large_results_are_chunked_and_yield() {
    let source = FakeSource::recorded();
    let keys: Vec<&'static str> = (0..5_000).map(|at| &*format!("m,host=h{at:04}").leak()).collect();
    *source.series.borrow_mut() = keys.iter().map(|key| (*key, vec![("v", FieldType::Float)], 1)).collect();
    let run_show = |statement: &str| {
        let yield_budget = YieldBudget::new();
        let context = ShowContext {
            database: "db0",
            retention_policy: "",
            now: 1,
            budget_bytes: 1 << 20,
            yield_budget: &yield_budget,
        };
        let Statement::ShowSeries(show) = parse_statement(statement).expect("failed to parse the statement")
        else {
            panic!()
        };
        let mut sink = CollectingSink::default();
        let is_ready_without_yield =
            block_on(poll_once(series(&show, &context, &source, &mut sink))).is_some();
        sink.series.clear();
        block_on(series(&show, &context, &source, &mut sink)).expect("SHOW SERIES failed");
        let cells =
            sink.series.iter().flat_map(|chunk| (0..chunk.rows()).map(|row| chunk.values[0].get(row)));
        let listed: Vec<_> = cells.collect();
        (listed, sink.series.iter().map(Series::rows).collect::<Vec<_>>(), is_ready_without_yield)
    };
    let expected = |range: std::ops::Range<usize>| -> Vec<Cell> {
        keys[range].iter().map(|key| Cell::String(key.as_bytes().to_vec())).collect()
    };
    assert_eq!(run_show("SHOW SERIES"), (expected(0..5_000), vec![1_000; 5], false));
    assert_eq!(
        run_show("SHOW SERIES LIMIT 1200 OFFSET 600"),
        (expected(600..1_800), vec![1_000, 200], false)
    );
    assert_eq!(run_show("SHOW SERIES LIMIT 10 OFFSET 4995"), (expected(4_995..5_000), vec![5], false));
    assert_eq!(run_show("SHOW SERIES OFFSET 5000"), (Vec::new(), Vec::new(), false));
    source.series.borrow_mut().truncate(3);
    assert_eq!(run_show("SHOW SERIES"), (expected(0..3), vec![3], true));
}

#[test]
fn show_tag_keys_filters_by_key_before_paging() {
    check(&[
        ("SHOW TAG KEYS FROM cpu WITH KEY = host", "cpu: host"),
        ("SHOW TAG KEYS FROM cpu WITH KEY != host LIMIT 1", "cpu: region"),
        ("SHOW TAG KEYS FROM cpu WITH KEY IN (region, nope, host)", "cpu: host, region"),
        ("SHOW TAG KEYS WITH KEY =~ /^r/ WHERE host = 'server01'", "cpu: region"),
        ("SHOW TAG KEYS FROM cpu WITH KEY !~ /o/", ""),
    ]);
}
