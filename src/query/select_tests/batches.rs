//! Tests that reading many measurements in batches does not change a result.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use futures_lite::future::block_on;
use tidemark_engine::data::TagFilter;
use tidemark_engine::data::binary::{decode_exact, encode};
use tidemark_engine::scan::request::Expr;
use tidemark_influxql::Statement;

use super::{query_json, source};
use crate::conformance_tests::parse_and_resolve;
use crate::plan::PlannedSource;
use crate::select::prepare;
use crate::source::batch::{Read, Reads};
use crate::source::patterns::share_patterns;
use crate::{Limits, QueryContext, StatementContext};

/// Returns measurements that differ in their tags, fields and times. Most have ties.
fn lines(first_value: usize) -> String {
    let mut lines = String::new();
    for (m, series, row) in (0..12 * 4 * 5).map(|at| (at / 20, at / 5 % 4, at % 5)) {
        let tags = if m % 4 == 1 { String::new() } else { format!(",h=h{},r=r{}", m + series, series % 2) };
        let (field, value) = (if m == 6 { "w" } else { "v" }, first_value + (m + 3 * series + row) % 4);
        lines += &format!("m{m}{tags} {field}={value},f{}={series}i {}\n", m % 3, 10 * (row + m % 3 * 2));
    }
    lines
}

#[test]
fn results_do_not_depend_on_where_batches_end() {
    let mut source = source(&lines(0), &lines(7));
    for from in
        ["/m/", "m7, m1, none, m3, m10", "m2, other.m3, m4, other.m5", "/m/, other./m1/, (SELECT v FROM m2)"]
    {
        for (fields, clauses) in [
            ("*", ""),
            ("v", "WHERE r = 'r1' OR f0 > 1 ORDER BY time DESC LIMIT 3 OFFSET 1"),
            ("v", "GROUP BY h SLIMIT 2 SOFFSET 1"),
            ("first(v), last(v), count(v)", ""),
            ("last(*)", "GROUP BY r ORDER BY time DESC"),
            ("max(v), *", "GROUP BY r"),
            ("top(v, 3), h", ""),
            ("mode(v), percentile(f1, 50)", ""),
            ("difference(v)", "LIMIT 2"),
            ("mean(v)", "WHERE time >= 0 AND time < 90s GROUP BY time(10s) fill(none) LIMIT 2"),
        ] {
            let query = format!("SELECT {fields} FROM {from} {clauses}");
            source.lacks_batches = true;
            let expected = query_json(&source, &query);
            assert!(expected.contains("values"), "{query}: {expected}");
            for results_max in [None, Some(0), Some(1), Some(2), Some(5)] {
                (source.lacks_batches, source.batch_results_max) = (false, results_max);
                assert_eq!(query_json(&source, &query), expected, "{query} in batches of {results_max:?}");
            }
        }
    }
}

#[test]
fn ties_in_many_fields_list_the_series_of_each_measurement_once() {
    let line = |at: usize| format!("m{0},h=h{1} u={1},v={1},w={1} 5\n", at / 4, at % 4);
    let source = source(&String::from_iter((0..10 * 4).map(line)), "");
    assert!(query_json(&source, "SELECT last(*) FROM /m/").contains("values"));
    assert_eq!(source.series_lookups.get(), 10);
}

/// Returns the number of copies of the patterns in scans that each have one on a tag and one on a field.
fn pattern_copies(reads: &Reads) -> usize {
    let addresses = reads.iter().flat_map(|read| {
        let Read::Scan(scan) = &**read else { panic!("{read:?}") };
        let Some(TagFilter::Matches { pattern: on_tag, .. }) = &scan.series else { panic!("{scan:?}") };
        let Some(Expr::Matches { pattern: on_field, .. }) = &scan.rows else { panic!("{scan:?}") };
        [on_tag.as_ptr(), on_field.as_ptr()]
    });
    BTreeSet::from_iter(addresses).len()
}

#[test]
fn measurements_share_each_regex_on_the_coordinator_and_on_replicas() {
    let source = source(&String::from_iter((0..50).map(|at| format!("m{at},h=web1 s=\"xy\" 5\n"))), "");
    let query = "SELECT s FROM /m/ WHERE h =~ /web.*[0-9]/ AND s =~ /x./ GROUP BY h";
    assert!(query_json(&source, query).contains("values"));
    let sent: Reads = Arc::new(source.scans.take().into_iter().map(|it| Arc::new(Read::Scan(it))).collect());
    assert!(sent.len() >= 50);
    assert_eq!(pattern_copies(&sent), 2);
    let mut received: Reads = decode_exact(&encode(&sent)).expect("failed to decode the reads");
    share_patterns(&mut received);
    assert_eq!(pattern_copies(&received), 2);
}

#[test]
fn measurements_share_one_copy_of_a_condition() {
    let source = source(&String::from_iter((0..50).map(|at| format!("m{at},h=a v=1 5\n"))), "");
    let query = "SELECT v FROM /m/ WHERE h =~ /^(a|b|c)$/ AND v > 0";
    let Statement::Select(statement) = parse_and_resolve(query) else { panic!("{query}") };
    let context =
        StatementContext { now: 0, query: QueryContext::new(Limits::default()), wants_advice: false };
    let (plan, _) = block_on(prepare(&source, &statement, &context)).unwrap();
    let addresses = plan.sources.iter().map(|source| match source {
        PlannedSource::Measurement(scan) => Rc::as_ptr(&scan.condition),
        PlannedSource::Subquery(_) => panic!("the query has no subquery"),
    });
    assert_eq!((plan.sources.len(), BTreeSet::from_iter(addresses).len()), (50, 1));
}
