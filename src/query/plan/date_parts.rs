//! Advises on the uses of `date_part` that can mislead in queries with counter functions.
//!
//! - Outside a [schedule](super::counters), it acts on the points, and not on the time between them.
//! - An aggregate's row stands for a whole window, but has only the window's start as its time. A condition
//!   on that can give one tariff the consumption of the whole day.

use std::cell::OnceCell;

use hashbrown::HashSet;
use tidemark_calendar::date_part::DatePart;
use tidemark_engine::scan::filter::IntegerDivision::{self, Float, Integer};
use tidemark_influxql::display::rfc3339;
use tidemark_influxql::duration::SECOND;

use super::eval::ColumnExpr;
use crate::bind::tree::{BoundSelect, Node, Typed};
use crate::context::QueryContext;
use crate::error::Result;
use crate::functions::table::{Class, Function};
use crate::window::{Windows, result_time};

/// Every local hour begins at a multiple of this.
const STEP_MAX: i64 = 900 * SECOND;
/// The number of times for which an expression is evaluated at once.
const BATCH_TIMES: usize = 512;

struct Checker<'a> {
    context: &'a QueryContext,
    /// The inclusive bounds of the times that can have rows.
    range: (i64, i64),
    /// The first window in which an expression of date parts changes.
    divided: OnceCell<String>,
}

/// Returns the advice for a statement that has been planned. A check that fails gives none.
pub(crate) async fn advise_on_date_parts(select: &BoundSelect, context: &QueryContext) -> Vec<String> {
    let Some((first, last)) = stored_range(select).filter(|_| has_counter(select)) else { return Vec::new() };
    let checker = Checker { context, range: (first, last.max(select.now)), divided: OnceCell::new() };
    _ = checker.level(select).await;
    let on_points = acts_on_points(select).then(|| {
        "a function of time selects or changes only the points of increase, rate or time_weighted_mean here, \
         so a step or held value can span other times; to select times, put date_part in the function's own \
         WHERE, joined by AND"
            .to_owned()
    });
    let on_windows = checker.divided.into_inner().map(|window| {
        format!(
            "date_part sees only the start of each window, but changes within {window}; to divide the result \
             of increase, rate or time_weighted_mean, use shorter windows or the function's own WHERE"
        )
    });
    on_points.into_iter().chain(on_windows).collect()
}

/// Returns whether a function of time affects the points that any counter function reads.
fn acts_on_points(select: &BoundSelect) -> bool {
    let calls = HashSet::<_>::from_iter(select.fields.iter().flat_map(|field| field.find(Typed::is_counter)));
    calls.into_iter().any(|call| {
        let mut input = select.selecting(Vec::new());
        input.take_schedule(call).is_ok() && input.depends_on_date(vec![&call.args[0]])
    }) || select.subqueries().any(|(_, inner)| acts_on_points(inner))
}

fn has_counter(select: &BoundSelect) -> bool {
    let mut selected = select.fields[..select.hidden.start].iter();
    (select.is_combined && selected.any(|field| field.contains(Typed::is_counter)))
        || select.subqueries().any(|(_, inner)| has_counter(inner))
}

fn stored_range(select: &BoundSelect) -> Option<(i64, i64)> {
    let ranges = select.subqueries().filter_map(|(_, inner)| stored_range(inner));
    ranges.chain(select.stored_range).reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)))
}

fn is_part(expr: &Typed) -> bool {
    matches!(expr.node, Node::DatePart(_))
}

fn is_of_time(expr: &Typed) -> bool {
    let reads_rows =
        |it: &Typed| matches!(it.node, Node::Column(_) | Node::Output(_)) || it.function().is_some();
    expr.contains(is_part) && !expr.contains(reads_rows)
}

