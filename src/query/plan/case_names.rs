//! Decides what the names in `CASE` expressions refer to if the sources give them no type.

use std::collections::BTreeSet;

use tidemark_influxql::ast::{CASE, DataType, Expr, Field, VarRef};

use super::case::has_case_argument;
use super::grouped_tags::GroupedTags;
use super::rewrite::{ResolvedSelect, is_named, type_in_sources};
use super::types::Type;
use crate::compile::columns::field_name;
use crate::compile::walk::{collect_calls, replace_outermost};
use crate::compile::{CompiledSelect, CompiledSource};
use crate::error::{Result, bail};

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

    /// Adds `::tag` to the names in `CASE` expressions that subqueries supply only because they inherit the
    /// GROUP BY tags of their outer queries.
    pub(super) fn cast_grouped_tags_in_cases(&mut self, outer_tags: &GroupedTags<'_>) {
        if !self.reads_subquery() {
            return;
        }
        let (columns, own_tags) =
            (self.compiled.subquery_columns(), BTreeSet::from_iter(self.dimensions.clone()));
        self.cast_unknown_names_in_cases(&mut |_, name| {
            (own_tags.contains(name) || outer_tags.contains(name)) && !columns.contains(name)
        });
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

/// Fails if a `CASE` in the query or its subqueries has a name that no source can supply, and that would be
/// missing in every row.
pub(crate) fn check_case_names(select: &CompiledSelect) -> Result<()> {
    check_level(select, &GroupedTags::default()).map(drop)
}

/// Checks one query, and returns its columns that are always null because they select such a name.
fn check_level(select: &CompiledSelect, outer_tags: &GroupedTags<'_>) -> Result<BTreeSet<String>> {
    let tags = GroupedTags::new(select, outer_tags);
    let (mut returned, mut null_inputs) = (BTreeSet::new(), BTreeSet::new());
    for inner in select.subqueries() {
        let null_columns = check_level(inner, &tags)?;
        let names = inner.named_columns().chain(inner.named_tags().map(str::to_owned));
        returned.extend(names.filter(|name| !null_columns.contains(name)));
        null_inputs.extend(null_columns);
    }
    if !has_fixed_columns(select) {
        return Ok(BTreeSet::new());
    }
    let is_missing = |var: &VarRef, may_be_tag: bool| match may_be_tag && tags.contains(&var.name) {
        // A null column hides a GROUP BY tag of the same name.
        true => null_inputs.contains(&var.name),
        false => !var.is_time() && !returned.contains(&var.name),
    };
    // Outside its functions, HAVING refers to output columns.
    let mut columns = Vec::from_iter(select.statement.fields.iter().map(|field| &field.expr));
    select.statement.having.iter().for_each(|having| collect_calls(having, &mut columns));
    let (mut operands, mut missing) = (Vec::new(), None);
    for column in columns {
        column.walk(&mut |expr| operands.extend(expr.arguments_of(CASE).unwrap_or_default()));
    }
    for operand in operands {
        operand.walk(&mut |expr| match expr {
            Expr::VarRef(var) if is_missing(var, true) => _ = missing.get_or_insert(&var.name),
            _ => {}
        });
    }
    if let Some(name) = missing {
        bail!(
            "{name} in CASE is not returned by a subquery; for a tag, add it to the GROUP BY of each \
             subquery, for a value, select it there and name it with AS, and for a string, use single quotes"
        );
    }
    // Outside a CASE, a query sees its own GROUP BY tags only through a cast, as in InfluxDB.
    let is_null = |field: &&Field| match field.expr.unparenthesized() {
        Expr::VarRef(var) => is_missing(var, var.data_type == Some(DataType::Tag)),
        _ => false,
    };
    // An outer query reads the first column of each name.
    let mut seen = BTreeSet::new();
    let visible = select.statement.fields.iter().filter(|field| seen.insert(field_name(field)));
    Ok(visible.filter(is_null).map(field_name).collect())
}

/// Returns whether the names that the sources supply are independent of the stored data.
fn has_fixed_columns(select: &CompiledSelect) -> bool {
    select.sources.iter().all(|it| matches!(it, CompiledSource::Subquery(inner) if !inner.has_wildcard()))
}
