//! EXPLAIN describes what a SELECT would read. EXPLAIN ANALYZE also runs it, and EXPLAIN ESTIMATE predicts
//! its cost without running it.

use tidemark_engine::scan::request::{ScanCost, SchemaQueryKind, SchemaQueryReply};
use tidemark_influxql::ast::{ExplainKind, ExplainStatement, Expr, SelectStatement, VarRef};
use tidemark_influxql::duration::format_duration_go;

use super::compile::walk::outermost_calls;
use super::error::Result;
use super::exec::read_ahead::ReadAhead;
use super::exec::{PlanStream, RowStream};
use super::plan::inputs::Input;
use super::plan::{Plan, PlannedSource};
use super::result::{Cell, ResultSink, Series};
use super::select::{StatementContext, prepare};
use super::source::DataSource;
use super::source::merge_schema::add_costs;
use super::window::time_range;

/// A conservative rate at which one core reads and aggregates blocks. Used to estimate the run time.
const BYTES_PER_SECOND: u64 = 400 << 20;

/// Executes an EXPLAIN statement. `clock` returns the time in nanoseconds, for the timings of ANALYZE.
pub async fn explain<D: DataSource>(
    source: &D,
    statement: &ExplainStatement,
    context: &StatementContext,
    clock: &dyn Fn() -> i64,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    let started_ns = clock();
    let (plan, _) = prepare(source, &statement.select, context).await?;
    let planned_ns = clock();
    let cost = scan_cost(source, &plan, context).await?;
    let (title, lines) = match statement.kind {
        ExplainKind::Plan => ("QUERY PLAN", plan_lines(&statement.select, &plan, &cost)),
        ExplainKind::Estimate => ("QUERY ESTIMATE", estimate_lines(&cost)),
        ExplainKind::Analyze => {
            let (rows, batches) = run(source, &plan, context).await?;
            let finished_ns = clock();
            (
                "EXPLAIN ANALYZE",
                vec![
                    ".".to_string(),
                    "└── select".to_string(),
                    format!("    ├── execution_time: {}", format_duration_go(finished_ns - planned_ns)),
                    format!("    ├── planning_time: {}", format_duration_go(planned_ns - started_ns)),
                    format!("    ├── total_time: {}", format_duration_go(finished_ns - started_ns)),
                    format!("    ├── pushed_down: {}", plan.is_pushed_down()),
                    format!("    ├── shards: {}", cost.shards),
                    format!("    ├── series: {}", cost.series),
                    format!("    ├── blocks: {}", cost.blocks),
                    format!("    ├── block_bytes: {}", cost.block_bytes),
                    format!("    ├── points_read: {}", context.query.points()),
                    format!("    ├── peak_memory_bytes: {}", context.query.peak_bytes()),
                    format!("    ├── series_pieces: {batches}"),
                    format!("    └── rows: {rows}"),
                ],
            )
        }
    };
    let rows = lines.into_iter().map(|line| vec![Cell::text(line)]).collect();
    sink.series(Series::from_rows(b"", &[title], rows)).await
}

/// Executes the plan and discards its output. Returns the number of rows and of row batches produced.
async fn run<D: DataSource>(source: &D, plan: &Plan, context: &StatementContext) -> Result<(usize, usize)> {
    let mut stream = PlanStream::new(plan, source, context.query.clone(), context.now as u64);
    let (mut rows, mut batches) = (0, 0);
    while let Some(batch) = stream.next_boxed().await? {
        rows += batch.times.len();
        batches += 1;
    }
    Ok((rows, batches))
}

/// Formats the plan. With subqueries, describes the innermost one, because it reads the data.
fn plan_lines(select: &SelectStatement, plan: &Plan, cost: &ScanCost) -> Vec<String> {
    if let Some(source) = plan.subqueries().last().filter(|_| !plan.is_select()) {
        return plan_lines(select, source, cost);
    }
    if let [PlannedSource::Subquery(subquery), ..] = plan.sources.as_slice()
        && let Some(inner) = select.subqueries().next()
    {
        return plan_lines(inner, &subquery.plan, cost);
    }
    let calls = select.fields.iter().flat_map(|field| outermost_calls(&field.expr));
    let mut seen = std::collections::HashSet::new();
    let mut expressions: Vec<String> =
        calls.map(|call| format_typed_call(call, plan)).filter(|text| seen.insert(text.clone())).collect();
    if expressions.is_empty() {
        expressions.push("<nil>".to_string());
    }
    let aux: Vec<String> =
        plan.aux.iter().map(|at| &plan.inputs[*at]).map(|input| typed_ref(input).to_string()).collect();
    let mut lines = Vec::new();
    for (at, expression) in expressions.iter().enumerate() {
        if at > 0 {
            lines.push(String::new());
        }
        lines.push(format!("EXPRESSION: {expression}"));
        if !aux.is_empty() {
            lines.push(format!("AUXILIARY FIELDS: {}", aux.join(", ")));
        }
        lines.push(format!("NUMBER OF SHARDS: {}", cost.shards));
        lines.push(format!("NUMBER OF SERIES: {}", cost.series));
        lines.push(format!("CACHED VALUES: {}", cost.cached_values));
        lines.push(format!("NUMBER OF FILES: {}", cost.files));
        lines.push(format!("NUMBER OF BLOCKS: {}", cost.blocks));
        lines.push(format!("SIZE OF BLOCKS: {}", cost.block_bytes));
    }
    lines
}

