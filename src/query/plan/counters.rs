//! Prepares the input of a counter function, which must be all consecutive points of each stored series.
//!
//! If a condition on `date_part` removes points, the next step spans the excluded time, and the previous
//! value holds through it. The function's own conditions on time therefore become a [`Schedule`] instead.

use std::collections::BTreeSet;
use std::rc::Rc;

use tidemark_calendar::date_part::DatePart;
use tidemark_engine::scan::filter::IntegerDivision;
use tidemark_engine::scan::request::Expr as ScanExpr;
use tidemark_influxql::ast::{BinaryOp, balanced_tree};
use tidemark_influxql::duration::{DAY, SECOND};

use super::eval::ColumnExpr;
use super::operators::{State, StepCondition};
use super::planner::Planner;
use super::tree::Plan;
use crate::bind::tree::{BoundSelect, Node, Relation, Typed};
use crate::bind::types::Type;
use crate::error::{Result, bail};
use crate::functions::schedule::Schedule;
use crate::functions::table::{Class, Function};
use crate::window::{MIN_TIME, Windows};

/// Returns the output columns of the source with index `at` that `exprs` read.
fn outputs_read(exprs: &[&Typed], at: usize) -> BTreeSet<usize> {
    exprs.iter().flat_map(|expr| expr.columns()).filter_map(|column| column.place_in(at)).collect()
}

impl Planner<'_> {
    /// Adds the sources of the fields in a step condition to the plan. `select` reads the counter, and groups
    /// by `dimensions`.
    pub(super) async fn plan_step_condition(
        &self,
        plan: &mut Plan,
        select: &BoundSelect,
        condition: &Typed,
        dimensions: &[String],
    ) -> Result<StepCondition> {
        let (mut columns, mut states) = (Vec::new(), Vec::new());
        for column in condition.find(|it| it.as_column().is_some()) {
            if columns.contains(&column) {
                continue;
            }
            columns.push(column);
            let Some(stored) = column.as_column() else { continue };
            let is_stored = (0..select.sources.len()).any(|at| stored.place_in(at).is_some());
            let Some(kind) = column.kind.field_type().filter(|_| is_stored) else {
                let is_tag = column.kind == Type::Tag;
                states.push(State::Tag(dimensions.iter().position(|it| is_tag && *it == stored.name)));
                continue;
            };
            self.count_parts(1)?;
            let mut points = select.selecting(vec![column.clone()]).into_raw();
            points.keep_only_tag_conditions();
            let mut sources = Vec::new();
            for source in points.last_before_range(column, None).iter().chain([&points]) {
                sources.push(self.add_source(plan, source, dimensions.to_vec()).await?);
            }
            if !select.ascending {
                sources.reverse();
            }
            states.push(State::Field(kind, sources));
        }
        let mut leaf = |it: &Typed| {
            it.as_column().map(|_| ScanExpr::column(columns.iter().position(|column| *column == it)))
        };
        Ok(StepCondition {
            condition: ColumnExpr::compile(condition, IntegerDivision::Integer, &mut leaf)?,
            states,
        })
    }
}

impl BoundSelect {
    /// Returns a query for the last value of each series before the time range, unless none can be read.
    pub(super) fn last_before_range(&self, value: &Typed, max_age: Option<i64>) -> Option<Self> {
        let Windows { start, end, .. } = self.windows;
        if self.reads_subquery() || !(MIN_TIME + 1..=end).contains(&start) {
            return None;
        }
        let mut before = self.selecting(vec![Typed::call(Function::Last, vec![value.clone()])]).into_raw();
        let oldest = max_age.map_or(MIN_TIME, |age| start.saturating_sub(age).max(MIN_TIME));
        (before.windows.start, before.windows.end) = (oldest, start - 1);
        Some(before)
    }

    /// Removes the `AND` terms that depend on fields or on the time from the conditions.
    fn keep_only_tag_conditions(&mut self) {
        for (at, source) in self.sources.iter_mut().enumerate() {
            let varies = |it: &Typed| match &it.node {
                Node::Column(column) => column.place_in(at).is_some() && column.kind != Type::Tag,
                node => matches!(node, Node::Time | Node::DatePart(_)),
            };
            let terms = source.condition.iter().flat_map(|it| it.operands(BinaryOp::And));
            let terms = terms.filter(|term| !term.contains(varies)).cloned().collect();
            source.condition = balanced_tree(terms, &|a, b| Typed::binary(BinaryOp::And, a, b)).map(Rc::new);
        }
    }

    /// Removes the `AND` terms that depend only on the time from the condition of a counter's `call`, and
    /// returns them. Durations are measured only to the second.
    pub(super) fn take_schedule(&mut self, call: &Typed) -> Result<Option<Schedule>> {
        let argument = &call.args[0];
        let resolution_min =
            if matches!(call.function(), Some(Function::Increase | Function::Rate)) { 1 } else { SECOND };
        // The sources of one argument share their condition, also in a join.
        let source =
            (0..self.sources.len()).find(|at| argument.columns().any(|it| it.place_in(*at).is_some()));
        let condition = source.and_then(|at| self.sources[at].condition.clone());
        let terms = condition.iter().flat_map(|it| it.operands(BinaryOp::And)).cloned();
        let (on_time, others) = terms.partition(|term| {
            let resolution = term.date_parts().map(|part| part.resolution()).min();
            // A test such as `date_part('minute', time) = 0` thins out the points of an integral.
            let is_sample = call.function() == Some(Function::ScheduledIntegral)
                && term.node == Node::Binary(BinaryOp::Equal)
                && term.date_parts().all(|part| part.resolution() < DatePart::Hour.resolution());
            resolution.is_some_and(|it| it >= resolution_min) && term.columns().next().is_none() && !is_sample
        });
        let conjunction =
            |terms| balanced_tree(terms, &|left, right| Typed::binary(BinaryOp::And, left, right));
        let others = conjunction(others).map(Rc::new);
        self.sources.iter_mut().for_each(|source| source.condition.clone_from(&others));
        let Some(on_time) = conjunction(on_time) else { return Ok(None) };
        let condition = ColumnExpr::compile(&on_time, IntegerDivision::Integer, &mut |_| None)?;
        let resolution = on_time.date_parts().map(|part| part.resolution()).fold(DAY, i64::min);
        Ok(Some(Schedule { condition, resolution }))
    }

