//! Resolves the `measurement.field` references of a query that joins several measurements.

use std::sync::Arc;

use tidemark_influxql::ast::{BinaryOp, CASE, Expr, MeasurementName, VarRef};

use super::combine::SOURCES_MAX;
use super::compile::CompiledSource;
use super::rewrite::{ResolvedSelect, ResolvedSource, type_in_sources};
use super::types::{Type, data_type, is_counter_function};
use super::walk::collect_refs;
use crate::error::{QueryError, Result};

impl ResolvedSelect {
    /// Sets `joined` if every column has a qualified field and at least one such field exists. Adds their
    /// types to those references, for outer queries.
    pub(super) fn detect_join(&mut self) {
        let name = |source: &CompiledSource| match source {
            CompiledSource::Measurement(measurement) => match &measurement.name {
                MeasurementName::Name(name) => Some(name.clone()),
                _ => None,
            },
            CompiledSource::Subquery(_) => None,
        };
        if !(2..=SOURCES_MAX).contains(&self.compiled.sources.len()) {
            return;
        }
        self.joined = self.compiled.sources.iter().map(name).collect::<Option<_>>().unwrap_or_default();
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
                (is_qualified, var.data_type) = (true, data_type(kind));
                has_field |= kind != Type::Unknown;
            });
            // Such a column can have values in InfluxDB.
            let is_extension = field.expr.contains_call(&|name| name == CASE || is_counter_function(name));
            if (has_reference && !is_qualified) || (has_plain_field && !is_extension) {
                return self.joined.clear();
            }
            fields.push(field);
        }
        match has_field {
            true => self.fields = fields,
            false => self.joined.clear(),
        }
    }

    /// Returns the measurement and the unqualified reference. The longest measurement name wins.
    fn split_qualified(&self, var: &VarRef) -> Option<(&str, VarRef)> {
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
            return Err(QueryError::statement(format!(
                "points of different measurements cannot be combined, only the results of functions: {expr}"
            )));
        }
        Ok((measurements.pop(), local))
    }

    /// Fails if GROUP BY or WHERE has a qualified name that would be ignored.
    pub(super) fn check_qualifiers(&self, is_read: &dyn Fn(&str) -> bool) -> Result<()> {
        if let Some(tag) =
            self.dimensions.iter().find(|tag| self.split_qualified(&VarRef::new(*tag)).is_some())
        {
            return Err(QueryError::statement(format!("GROUP BY {tag}: a join needs unqualified tags")));
        }
        let mut refs = Vec::new();
        self.compiled.condition.iter().for_each(|condition| collect_refs(condition, &mut refs));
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

fn is_named(source: &ResolvedSource, name: &str) -> bool {
    matches!(source, ResolvedSource::Measurement(source) if source.schema.measurement == name.as_bytes())
}
