//! Plans `CASE` expressions.
//!
//! A function of a `CASE` is planned as a function of a subquery's column, which the cores can compute.

use std::collections::BTreeMap;

use tidemark_influxql::ast::{BinaryOp, CASE, Call, DataType, Expr, Field, VarRef};

use super::rewrite::{ResolvedSelect, ResolvedSource, type_in_sources};
use super::types::{Type, is_scalar_function};
use crate::compile::walk::{collect_refs, replace_outermost};
use crate::error::{QueryError, Result};

/// Bounds the size of the condition that [`raw_argument`] adds.
const FIELDS_MAX: usize = 64;

fn is_present(var: &VarRef) -> Expr {
    Expr::binary(BinaryOp::Equal, Expr::VarRef(var.clone()), Expr::VarRef(var.clone()))
}

fn is_tag(sources: &[ResolvedSource], var: &VarRef) -> bool {
    var.data_type != Some(DataType::AnyField) && type_in_sources(sources, var) == Type::Tag
}

/// Makes a missing tag the empty string, as it is in WHERE, if the expression contains a `CASE`.
pub(super) fn with_empty_tags(expr: &Expr, sources: &[ResolvedSource]) -> Option<Expr> {
    let mut expr = expr.contains_call(&|name| name == CASE).then(|| expr.clone())?;
    replace_outermost(&mut expr, &mut |expr| match expr {
        Expr::VarRef(var) if is_tag(sources, var) => {
            Some(Expr::call(CASE, vec![is_present(var), expr.clone(), Expr::String(String::new())]))
        }
        _ => None,
    });
    Some(expr)
}

/// Returns an expression for a raw query that yields the input of a function. A `CASE` becomes null in rows
/// without any of its fields, so that its values do not depend on what else is selected.
pub(super) fn raw_argument(argument: &Expr, sources: &[ResolvedSource]) -> Result<Expr> {
    if argument.arguments_of(CASE).is_none_or(<[Expr]>::is_empty) {
        return Ok(argument.clone());
    }
    let mut fields = Vec::new();
    collect_refs(argument, &mut fields);
    fields.retain(|var| !is_tag(sources, var));
    fields.sort();
    fields.dedup();
    let conditions = fields.iter().take(FIELDS_MAX).map(|var| is_present(var));
    match Expr::chain(BinaryOp::Or, conditions.collect()) {
        Some(condition) if fields.len() <= FIELDS_MAX => {
            Ok(Expr::call(CASE, vec![condition, argument.clone()]))
        }
        _ => Err(QueryError::statement(format!("CASE in a function must use 1 to {FIELDS_MAX} fields"))),
    }
}

pub(super) fn has_case_argument(expr: &Expr) -> bool {
    let Expr::Call(call) = expr else { return false };
    call.args.first().is_some_and(|first| first.arguments_of(CASE).is_some())
        && !is_scalar_function(&call.name)
}

/// Moves the `CASE` arguments of functions to a subquery. Returns `None` if there are none.
pub(super) fn with_subquery(select: &ResolvedSelect) -> Result<Option<ResolvedSelect>> {
    let mut is_needed = false;
    select.fields.iter().for_each(|field| field.expr.walk(&mut |expr| is_needed |= has_case_argument(expr)));
    if !is_needed {
        return Ok(None);
    }
    let (mut outer, mut columns) = (select.clone(), BTreeMap::new());
    for field in &mut outer.fields {
        field.expr.walk_mut(&mut |expr| {
            let Expr::Call(Call { name, args }) = expr else { return };
            let Some(argument) = args.first_mut().filter(|_| !is_scalar_function(name)) else { return };
            let column = match &*argument {
                // A function cannot read the tags of a measurement, but it could read them from the subquery.
                Expr::VarRef(var)
                    if type_in_sources(&select.sources, var) == Type::Tag && !select.reads_subquery() =>
                {
                    Expr::call(CASE, Vec::new())
                }
                Expr::Call(call) if call.name != CASE => return,
                _ => argument.clone(),
            };
            // The text includes any cast, and the prefix keeps it apart from the names of fields.
            let name = format!("\0{column}");
            *argument = Expr::var(&name);
            columns.insert(name, column);
        });
        field.expr.walk(&mut |expr| {
            if let Expr::VarRef(var) = expr {
                columns.entry(var.name.clone()).or_insert_with(|| expr.clone());
            }
        });
    }
    let mut inner = select.without_result_clauses().into_raw();
    inner.fields.clear();
    for (name, expr) in columns {
        // The outer query would take a column with a type error for a missing one.
        select.type_of(&expr)?;
        inner.fields.push(Field { expr: raw_argument(&expr, &select.sources)?, alias: Some(name) });
    }
    (outer.sources, outer.compiled.condition) = (vec![ResolvedSource::subquery(inner)], None);
    Ok(Some(outer))
}
