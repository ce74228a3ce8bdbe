//! Decides what the names in `CASE` expressions refer to if the sources give them no type.

use std::collections::BTreeSet;

use tidemark_influxql::ast::{CASE, DataType, Expr, VarRef};

use super::case::has_case_argument;
use super::columns::{field_name, output_fields};
use super::compile::CompiledSource;
use super::rewrite::{ResolvedSelect, is_named, type_in_sources};
use super::types::Type;
use super::walk::replace_outermost;
use super::wildcards::has_wildcard;
use crate::error::{QueryError, Result};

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
