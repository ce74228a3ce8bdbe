//! Expands the wildcards and regexes in a SELECT's fields and GROUP BY clause.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use tidemark_influxql::ast::{Expr, Field, VarRef, WildcardKind};

use super::names::{Reference, Role};
use super::scope::{Scope, Source, contains};
use super::types::Type;
use crate::compile::columns::field_name;
use crate::compile::walk::wildcards_in;
use crate::error::{QueryError, Result, bail};
use crate::functions::table::Function;

impl<'a> Scope<'a> {
    /// Completes the GROUP BY tags, and returns the select list.
    pub(super) async fn expand_wildcards(&mut self) -> Result<Cow<'a, [Field]>> {
        let select = self.select;
        if !select.has_wildcard() {
            return Ok(Cow::Borrowed(&select.statement.fields));
        }
        let (field_types, tags) = self.fields_and_tags().await?;
        let mut candidates = Vec::from_iter(field_types);
        if !candidates.is_empty() && !select.has_dimension_wildcard {
            let ungrouped = tags.iter().filter(|tag| !contains(&self.dimensions, tag));
            candidates.extend(ungrouped.map(|tag| (tag.clone(), Type::Tag)));
            candidates.sort_by(|a, b| a.0.cmp(&b.0));
        }
        for dimension in &select.statement.dimensions {
            if let Some(is_match) = name_filter(&dimension.expr)? {
                self.dimensions.extend(tags.iter().filter(|tag| is_match(tag)).cloned());
                self.dimensions.sort();
                self.dimensions.dedup();
                self.consume(self.dimensions.len()).await?;
            }
        }
        let mut fields = Vec::new();
        for field in &select.statement.fields {
            Box::pin(self.expand_field(field, &candidates, &mut fields)).await?;
        }
        Ok(Cow::Owned(fields))
    }

    /// Returns the typed fields and the tag keys of all sources.
    async fn fields_and_tags(&self) -> Result<(BTreeMap<String, Type>, BTreeSet<String>)> {
        let (mut fields, mut tags) = (BTreeMap::new(), self.wildcard_tags.clone());
        let mut add = |name: String, kind: Type| {
            fields.entry(name).and_modify(|it: &mut Type| *it = kind.max(*it)).or_insert(kind);
        };
        for source in &self.sources {
            match source {
                Source::Measurement { stored, .. } => {
                    for (name, kind) in stored.schema.fields.iter().filter(|_| self.select.has_field_wildcard)
                    {
                        add(String::from_utf8_lossy(name).into_owned(), (*kind).into());
                        self.consume(2).await?;
                    }
                }
                Source::Subquery(inner, exports) => {
                    inner.error.clone().filter(|_| self.binder.catalog.is_some()).map_or(Ok(()), Err)?;
                    exports.columns.iter().for_each(|(name, (_, kind))| add(name.clone(), *kind));
                    tags.extend(inner.dimensions.iter().cloned());
                    self.consume(exports.columns.len()).await?;
                }
            }
        }
        Ok((fields, tags))
    }

    async fn expand_field(
        &mut self,
        field: &Field,
        candidates: &[(String, Type)],
        out: &mut Vec<Field>,
    ) -> Result<()> {
        let (mut function, mut target) = (None, &field.expr);
        while let Some((inner, [first, ..])) = Function::of(target) {
            (function, target) = (Some(inner), first);
        }
        let Some(is_match) = name_filter(target)? else {
            match wildcards_in(&field.expr).first().filter(|_| function.is_none()) {
                Some(Expr::Wildcard(_)) => bail!("unsupported expression with wildcard: {}", field.expr),
                Some(_) => bail!("unsupported expression with regex field: {}", field.expr),
                None => out.push(field.clone()),
            }
            return Ok(());
        };
        if let (Some(function), Expr::Wildcard(WildcardKind::Tag)) = (function, target) {
            bail!("unable to use tag wildcard in {}()", function.name());
        }
        let (role, prefix) = (function.map_or(Role::Selected, Role::Argument), field_name(field));
        for (name, kind) in candidates.iter().filter(|(name, _)| is_match(name)) {
            self.consume(3).await?;
            let (mut var, mut kind) = (VarRef { name: name.clone(), data_type: kind.cast() }, *kind);
            // The candidates include the types of earlier shards, so the name's own rule must choose.
            if let Some(function) = function.filter(|_| self.select.reads_earlier_points && kind.is_field()) {
                let reads_earlier_points = self.select.reads_earlier_points_for(function);
                let is_now_tag = |it: &Source| it.types_in_range(name) == Type::Tag.into();
                if self.sources.iter().filter(|it| it.types(name).has_field()).all(is_now_tag) {
                    continue;
                }
                var.data_type = None;
                let reference = Reference { written: &var, name, member: None, role, reads_earlier_points };
                kind = Some(self.bind_name(reference).await?.kind)
                    .filter(|it| *it != Type::Unknown)
                    .unwrap_or(kind);
            }
            let is_excluded = match target {
                Expr::Wildcard(WildcardKind::Field) => kind == Type::Tag,
                Expr::Wildcard(WildcardKind::Tag) => kind != Type::Tag,
                _ => false,
            };
            if role.accepts(kind) && !is_excluded {
                let expr = with_innermost(field.expr.clone(), var);
                out.push(Field { expr, alias: function.map(|_| format!("{prefix}_{name}")) });
            }
        }
        Ok(())
    }
}

/// Returns a test for names if `expr` is a wildcard or a regex.
fn name_filter(expr: &Expr) -> Result<Option<impl Fn(&str) -> bool>> {
    let pattern = match expr {
        Expr::Wildcard(_) => None,
        Expr::Regex(regex) => Some(regex.compile().map_err(QueryError::statement)?),
        _ => return Ok(None),
    };
    Ok(Some(move |name: &str| pattern.as_ref().is_none_or(|it| it.is_match(name.as_bytes()))))
}

/// Replaces the first argument of the innermost call.
fn with_innermost(mut expr: Expr, var: VarRef) -> Expr {
    let mut target = &mut expr;
    while let Expr::Call(call) = target {
        target = &mut call.args[0];
    }
    *target = Expr::VarRef(var);
    expr
}
