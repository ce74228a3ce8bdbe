//! Advises where a valid statement returns a number that its author probably did not mean.

use std::collections::BTreeSet;

use tidemark_influxql::ast::{BinaryOp, Fill};

use super::numbers::exact_type;
use super::scope::Scope;
use super::tree::{Node, Typed};
use super::types::Type;
use crate::compile::Dialect;
use crate::compile::walk::innermost_argument;
use crate::functions::table::Function;

impl Scope<'_> {
    /// Checks the bound columns, which have these `names`, and the conditions.
    pub(super) fn advise_on_results(&self, names: &[String]) {
        if self.dialect == Dialect::InfluxQl && self.outer.is_some() {
            self.advise_on_subquery(names);
        }
        self.advise_on_removed_readings();
        self.advise_on_join_tags();
        let mut kept = self.select.statement.fields.iter().filter(|it| it.keeps_names());
        let extreme = |it: Option<Function>| it.filter(|it| matches!(it, Function::Min | Function::Max));
        if let Some(function) = kept.by_ref().skip(1).find_map(|it| extreme(innermost_argument(&it.expr).0)) {
            let name = function.name();
            self.advise(format!(
                "{name}(*) AS * omits the fields that an earlier column has named; without AS *, its columns \
                 are named {name}_field"
            ));
        }
    }

    fn advise_on_subquery(&self, names: &[String]) {
        let (select, statement) = (self.select, &self.select.statement);
        for (field, name) in self.fields.iter().zip(names) {
            if field.kind == Type::Integer && exact_type(field) == Type::Float {
                self.advise(format!(
                    "the outer query truncates {name} to an integer; to keep its fraction, multiply it by 1.0"
                ));
            } else if field.contains(|it| it.function() == Some(Function::Stddev)) {
                self.advise(format!(
                    "{name} is not a number for a single point, which makes an outer mean or sum null; add \
                     WHERE {name} >= 0 to the outer query"
                ));
            } else if field.contains(|it| it.function() == Some(Function::Count))
                && select.interval.is_some()
                && statement.fill == Fill::Null
            {
                self.advise(format!("a subquery omits the windows in which {name} is 0; add fill(0) to it"));
            }
        }
        let outermost = self.levels().last().unwrap_or(self);
        let is_counted = |tag: &String| outermost.dimensions.contains(tag);
        if (statement.slimit, statement.soffset) != (0, 0)
            && !outermost.select.has_dimension_wildcard
            && !self.dimensions.iter().all(is_counted)
        {
            self.advise(
                "SLIMIT and SOFFSET in a subquery count only the groups of the outermost query; add \
                 SORDER BY with the subquery's tags"
                    .into(),
            );
        }
    }

    /// Checks for math on measurements of which each lacks a GROUP BY tag that another has.
    fn advise_on_join_tags(&self) {
        let columns = self.fields.iter().flat_map(Typed::columns).filter(|it| it.is_repeated);
        let members = BTreeSet::from_iter(columns.filter_map(|it| it.member));
        let has_tag = |member: usize, tag: &String| self.types(tag, Some(member)).has_tag();
        let tags =
            Vec::from_iter(self.dimensions.iter().filter(|tag| members.iter().any(|it| has_tag(*it, tag))));
        if !tags.is_empty() && !members.iter().any(|member| tags.iter().all(|tag| has_tag(*member, tag))) {
            self.advise(
                "the groups of the join never match, because no measurement has all of the GROUP BY tags; \
                 group by the tags of one of them"
                    .into(),
            );
        }
    }

    /// Checks for a WHERE that removes points which a function then spans.
    fn advise_on_removed_readings(&self) {
        let Some(condition) = self.conditions.iter().flatten().next() else { return };
        for call in self.fields.iter().flat_map(|it| it.find(|it| it.function().is_some_and(spans_points))) {
            let is_other = |name: &str| call.args[0].columns().all(|it| it.name != name);
            let member = call.columns().find_map(|it| it.member);
            let own = self.sources_of(member).find_map(|(at, _)| self.conditions[at].as_ref());
            let terms = || own.unwrap_or(condition).operands(BinaryOp::And);
            let field = terms().flat_map(Typed::columns).find(|it| it.kind.is_field() && is_other(&it.name));
            match (&call.node, field.map(|it| &it.name)) {
                (Node::Call(Function::Integral), _) if terms().any(|it| it.date_parts().next().is_some()) => {
                    self.advise(
                        "integral spans the points that date_part removes here; to count only some \
                         times, use time_weighted_sum"
                            .into(),
                    );
                }
                (Node::Call(function @ (Function::Increase | Function::Rate)), Some(field)) => {
                    let name = function.name();
                    self.advise(format!(
                        "the condition on {field} removes readings, and the next step of {name} spans them, \
                         which is right only for invalid readings; to count some steps, make the condition \
                         the last argument, as in {name}(kwh, mode = 'heat')"
                    ));
                }
                (Node::Call(Function::TimeWeightedMean | Function::TimeWeightedSum), Some(field)) => {
                    self.advise(format!(
                        "the condition on {field} removes points, and the previous value holds through \
                         them; if every point has {field}, CASE in the argument can count them as 0"
                    ));
                }
                _ => {}
            }
        }
    }
}

fn spans_points(function: Function) -> bool {
    function.is_counter() || function == Function::Integral
}
