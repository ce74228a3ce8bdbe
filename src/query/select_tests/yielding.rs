//! Tests that planning, output and cleanup yield regularly, so that a query does not block its core.

use std::pin::{Pin, pin};

use futures_lite::future::{or, poll_once};
use tidemark_engine::task::yield_budget::set_preemption_check;

use super::*;
use crate::context::CancelReason;
use crate::error::QueryError;
use crate::exec::SelectStream;
use crate::select::prepare;

#[test]
fn long_result_is_split_into_ordered_chunks() {
    let source = source("m v=1 0\nm v=2 2047\nm v=3 2048\nm v=4 8191\nm v=5 8192\nm v=6 19999", "");
    let clauses = "FROM m WHERE time >= 0s AND time < 20000s GROUP BY time(1s) fill(0)";
    // Chunks have fewer rows when there are more columns.
    for (calls, lengths) in [(1, vec![8_192, 8_192, 3_616]), (31, [vec![2_048; 9], vec![1_568]].concat())] {
        let calls = vec!["sum(v)"; calls].join(", ");
        let (chunks, _) = query_chunks(&source, &format!("SELECT {calls} {clauses}"));
        assert_eq!(chunks.iter().map(|chunk| chunk.1.len()).collect::<Vec<_>>(), lengths);
        let times = chunks.iter().flat_map(|chunk| &chunk.1).copied();
        assert!(times.eq(0..20_000));
        let rows = chunks.iter().flat_map(|(_, times, values)| times.iter().zip(values));
        let non_zero: Vec<_> = rows.filter(|(_, value)| *value != "0").collect();
        let expected = [(0, "1"), (2_047, "2"), (2_048, "3"), (8_191, "4"), (8_192, "5"), (19_999, "6")];
        assert!(non_zero.into_iter().map(|(time, value)| (*time, value.as_str())).eq(expected));
    }
}

/// Returns whether a statement is planned without yielding.
fn plans_without_yielding(source: &MemorySource, query: &str) -> bool {
    let Statement::Select(statement) = parse_and_resolve(query) else { panic!("{query}") };
    let context =
        StatementContext { now: 0, query: QueryContext::new(Limits::default()), wants_advice: false };
    block_on(poll_once(prepare(source, &statement, &context))).is_some()
}

#[test]
fn planning_yields_when_a_wildcard_matches_many_fields() {
    let fields: Vec<String> = (0..3_000).map(|at| format!("f{at}=1")).collect();
    let source = source(&format!("narrow v=1 1\nwide,host=a {} 1\n", fields.join(",")), "");
    for (query, expect_no_yield) in [
        ("SELECT * FROM narrow", true),
        ("SELECT mean(*) FROM narrow", true),
        ("SELECT * FROM wide", false),
        ("SELECT mean(*) FROM wide GROUP BY *", false),
        ("SELECT max(f7) FROM (SELECT * FROM wide)", false),
    ] {
        assert_eq!(plans_without_yielding(&source, query), expect_no_yield, "{query}");
    }
}

/// Polls a future to completion and returns the number of polls and its output.
fn poll_to_completion<T>(mut future: Pin<&mut (impl Future<Output = T> + ?Sized)>) -> (usize, T) {
    (1..)
        .find_map(|polls| Some((polls, block_on(poll_once(future.as_mut()))?)))
        .expect("future never completed")
}

