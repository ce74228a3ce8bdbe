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

use super::combine::SOURCES_MAX;
use super::compile::{CompiledSelect, CompiledSource};
use super::rewrite::{
    NAME_NS, ResolvedSelect, SOURCE_NS, is_expandable, resolve_policy, schemas, time_range, type_in_schema,
    type_in_sources,
};
use super::types::{Type, is_counter_function, is_scalar_function};
use super::walk::{collect_calls, collect_refs};
use crate::context::Limits;
use crate::error::{QueryError, Result};
use crate::source::DataSource;
use crate::window::MIN_TIME;

/// Returns the schemas of each measurement source of `select`, for all time up to the end of its range. They
/// lack the field types that would hide what a name is in that range. Fails if a reference remains ambiguous.
pub(super) async fn settled_schemas<D: DataSource>(
    source: &D,
    select: &CompiledSelect,
    limits: &Limits,
) -> Result<Vec<Vec<MeasurementSchema>>> {
    let yield_budget = YieldBudget::new();
    let mut by_source = schemas_since(MIN_TIME, source, select, limits).await?;
    let with_sources = by_source.iter_mut().enumerate();
    let (origins, mut measurements): (Vec<usize>, Vec<&mut MeasurementSchema>) =
        with_sources.flat_map(|(origin, schemas)| schemas.iter_mut().map(move |it| (origin, it))).unzip();
    let conflicts = find_conflicts(&measurements, &yield_budget).await;
    if conflicts.is_empty() {
        return Ok(by_source);
    }
    let in_range = schemas_since(select.start, source, select, limits).await?;
    let references = references(select, &measurements)?;
    let is_join = references.iter().any(|it| matches!(it.target, Target::Qualified(_)));
    for (name, owners) in conflicts {
        yield_budget.consume(NAME_NS * (owners.len() * (1 + references.len())) as u64).await;
        let mut histories = Vec::new();
        for index in owners {
            let (schema, in_range) = (&mut *measurements[index], &in_range[origins[index]]);
            let position = in_range.binary_search_by(|it| it.measurement.cmp(&schema.measurement));
            let current = position.map_or(Type::Unknown, |at| type_in_schema(&in_range[at], &name));
            // A field that has become a tag stays if a reference can only mean the field, and accepts it.
            let stored = types(schema, &name);
            let needs_field = |it: &Reference<'_>| {
                it.needs_field()
                    && it.matches(&schema.measurement, &name)
                    && stored.iter().any(|kind| it.accepts(*kind))
            };
            if current != Type::Tag || !references.iter().any(needs_field) {
                let positions = field_positions(schema, &name);
                schema.fields.extract_if(positions, |it| hides(it.1.into(), current)).for_each(drop);
            }
            histories.push(History {
                measurement: schema.measurement.clone(),
                current,
                all: types(schema, &name),
            });
        }
        // The retention policies of a measurement must be adjacent.
        histories.sort_by(|a, b| a.measurement.cmp(&b.measurement));
        for reference in &references {
            let read = histories.iter().filter(|it| reference.matches(&it.measurement, &name));
            let read = Vec::from_iter(read);
            // A join reads each measurement on its own, but all its retention policies together.
            let mut together = read.chunk_by(|a, b| !is_join || a.measurement == b.measurement);
            together.try_for_each(|histories| reference.check(&name, histories))?;
        }
    }
    Ok(by_source)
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
    measurements: &[&mut MeasurementSchema],
    yield_budget: &YieldBudget,
) -> BTreeMap<String, Vec<usize>> {
    let mut names: HashMap<&[u8], (Type, bool, Vec<usize>)> = HashMap::new();
    for (index, schema) in measurements.iter().enumerate() {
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

/// Returns the sorted schemas of each measurement source, from `start` to the end of the query's time range.
async fn schemas_since<D: DataSource>(
    start: i64,
    source: &D,
    select: &CompiledSelect,
    limits: &Limits,
) -> Result<Vec<Vec<MeasurementSchema>>> {
    let (mut by_source, yield_budget) = (Vec::new(), YieldBudget::new());
    for listed in &select.sources {
        let CompiledSource::Measurement(measurement) = listed else { continue };
        yield_budget.consume_at_least(SOURCE_NS).await;
        let policy = resolve_policy(source, measurement)?;
        by_source
            .push(schemas(source, &policy, &measurement.name, time_range(start, select.end), limits).await?);
    }
    Ok(by_source)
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
    /// `measurement.field` in a join.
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

    /// Returns whether it cannot mean a tag: it has a field's cast, or its function reads earlier values.
    fn needs_field(&self) -> bool {
        self.var().is_some_and(|var| match var.data_type {
            Some(cast) => cast != DataType::Tag,
            None => self.function.is_some() && self.reads_earlier_points,
        })
    }

    /// Returns whether the reference could read values of this type.
    fn accepts(&self, kind: Type) -> bool {
        kind != Type::Unknown
            && !(kind == Type::Tag && self.needs_field())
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
        let has_hidden_past =
            |it: &&History| !self.accepts(it.current) && it.all.iter().copied().any(is_hidden);
        // Only a cast shows that the former field is meant, and not the tag that has replaced it.
        let is_former_field = |it: &&History| {
            self.var().is_some_and(|var| var.data_type.is_none())
                && self.needs_field()
                && it.current == Type::Tag
                && it.all.iter().any(|kind| self.accepts(*kind))
        };
        let has_ambiguous_past = histories.iter().any(|it| has_hidden_past(it) || is_former_field(it));
        match is_hidden(current) || (self.reads_earlier_points && has_ambiguous_past) {
            true => Err(self.ambiguity(name, histories)),
            false => Ok(()),
        }
    }

    fn ambiguity(&self, name: &str, histories: &[&History]) -> QueryError {
        let written = self.var().map_or(name, |var| &var.name);
        let (mut kinds, mut examples) = (Vec::new(), Vec::new());
        for History { measurement, all, .. } in histories {
            for kind in all {
                if !kinds.contains(kind) {
                    kinds.push(*kind);
                    examples.push(format!("{} in {}", kind.name(), String::from_utf8_lossy(measurement)));
                }
            }
        }
        kinds.retain(|kind| self.accepts(*kind));
        let casts = Vec::from_iter(kinds.iter().map(|it| format!("{}::{}", quote_ident(written), it.name())));
        let first_step =
            if self.var().is_none() { "replace the wildcard with field names, and " } else { "" };
        QueryError::statement(format!(
            "{written} has several types ({}), and the query also reads points before its time range; \
             {first_step}write {} wherever it has no cast",
            examples.join(", "),
            casts.join(" or ")
        ))
    }
}

/// Returns the references in WHERE and in the arguments of functions.
fn references<'a>(
    select: &'a CompiledSelect,
    measurements: &[&mut MeasurementSchema],
) -> Result<Vec<Reference<'a>>> {
    let stored =
        measurements.iter().flat_map(|it| it.fields.iter().map(|(name, _)| name).chain(&it.tag_keys));
    let dotted: HashSet<&[u8]> = stored.filter(|name| name.contains(&b'.')).map(Vec::as_slice).collect();
    let listed =
        select.listed_measurements().filter(|it| (2..=SOURCES_MAX).contains(&it.len())).unwrap_or_default();
    let is_qualified = |var: &VarRef| {
        listed.iter().any(|it| var.name.strip_prefix(it).is_some_and(|rest| rest.starts_with('.')))
            && !dotted.contains(var.name.as_bytes())
    };
    // In a join, every function names its measurement. Dotted names in WHERE make no query a join.
    let mut functions = Vec::new();
    select.statement.fields.iter().for_each(|field| collect_calls(&field.expr, &mut functions));
    let is_join = functions.iter().all(|function| {
        let mut has_qualifier = false;
        function.walk(&mut |expr| has_qualifier |= matches!(expr, Expr::VarRef(var) if is_qualified(var)));
        has_qualifier
    });
    let target = |var: &'a VarRef| {
        if is_join && is_qualified(var) { Target::Qualified(var) } else { Target::Name(var) }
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
