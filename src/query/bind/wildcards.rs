//! Expands the wildcards and regexes in a SELECT's fields and GROUP BY clause.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use tidemark_influxql::ast::{Expr, Field, VarRef, WildcardKind};

use super::names::{Reference, Role};
use super::scope::{Scope, Source, contains};
use super::types::Type;
use crate::compile::columns::field_name;
use crate::compile::walk::{innermost_argument, wildcards_in};
use crate::error::{Result, bail};

impl<'a> Scope<'a> {
    /// Completes the GROUP BY tags, and returns the select list.
    pub(super) async fn expand_wildcards(&mut self) -> Result<Cow<'a, [Field]>> {
        let select = self.select;
        if !select.has_wildcard() {
            return Ok(Cow::Borrowed(&select.statement.fields));
        }
        let (field_types, mut tags) = self.fields_and_tags().await?;
        tags.retain(|tag| !self.is_renamed(tag));
        let mut candidates = Vec::with_capacity(field_types.len());
        let reads_each_type = self.reads_each_type();
        for (name, kind) in field_types {
            let types = if reads_each_type { self.types(&name, None).distinct_fields() } else { Vec::new() };
            candidates.push((name.clone(), kind));
            candidates.extend(types.into_iter().skip(1).map(|kind| (name.clone(), kind)));
            self.consume(reads_each_type.into()).await?;
        }
        if !candidates.is_empty() && !select.has_dimension_wildcard {
            let is_computed =
                |tag| select.statement.computed_tags.iter().any(|it| it.alias.as_ref() == Some(tag));
            let ungrouped = tags.iter().filter(|tag| !contains(&self.dimensions, tag) && !is_computed(tag));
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
        let (mut fields, mut unnamed) = (Vec::new(), None);
        for field in &select.statement.fields {
            if !field.keeps_names() {
                Box::pin(self.expand_field(field, &candidates, &mut fields)).await?;
                continue;
            }
            let open = unnamed.take().unwrap_or_else(|| self.fields_to_name(&candidates));
            unnamed = Some(Box::pin(self.expand_field(field, &open, &mut fields)).await?);
        }
        Ok(Cow::Owned(fields))
    }

    /// Returns the candidates for `AS *`.
    fn fields_to_name(&self, candidates: &[(String, Type)]) -> Vec<(String, Type)> {
        let columns = self.select.statement.fields.iter().filter(|it| wildcards_in(&it.expr).is_empty());
        let taken = BTreeSet::from_iter(columns.map(field_name));
        candidates.iter().filter(|(name, _)| !taken.contains(name)).cloned().collect()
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

    /// For `AS *`, returns the candidates that remain.
    async fn expand_field(
        &mut self,
        field: &Field,
        candidates: &[(String, Type)],
        out: &mut Vec<Field>,
    ) -> Result<Vec<(String, Type)>> {
        let (function, target) = innermost_argument(&field.expr);
        let Some(is_match) = name_filter(target)? else {
            match wildcards_in(&field.expr).first().filter(|_| function.is_none()) {
                Some(Expr::Wildcard(_)) => bail!("unsupported expression with wildcard: {}", field.expr),
                Some(_) => bail!("unsupported expression with regex field: {}", field.expr),
                None => out.push(field.clone()),
            }
            return Ok(Vec::new());
        };
        if let (Some(function), Expr::Wildcard(WildcardKind::Tag)) = (function, target) {
            bail!("unable to use tag wildcard in {}()", function.name());
        }
        let (role, prefix) = (function.map_or(Role::Selected, Role::Argument), field_name(field));
        let mut remaining = Vec::new();
        for candidate @ (name, kind) in candidates {
            remaining.extend(field.keeps_names().then(|| candidate.clone()));
            if !is_match(name) {
                continue;
            }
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
                if self.levels().any(|it| it.select.is_copy) {
                    let is_read_here = |it: Type| it.is_convertible(kind) || !self.reads_each_type();
                    self.check_copied(name, self.types_in_range(name, None).filter(is_read_here), role)?;
                }
                if !self.reads_each_type() {
                    self.record_read(name, self.types_in_range(name, None));
                }
                let kept_name = remaining.pop().map(|(name, _)| name);
                out.push(Field { expr, alias: kept_name.or(function.map(|_| format!("{prefix}_{name}"))) });
            }
        }
        Ok(remaining)
    }
}

/// Returns a test for names if `expr` is a wildcard or a regex.
fn name_filter(expr: &Expr) -> Result<Option<impl Fn(&str) -> bool>> {
    let pattern = match expr {
        Expr::Wildcard(_) => None,
        Expr::Regex(regex) => Some(regex.compile()?),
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
