//! Settles the type of a field for a query that also reads the last point before its time range.
//!
//! InfluxDB prefers one of a field's types by a fixed order. Over all earlier time, that would let a type of
//! long ago hide the current values, or a tag of the same name. The type in the time range decides instead.
//! Without one, any choice could skip the last value of some series, so the query must choose with a cast.

use hashbrown::HashMap;
use tidemark_engine::scan::request::MeasurementSchema;
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_influxql::ast::{DataType, Expr, Fill, MeasurementName, VarRef};
use tidemark_influxql::quote_ident;
use tidemark_influxql::regex::Pattern;

use super::compile::CompiledSelect;
use super::rewrite::{
    NAME_NS, ResolvedSelect, is_expandable, schemas, time_range, type_in_schema, type_in_sources,
};
use super::types::{Type, is_counter_function, is_scalar_function};
use super::walk::collect_refs;
use crate::context::Limits;
use crate::error::{QueryError, Result};
use crate::source::{DataSource, PolicyName};

/// Removes from `all_time` the field types that would hide the type or the tag that a name has in the query's
/// time range. Fails if the range lacks a name that the query could read with several earlier types.
pub(super) async fn settle_types<D: DataSource>(
    source: &D,
    (policy, measurement): (&PolicyName, &MeasurementName),
    select: &CompiledSelect,
    all_time: &mut [MeasurementSchema],
    limits: &Limits,
) -> Result<()> {
    let (mut conflicts, yield_budget) = (Vec::new(), YieldBudget::new());
    for schema in all_time {
        yield_budget.consume(NAME_NS * schema.fields.len() as u64).await;
        let names = conflicting_names(schema);
        if !names.is_empty() {
            conflicts.push((schema, names));
        }
    }
    if conflicts.is_empty() {
        return Ok(());
    }
    let in_range = schemas(source, policy, measurement, time_range(select.start, select.end), limits).await?;
    let references = references(select)?;
    for (schema, names) in conflicts {
        let at = in_range.binary_search_by(|it| it.measurement.cmp(&schema.measurement));
        let (measurement, mut current) = (String::from_utf8_lossy(&schema.measurement), HashMap::new());
        for (name, types) in names {
            yield_budget.consume(NAME_NS * (1 + references.len() as u64)).await;
            let uses = || references.iter().filter(|it| it.matches(&measurement, &name));
            let kind = at.map_or(Type::Unknown, |at| type_in_schema(&in_range[at], &name));
            let is_cast_to_field = || uses().any(|it| it.cast().is_some_and(|cast| cast != DataType::Tag));
            if kind != Type::Unknown && !(kind == Type::Tag && is_cast_to_field()) {
                current.insert(name.into_bytes(), kind);
            } else if uses().any(|it| it.is_ambiguous(&types)) {
                return Err(ambiguity(&measurement, &name, &types));
            }
        }
        schema.fields.retain(|(name, kind)| current.get(name).is_none_or(|it| !hides((*kind).into(), *it)));
    }
    Ok(())
}

fn ambiguity(measurement: &str, name: &str, types: &[Type]) -> QueryError {
    let casts = Vec::from_iter(types.iter().map(|kind| format!("{}::{}", quote_ident(name), kind.name())));
    QueryError::statement(format!(
        "field {name} of {measurement} is absent in the time range, and has had several types; write {}",
        casts.join(" or ")
    ))
}

/// Returns whether a query that knows both types would skip the `current` one. Numbers are converted instead.
fn hides(older: Type, current: Type) -> bool {
    !current.is_number() && older.promote(current) != current
}

/// Returns the fields that have several types, with those types. A tag of the same name counts as one, and so
/// do all numbers together.
fn conflicting_names(schema: &MeasurementSchema) -> Vec<(String, Vec<Type>)> {
    let mut conflicts = Vec::new();
    for stored in schema.fields.chunk_by(|a, b| a.0 == b.0) {
        let (name, kinds) = (&stored[0].0, || stored.iter().map(|(_, kind)| Type::from(*kind)));
        let number = kinds().filter(|kind| kind.is_number()).reduce(Type::promote);
        let tag = schema.tag_keys.binary_search(name).ok().map(|_| Type::Tag);
        let types = Vec::from_iter(number.into_iter().chain(kinds().filter(|it| !it.is_number())).chain(tag));
        if types.len() > 1 {
            conflicts.push((String::from_utf8_lossy(name).into_owned(), types));
        }
    }
    conflicts
}

/// A name or a wildcard that is evaluated on earlier points.
struct Reference<'a> {
    target: Target<'a>,
    /// The function that has it as its whole argument.
    function: Option<&'a str>,
}

enum Target<'a> {
    Name(&'a VarRef),
    Regex(Pattern),
    Wildcard,
}

impl Reference<'_> {
    fn matches(&self, measurement: &str, name: &str) -> bool {
        match &self.target {
            Target::Name(var) => {
                let in_join = var.name.strip_prefix(measurement).and_then(|rest| rest.strip_prefix('.'));
                var.name == name || in_join == Some(name)
            }
            Target::Regex(pattern) => pattern.is_match(name.as_bytes()),
            Target::Wildcard => true,
        }
    }

    fn cast(&self) -> Option<DataType> {
        match self.target {
            Target::Name(var) => var.data_type,
            _ => None,
        }
    }

    /// Returns whether several of `types` suit the cast and the function.
    fn is_ambiguous(&self, types: &[Type]) -> bool {
        let suits = |kind: &&Type| match self.cast() {
            Some(DataType::AnyField) if **kind == Type::Tag => false,
            None | Some(DataType::AnyField) => self.function.is_none_or(|it| is_expandable(it, **kind)),
            Some(_) => false,
        };
        types.iter().filter(suits).count() > 1
    }
}

/// Returns the references in WHERE and in the functions that read earlier points.
fn references(select: &CompiledSelect) -> Result<Vec<Reference<'_>>> {
    let (mut calls, mut names, mut references) = (Vec::new(), Vec::new(), Vec::new());
    let reads_earlier = |name: &str| match select.fill {
        Fill::Carry => !is_scalar_function(name),
        _ => is_counter_function(name),
    };
    for column in select.statement.fields.iter().map(|field| &field.expr).chain(&select.statement.having) {
        column.walk(&mut |expr| match expr {
            Expr::Call(call) if reads_earlier(&call.name) => calls.push(call),
            _ => {}
        });
    }
    for call in calls {
        let target = match call.args.first() {
            Some(Expr::VarRef(var)) => Target::Name(var),
            Some(Expr::Regex(regex)) => Target::Regex(regex.compile().map_err(QueryError::statement)?),
            Some(Expr::Wildcard(_)) => Target::Wildcard,
            other => {
                other.iter().for_each(|argument| collect_refs(argument, &mut names));
                continue;
            }
        };
        references.push(Reference { target, function: Some(&call.name) });
    }
    select.condition.iter().for_each(|condition| collect_refs(condition, &mut names));
    references.extend(names.into_iter().map(|var| Reference { target: Target::Name(var), function: None }));
    Ok(references)
}

impl ResolvedSelect {
    /// Removes the measurements in which `argument` has a type that the query skips. Reading them would find
    /// a value from before they changed to that type.
    pub(super) fn remove_sources_of_other_types(&mut self, argument: &Expr) {
        let Expr::VarRef(var) = argument else { return };
        let read = type_in_sources(&self.sources, var);
        self.sources.retain(|source| {
            let stored = type_in_sources(std::slice::from_ref(source), var);
            stored == read || (stored.is_number() && read.is_number())
        });
    }
}
