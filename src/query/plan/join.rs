//! Resolves the `measurement.field` references of a query that joins several measurements.

use std::collections::HashSet;
use std::sync::Arc;

use tidemark_influxql::ast::{BinaryOp, CASE, DataType, Expr, Field, Fill, MeasurementName, VarRef};

use super::combine::SOURCES_MAX;
use super::rewrite::{ResolvedSelect, ResolvedSource, is_named, type_in_sources};
use super::types::{Type, data_type, is_counter_function};
use crate::compile::walk::{collect_calls, collect_refs};
use crate::compile::{CompiledSelect, CompiledSource};
use crate::error::{QueryError, Result, bail};

impl CompiledSelect {
    /// Returns the measurements in FROM, or `None` if it has a regular expression or a subquery.
    fn listed_measurements(&self) -> Option<Vec<String>> {
        let name = |source: &CompiledSource| match source {
            CompiledSource::Measurement(measurement) => match &measurement.name {
                MeasurementName::Name(name) => Some(name.clone()),
                _ => None,
            },
            CompiledSource::Subquery(_) => None,
        };
        self.sources.iter().map(name).collect()
    }
}

impl ResolvedSelect {
    /// Sets `joined` if the query is a join. Fails if it would be one with other sources or columns.
    pub(super) fn detect_join(&mut self) -> Result<()> {
        let having = self.compiled.statement.having.clone();
        let mut has_dot = false;
        for expr in self.fields.iter().map(|field| &field.expr).chain(&having) {
            expr.walk(&mut |expr| has_dot |= matches!(expr, Expr::VarRef(var) if var.name.contains('.')));
        }
        if !has_dot {
            return Ok(());
        }
        let listed = self.compiled.listed_measurements();
        let can_join = listed.as_ref().is_some_and(|names| names.len() <= SOURCES_MAX);
        self.joined = listed.unwrap_or_else(|| measurement_names(&self.sources));
        // Over other sources, a dotted name that is not stored is just a missing field.
        let may_join = if can_join { self.joined.len() > 1 } else { self.combines_measurements() };
        if may_join && let Some(fields) = self.qualified_fields() {
            self.fields = fields;
            return can_join.then_some(()).ok_or_else(|| QueryError::statement(format!(
                "measurement.field needs a FROM clause that lists at most {SOURCES_MAX} measurements by name"
            )));
        }
        let mut calls = Vec::new();
        having.iter().for_each(|having| collect_calls(having, &mut calls));
        for call in calls.into_iter().filter(|_| self.selects_plain_field()) {
            if self.unqualify(call)?.0.is_some() {
                bail!("{call} in HAVING needs a join, in which every column names its measurement");
            }
        }
        self.reject_incomplete_join()?;
        self.joined.clear();
        Ok(())
    }

    /// Fails if a query that is not a join was clearly meant as one, and cannot return a value. One missing
    /// field with a dot is not enough, because it may exist in another time range.
    fn reject_incomplete_join(&self) -> Result<()> {
        let is_stored = |name: &str| type_in_sources(&self.sources, &VarRef::new(name)) != Type::Unknown;
        let (mut qualifiers, mut valid_qualifiers, mut has_math) = (HashSet::new(), HashSet::new(), false);
        let (mut valid_name, mut invalid_name) = (None, None);
        for field in self.fields.iter().filter(|field| !self.has_only_tags(&field.expr)) {
            let (mut column_qualifiers, mut has_missing_field) = (HashSet::new(), false);
            field.expr.walk(&mut |expr| {
                let Expr::VarRef(var) = expr else { return };
                if is_stored(&var.name) {
                    return;
                }
                has_missing_field = true;
                let Some((qualifier, name)) = var.name.rsplit_once('.') else {
                    invalid_name = Some(var.name.clone());
                    return;
                };
                let measurement = qualifier.rsplit('.').next().unwrap_or(qualifier);
                if is_stored(name) && self.joined.iter().any(|listed| listed == measurement) {
                    valid_name = Some(var.name.clone());
                    valid_qualifiers.insert(qualifier.to_owned());
                } else {
                    invalid_name = Some(var.name.clone());
                }
                column_qualifiers.insert(qualifier.to_owned());
            });
            has_math |= column_qualifiers.len() > 1;
            qualifiers.extend(column_qualifiers);
            if !has_missing_field || self.has_values_unjoined(&field.expr) {
                return Ok(());
            }
        }
        let is_meant_as_join = has_math
            || valid_qualifiers.len() > 1
            || (!self.compiled.is_raw && self.compiled.sources.len() > 1 && qualifiers.len() > 1);
        match valid_name.filter(|_| is_meant_as_join) {
            None => Ok(()),
            Some(name) => Err(QueryError::statement(format!(
                "cannot find {}: the query needs a join, so list all measurements by name in FROM, and write \
                 every field as measurement.field",
                invalid_name.unwrap_or(name)
            ))),
        }
    }

