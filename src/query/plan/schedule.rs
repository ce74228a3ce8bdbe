//! Separates the conditions on `date_part` from the input of a counter function.
//!
//! They must not remove points: the next step would span the excluded time, and the previous value would hold
//! through it. They become a [`Schedule`] instead, and are refused wherever that is not possible.

use std::collections::BTreeSet;
use std::sync::Arc;

use tidemark_engine::scan::filter::IntegerDivision;
use tidemark_influxql::ast::{BinaryOp, Expr};
use tidemark_influxql::duration::DAY;

use super::eval::ColumnExpr;
use super::rewrite::{ResolvedSelect, ResolvedSource};
use super::where_clause::collect_conjuncts;
use crate::compile::columns::field_name;
use crate::compile::date_part::{DATE_PART, part_of};
use crate::error::{Result, bail};
use crate::functions::schedule::Schedule;

/// Removes the `AND` terms that depend only on the time from the condition, and returns them.
pub(super) fn take_schedule(select: &mut ResolvedSelect, argument: &Expr) -> Result<Option<Schedule>> {
    let (condition, mut terms) = (select.compiled.condition.clone(), Vec::new());
    condition.iter().for_each(|condition| collect_conjuncts(condition, &mut terms));
    let (on_time, others): (Vec<&Expr>, Vec<&Expr>) =
        terms.into_iter().partition(|term| has_date_part(term) && names_in(&[term]).is_empty());
    let conjunction = |terms: Vec<&Expr>| Expr::chain(BinaryOp::And, terms.into_iter().cloned().collect());
    let on_time = conjunction(on_time);
    if on_time.is_some() {
        select.compiled.condition = conjunction(others).map(Arc::new);
    }
    if depends_on_date(select, vec![argument]) {
        bail!(
            "date_part: increase, rate and time_weighted_mean accept it only in their own WHERE, joined \
             by AND to any conditions on fields and tags"
        );
    }
    let Some(on_time) = on_time else { return Ok(None) };
    let mut resolution = DAY;
    on_time.walk(&mut |expr| resolution = resolution.min(part_of(expr).map_or(DAY, |it| it.resolution())));
    let condition = ColumnExpr::compile(&on_time, IntegerDivision::Integer, &|_| None)?;
    Ok(Some(Schedule { condition, resolution }))
}

/// Returns whether `date_part` affects the rows of a query, or the values of `exprs` in them.
fn depends_on_date<'a>(select: &'a ResolvedSelect, mut exprs: Vec<&'a Expr>) -> bool {
    exprs.extend(select.compiled.condition.as_deref());
    if exprs.iter().copied().any(has_date_part) {
        return true;
    }
    select.sources.iter().any(|source| {
        let ResolvedSource::Subquery(inner) = source else { return false };
        let having = Vec::from_iter(&inner.compiled.statement.having);
        let names = &names_in(&exprs) | &names_in(&having);
        let used = inner.fields.iter().filter(|field| names.contains(field_name(field).as_str()));
        !inner.compiled.date_parts.is_empty()
            || depends_on_date(inner, used.map(|field| &field.expr).chain(having).collect())
    })
}

fn has_date_part(expr: &Expr) -> bool {
    expr.contains_call(&|name| name == DATE_PART)
}

fn names_in<'a>(exprs: &[&'a Expr]) -> BTreeSet<&'a str> {
    let mut names = BTreeSet::new();
    for expr in exprs {
        expr.walk(&mut |expr| {
            if let Expr::VarRef(var) = expr {
                names.insert(var.name.as_str());
            }
        });
    }
    names
}