impl Checker<'_> {
    /// Returns the windows that a query's rows have passed through, and its columns.
    async fn level(&self, select: &BoundSelect) -> Result<(Vec<Windows>, Vec<Typed>)> {
        let (mut windows, mut inputs) = (Vec::new(), Vec::new());
        for (at, inner) in select.subqueries() {
            let (inner_windows, columns) = Box::pin(self.level(inner)).await?;
            windows.extend(inner_windows);
            inputs.push((at, columns));
        }
        // A column that holds a date part is checked where it is used.
        let inline = |expr: &Typed, outputs: &[Typed]| {
            let mut expr = expr.clone();
            expr.replace(&mut |it| match &it.node {
                Node::Output(at) => Some(&outputs[*at]).filter(|it| is_part(it)).cloned(),
                Node::Column(column) => inputs
                    .iter()
                    .filter_map(|(at, columns)| columns.get(column.place_in(*at)?))
                    .find(|it| is_part(it))
                    .cloned(),
                _ => None,
            });
            expr
        };
        let (mut fields, mut settled) =
            (Vec::from_iter(select.fields.iter().map(|it| inline(it, &[]))), Vec::new());
        // The parts of groups and of selected points are those of input rows, so outer windows do not matter.
        let is_grouped = |expr: &Typed| expr.date_parts().all(|part| select.date_parts.contains(&part));
        for (field, written) in fields.iter_mut().zip(&select.fields).filter(|it| is_part(it.0)) {
            if is_grouped(field) || !(select.is_raw || is_part(written)) {
                settled.push(std::mem::replace(field, Typed::float(0.0)));
            }
        }
        let (is_checked, calls) = (has_counter(select), Vec::from_iter(fields.iter().flat_map(Typed::calls)));
        if is_checked {
            let condition = inputs.first().and_then(|(at, _)| select.sources[*at].condition.as_ref());
            let condition = condition.map(|it| inline(it, &[]));
            self.check(condition.iter().flat_map(|it| it.find(is_of_time)), Integer, &windows).await?;
            let tags = Vec::from_iter(select.computed_tags.iter().map(|tag| inline(&tag.value, &[])));
            self.check(tags.iter().flat_map(|it| it.find(is_of_time)), Float, &windows).await?;
            self.check(calls.iter().flat_map(|it| it.find(is_of_time)).chain(&settled), Float, &windows)
                .await?;
        }
        // A sole selector without windows returns the time of its point.
        let is_sole = calls.iter().all(|it| *it == calls[0])
            && select.windows.interval.is_none()
            && !select.is_combined;
        let has_window_time = |it: Function| {
            (it.has_one_row_per_window() || it == Function::Distinct)
                && !(is_sole && it.class() == Class::Selector)
        };
        if calls.iter().any(|call| call.contains(|it| it.function().is_some_and(has_window_time))) {
            windows.push(select.windows);
        }
        if is_checked {
            let has_call = |it: &Typed| it.contains(|it| matches!(it.node, Node::Call(_)));
            let is_label = |it: &Typed| {
                is_part(it) || (select.outer_ascending.is_none() && is_of_time(it) && !has_call(it))
            };
            let having = select.having.as_ref().map(|it| inline(it, &fields));
            let tested = having.iter().flat_map(Typed::outputs).map(|at| &fields[at]);
            let used = fields.iter().filter(|it| !is_label(it)).chain(tested).chain(&having);
            let operands = used.flat_map(|it| it.find(|it| is_of_time(it) || it.function().is_some()));
            self.check(operands.filter(|it| it.function().is_none() && !is_grouped(it)), Float, &windows)
                .await?;
        }
        Ok((windows, fields))
    }

    /// Records a window within which any of `exprs` changes.
    async fn check(
        &self,
        exprs: impl Iterator<Item = &Typed>,
        division: IntegerDivision,
        all: &[Windows],
    ) -> Result<()> {
        for (expr, windows) in exprs.flat_map(|expr| all.iter().map(move |windows| (expr, windows))) {
            let step = expr.date_parts().map(DatePart::resolution).fold(STEP_MAX, i64::min);
            if self.divided.get().is_some()
                || windows.interval.is_some_and(|it| step % it.every == 0 && it.offset % it.every == 0)
            {
                continue;
            } else if step < SECOND {
                self.divided.get_or_init(|| "a second".to_owned());
                break;
            }
            let (start, end) = (windows.start.max(self.range.0), windows.end.min(self.range.1));
            let program = ColumnExpr::compile(expr, division, &mut |_| None)?;
            let mut slots =
                (start.div_euclid(step)..=end.div_euclid(step)).map(|it| it.saturating_mul(step).max(start));
            let mut times = vec![result_time(windows.start_of(start))];
            while let Some(next) = slots.next() {
                times = Vec::from_iter(
                    [times[times.len() - 1], next].into_iter().chain(slots.by_ref().take(BATCH_TIMES)),
                );
                let values = program.evaluate(&times, &[]);
                let mut changes =
                    (1..times.len()).filter(|at| values.get(*at) != values.get(at - 1)).map(|at| times[at]);
                if let Some(time) = changes.find(|time| windows.start_of(*time) != *time) {
                    self.divided.get_or_init(|| format!("the one that contains {}", rfc3339(time)));
                    break;
                }
                self.context.yield_if_due().await?;
            }
        }
        Ok(())
    }
}
