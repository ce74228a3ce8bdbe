//! Settles the type of a name for a query that also reads the last point before its time range.
//!
//! InfluxDB prefers one of a name's types by a fixed order. Over all earlier time, that would let a type of
//! long ago hide the current values, or a tag of the same name. A measurement's type in the time range
//! therefore replaces its earlier ones. Where an earlier type could still hide a value, the query fails and
//! asks for a cast.

use std::collections::BTreeMap;
use std::ops::Range;

use hashbrown::{HashMap, HashSet};
use tidemark_engine::scan::request::MeasurementSchema;
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_influxql::ast::{DataType, Expr, Fill, VarRef};
use tidemark_influxql::quote_ident;
use tidemark_influxql::regex::Pattern;

use super::compile::{CompiledSelect, CompiledSource};
use super::rewrite::{
    NAME_NS, ResolvedMeasurement, ResolvedSelect, ResolvedSource, is_expandable, resolve_policy, schemas,
    time_range, type_in_schema, type_in_sources,
};
use super::types::{Type, is_counter_function, is_scalar_function};
use super::walk::collect_refs;
use crate::context::Limits;
use crate::error::{QueryError, Result};
use crate::source::{DataSource, PolicyName};

/// Removes from `sources`, which have the schemas of all time, the field types that would hide what a name is
/// in the query's time range. Fails if a reference remains ambiguous.
pub(super) async fn settle_types<D: DataSource>(
    source: &D,
    select: &CompiledSelect,
    sources: &mut [ResolvedSource],
    limits: &Limits,
) -> Result<()> {
    let yield_budget = YieldBudget::new();
    let mut measurements = Vec::from_iter(sources.iter_mut().filter_map(|source| match source {
        ResolvedSource::Measurement(measurement) => Some(measurement),
        ResolvedSource::Subquery(_) => None,
    }));
    let conflicts = find_conflicts(&measurements, &yield_budget).await;
    if conflicts.is_empty() {
        return Ok(());
    }
    let in_range = schemas_in_range(source, select, limits).await?;
    let references = references(select, &measurements)?;
    for (name, owners) in conflicts {
        yield_budget.consume(NAME_NS * (owners.len() * (1 + references.len())) as u64).await;
        let mut histories = Vec::new();
        for index in owners {
            let ResolvedMeasurement { policy, schema, .. } = &mut *measurements[index];
            let current = in_range.get(&(policy.clone(), schema.measurement.clone()));
            let current = current.map_or(Type::Unknown, |schema| type_in_schema(schema, &name));
            // A cast such as `::float` must still find a field that has become a tag.
            let is_cast = |it: &Reference<'_>| it.is_field_cast() && it.matches(&schema.measurement, &name);
            if current != Type::Tag || !references.iter().any(is_cast) {
                let positions = field_positions(schema, &name);
                schema.fields.extract_if(positions, |it| hides(it.1.into(), current)).for_each(drop);
            }
            histories.push(History {
                measurement: schema.measurement.clone(),
                current,
                all: types(schema, &name),
            });
        }
        for reference in &references {
            let read = histories.iter().filter(|it| reference.matches(&it.measurement, &name));
            reference.check(&name, &Vec::from_iter(read))?;
        }
    }
    Ok(())
}

/// The types of a name in one measurement.
struct History {
    measurement: Vec<u8>,
    /// Its type in the time range.
    current: Type,
    all: Vec<Type>,
}

/// Returns whether a query that reads one of the types also reads the other.
fn are_convertible(first: Type, second: Type) -> bool {
    first == second || (first.is_number() && second.is_number())
}

/// Returns whether a query that knows both types would skip the `current` one.
fn hides(older: Type, current: Type) -> bool {
    current != Type::Unknown && !are_convertible(older.promote(current), current)
}

/// Returns the positions of a name's types in the sorted `schema.fields`.
fn field_positions(schema: &MeasurementSchema, name: &str) -> Range<usize> {
    let start = schema.fields.partition_point(|(field, _)| field.as_slice() < name.as_bytes());
    start..schema.fields.partition_point(|(field, _)| field.as_slice() <= name.as_bytes())
}

