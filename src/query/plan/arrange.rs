//! Plans the steps that follow the computation of a query's rows: HAVING, ORDER BY and the limits. The query
//! without these clauses, but with its hidden columns, becomes the only source.

use std::collections::BTreeSet;

use tidemark_engine::scan::filter::IntegerDivision;

use super::eval::ColumnExpr;
use super::operators::{Arrangement, Operator};
use super::planner::Planner;
use super::tree::{Output, Plan};
use crate::bind::tree::{BoundSelect, RowLimits, SeriesKey, SortKey};
use crate::bind::types::Type;
use crate::compile::Dialect;
use crate::error::Result;

impl BoundSelect {
    pub(super) fn is_arranged(&self) -> bool {
        // SLIMIT is otherwise passed down to the scans, before a subquery has chosen its series.
        self.chooses_series()
            || ((self.limits.slimit, self.limits.soffset) != (0, 0) && self.has_choosing_subquery())
    }

    fn chooses_series(&self) -> bool {
        self.having.is_some()
            || !self.order.is_empty()
            || self.is_combined
            || !self.computed_tags.is_empty()
            || !self.series_order.is_empty()
            || self.is_reversed()
            || self.has_lags()
    }

    /// Returns whether this is a subquery whose direction is the opposite of the outer query's.
    pub(super) fn is_reversed(&self) -> bool {
        self.outer_ascending == Some(!self.ascending) && self.order.is_empty()
    }

    /// Returns whether this subquery's SLIMIT or SOFFSET counts its own series, as it does alone.
    pub(super) fn picks_own_series(&self) -> bool {
        self.dialect == Dialect::Extended && (self.limits.slimit, self.limits.soffset) != (0, 0)
    }

    /// Makes limits that would count the series as they arrive count them in the order of their sorted tags.
    pub(super) fn rank_by_tags(&mut self, tags: &[String]) {
        let alone = Self { outer_ascending: None, ..self.clone() };
        if alone.is_arranged() && self.order.is_empty() && self.series_order.is_empty() {
            let tags = BTreeSet::from_iter(tags).into_iter().map(|it| SeriesKey::Tag(it.clone(), Type::Tag));
            self.series_order
                .extend([SeriesKey::Name].into_iter().chain(tags).map(|it| (it, alone.ascending)));
        }
    }

    fn has_choosing_subquery(&self) -> bool {
        self.subqueries().any(|(_, inner)| {
            inner.chooses_series() || inner.picks_own_series() || inner.has_choosing_subquery()
        })
    }
}

impl Planner<'_> {
    pub(super) async fn plan_arranged(
        &self,
        dimensions: Vec<String>,
        outer_dimension_count: usize,
    ) -> Result<Plan> {
        let select = self.select;
        let mut unlimited = BoundSelect {
            limits: RowLimits::default(),
            is_written: false,
            outer_ascending: None,
            ..select.clone()
        };
        // The series of computed tags are held in memory, so they should end early if they can.
        let keeps_first_rows = select.having.is_none() && select.order.is_empty() && !select.is_combined;
        if keeps_first_rows && !select.computed_tags.is_empty() && select.limits.limit > 0 {
            unlimited.limits.limit = select.limits.limit.saturating_add(select.limits.offset);
        }
        let source = self.for_select(&unlimited).plan_rows(dimensions.clone(), dimensions.len()).await?;
        let having =
            select.having.as_ref().map(|it| ColumnExpr::compile(it, IntegerDivision::Float, &mut |_| None));
        let (series_order, mut row_order) = (select.order.clone(), select.order.clone());
        if !select.date_parts.is_empty() {
            row_order.push(SortKey { column: None, ascending: select.ascending });
        }
        let mut plan = Plan {
            operator: Operator::Arrange(Arrangement { having: having.transpose()?, row_order, series_order }),
            outer_dimension_count,
            outputs: (0..select.fields.len())
                .filter(|at| !select.hidden.contains(at))
                .map(Output::Aux)
                .collect(),
            ascending: select.outer_ascending.unwrap_or(select.ascending),
            ..self.empty_plan(dimensions)
        };
        plan.push_source(source);
        Ok(plan)
    }
}
