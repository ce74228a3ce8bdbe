//! The order in which a plan returns its rows, which is part of the [contract](crate::exec::contract).

use super::operators::{Operator, PartKind};
use super::tree::{CallInput, CallNode, Plan, PlannedSource, RowOrder, SubquerySource};
use crate::functions::reduce::Reduce;
use crate::functions::transform::Transform;

impl Plan {
    pub(crate) fn input_order(&self) -> RowOrder {
        let order = |source: &PlannedSource| match source {
            PlannedSource::Measurement(_) => RowOrder::Time,
            PlannedSource::Subquery(subquery) => subquery.order,
        };
        self.sources.iter().map(order).max().unwrap_or(RowOrder::Time)
    }

    pub(crate) fn row_order(&self) -> RowOrder {
        match (&self.operator, self.calls.first().map(|call| &call.node)) {
            _ if self.ranks_series() => RowOrder::Listed,
            (Operator::Combine(parts), _) if !parts.date_parts.is_empty() => RowOrder::Listed,
            (Operator::Arrange(steps), _) if steps.row_order.iter().any(|key| key.column.is_some()) => {
                RowOrder::Listed
            }
            (Operator::Arrange(steps), _) if !steps.row_order.is_empty() => RowOrder::Time,
            (_, None) => self.input_order(),
            // As in InfluxDB, these always ascend within a window.
            (_, Some(CallNode::Reduce { function: Reduce::Top(_) | Reduce::Bottom(_), .. }))
                if !self.ascending =>
            {
                RowOrder::Listed
            }
            _ => RowOrder::Time,
        }
    }

    /// Returns whether ORDER BY or SORDER BY sorts the series by their values.
    pub(crate) fn ranks_series(&self) -> bool {
        match &self.operator {
            Operator::Arrange(steps) => !steps.series_order.is_empty(),
            Operator::Rank(ranking) => !ranking.restores_order,
            _ => false,
        }
    }

    pub(crate) fn has_one_row_per_window(&self) -> bool {
        fn has_one_row(node: &CallNode) -> bool {
            use Reduce::{Bottom, Distinct, Sample, Top};
            match (node, node.input()) {
                (CallNode::Reduce { function, .. }, _) => {
                    !matches!(function, Distinct | Sample(_) | Top(_) | Bottom(_))
                }
                (CallNode::Transform { transform: Transform::Integral { .. }, .. }, _) => true,
                (_, CallInput::Call(inner)) => has_one_row(&inner.node),
                (_, CallInput::Column(_)) => false,
            }
        }
        let is_windowed = |plan: &Self| plan.calls.iter().all(|call| has_one_row(&call.node));
        match &self.operator {
            Operator::Combine(combination) => self.subqueries().enumerate().all(|(at, source)| {
                let mut parts = combination.parts.iter().filter(|part| part.source == at);
                match parts.any(|part| matches!(part.kind, PartKind::Results | PartKind::RunningTotal { .. }))
                {
                    true => source.has_empty_result || source.has_one_row_per_window(),
                    false => is_windowed(source),
                }
            }),
            Operator::Rank(_) | Operator::Totals(_) | Operator::Lags(_) => {
                self.subqueries().take(1).all(Self::has_one_row_per_window)
            }
            _ => !self.calls.is_empty() && is_windowed(self),
        }
    }
}

impl SubquerySource {
    /// Returns whether the rows must be buffered to put them in the order that the outer query reads.
    pub(crate) fn is_merged(&self) -> bool {
        self.order != RowOrder::BySeries && (self.plan.is_regrouped() || self.plan.row_order() != self.order)
    }
}
