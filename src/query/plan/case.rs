//! Plans `CASE` expressions.
//!
//! A function of a `CASE` is planned as a function of a subquery's column, which the cores can compute.

use std::collections::{BTreeMap, BTreeSet};

use tidemark_influxql::ast::{BinaryOp, CASE, Call, DataType, Expr, Field, VarRef};

use super::columns::{expr_text, field_name, output_fields};
use super::compile::CompiledSource;
use super::rewrite::{ResolvedSelect, ResolvedSource, is_named, type_in_sources};
use super::types::{Type, is_scalar_function};
use super::walk::{collect_refs, replace_outermost};
use super::wildcards::has_wildcard;
use crate::error::{QueryError, Result};

/// Bounds the depth of the condition that [`raw_argument`] adds.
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

/// Decides whether a name is a tag. In a join, it also receives the measurement that the name is read from.
type IsTag<'a> = dyn FnMut(Option<&str>, &str) -> bool + 'a;

impl ResolvedSelect {
    /// Adds `::tag` to the names in `CASE` expressions that have no type and satisfy `is_tag`.
    pub(super) fn cast_unknown_names_in_cases(&mut self, is_tag: &mut IsTag<'_>) {
        let (mut fields, mut having) =
            (std::mem::take(&mut self.fields), self.compiled.statement.having.take());
        for field in &mut fields {
            replace_outermost(&mut field.expr, &mut |expr| self.with_tag_casts(expr, is_tag));
        }
        // Outside its functions, HAVING refers to output columns.
        for expr in fields.iter_mut().map(|field| &mut field.expr).chain(&mut having) {
            expr.walk_mut(&mut |expr| {
                if has_case_argument(expr)
                    && let Expr::Call(call) = expr
                    && let Some(typed) = self.with_tag_casts(&call.args[0], is_tag)
                {
                    call.args[0] = typed;
                }
            });
        }
        (self.fields, self.compiled.statement.having) = (fields, having);
    }

    /// Adds `::tag` to the names in `CASE` expressions that subqueries supply only because this query groups
    /// by them. Fails for a name that no source can supply, which would be null in every row.
    pub(super) fn cast_grouped_tags_in_cases(&mut self) -> Result<()> {
        if !self.reads_subquery() {
            return Ok(());
        }
        let (grouped, columns) = (BTreeSet::from_iter(self.dimensions.clone()), self.subquery_columns());
        let mut missing = None;
        self.cast_unknown_names_in_cases(&mut |_, name| {
            if !grouped.contains(name) && columns.as_ref().is_some_and(|columns| !columns.contains(name)) {
                missing.get_or_insert_with(|| name.to_owned());
            }
            grouped.contains(name)
        });
        missing.map_or(Ok(()), |name| {
            Err(QueryError::statement(format!(
                "{name} in CASE is not returned by a subquery; select it there, or add it to the GROUP BY of \
                 the query with the CASE if it is a tag"
            )))
        })
    }

    /// Returns the columns of all sources, or `None` if they depend on the stored data.
    fn subquery_columns(&self) -> Option<BTreeSet<String>> {
        let mut columns = BTreeSet::new();
        for source in &self.compiled.sources {
            match source {
                CompiledSource::Subquery(inner) if !has_wildcard(inner) => {
                    columns.extend(output_fields(&inner.statement).iter().map(field_name));
                }
                _ => return None,
            }
        }
        Some(columns)
    }

    /// Returns `None` unless `case` is a `CASE`. Skips the arguments of functions such as `mean`.
    fn with_tag_casts(&self, case: &Expr, is_tag: &mut IsTag<'_>) -> Option<Expr> {
        case.arguments_of(CASE)?;
        let measurement = self.unqualify(case).ok()?.0;
        let mut typed = case.clone();
        replace_outermost(&mut typed, &mut |expr| {
            let Expr::VarRef(var) = expr else { return None };
            let local = self.split_qualified(var).map_or_else(|| var.clone(), |it| it.1);
            let mut read =
                self.sources.iter().filter(|source| measurement.is_none_or(|it| is_named(source, it)));
            let is_unknown = var.data_type.is_none()
                && !var.is_time()
                && read.all(|source| type_in_sources(std::slice::from_ref(source), &local) == Type::Unknown);
            (is_unknown && is_tag(measurement, &local.name))
                .then(|| Expr::VarRef(VarRef { name: var.name.clone(), data_type: Some(DataType::Tag) }))
        });
        Some(typed)
    }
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
    match conditions.reduce(|left, right| Expr::binary(BinaryOp::Or, left, right)) {
        Some(condition) if fields.len() <= FIELDS_MAX => {
            Ok(Expr::call(CASE, vec![condition, argument.clone()]))
        }
        _ => Err(QueryError::statement(format!("CASE in a function must use 1 to {FIELDS_MAX} fields"))),
    }
}

fn has_case_argument(expr: &Expr) -> bool {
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
            let name = format!("\0{}", expr_text(&column));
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