    /// Returns whether a column refers only to tags of stored series, which select no points by themselves.
    /// Tags of a subquery do select its rows.
    fn has_only_tags(&self, column: &Expr) -> bool {
        let (mut has_tag, mut has_other) = (false, false);
        column.walk(&mut |expr| {
            if let Expr::VarRef(var) = expr {
                let is_tag = type_in_sources(&self.sources, var) == Type::Tag;
                (has_tag, has_other) = (has_tag || is_tag, has_other || !is_tag);
            }
        });
        has_tag && !has_other && !self.reads_subquery()
    }

    /// Returns whether one column has fields of several measurements.
    fn combines_measurements(&self) -> bool {
        self.fields.iter().any(|field| self.unqualify(&field.expr).is_err())
    }

    fn selects_plain_field(&self) -> bool {
        self.fields.iter().any(|field| matches!(self.unqualify(&field.expr), Ok((None, _))))
    }

    /// Returns the select list if every column with fields has a qualified one, and at least one of these
    /// exists. Adds their types to those references, for outer queries.
    fn qualified_fields(&self) -> Option<Vec<Field>> {
        let (mut fields, mut has_field) = (Vec::new(), false);
        for mut field in self.fields.iter().cloned() {
            let (mut has_reference, mut is_qualified, mut has_plain_field) = (false, false, false);
            field.expr.walk_mut(&mut |expr| {
                let Expr::VarRef(var) = expr else { return };
                has_reference = true;
                has_plain_field |= !matches!(
                    type_in_sources(&self.sources, &VarRef::new(&var.name)),
                    Type::Unknown | Type::Tag
                );
                let Some((measurement, local)) = self.split_qualified(var) else { return };
                let sources = self.sources.iter().filter(|source| is_named(source, measurement));
                let kinds = sources.map(|source| type_in_sources(std::slice::from_ref(source), &local));
                let kind = kinds.fold(Type::Unknown, Type::promote);
                is_qualified = true;
                // `::field` never means a tag.
                if var.data_type != Some(DataType::AnyField) || !matches!(kind, Type::Unknown | Type::Tag) {
                    var.data_type = data_type(kind);
                }
                has_field |= kind != Type::Unknown;
            });
            let is_unqualified = has_reference && !is_qualified && !self.has_only_tags(&field.expr);
            if is_unqualified || (has_plain_field && self.has_values_unjoined(&field.expr)) {
                return None;
            }
            fields.push(field);
        }
        has_field.then_some(fields)
    }

    /// Returns whether InfluxDB, to which a qualified field is a missing one, can compute values for a column
    /// that also has an unqualified field. Arithmetic with a missing value gives only nulls.
    fn has_values_unjoined(&self, column: &Expr) -> bool {
        let mut accepts_missing = matches!(self.compiled.fill, Fill::Integer(_) | Fill::Number(_));
        column.walk(&mut |expr| {
            accepts_missing |= match expr {
                Expr::Call(call) => matches!(call.name.as_str(), "top" | "bottom"),
                Expr::Binary(binary) => {
                    matches!(binary.op, BinaryOp::BitAnd | BinaryOp::BitOr | BinaryOp::BitXor)
                }
                _ => false,
            }
        });
        accepts_missing && !column.contains_call(&|name| name == CASE || is_counter_function(name))
    }

    /// Returns the measurement and the unqualified reference. The longest measurement name wins.
    pub(super) fn split_qualified(&self, var: &VarRef) -> Option<(&str, VarRef)> {
        let splits = self
            .joined
            .iter()
            .filter_map(|name| Some((name, var.name.strip_prefix(name)?.strip_prefix('.')?)));
        let (measurement, name) = splits.max_by_key(|(measurement, _)| measurement.len())?;
        let is_stored = type_in_sources(&self.sources, &VarRef::new(&var.name)) != Type::Unknown;
        (!is_stored)
            .then(|| (measurement.as_str(), VarRef { name: name.to_owned(), data_type: var.data_type }))
    }

