//! Plans and executes a SELECT, and streams its result to a sink.

use std::pin::Pin;
use std::rc::Rc;

use tidemark_engine::data::Column;
use tidemark_influxql::ast::{BinaryOp, Expr, Fill, SelectStatement};
use tidemark_model::FieldType;

use super::bind::bind;
use super::compile::columns::field_name;
use super::compile::walk::{contains, statement_calls_any};
use super::compile::{Dialect, Syntax};
use super::context::{Limits, QueryContext};
use super::error::{QueryError, Result, bail};
use super::exec::PlanStream;
use super::functions::table::Function;
use super::plan::date_parts::advise_on_date_parts;
use super::plan::pushdown::ScanSupport;
use super::plan::{Output, Plan, plan};
use super::result::{Cell, Cells, ChunkSplit, ResultSink, Series};
use super::rows::{RowBatch, SeriesId, column_bytes};
use super::source::DataSource;

/// Estimated cost of encoding one cell, in nanoseconds.
const ENCODED_CELL_NS: u64 = 15;
/// Estimated cost of encoding the name, tags and columns of a series, in nanoseconds.
const ENCODED_SERIES_NS: u64 = 200;

/// The execution context of a statement.
#[derive(Debug, Clone)]
pub struct StatementContext {
    /// The value of `now()` for the whole statement, in nanoseconds since the Unix epoch.
    pub now: i64,
    pub query: QueryContext,
    /// Whether the client asked for messages about likely mistakes in the statement.
    pub wants_advice: bool,
}

/// What a response holds besides the rows of a plan.
#[derive(Default)]
pub(crate) struct Annotations {
    time_name: String,
    advice: Vec<String>,
    /// Whether release 0.2.0 may have given the columns other numeric types.
    pub may_have_new_types: bool,
    pub warning: Option<String>,
    /// The number of an InfluxQL statement's fill, which also replaces the nulls of strings and booleans.
    untyped_fill: Option<Cell>,
}

impl Annotations {
    pub(crate) async fn send_messages(&self, sink: &mut dyn ResultSink) -> Result<()> {
        if let Some(text) = &self.warning {
            sink.message("warning", text).await?;
        }
        for text in &self.advice {
            sink.message("advice", text).await?;
        }
        Ok(())
    }
}

/// Validates, binds and plans a statement.
pub(crate) async fn prepare<D: DataSource>(
    source: &D,
    statement: &SelectStatement,
    context: &StatementContext,
) -> Result<(Plan, Annotations)> {
    context.query.yield_if_due().await?;
    let runs_in_scans = |it: Function| it.is_scalar() && it.syntax() == Syntax::Level5;
    if !source.has_exact_sums() && statement_calls_any(statement, runs_in_scans) {
        bail!("CAST, coalesce, IS NULL and date_trunc work only once all nodes are upgraded");
    }
    let bound = bind(Some(source), statement, context.now, &context.query, context.wants_advice).await?;
    let compiled = bound.compiled;
    bound.type_error.map_or(Ok(()), Err)?;
    let support = ScanSupport {
        has_extended_scans: source.supports_extended_scans(),
        has_exact_sums: source.has_exact_sums(),
    };
    let plan = plan(&bound.select, &context.query, support).await?;
    context.query.yield_if_due().await?;
    if compiled.interval.is_some() && !compiled.is_raw && compiled.start > super::window::MIN_TIME {
        check_buckets(&plan, compiled.start, compiled.end, &context.query.limits())?;
    }
    let mut advice = bound.advice;
    if context.wants_advice {
        advice.extend(Box::pin(advise_on_date_parts(&bound.select, &context.query)).await);
    }
    let may_have_new_types = statement.target.is_some()
        && compiled.dialect == Dialect::Extended
        && changes_types_in_influxql(statement);
    let untyped_fill = match (bound.select.dialect, plan.fill) {
        (Dialect::InfluxQl, Fill::Integer(number)) => Some(Cell::Integer(number)),
        (Dialect::InfluxQl, Fill::Number(number)) => Some(Cell::Float(number)),
        _ => None,
    };
    let time_name = compiled.time_name;
    Ok((plan, Annotations { time_name, advice, may_have_new_types, warning: bound.warning, untyped_fill }))
}

/// Returns whether InfluxQL may give a subquery's column another type: that of a quotient, or of a column
/// with the same name.
fn changes_types_in_influxql(statement: &SelectStatement) -> bool {
    let is_quotient = |it: &Expr| {
        matches!(it, Expr::Binary(it) if it.op == BinaryOp::Divide)
            || matches!(Function::of(it), Some((Function::Pow, _)))
    };
    statement.subqueries().any(|inner| {
        let names = hashbrown::HashSet::<_>::from_iter(inner.fields.iter().map(field_name));
        names.len() < inner.fields.len()
            || inner.fields.iter().any(|it| contains(&it.expr, &is_quotient))
            || changes_types_in_influxql(inner)
    })
}