/// Returns the field types of a name, and [`Type::Tag`] if it is also a tag.
fn types(schema: &MeasurementSchema, name: &str) -> Vec<Type> {
    let fields = schema.fields[field_positions(schema, name)].iter();
    let tag = schema.tag_keys.binary_search_by(|key| key.as_slice().cmp(name.as_bytes())).ok();
    fields.map(|(_, kind)| Type::from(*kind)).chain(tag.map(|_| Type::Tag)).collect()
}

/// Returns the names whose types are not all convertible, each with the indexes of its measurements.
async fn find_conflicts(
    measurements: &[&mut ResolvedMeasurement],
    yield_budget: &YieldBudget,
) -> BTreeMap<String, Vec<usize>> {
    let mut names: HashMap<&[u8], (Type, bool, Vec<usize>)> = HashMap::new();
    for (index, ResolvedMeasurement { schema, .. }) in measurements.iter().map(|it| &**it).enumerate() {
        let fields = schema.fields.iter().map(|(name, kind)| (name, Type::from(*kind)));
        for (name, kind) in fields.chain(schema.tag_keys.iter().map(|name| (name, Type::Tag))) {
            let (first, has_conflict, owners) = names.entry(name).or_insert((kind, false, Vec::new()));
            *has_conflict |= !are_convertible(*first, kind);
            if owners.last() != Some(&index) {
                owners.push(index);
            }
            yield_budget.consume(NAME_NS).await;
        }
    }
    let conflicts = names.into_iter().filter(|(_, (_, has_conflict, _))| *has_conflict);
    conflicts.map(|(name, (_, _, owners))| (String::from_utf8_lossy(name).into_owned(), owners)).collect()
}

/// Returns the schemas of the query's own time range, by retention policy and measurement.
async fn schemas_in_range<D: DataSource>(
    source: &D,
    select: &CompiledSelect,
    limits: &Limits,
) -> Result<BTreeMap<(PolicyName, Vec<u8>), MeasurementSchema>> {
    let (mut found, time) = (BTreeMap::new(), time_range(select.start, select.end));
    for listed in &select.sources {
        let CompiledSource::Measurement(measurement) = listed else { continue };
        let policy = resolve_policy(source, measurement)?;
        let matching = schemas(source, &policy, &measurement.name, time, limits).await?;
        found.extend(matching.into_iter().map(|it| ((policy.clone(), it.measurement.clone()), it)));
    }
    Ok(found)
}

/// A name or a wildcard in WHERE or in a function's argument.
struct Reference<'a> {
    target: Target<'a>,
    /// The function that has it as its whole argument.
    function: Option<&'a str>,
    reads_earlier_points: bool,
}

enum Target<'a> {
    Name(&'a VarRef),
    /// A name that is not stored, and so may be `measurement.field` in a join.
    Qualified(&'a VarRef),
    Regex(Pattern),
    Wildcard,
}

impl Reference<'_> {
    fn matches(&self, measurement: &[u8], name: &str) -> bool {
        match &self.target {
            Target::Name(var) => var.name == name,
            Target::Qualified(var) => {
                let qualifier = var.name.strip_suffix(name).and_then(|rest| rest.strip_suffix('.'));
                qualifier.is_some_and(|it| it.as_bytes() == measurement)
            }
            Target::Regex(pattern) => pattern.is_match(name.as_bytes()),
            Target::Wildcard => true,
        }
    }

    fn var(&self) -> Option<&VarRef> {
        match self.target {
            Target::Name(var) | Target::Qualified(var) => Some(var),
            _ => None,
        }
    }

    fn is_field_cast(&self) -> bool {
        self.var().and_then(|var| var.data_type).is_some_and(|cast| cast != DataType::Tag)
    }

    /// Returns whether the reference could read values of this type.
    fn accepts(&self, kind: Type) -> bool {
        kind != Type::Unknown
            && !(kind == Type::Tag && self.is_field_cast())
            && self.function.is_none_or(|function| is_expandable(function, kind))
    }

    /// Fails if the type that the reference gets from `histories` could hide a value that it accepts.
    fn check(&self, name: &str, histories: &[&History]) -> Result<()> {
        if self.var().and_then(|var| var.data_type).is_some_and(|cast| cast != DataType::AnyField) {
            return Ok(());
        }
        let all = || histories.iter().flat_map(|it| it.all.iter().copied());
        let read = all().fold(Type::Unknown, Type::promote);
        let current = histories.iter().map(|it| it.current).fold(Type::Unknown, Type::promote);
        let is_hidden = |kind: Type| self.accepts(kind) && !are_convertible(kind, read);
        let is_ambiguous = match self.accepts(current) {
            true => is_hidden(current),
            false => self.reads_earlier_points && all().any(is_hidden),
        };
        if !is_ambiguous {
            return Ok(());
        }
        let written = self.var().map_or(name, |var| &var.name);
        let mut casts = Vec::new();
        for kind in all().filter(|kind| self.accepts(*kind)) {
            let cast = format!("{}::{}", quote_ident(written), kind.name());
            if !casts.contains(&cast) {
                casts.push(cast);
            }
        }
        let place =
            if self.var().is_some() { "wherever it has no cast" } else { "and list the other fields" };
        Err(QueryError::statement(format!(
            "{written} has had several types, and the query reads earlier points; write {} {place}",
            casts.join(" or ")
        )))
    }
}