/// Formats a call with the types of its arguments.
fn format_typed_call(call: &Expr, plan: &Plan) -> String {
    let mut call = call.clone();
    call.walk_mut(&mut |part| {
        if let Expr::VarRef(var) = part
            && let Some(input) = plan.inputs.iter().find(|input| input.name == var.name)
        {
            *part = typed_ref(input);
        }
    });
    call.to_string()
}

fn typed_ref(input: &Input) -> Expr {
    Expr::VarRef(VarRef { name: input.name.clone(), data_type: input.kind.cast() })
}

fn estimate_lines(cost: &ScanCost) -> Vec<String> {
    let cached_bytes = cost.cached_values * 16;
    let nanoseconds =
        (cost.block_bytes + cached_bytes) as u128 * 1_000_000_000 / u128::from(BYTES_PER_SECOND);
    vec![
        format!("shards: {}", cost.shards),
        format!("series: {}", cost.series),
        format!("files: {}", cost.files),
        format!("blocks: {}", cost.blocks),
        format!("block_bytes: {}", cost.block_bytes),
        format!("cached_values: {}", cost.cached_values),
        format!("expected_time: {}", format_duration_go(i64::try_from(nanoseconds).unwrap_or(i64::MAX))),
    ]
}

/// Returns the total cost of the measurements that the plan reads, including in subqueries.
async fn scan_cost<D: DataSource>(source: &D, plan: &Plan, context: &StatementContext) -> Result<ScanCost> {
    let (mut cost, mut shards) = (ScanCost::default(), 0);
    let mut plans = vec![plan];
    while let Some(plan) = plans.pop() {
        plans.extend(plan.subqueries());
        let (scans, time) = (Vec::from_iter(plan.scans()), time_range(plan.read_range.0, plan.read_range.1));
        let mut ahead = ReadAhead::new(source, &context.query, scans.len());
        for (index, scan) in scans.iter().enumerate() {
            let replies = ahead.take(index, |at, source| {
                let scan = scans[at];
                let request = scan.request(SchemaQueryKind::Cost, time, context.query.limits().budget_bytes);
                Box::pin(async move { source.query_schema(&scan.measurement.policy, &request).await })
            });
            for reply in replies.await? {
                if let SchemaQueryReply::Cost(core_cost) = reply {
                    add_costs(&mut cost, &core_cost);
                }
            }
            shards += source.shard_count(&scan.measurement.policy, time);
        }
    }
    Ok(ScanCost { shards, ..cost })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell as Counter;

    use futures_lite::future::block_on;
    use tidemark_influxql::ast::Statement;

    use super::*;
    use crate::Limits;
    use crate::conformance_tests::{parse_and_resolve, write};
    use crate::context::QueryContext;
    use crate::result::{Cells, CollectingSink};
    use crate::source::memory::MemorySource;

    const LINES: &str = "m,h=a v=1,s=\"x\" 10\nm,h=a v=2 20\nm,h=b v=3,i=7i 30\nn,h=b v=4 10";

    /// Returns the title and lines of the result. The fake clock returns 0, 1, 3, 7, … microseconds.
    fn run_explain(statement: &str) -> (String, Vec<String>) {
        let mut source = MemorySource::default();
        source.create_database("db");
        write(&mut source, "db", "", 1, LINES);
        source.base_cost = ScanCost { files: 2, blocks: 30, block_bytes: 400 << 20, ..ScanCost::default() };
        let Statement::Explain(explained) = parse_and_resolve(statement) else { panic!("{statement}") };
        let context =
            StatementContext { now: 1_000, query: QueryContext::new(Limits::default()), wants_advice: false };
        let (time, mut sink) = (Counter::new(0), CollectingSink::default());
        let clock = || time.replace(2 * time.get() + 1_000);
        block_on(explain(&source, &explained, &context, &clock, &mut sink)).expect("EXPLAIN failed");
        let [series] = sink.series.as_slice() else { panic!("expected exactly one series") };
        let [Cells::Mixed(cells)] = series.values.as_slice() else { panic!("expected exactly one column") };
        let line = |cell: &Cell| match cell {
            Cell::String(text) => String::from_utf8(text.clone()).expect("line is not valid UTF-8"),
            other => panic!("{other:?}"),
        };
        (
            String::from_utf8(series.columns[0].clone()).expect("title is not valid UTF-8"),
            cells.iter().map(line).collect(),
        )
    }

    #[test]
    fn plan_lists_the_reads_of_each_call() {
        let (title, lines) =
            run_explain("EXPLAIN SELECT mean(v), max(i) + 1, mean(v) FROM m WHERE time >= 15");
        assert_eq!(title, "QUERY PLAN");
        let read = [
            "NUMBER OF SHARDS: 1",
            "NUMBER OF SERIES: 2",
            "CACHED VALUES: 3",
            "NUMBER OF FILES: 2",
            "NUMBER OF BLOCKS: 30",
            "SIZE OF BLOCKS: 419430400",
        ];
        let first: Vec<&str> = [&["EXPRESSION: mean(v::float)"], &read[..]].concat();
        let second: Vec<&str> = [&["", "EXPRESSION: max(i::integer)"], &read[..]].concat();
        assert_eq!(lines, [first, second].concat(), "each distinct call must be listed once");
    }

    #[test]
    fn plan_lists_auxiliary_fields_and_tags() {
        let (_, lines) = run_explain("EXPLAIN SELECT v, s, h FROM m WHERE h = 'a'");
        assert_eq!(lines[..2], ["EXPRESSION: <nil>", "AUXILIARY FIELDS: h::tag, s::string, v::float"]);
        assert_eq!(lines[3..5], ["NUMBER OF SERIES: 1", "CACHED VALUES: 3"]);
        let (_, lines) = run_explain("EXPLAIN SELECT max(v), h FROM m");
        assert_eq!(lines[..2], ["EXPRESSION: max(v::float)", "AUXILIARY FIELDS: h::tag"]);
    }

    #[test]
    fn plan_shows_the_innermost_subquery() {
        let (_, lines) =
            run_explain("EXPLAIN SELECT mean(x) FROM (SELECT max(v) AS x FROM (SELECT v FROM m) GROUP BY h)");
        assert_eq!(lines[0], "EXPRESSION: <nil>");
        assert_eq!(lines[1], "AUXILIARY FIELDS: v::float");
        assert_eq!(lines[3..5], ["NUMBER OF SERIES: 2", "CACHED VALUES: 5"]);
    }

    #[test]
    fn estimate_sums_all_sources() {
        let (title, lines) = run_explain("EXPLAIN ESTIMATE SELECT mean(v) FROM m, n");
        assert_eq!(title, "QUERY ESTIMATE");
        assert_eq!(
            lines,
            [
                "shards: 2",
                "series: 3",
                "files: 4",
                "blocks: 60",
                "block_bytes: 838860800",
                "cached_values: 6",
                "expected_time: 2.000000228s",
            ]
        );
        let (_, with_subqueries) =
            run_explain("EXPLAIN ESTIMATE SELECT mean(v) FROM (SELECT v FROM m), (SELECT v FROM n)");
        assert_eq!(with_subqueries, lines);
    }

    #[test]
    fn analyze_reports_timings_and_counts() {
        let (title, lines) = run_explain("EXPLAIN ANALYZE SELECT v FROM m GROUP BY h");
        assert_eq!(title, "EXPLAIN ANALYZE");
        let peak_line = lines
            .iter()
            .position(|line| line.contains("peak_memory_bytes"))
            .expect("no peak_memory_bytes line");
        let mut others = lines.clone();
        others.remove(peak_line);
        assert_eq!(
            others,
            [
                ".",
                "└── select",
                "    ├── execution_time: 2µs",
                "    ├── planning_time: 1µs",
                "    ├── total_time: 3µs",
                "    ├── pushed_down: false",
                "    ├── shards: 1",
                "    ├── series: 2",
                "    ├── blocks: 30",
                "    ├── block_bytes: 419430400",
                "    ├── points_read: 3",
                "    ├── series_pieces: 2",
                "    └── rows: 3",
            ]
        );
        let (_, lines) = run_explain("EXPLAIN ANALYZE SELECT mean(v) FROM m");
        assert!(lines.contains(&"    ├── pushed_down: true".to_owned()));
        assert!(lines.contains(&"    └── rows: 1".to_owned()));
    }
}