fn check_buckets(plan: &Plan, start: i64, end: i64, limits: &Limits) -> Result<()> {
    if limits.buckets_max == 0 {
        return Ok(());
    }
    let first = plan.windows.start_of(start);
    let last = plan.windows.start_of(end.saturating_sub(1));
    let buckets = plan.windows.distance(first, last) + 1;
    if buckets > limits.buckets_max as i128 {
        return Err(QueryError::TooManyBuckets {
            requested: u64::try_from(buckets).unwrap_or(u64::MAX),
            max: limits.buckets_max,
        });
    }
    Ok(())
}

/// Executes a SELECT without INTO. Plans with the cached schema first, and runs again with the current schema
/// if the cache was stale.
pub async fn select<D: DataSource>(
    source: &D,
    statement: &SelectStatement,
    context: &StatementContext,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    source.allow_cached_schema();
    if !try_select(source, statement, context, sink).await? {
        context.query.reset_usage();
        try_select(source, statement, context, sink).await?;
    }
    Ok(())
}

/// Plans and executes the statement once. Returns `false`, without sending anything to `sink`, if the plan
/// was based on a stale schema.
async fn try_select<D: DataSource>(
    source: &D,
    statement: &SelectStatement,
    context: &StatementContext,
    sink: &mut dyn ResultSink,
) -> Result<bool> {
    let (plan, annotations) = match prepare(source, statement, context).await {
        Err(_) if !source.validate_cached_schema().await => return Ok(false),
        prepared => prepared?,
    };
    // One allocation per statement keeps the executor's deeply nested future out of the caller's.
    let running: Pin<Box<dyn Future<Output = _>>> =
        Box::pin(execute(source, &plan, &annotations, context, sink));
    running.await
}

/// Executes a plan. Returns `false` as [`try_select`] does.
async fn execute<D: DataSource>(
    source: &D,
    plan: &Plan,
    annotations: &Annotations,
    context: &StatementContext,
    sink: &mut dyn ResultSink,
) -> Result<bool> {
    let mut stream = PlanStream::new(plan, source, context.query.clone(), context.now as u64);
    let columns = header(plan, &annotations.time_name);
    let accepts_runs = sink.accepts_runs();
    let mut next_batch = async || if accepts_runs { stream.next_run().await } else { stream.next().await };
    let mut next = next_batch().await;
    if !source.validate_cached_schema().await {
        return Ok(false);
    }
    let charge = context.query.charge();
    while let Some(batch) = next? {
        let _charge = charge.for_working_copies(batch.columns.iter().map(column_bytes).sum())?;
        let cells = batch.times.len() * columns.len();
        let series = batch.run.as_ref().map_or(1, |run| run.len() as u64);
        sink.series(to_series(plan, &columns, annotations.untyped_fill.as_ref(), batch)).await?;
        context.query.consume_cpu_budget(ENCODED_CELL_NS * cells as u64 + ENCODED_SERIES_NS * series).await?;
        next = next_batch().await;
    }
    annotations.send_messages(sink).await?;
    Ok(true)
}

fn header(plan: &Plan, time_name: &str) -> Rc<[Vec<u8>]> {
    let names = plan.names.iter().map(String::as_str);
    std::iter::once(time_name).chain(names).map(|name| name.as_bytes().to_vec()).collect()
}

fn to_series(plan: &Plan, columns: &Rc<[Vec<u8>]>, untyped_fill: Option<&Cell>, batch: RowBatch) -> Series {
    let mut values = Vec::with_capacity(columns.len());
    values.push(Cells::Times(batch.times));
    let columns_out = batch.columns.into_iter().zip(&plan.outputs);
    values.extend(columns_out.map(|(column, output)| to_cells(column, output, untyped_fill)));
    let SeriesId { name, tags } = Rc::unwrap_or_clone(batch.series);
    Series {
        name,
        tags: plan.dimensions.iter().map(|key| key.clone().into_bytes()).zip(tags).collect(),
        run: batch.run,
        columns: columns.clone(),
        values,
        zone: plan.windows.zone,
        split: ChunkSplit::Rows,
    }
}

/// Converts a column to cells. With [`Annotations::untyped_fill`], they can have mixed types.
fn to_cells(column: Column, output: &Output, untyped_fill: Option<&Cell>) -> Cells {
    let Some(number) = untyped_fill else { return Cells::Typed(column) };
    let is_call_or_aux_column = matches!(output, Output::Call(_) | Output::Aux(_));
    let is_non_numeric = matches!(column.field_type(), FieldType::String | FieldType::Boolean);
    if !is_call_or_aux_column || !is_non_numeric || column.present.is_none() {
        return Cells::Typed(column);
    }
    let column = Cells::Typed(column);
    let cell = |row| match column.get(row) {
        Cell::Null => number.clone(),
        cell => cell,
    };
    Cells::Mixed((0..column.len()).map(cell).collect())
}