    /// Removes the qualifiers from an expression, and returns the one measurement that they name, if any.
    pub(super) fn unqualify(&self, expr: &Expr) -> Result<(Option<&str>, Expr)> {
        let (mut local, mut measurements) = (expr.clone(), Vec::new());
        local.walk_mut(&mut |expr| {
            if let Expr::VarRef(var) = expr
                && let Some((measurement, local)) = self.split_qualified(var)
            {
                *var = local;
                measurements.push(measurement);
            }
        });
        measurements.dedup();
        if measurements.len() > 1 {
            bail!(
                "points of different measurements cannot be combined, only the results of functions: {expr}"
            );
        }
        Ok((measurements.pop(), local))
    }

    /// Returns the names with a dot in a join's WHERE and GROUP BY that are not qualified, not marked as
    /// tags, and not stored in the time range.
    pub(super) fn unresolved_dotted_names(&self) -> Vec<String> {
        if self.joined.is_empty() {
            return Vec::new();
        }
        let (compiled, mut refs) = (&self.compiled, Vec::new());
        let dimensions = compiled.statement.dimensions.iter().map(|dimension| &dimension.expr);
        dimensions.chain(compiled.condition.as_deref()).for_each(|expr| collect_refs(expr, &mut refs));
        refs.retain(|var| var.name.contains('.') && var.data_type != Some(DataType::Tag));
        refs.sort();
        refs.dedup();
        let is_unresolved = |var: &&VarRef| {
            self.split_qualified(var).is_none()
                && type_in_sources(&self.sources, &VarRef::new(&var.name)) == Type::Unknown
        };
        refs.into_iter().filter(is_unresolved).map(|var| var.name.clone()).collect()
    }

    /// Fails if WHERE or `dimensions`, which include those of outer queries, have a qualified name that would
    /// be ignored.
    pub(super) fn check_qualifiers(
        &self,
        dimensions: &[String],
        is_read: &dyn Fn(&str) -> bool,
    ) -> Result<()> {
        if let Some(tag) = dimensions.iter().find(|tag| self.split_qualified(&VarRef::new(*tag)).is_some()) {
            bail!("GROUP BY {tag}: a join needs unqualified tags");
        }
        let mut refs = Vec::new();
        self.compiled.condition.iter().for_each(|condition| collect_refs(condition, &mut refs));
        if let Some(var) = refs.iter().find(|var| self.split_qualified(var).is_some_and(|it| it.1.is_time()))
        {
            bail!("WHERE {var}: a join has one time range; use time");
        }
        match refs.iter().filter_map(|var| self.split_qualified(var)).find(|(name, _)| !is_read(name)) {
            None => Ok(()),
            Some((name, _)) => Err(QueryError::statement(format!(
                "WHERE filters {name}, but no function reads it; use HAVING"
            ))),
        }
    }

    /// Restricts `part`, a copy of this query, to one measurement and the conditions that apply to it.
    pub(super) fn restrict(&self, part: &mut Self, measurement: &str) -> Result<()> {
        part.sources.retain(|source| is_named(source, measurement));
        if let Some(condition) = &self.compiled.condition {
            part.compiled.condition = self.condition_for(condition, measurement)?.map(Arc::new);
        }
        Ok(())
    }

    fn condition_for(&self, condition: &Expr, measurement: &str) -> Result<Option<Expr>> {
        if let Expr::Binary(binary) = condition.unparenthesized()
            && binary.op == BinaryOp::And
        {
            let left = self.condition_for(&binary.left, measurement)?;
            return Ok(match (left, self.condition_for(&binary.right, measurement)?) {
                (Some(left), Some(right)) => Some(Expr::binary(BinaryOp::And, left, right)),
                (left, right) => left.or(right),
            });
        }
        let (named, local) = self.unqualify(condition)?;
        Ok(named.is_none_or(|name| name == measurement).then_some(local))
    }
}

pub(super) fn measurement_names(sources: &[ResolvedSource]) -> Vec<String> {
    let names = |source: &ResolvedSource| match source {
        ResolvedSource::Measurement(source) => {
            vec![String::from_utf8_lossy(&source.schema.measurement).into()]
        }
        ResolvedSource::Subquery(inner) => measurement_names(&inner.sources),
    };
    sources.iter().flat_map(names).collect()
}