/// Closing one source may free 1,000 rows and buffers on other cores, so the cleanup must yield between
/// sources.
#[test]
fn canceled_query_closes_its_sources_incrementally() {
    let source = source("m v=1 10", "");
    let text = format!("SELECT v FROM {}", ["m"; 1_000].join(", "));
    let Statement::Select(statement) = parse_and_resolve(&text) else { panic!("expected a SELECT") };
    for is_waiting in [false, true] {
        let query_context = QueryContext::new(Limits::default());
        let context = StatementContext { now: 0, query: query_context.clone(), wants_advice: false };
        source.chunks_left.set(None);
        let (plan, _) = block_on(prepare(&source, &statement, &context)).expect("planning failed");
        let mut stream = SelectStream::new(&plan, &source, query_context.clone(), 0);
        source.chunks_left.set(is_waiting.then_some(1_500));
        if !is_waiting {
            assert!(
                block_on(stream.next()).is_ok_and(|batch| batch.is_some()),
                "expected a batch after opening all sources"
            );
        }
        // Race against cancellation, as statement execution does. The race must not cut the cleanup short.
        let mut running = pin!(or(stream.next(), async { Err(query_context.canceled().await) }));
        if is_waiting {
            for _ in 0..10_000 {
                assert!(
                    block_on(poll_once(running.as_mut())).is_none(),
                    "expected the query to block with half of its sources open"
                );
            }
        }
        query_context.cancel(CancelReason::Killed);
        let (steps, result) = poll_to_completion(running);
        assert_eq!(result.err(), Some(QueryError::Killed));
        assert!(steps > 20, "{steps} steps, waiting: {is_waiting}");
    }
}

#[test]
fn functions_yield_while_they_finish_a_large_window() {
    const ROWS: usize = 50_000;
    let source = source(&format!("m v=0 0\nm v=9000 20000\nm v=0 {ROWS}"), "");
    let polls = |call: &str| {
        let query = format!(
            "SELECT {call} FROM (SELECT floor(mean(v)) AS x FROM m GROUP BY time(1s) fill(linear)) \
             WHERE time >= 0 AND time <= {ROWS}s LIMIT {ROWS} OFFSET {ROWS}"
        );
        let Statement::Select(statement) = parse_and_resolve(&query) else { panic!("{query}") };
        let context = StatementContext {
            now: ROWS as i64 * SECOND,
            query: QueryContext::new(Limits::default()),
            wants_advice: false,
        };
        // The offset removes all output, which would also yield.
        let mut sink = CollectingSink::default();
        let (polls, result) = poll_to_completion(pin!(select(&source, &statement, &context, &mut sink)));
        assert_eq!((result, context.query.points() > ROWS as u64), (Ok(()), true), "{query}");
        polls
    };
    // Yield at every opportunity. `sum` has no work left at the end of a window.
    set_preemption_check(|| true);
    let polls_min = polls("sum(x)") + ROWS / 4096;
    let mut blocking = vec![
        "median(x)",
        "percentile(x, 90)",
        "mode(x)",
        "stddev(x)",
        "distinct(x)",
        "sample(x, 5)",
        "top(x, 30000)",
        "bottom(x, 30000)",
    ];
    blocking.retain(|call| polls(call) < polls_min);
    set_preemption_check(|| false);
    assert!(blocking.is_empty(), "{blocking:?}");
}

#[test]
fn regrouped_subquery_is_merged_in_chunks() {
    let source = source("m,h=a v=1 0\nm,h=b v=2 0", "");
    let query = "SELECT x FROM (SELECT sum(v) + 1 AS x FROM m WHERE time >= 0 AND time < 10000s \
                 GROUP BY time(1s), h fill(0))";
    let lengths: Vec<_> = query_chunks(&source, query).0.iter().map(|chunk| chunk.1.len()).collect();
    assert_eq!(lengths, [vec![2_048; 9], vec![1_568]].concat());
}

#[test]
fn carrying_values_forward_yields() {
    let source = source("m v=1 5", "");
    let polls = |fill: &str| {
        let query =
            format!("SELECT max(v) FROM m WHERE time >= 0 AND time < 50000s GROUP BY time(1s) {fill}");
        let Statement::Select(statement) = parse_and_resolve(&query) else { panic!("{query}") };
        let context =
            StatementContext { now: 0, query: QueryContext::new(Limits::default()), wants_advice: false };
        poll_to_completion(pin!(select(&source, &statement, &context, &mut CollectingSink::default()))).0
    };
    set_preemption_check(|| true);
    let (without, with) = (polls("fill(null)"), polls("fill(previous)"));
    set_preemption_check(|| false);
    assert!(with >= without + 50_000 / 4096, "{with} and {without} polls");
}
