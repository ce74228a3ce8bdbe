//! Plans the steps that form and order whole series: computed tags and SORDER BY.

use std::rc::Rc;

use tidemark_influxql::ast::{BinaryOp, Fill};

use super::operators::{Operator, Ranking, Regrouping, TagOrigin};
use super::planner::Planner;
use super::tree::{CallNode, Plan};
use crate::bind::tree::{BoundSelect, BoundSource, InputColumn, Relation, RowLimits, SeriesKey, Typed};
use crate::bind::types::Type;
use crate::error::Result;
use crate::functions::reduce::Reduce;
use crate::functions::table::Function;

impl Planner<'_> {
    /// The first source is the query without SLIMIT and SOFFSET. The second computes the keys.
    pub(super) async fn plan_ranked(
        &self,
        dimensions: Vec<String>,
        outer_dimension_count: usize,
    ) -> Result<Plan> {
        let (select, mut values) = (self.select, Vec::new());
        let limits = RowLimits { slimit: 0, soffset: 0, ..select.limits };
        let mut unranked = BoundSelect { limits, outer_ascending: None, is_written: false, ..select.clone() };
        let keys = Vec::from_iter(unranked.series_order.drain(..).map(|(key, ascending)| match key {
            SeriesKey::Name => (SeriesKey::Name, ascending),
            SeriesKey::Tag(name, kind) => (SeriesKey::Tag(name, kind), ascending),
            SeriesKey::Value(value) => {
                values.push(value);
                (SeriesKey::Value(values.len() - 1), ascending)
            }
        }));
        let mut rows =
            Box::pin(self.for_select(&unranked).plan(dimensions.clone(), dimensions.len())).await?;
        if let Operator::Arrange(steps) = &mut rows.operator {
            steps.series_order.clear();
        }
        let ascending = select.outer_ascending.unwrap_or(select.ascending);
        let mut plan = self.ranking(rows, Ranking { keys, restores_order: false });
        if !values.is_empty() {
            self.count_parts(1)?;
            if select.ranks_rows {
                let (limits, order, outer_ascending) =
                    (RowLimits::default(), Vec::new(), Some(select.ascending));
                let rows = BoundSelect { limits, order, outer_ascending, ..unranked.clone() };
                let sources =
                    vec![BoundSource { relation: Relation::Subquery(Rc::new(rows)), condition: None }];
                unranked =
                    BoundSelect { sources, computed_tags: Vec::new(), ..unranked.selecting(Vec::new()) };
            }
            unranked.date_parts.clear();
            self.add_source(&mut plan, &unranked.into_raw().computing(values), dimensions).await?;
        }
        Ok(Plan { outer_dimension_count, ascending, ..plan })
    }

    /// Plans a subquery in its own direction. A ranking without keys makes the outer query sort its rows.
    pub(super) async fn plan_reversed(
        &self,
        dimensions: Vec<String>,
        outer_dimension_count: usize,
    ) -> Result<Plan> {
        let (alone, count) = (BoundSelect { outer_ascending: None, ..self.select.clone() }, dimensions.len());
        let rows = Box::pin(self.for_select(&alone).plan(dimensions, count)).await?;
        let plan = self.ranking(rows, Ranking { keys: Vec::new(), restores_order: false });
        Ok(Plan { outer_dimension_count, ascending: !alone.ascending, slimit: 0, soffset: 0, ..plan })
    }

    fn ranking(&self, rows: Plan, ranking: Ranking) -> Plan {
        let (operator, outputs) = (Operator::Rank(ranking), rows.outputs.clone());
        let mut plan =
            Plan { operator, outputs, limit: 0, offset: 0, ..self.empty_plan(rows.dimensions.clone()) };
        plan.push_source(rows);
        plan
    }

    /// Plans a query with computed tags. Its source returns the inputs of its calls, and then those tags.
    pub(super) async fn plan_regrouped(&self, dimensions: Vec<String>) -> Result<Plan> {
        let (select, (outer, mut inner)) = (self.select, self.select.split_at_arguments());
        let mut plan = Plan { fill: select.fill, ..self.empty_plan(dimensions) };
        self.count_parts(1)?;
        self.for_select(&outer).plan_columns(&mut plan).await?;
        if self.subquery_copies(&plan)?.len() > 1 {
            return Box::pin(self.plan_combined(plan.dimensions)).await;
        }
        let places = plan.inputs.iter().filter_map(|input| input.place_in(0));
        inner.fields = places.map(|at| inner.fields[at].clone()).collect();
        inner.widen((plan.windows.start, plan.windows.end), plan.read_range);
        let (mut grouped, mut origins, mut types) = (Vec::new(), Vec::new(), Vec::new());
        for name in &plan.dimensions {
            let stored = match select.computed_tags.iter().find(|tag| tag.name == *name) {
                None => name,
                Some(tag) => match tag.renamed.as_ref().filter(|_| !select.reads_subquery()) {
                    Some(stored) => stored,
                    None => {
                        origins.push(TagOrigin::Column(types.len()));
                        types.push(tag.value.kind);
                        inner.fields.push(tag.value.clone());
                        continue;
                    }
                },
            };
            let known = grouped.iter().position(|it| it == stored);
            origins.push(TagOrigin::Tag(known.unwrap_or(grouped.len())));
            grouped.extend(known.is_none().then(|| stored.clone()));
        }
        let (reads_histograms, is_streamed) = (use_histograms(&mut plan, &mut inner), select.is_streamed());
        self.add_source(&mut plan, &inner, grouped).await?;
        plan.operator = Operator::Regroup(Regrouping { origins, types, reads_histograms, is_streamed });
        if is_streamed {
            return Ok(plan);
        }
        let tags = plan.dimensions.iter().map(|name| SeriesKey::Tag(name.clone(), Type::Tag));
        let keys = [SeriesKey::Name].into_iter().chain(tags).map(|key| (key, select.ascending)).collect();
        Ok(self.ranking(plan, Ranking { keys, restores_order: true }))
    }
}

impl BoundSelect {
    /// Returns whether INTO can write the series of computed tags as they come.
    pub(super) fn is_streamed(&self) -> bool {
        let is_plain = !self.is_combined && self.having.is_none() && self.order.is_empty();
        self.is_written && is_plain && !self.has_limits() && self.series_order.is_empty()
    }
}

/// If the plan only counts a field by one number, makes the cores count, and the plan add up their counts.
fn use_histograms(plan: &mut Plan, source: &mut BoundSelect) -> bool {
    let ([call], [counted, key]) = (plan.calls.as_mut_slice(), source.fields.as_slice()) else {
        return false;
    };
    let is_suitable = call.node.count_distinct_column().is_none()
        && counted.as_column().is_some()
        && key.kind.is_number()
        && !source.reads_subquery();
    let (true, CallNode::Reduce { function: function @ Reduce::Count, .. }) = (is_suitable, &mut call.node)
    else {
        return false;
    };
    let mut key = key.clone();
    if !key.propagates_nulls() || !key.contains(|it| it == counted) {
        let is_present = Typed::binary(BinaryOp::Equal, counted.clone(), counted.clone());
        key = Typed::call(Function::Case, vec![is_present, key]);
    }
    let count = Typed::call(Function::Count, vec![counted.clone()]);
    source.fields = vec![count, Typed::call(Function::Histogram, vec![key])];
    (source.windows, source.fill, source.is_raw) = (plan.windows, Fill::None, false);
    *function = Reduce::Sum;
    plan.inputs[0] = Rc::new(InputColumn::new("", Type::Integer, Vec::new()));
    true
}