    /// Returns whether `date_part` affects the rows of a query, or the values of `exprs` in them.
    pub(super) fn depends_on_date<'a>(&'a self, mut exprs: Vec<&'a Typed>) -> bool {
        exprs.extend(self.sources.iter().filter_map(|source| source.condition.as_deref()));
        exprs.extend(self.computed_tags.iter().map(|tag| &tag.value));
        exprs.dedup_by(|a, b| std::ptr::eq(*a, *b));
        let is_of_time = |it: &Typed| {
            matches!(it.node, Node::Call(function) if function.class() == Class::Row)
                && it.contains(|it| it.node == Node::Time)
        };
        exprs.iter().any(|expr| expr.date_parts().next().is_some() || expr.contains(is_of_time))
            || self.subqueries().any(|(at, inner)| {
                let mut used = outputs_read(&exprs, at);
                used.extend(inner.having.iter().flat_map(Typed::outputs));
                !inner.date_parts.is_empty()
                    || inner.depends_on_date(used.iter().map(|it| &inner.fields[*it]).collect())
            })
    }

    /// Returns the inclusive end of the time range that is read, which subqueries may shorten. Returns
    /// `None` if it differs between the sources.
    pub(super) fn input_end(&self) -> Option<i64> {
        let mut ends = self.sources.iter().map(|source| match &source.relation {
            Relation::Measurement(_) => Some(self.windows.end),
            Relation::Subquery(inner) => inner.input_end(),
        });
        let first = ends.next().unwrap_or(Some(self.windows.end));
        first.filter(|_| ends.all(|end| end == first))
    }

    /// Fails if the stored values that `arguments` read can come from one measurement in several sources,
    /// because the alternating points would look like resets. Follows subqueries that pass stored values on,
    /// but not those that compute new ones, such as sums.
    pub(super) fn check_single_origin(&self, arguments: &[&Typed]) -> Result<()> {
        for argument in arguments {
            let mut seen = BTreeSet::new();
            for (at, source) in self.sources.iter().enumerate() {
                let is_field = |output: usize| match &source.relation {
                    Relation::Subquery(inner) => inner.fields[output].kind.is_field(),
                    Relation::Measurement(_) => true,
                };
                let names = source.relation.measurements().into_iter().map(|it| &it.schema.measurement);
                if outputs_read(&[argument], at).into_iter().any(is_field)
                    && let Some(name) = BTreeSet::from_iter(names).into_iter().find_map(|it| seen.replace(it))
                {
                    bail!(
                        "increase, rate and time-weighted functions cannot read {} from several sources; use \
                         one subquery with the function for each source",
                        String::from_utf8_lossy(name)
                    );
                }
            }
        }
        let passes_values = |it: Function| {
            it.is_selector() || matches!(it, Function::Distinct | Function::Mode | Function::Median)
        };
        self.subqueries().try_for_each(|(at, inner)| {
            let mut passed = Vec::new();
            for field in outputs_read(arguments, at).into_iter().map(|output| &inner.fields[output]) {
                passed.extend(field.calls().next().is_none().then_some(field));
                passed.extend(
                    field.calls().filter(|it| it.function().is_some_and(passes_values)).map(|it| &it.args[0]),
                );
            }
            inner.check_single_origin(&passed)
        })
    }

    /// Appends the tags that tell the series of the sources apart to the GROUP BY tags of this query and its
    /// outer queries. Fails if grouping by more tags would change the limits of a subquery.
    pub(super) fn with_stored_tags(&self, mut grouped: Vec<String>) -> Result<Vec<String>> {
        let mut keys = BTreeSet::new();
        for source in &self.sources {
            match &source.relation {
                Relation::Measurement(stored) => {
                    keys.extend(stored.schema.tag_keys.iter().map(|key| String::from_utf8_lossy(key).into()));
                }
                // A raw subquery returns the rows of all its stored series, whatever it groups by.
                Relation::Subquery(inner) if inner.is_raw => {
                    let stored = inner.with_stored_tags([&grouped[..], &inner.dimensions].concat())?;
                    if inner.has_limits() && stored.len() > grouped.len() + inner.dimensions.len() {
                        bail!(
                            "increase, rate and time-weighted functions need GROUP BY * in a subquery with \
                             limits"
                        );
                    }
                    keys.extend(stored);
                }
                Relation::Subquery(inner) => keys.extend(inner.dimensions.iter().cloned()),
            }
        }
        grouped.iter().for_each(|tag| _ = keys.remove(tag));
        grouped.extend(keys);
        Ok(grouped)
    }
}