/// Returns the references in WHERE and in the arguments of functions.
fn references<'a>(
    select: &'a CompiledSelect,
    measurements: &[&mut ResolvedMeasurement],
) -> Result<Vec<Reference<'a>>> {
    let schemas = measurements.iter().map(|it| &it.schema);
    let stored = schemas.flat_map(|it| it.fields.iter().map(|(name, _)| name).chain(&it.tag_keys));
    let dotted: HashSet<&[u8]> = stored.filter(|name| name.contains(&b'.')).map(Vec::as_slice).collect();
    let target = |var: &'a VarRef| {
        let may_join =
            select.sources.len() > 1 && var.name.contains('.') && !dotted.contains(var.name.as_bytes());
        if may_join { Target::Qualified(var) } else { Target::Name(var) }
    };
    let operands = |expr: &'a Expr, reads_earlier_points: bool| {
        let mut refs = Vec::new();
        collect_refs(expr, &mut refs);
        refs.into_iter().map(move |var| Reference {
            target: target(var),
            function: None,
            reads_earlier_points,
        })
    };
    let mut calls = Vec::new();
    for column in select.statement.fields.iter().map(|field| &field.expr).chain(&select.statement.having) {
        column.walk(&mut |expr| match expr {
            Expr::Call(call) if !is_scalar_function(&call.name) => calls.push(call),
            _ => {}
        });
    }
    let mut references =
        Vec::from_iter(select.condition.iter().flat_map(|condition| operands(condition, true)));
    for call in calls {
        let reads_earlier_points = select.fill == Fill::Carry || is_counter_function(&call.name);
        let target = match call.args.first() {
            Some(Expr::VarRef(var)) => target(var),
            Some(Expr::Regex(regex)) => Target::Regex(regex.compile().map_err(QueryError::statement)?),
            Some(Expr::Wildcard(_)) => Target::Wildcard,
            other => {
                references
                    .extend(other.into_iter().flat_map(|argument| operands(argument, reads_earlier_points)));
                continue;
            }
        };
        references.push(Reference { target, function: Some(&call.name), reads_earlier_points });
    }
    Ok(references)
}

impl ResolvedSelect {
    /// Removes the measurements in which a field of `argument` has a type that the query skips. Reading them
    /// would find a value from before they changed to that type.
    pub(super) fn remove_sources_of_other_types(&mut self, argument: &Expr) {
        let mut refs = Vec::new();
        collect_refs(argument, &mut refs);
        let read = Vec::from_iter(refs.into_iter().map(|var| (var, type_in_sources(&self.sources, var))));
        self.sources.retain(|source| {
            read.iter().all(|(var, kind)| match type_in_sources(std::slice::from_ref(source), var) {
                Type::Unknown | Type::Tag => true,
                stored => are_convertible(stored, *kind),
            })
        });
    }
}
