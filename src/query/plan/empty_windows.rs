//! Spares a subquery from filling the empty windows that make no difference to its readers.
//!
//! In the extended dialect, a subquery returns its empty windows as it does alone. Short windows over sparse
//! points would then exhaust the memory, although most outer queries skip nulls. So this pass evaluates the
//! row of an empty window, and follows it outward. If a condition removes it, or only functions that ignore
//! it read it, `fill(null)` becomes `fill(none)`. In doubt, the windows stay.

use std::rc::Rc;

use tidemark_engine::scan::filter::IntegerDivision;
use tidemark_engine::scan::request::Expr as ScanExpr;
use tidemark_influxql::ast::{BinaryOp, Fill};
use tidemark_model::Value;

use super::eval::ColumnExpr;
use crate::bind::tree::{BoundSelect, Node, Relation, SeriesKey, Typed};
use crate::functions::table::{Class, Function};

/// A value in the row of an empty window.
#[derive(Clone, PartialEq)]
enum Cell {
    Null,
    Constant(Value),
    /// It depends on the time, the series or other rows.
    Varying,
}

/// A query, and the index of the source through which it reads the row.
type Reader<'a> = (&'a BoundSelect, usize);

impl BoundSelect {
    /// Returns the query without the needless fills. `readers` lists the outer queries, outermost first.
    pub(super) fn without_needless_fills(&self, readers: &[Reader<'_>]) -> Self {
        let mut select = self.clone();
        if self.fill == Fill::Null && !self.is_raw && !readers.is_empty() && !self.needs_fill(readers) {
            select.fill = Fill::None;
        }
        for (at, inner) in self.subqueries() {
            let inner = inner.without_needless_fills(&[readers, &[(self, at)]].concat());
            select.sources[at].relation = Relation::Subquery(Rc::new(inner));
        }
        select
    }

    fn needs_fill(&self, readers: &[Reader<'_>]) -> bool {
        if self.windows.interval.is_none() || !self.date_parts.is_empty() {
            return false;
        }
        // Without the fill, a count would be null in the windows in which only other calls have a result.
        let calls = Vec::from_iter(self.fields.iter().flat_map(Typed::calls));
        let count = calls.iter().find(|it| it.function() == Some(Function::Count));
        let has_same_windows = |call: &&Typed| {
            let is_plain = |it: Function| it.has_one_row_per_window() && it.class() != Class::Counter;
            call.function().is_some_and(is_plain) && count.is_none_or(|count| count.args[0] == call.args[0])
        };
        if (count.is_some() && !calls.iter().all(has_same_windows)) || self.fields.iter().any(feeds_function)
        {
            return true;
        }
        self.passes_on(self.fields.iter().map(|it| evaluate(it, &without_points)).collect(), readers)
    }

    /// Returns whether a `row` of this query can affect the statement's result.
    fn passes_on(&self, row: Vec<Cell>, readers: &[Reader<'_>]) -> bool {
        let output =
            |it: &Typed| if let Node::Output(at) = it.node { row[at].clone() } else { Cell::Varying };
        if self.having.as_ref().is_some_and(|having| is_false(having, &output)) {
            return false;
        }
        let ranks_rows =
            self.ranks_rows || (self.has_limits() && self.having.is_some()) || !self.order.is_empty();
        let counts_rows =
            (self.limits.limit, self.limits.offset) != (0, 0) || (ranks_rows && self.has_limits());
        let Some((&(reader, source), outer)) =
            readers.split_last().filter(|_| !counts_rows && !self.ranks_rows)
        else {
            return !self.is_written || counts_rows || row.iter().any(|it| *it != Cell::Null);
        };
        let input = |it: &Typed| {
            it.as_column().and_then(|it| it.place_in(source)).map_or(Cell::Varying, |at| row[at].clone())
        };
        if reader.sources[source].condition.as_ref().is_some_and(|it| is_false(it, &input)) {
            return false;
        }
        let keys = reader.series_order.iter().filter_map(|key| match &key.0 {
            SeriesKey::Value(value) if !reader.ranks_rows => Some(value),
            _ => None,
        });
        let reads_rows = |it: &Typed| it.function().is_some() && it.args[0].calls().next().is_none();
        let mut calls = reader.fields.iter().chain(keys).flat_map(|it| it.find(reads_rows));
        if calls.any(|call| !reader.ignores(call, source, &input)) {
            return true;
        }
        reader.is_raw
            && (!matches!(reader.fill, Fill::Null | Fill::None)
                || reader.has_lags()
                || reader.passes_on(reader.fields.iter().map(|it| evaluate(it, &input)).collect(), outer))
    }

    /// Returns whether a call gives the same result without a row of the source with index `at`.
    fn ignores(&self, call: &Typed, at: usize, input: &dyn Fn(&Typed) -> Cell) -> bool {
        let (value, source) = (evaluate(&call.args[0], input), &self.sources[at]);
        if value == Cell::Null {
            let states =
                call.step_condition().into_iter().flat_map(|it| it.find(|it| it.as_column().is_some()));
            return states.filter(|it| it.kind.is_field()).all(|it| input(it) == Cell::Null);
        }
        // Each series has a window with points, so only a whole range is sure to have a result anyway.
        let Relation::Subquery(inner) = &source.relation else { return false };
        let is_whole = self.windows.interval.is_none()
            && self.date_parts.is_empty()
            && self.computed_tags.is_empty()
            && source.condition.is_none()
            && inner.having.is_none()
            && !inner.is_raw;
        let output = call.args[0].as_column().and_then(|it| it.place_in(at));
        let is_count = output.is_some_and(|it| inner.fields[it].function() == Some(Function::Count));
        let is_zero = matches!(value, Cell::Constant(Value::Integer(0) | Value::Float(0.0)));
        match call.function() {
            Some(Function::Sum) => is_whole && is_zero && (is_count || has_default(&call.args[0])),
            Some(Function::Max) => is_whole && is_count,
            _ => false,
        }
    }
}

/// Returns whether an expression that is not null in an empty window is never null.
fn has_default(expr: &Typed) -> bool {
    let is_number = |it: &Typed| matches!(it.node, Node::Integer(_) | Node::Float(_));
    match expr.node {
        Node::Call(Function::Coalesce) => expr.args.len() > 1,
        // Each chunk ends with a result, and an odd one is the `ELSE`.
        Node::Call(Function::Case) => {
            expr.args.len() % 2 == 1 && expr.args.chunks(2).filter_map(<[Typed]>::last).all(is_number)
        }
        _ => false,
    }
}

/// Returns whether an empty window gives a value to a function of windows, which affects its other results.
fn feeds_function(field: &Typed) -> bool {
    field.contains(|it| {
        let reads_windows = (it.function().is_some() || it.is_lag()) && it.args[0].calls().next().is_some();
        reads_windows && evaluate(&it.args[0], &without_points) != Cell::Null
    })
}

/// Returns the value of a call or a column of an aggregating query in an empty window.
fn without_points(input: &Typed) -> Cell {
    match input.node {
        Node::Call(Function::Count) => Cell::Constant(Value::Integer(0)),
        // Other series have points in the window.
        Node::Call(Function::Lag | Function::Total) => Cell::Varying,
        Node::Call(_) | Node::Column(_) => Cell::Null,
        _ => Cell::Varying,
    }
}

fn is_false(condition: &Typed, input: &dyn Fn(&Typed) -> Cell) -> bool {
    let mut terms = condition.operands(BinaryOp::And).map(|term| evaluate(term, input));
    terms.any(|it| matches!(it, Cell::Null | Cell::Constant(Value::Boolean(false))))
}

/// `input` returns the values of the calls and of the leaves that are not literals.
fn evaluate(expr: &Typed, input: &dyn Fn(&Typed) -> Cell) -> Cell {
    let is_input = |it: &Typed| {
        it.function().is_some()
            || it.is_lag()
            || matches!(
                it.node,
                Node::Column(_) | Node::Output(_) | Node::GroupTag(_) | Node::Time | Node::DatePart(_)
            )
    };
    if is_input(expr) {
        return input(expr);
    } else if expr.find(is_input).any(|it| input(it) == Cell::Varying) {
        return Cell::Varying;
    }
    let mut leaf = |it: &Typed| {
        is_input(it).then(|| match input(it) {
            Cell::Constant(value) => ScanExpr::Literal(value),
            _ => ScanExpr::column(None),
        })
    };
    // In WHERE, the quotients that keep their fraction have a float operand.
    let results = [IntegerDivision::Float, IntegerDivision::Integer].map(|division| {
        let program = ColumnExpr::compile(expr, division, &mut leaf);
        program.map_or(Cell::Varying, |it| it.evaluate(&[0], &[]).get(0).map_or(Cell::Null, Cell::Constant))
    });
    match results {
        [Cell::Constant(Value::Boolean(a)), Cell::Constant(Value::Boolean(b))] if a != b => Cell::Varying,
        [result, _] => result,
    }
}
