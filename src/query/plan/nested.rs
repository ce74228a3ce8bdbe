//! Plans the functions of aggregates that one scan cannot compute. Each reads a SELECT of its argument.

use std::rc::Rc;

use hashbrown::HashMap;
use tidemark_engine::scan::filter::IntegerDivision;
use tidemark_engine::scan::request::Expr as ScanExpr;
use tidemark_influxql::ast::Fill;

use super::eval::ColumnExpr;
use super::operators::{Operator, PartKind};
use super::planner::Planner;
use super::tree::{Output, Plan};
use crate::bind::tree::{BoundSelect, BoundSource, InputColumn, Node, Relation, Typed};
use crate::bind::types::Type;
use crate::error::Result;
use crate::functions::shift::Shift;
use crate::functions::table::{Class, Function};
use crate::window::{Interval, MAX_TIME, MIN_TIME, Windows};

impl Typed {
    fn period(&self) -> Option<Interval> {
        if let Node::Period(period) = self.args.get(1)?.node { Some(period) } else { None }
    }

    fn is_total(&self) -> bool {
        self.function() == Some(Function::Total)
    }

    pub(super) fn is_point_time(&self) -> bool {
        self.contains(|it| it.function() == Some(Function::TimeOf))
    }

    pub(super) fn is_counter(&self) -> bool {
        self.function().is_some_and(Function::is_counter)
    }

    /// Returns whether this call becomes a [part](super::combine) that reads a SELECT of its argument.
    pub(super) fn is_nested(&self) -> bool {
        let Some((function, input)) = self.function().zip(self.args.first()) else { return false };
        let is_expression = input.function().is_none() && input.calls().next().is_some();
        self.period().is_some()
            || (function.class() == Class::Transformation
                && (is_expression || input.is_counter() || input.is_total() || input.is_nested()))
    }
}

impl BoundSelect {
    /// Returns whether an input has no type and no fill. Its column of floats would not match a string.
    pub(super) fn is_always_null(&self, input: &Typed) -> bool {
        input.kind == Type::Unknown && !matches!(self.fill, Fill::Integer(_) | Fill::Number(_))
    }

    pub(super) fn has_totals(&self) -> bool {
        self.is_combined && self.fields.iter().flat_map(Typed::calls).any(Typed::is_total)
    }

    /// Like [`selecting`](Self::selecting), for columns that may need several scans themselves.
    pub(super) fn computing(&self, fields: Vec<Typed>) -> Self {
        let mut calls = fields.iter().flat_map(Typed::calls);
        let is_combined = calls.any(|it| it.is_counter() || it.is_total() || it.is_nested())
            || self.join_name.is_some()
            || self.fill.is_carry()
            || !self.date_parts.is_empty();
        drop(calls);
        let (join_name, date_parts) = (self.join_name.clone(), self.date_parts.clone());
        Self { is_combined, join_name, date_parts, is_raw: false, ..self.selecting(fields) }
    }

    /// Returns the source and the kind of the part for a [nested](Typed::is_nested) call.
    pub(super) fn nested_part(&self, call: &Typed) -> (Self, PartKind) {
        let (argument, windows) = (&call.args[0], self.windows);
        let mut inner = self.computing(vec![argument.clone()]);
        // Transformations skip nulls, and the empty windows of a long period could exhaust the memory.
        let skips_nulls = argument.function().is_some_and(|it| it != Function::Count)
            && argument.args[0].calls().next().is_none();
        if self.fill == Fill::Null && skips_nulls && call.function() != Some(Function::Shift) {
            inner.fill = Fill::None;
        }
        let Some(length) = call.period() else {
            // The subquery has one row for each window, which `last` passes on.
            let (mut call, column) = (call.clone(), InputColumn::new("", argument.kind, vec![(0, 0)]));
            call.args[0] = Typed::call(Function::Last, vec![Typed::column(column)]);
            inner.outer_ascending = Some(self.ascending);
            let sources = vec![BoundSource { relation: Relation::Subquery(Rc::new(inner)), condition: None }];
            let outer =
                Self { sources, fill: Fill::None, computed_tags: Vec::new(), ..self.selecting(vec![call]) };
            return (outer, PartKind::Results);
        };
        if call.function() == Some(Function::Shift) {
            let shift = Shift { length, windows };
            inner.move_back(&shift, if windows.end >= MAX_TIME { self.now } else { windows.end });
            return (inner, windows.interval.map_or(PartKind::Results, |_| PartKind::Shifted(shift)));
        }
        if argument.calls().next().is_none() {
            inner = self.selecting(vec![argument.clone()]).into_raw();
        }
        let periods = Windows { interval: Some(length), ..windows };
        let first = inner.windows.start_of(windows.start);
        if windows.start > MIN_TIME {
            inner.widen((windows.start, windows.end), (periods.start_of(first).min(first), windows.end));
        }
        (inner, PartKind::RunningTotal { periods, first })
    }

    fn move_back(&mut self, shift: &Shift, end_max: i64) {
        let Windows { start, end, .. } = &mut self.windows;
        *start = shift.earlier_bound(*start);
        *end = shift.earlier_bound(end_max.min(*end).saturating_add(1)) - 1;
        for source in &mut self.sources {
            if let Relation::Subquery(inner) = &mut source.relation {
                Rc::make_mut(inner).move_back(shift, end_max);
            }
        }
    }
}

impl Planner<'_> {
    /// Plans a query that calls `total` or `lag`. Its source computes everything else, and the arguments of
    /// the calls.
    pub(super) async fn plan_over_results(
        &self,
        dimensions: Vec<String>,
        function: Function,
    ) -> Result<Plan> {
        self.count_parts(1)?;
        let is_operand = |it: &Typed| {
            it.function().is_some()
                || it.is_lag()
                || matches!(it.node, Node::GroupTag(_) | Node::Column(_))
                || (matches!(it.node, Node::DatePart(_)) && !self.select.date_parts.is_empty())
        };
        // Each operand has a column of the source. That of a call holds its argument at first.
        let (mut positions, mut fields, mut replaced) = (HashMap::new(), Vec::new(), Vec::new());
        let mut plan = self.empty_plan(dimensions.clone());
        for field in &self.select.fields {
            for operand in field.find(is_operand) {
                positions.entry(operand).or_insert_with(|| {
                    let is_replaced = operand.node == Node::Call(function);
                    replaced.extend(is_replaced.then_some(fields.len()));
                    fields.push(if is_replaced { &operand.args[0] } else { operand }.clone());
                    fields.len() - 1
                });
            }
            let mut field = field.clone();
            field
                .replace(&mut |it| is_operand(it).then(|| Typed::leaf(Node::Output(positions[it]), it.kind)));
            let mut absent = |it: &Typed| {
                (matches!(it.node, Node::Output(_)) && self.select.is_always_null(it))
                    .then(|| ScanExpr::column(None))
            };
            let output = ColumnExpr::compile(&field, IntegerDivision::Float, &mut absent)?;
            plan.outputs.push(Output::Computed(Box::new(output)));
            self.consume_cpu_budget(3).await?;
        }
        let source = BoundSelect { is_raw: self.select.is_raw, ..self.select.computing(fields) };
        self.add_source(&mut plan, &source, dimensions).await?;
        let operator =
            if function == Function::Lag { Operator::Lags(replaced) } else { Operator::Totals(replaced) };
        Ok(Plan { operator, ..plan })
    }
}
