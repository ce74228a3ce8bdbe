//! Prepares the input of a counter function, which must be all consecutive points of each stored series.
//!
//! If a condition on `date_part` removes points, the next step spans the excluded time, and the previous
//! value holds through it. The function's own conditions on time therefore become a [`Schedule`] instead.

use std::collections::BTreeSet;
use std::rc::Rc;

use tidemark_engine::scan::filter::IntegerDivision;
use tidemark_influxql::ast::{BinaryOp, balanced_tree};
use tidemark_influxql::duration::{DAY, SECOND};

use super::eval::ColumnExpr;
use crate::bind::tree::{BoundSelect, Node, Relation, Typed};
use crate::error::{Result, bail};
use crate::functions::schedule::Schedule;
use crate::functions::table::{Class, Function};

/// Returns the output columns of the source with index `at` that `exprs` read.
fn outputs_read(exprs: &[&Typed], at: usize) -> BTreeSet<usize> {
    exprs.iter().flat_map(|expr| expr.columns()).filter_map(|column| column.place_in(at)).collect()
}

impl BoundSelect {
    /// Removes the `AND` terms that depend only on the time from the condition of a counter's `call`, and
    /// returns them. Durations are measured only to the second.
    pub(super) fn take_schedule(&mut self, call: &Typed) -> Result<Option<Schedule>> {
        let argument = &call.args[0];
        let resolution_min = if call.function() == Some(Function::TimeWeightedMean) { SECOND } else { 1 };
        // The sources of one argument share their condition, also in a join.
        let source =
            (0..self.sources.len()).find(|at| argument.columns().any(|it| it.place_in(*at).is_some()));
        let condition = source.and_then(|at| self.sources[at].condition.clone());
        let terms = condition.iter().flat_map(|it| it.operands(BinaryOp::And)).cloned();
        let (on_time, others) = terms.partition(|term| {
            let resolution = term.date_parts().map(|part| part.resolution()).min();
            resolution.is_some_and(|it| it >= resolution_min) && term.columns().next().is_none()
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
                        "increase, rate and time_weighted_mean cannot read {} from several sources; use one \
                         subquery with the function for each source",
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
                            "increase, rate and time_weighted_mean need GROUP BY * in a subquery with limits"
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
