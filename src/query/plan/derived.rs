//! Derives the simpler queries that the planner splits a SELECT into.

use std::collections::BTreeSet;

use tidemark_influxql::ast::{Expr, Fill, VarRef};

use super::join::measurement_names;
use super::rewrite::{ResolvedSelect, ResolvedSource, type_in_sources};
use super::types::{Type, is_selector};
use crate::compile::columns::field_name;
use crate::compile::walk::collect_calls;
use crate::error::{Result, bail};

impl ResolvedSelect {
    pub(super) fn clear_limits(&mut self) {
        let statement = &mut self.compiled.statement;
        (statement.limit, statement.offset, statement.slimit, statement.soffset) = (0, 0, 0, 0);
    }

    /// Returns a copy that has no join, date parts, HAVING, ORDER BY, limits or INTO.
    pub(super) fn without_result_clauses(&self) -> Self {
        let mut select = self.clone();
        select.clear_limits();
        select.joined.clear();
        select.compiled.date_parts.clear();
        let statement = &mut select.compiled.statement;
        (statement.target, statement.having, statement.sort_fields) = (None, None, Vec::new());
        select
    }

    /// Removes the windows and the fill.
    pub(super) fn into_raw(mut self) -> Self {
        (self.compiled.interval, self.compiled.fill, self.compiled.is_raw) = (None, Fill::None, true);
        self
    }

    fn has_limits(&self) -> bool {
        let statement = &self.compiled.statement;
        (statement.limit, statement.offset, statement.slimit, statement.soffset) != (0, 0, 0, 0)
    }

    /// Returns whether each input row comes from one stored point, so that the cores can compute it.
    pub(super) fn reads_points(&self) -> bool {
        match self.sources.as_slice() {
            [ResolvedSource::Subquery(inner)] => {
                inner.compiled.is_raw && !inner.is_arranged() && !inner.has_limits() && inner.reads_points()
            }
            _ => !self.reads_subquery(),
        }
    }

    /// Narrows the time range of a query that [reads points](Self::reads_points) to the stored data, so that
    /// it has few time zone transitions.
    pub(super) fn narrowed(mut self) -> Self {
        if let [ResolvedSource::Subquery(inner)] = self.sources.as_slice() {
            let inner = Self::clone(inner).narrowed();
            self.stored_range = Some((inner.compiled.start, inner.compiled.end));
            self.sources = vec![ResolvedSource::subquery(inner)];
        }
        if let Some((start, end)) = self.stored_range {
            let compiled = &mut self.compiled;
            (compiled.start, compiled.end) = (compiled.start.max(start), compiled.end.min(end));
        }
        self
    }

    /// Makes a query that [reads points](Self::reads_points) skip those after `end`.
    pub(super) fn ending_by(mut self, end: i64) -> Self {
        if let [ResolvedSource::Subquery(inner)] = self.sources.as_slice() {
            self.sources = vec![ResolvedSource::subquery(Self::clone(inner).ending_by(end))];
        }
        self.compiled.end = self.compiled.end.min(end);
        self
    }

    /// Returns the inclusive end of the time range that is read, which subqueries may shorten. Returns
    /// `None` if it differs between the sources.
    pub(super) fn input_end(&self) -> Option<i64> {
        let mut ends = self.sources.iter().map(|source| match source {
            ResolvedSource::Measurement(_) => Some(self.compiled.end),
            ResolvedSource::Subquery(inner) => inner.input_end(),
        });
        let first = ends.next().unwrap_or(Some(self.compiled.end));
        first.filter(|_| ends.all(|end| end == first))
    }

    /// Fails if the stored values that `arguments` read can come from one measurement in several sources,
    /// because a counter function would take the alternating points for resets. Follows subqueries that pass
    /// stored values on, but not those that compute new ones, such as sums.
    pub(super) fn check_single_origin(&self, arguments: &[&Expr]) -> Result<()> {
        let mut names = BTreeSet::new();
        for argument in arguments {
            let (mut refs, mut seen) = (Vec::new(), BTreeSet::new());
            argument.walk(&mut |expr| {
                if let Expr::VarRef(var) = expr {
                    refs.push(VarRef::new(
                        self.split_qualified(var).map_or(var.name.clone(), |it| it.1.name),
                    ));
                }
            });
            names.extend(refs.iter().map(|var| var.name.clone()));
            for source in self.sources.iter().map(std::slice::from_ref) {
                if refs.iter().all(|var| matches!(type_in_sources(source, var), Type::Unknown | Type::Tag)) {
                    continue;
                }
                let of_source = BTreeSet::from_iter(measurement_names(source));
                if let Some(name) = of_source.into_iter().find_map(|name| seen.replace(name)) {
                    bail!(
                        "increase, rate and time_weighted_mean cannot read {name} from several sources; use \
                         one subquery with the function for each source"
                    );
                }
            }
        }
        self.sources.iter().try_for_each(|source| match source {
            ResolvedSource::Subquery(inner) => inner.check_single_origin(&inner.values_passed_on(&names)),
            ResolvedSource::Measurement(_) => Ok(()),
        })
    }

    /// Returns the expressions whose input values the columns with these names return without combining them.
    fn values_passed_on(&self, names: &BTreeSet<String>) -> Vec<&Expr> {
        let mut passed = Vec::new();
        for field in self.fields.iter().filter(|field| names.contains(&field_name(field))) {
            let mut calls = Vec::new();
            collect_calls(&field.expr, &mut calls);
            if calls.is_empty() {
                passed.push(&field.expr);
            }
            passed.extend(calls.into_iter().filter_map(|expr| match expr {
                Expr::Call(call)
                    if is_selector(&call.name) || matches!(&*call.name, "distinct" | "mode" | "median") =>
                {
                    call.args.first()
                }
                _ => None,
            }));
        }
        passed
    }

    /// Returns the tags that tell the series of the sources apart. `grouped` has the GROUP BY tags of this
    /// query and its outer queries. Fails if grouping by more tags would change the limits of a subquery.
    pub(super) fn tag_keys(&self, grouped: &[String]) -> Result<BTreeSet<String>> {
        let mut keys = BTreeSet::new();
        for source in &self.sources {
            match source {
                ResolvedSource::Subquery(inner) => keys.extend(inner.dimensions.iter().cloned()),
                ResolvedSource::Measurement(measurement) => {
                    keys.extend(
                        measurement.schema.tag_keys.iter().map(|key| String::from_utf8_lossy(key).into()),
                    );
                }
            }
            // A raw subquery returns the rows of all its stored series, whatever it groups by.
            if let ResolvedSource::Subquery(inner) = source
                && inner.compiled.is_raw
            {
                let grouped = [grouped, &inner.dimensions].concat();
                let stored = inner.tag_keys(&grouped)?;
                if inner.has_limits() && !stored.is_subset(&grouped.into_iter().collect()) {
                    bail!("increase, rate and time_weighted_mean need GROUP BY * in a subquery with limits");
                }
                keys.extend(stored);
            }
        }
        Ok(keys)
    }
}
