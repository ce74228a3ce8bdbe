//! Derives the simpler queries that the planner splits a SELECT into.

use std::rc::Rc;

use hashbrown::HashMap;
use tidemark_influxql::ast::Fill;

use crate::bind::tree::{BoundSelect, BoundSource, InputColumn, Relation, RowLimits, Typed};
use crate::bind::types::Type;
use crate::window::Windows;

impl BoundSelect {
    /// Returns the subqueries, each with its index among the sources.
    pub(super) fn subqueries(&self) -> impl Iterator<Item = (usize, &Self)> {
        self.sources.iter().enumerate().filter_map(|(at, source)| match &source.relation {
            Relation::Subquery(inner) => Some((at, &**inner)),
            Relation::Measurement(_) => None,
        })
    }

    pub(super) fn reads_subquery(&self) -> bool {
        self.subqueries().next().is_some()
    }

    pub(super) fn has_limits(&self) -> bool {
        self.limits != RowLimits::default()
    }

    /// Returns a plain query for other columns from the same sources, groups and windows.
    pub(super) fn selecting(&self, fields: Vec<Typed>) -> Self {
        Self {
            sources: self.sources.clone(),
            dimensions: self.dimensions.clone(),
            computed_tags: self.computed_tags.clone(),
            series_order: Vec::new(),
            ranks_rows: false,
            is_written: false,
            aligns_integrals: true,
            limits_each_call: false,
            outer_ascending: None,
            fields,
            names: Vec::new(),
            point_tags: Vec::new(),
            hidden: 0..0,
            having: None,
            order: Vec::new(),
            date_parts: Vec::new(),
            limits: RowLimits::default(),
            is_combined: false,
            join_name: None,
            error: None,
            ..*self
        }
    }

    /// Removes the windows and the fill.
    pub(super) fn into_raw(mut self) -> Self {
        (self.windows.interval, self.fill, self.is_raw) = (None, Fill::None, true);
        self
    }

    /// Returns whether each input row comes from one stored point, so that the cores can compute it.
    pub(super) fn reads_points(&self) -> bool {
        self.subqueries().all(|(_, inner)| {
            self.sources.len() == 1
                && inner.is_raw
                && !inner.is_arranged()
                && !inner.has_limits()
                && inner.reads_points()
        })
    }

    /// Returns the time range of a query that [reads points](Self::reads_points), narrowed to the stored data
    /// so that it has few time zone transitions.
    pub(super) fn range_with_data(&self) -> (i64, i64) {
        let stored = self.subqueries().next().map(|(_, inner)| inner.range_with_data()).or(self.stored_range);
        let (start, end) = stored.unwrap_or((i64::MIN, i64::MAX));
        (self.windows.start.max(start), self.windows.end.min(end))
    }

    /// Makes a query that [reads points](Self::reads_points) skip those outside inclusive bounds.
    pub(super) fn narrow(&mut self, (start, end): (i64, i64)) {
        (self.windows.start, self.windows.end) = (self.windows.start.max(start), self.windows.end.min(end));
        if let [BoundSource { relation: Relation::Subquery(inner), .. }] = self.sources.as_mut_slice() {
            Rc::make_mut(inner).narrow((start, end));
        }
    }

    /// If an outer call reads beyond its query's time range, the subqueries that inherited that range must
    /// read as far.
    pub(super) fn widen(&mut self, inherited: (i64, i64), read: (i64, i64)) {
        let Windows { start, end, .. } = &mut self.windows;
        *start = if *start == inherited.0 { read.0 } else { *start };
        *end = if *end == inherited.1 { read.1 } else { *end };
        for source in self.sources.iter_mut().filter(|_| inherited != read) {
            if let Relation::Subquery(inner) = &mut source.relation {
                Rc::make_mut(inner).widen(inherited, read);
            }
        }
    }

    /// Moves the functions' arguments to a subquery, which the cores can compute. Returns `None` if all
    /// arguments are columns.
    pub(super) fn with_computed_arguments(&self) -> Option<Box<Self>> {
        self.fields.iter().find_map(|field| field.find(has_computed_argument).next())?;
        let (mut outer, inner) = self.split_at_arguments();
        outer.sources = vec![BoundSource { relation: Relation::Subquery(Rc::new(inner)), condition: None }];
        Some(Box::new(outer))
    }

    /// Returns the query with its columns and computed arguments replaced, and a raw query that returns them.
    pub(super) fn split_at_arguments(&self) -> (Self, Self) {
        let (mut outer, mut inner) = (self.clone(), self.selecting(Vec::new()).into_raw());
        inner.computed_tags.clear();
        let mut positions = HashMap::new();
        let mut moved = |expr: &Typed| {
            let at = *positions.entry(expr.clone()).or_insert_with(|| {
                inner.fields.push(expr.clone());
                inner.fields.len() as u32 - 1
            });
            let (name, kind): (&str, Type) =
                expr.as_column().map_or(("", expr.kind), |it| (&it.name, it.kind));
            Typed { kind: expr.kind, ..Typed::column(InputColumn::new(name, kind, vec![(0, at)])) }
        };
        for field in &mut outer.fields {
            field.replace(&mut |expr| match expr.function().filter(|_| has_computed_argument(expr)) {
                Some(function) => {
                    let is_constant = |it: &Typed| it.columns().next().is_none();
                    let args =
                        expr.args.iter().map(|it| if is_constant(it) { it.clone() } else { moved(it) });
                    Some(Typed::call(function, args.collect()))
                }
                None => expr.as_column().map(|_| moved(expr)),
            });
        }
        (outer, inner)
    }
}

fn has_computed_argument(call: &Typed) -> bool {
    call.function().is_some() && call.args[0].function().is_none() && !call.args[0].args.is_empty()
}
