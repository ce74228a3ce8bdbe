//! Derives the simpler queries that the planner splits a SELECT into.

use std::collections::BTreeSet;

use tidemark_influxql::ast::Fill;

use super::rewrite::{ResolvedSelect, ResolvedSource};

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

    /// Returns whether the query only filters rows and computes columns from each.
    fn is_row_wise(&self) -> bool {
        let statement = &self.compiled.statement;
        self.compiled.is_raw && !self.is_arranged() && (statement.limit, statement.offset) == (0, 0)
    }

    /// Returns whether each input row comes from one stored point, so that the cores can compute it.
    pub(super) fn reads_points(&self) -> bool {
        match self.sources.as_slice() {
            [ResolvedSource::Subquery(inner)] => inner.is_row_wise() && inner.reads_points(),
            _ => !self.reads_subquery(),
        }
    }

    /// Returns the tags that tell the series of the sources apart.
    pub(super) fn tag_keys(&self) -> BTreeSet<String> {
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
                && inner.is_row_wise()
            {
                keys.extend(inner.tag_keys());
            }
        }
        keys
    }
}
