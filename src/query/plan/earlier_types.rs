//! Settles the type of a name for a query that also reads the last point before its time range.
//!
//! InfluxDB prefers one of a name's types by a fixed order. Over all earlier time, that would let a type of
//! long ago hide the current values, or a tag of the same name. A measurement's type in the time range
//! therefore replaces the earlier ones that would hide it. [`super::ambiguity`] rejects the queries for which
//! that is not enough.

use std::collections::BTreeMap;
use std::ops::Range;

use hashbrown::{HashMap, HashSet};
use tidemark_engine::scan::request::MeasurementSchema;
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_influxql::ast::{DataType, Expr};

use super::rewrite::{NAME_NS, SOURCE_NS, resolve_policy, schemas, time_range, type_in_schema};
use super::types::Type;
use crate::compile::{CompiledSelect, CompiledSource};
use crate::context::Limits;
use crate::error::Result;
use crate::source::{DataSource, PolicyName};
use crate::window::MIN_TIME;

/// The names whose types are not all convertible. The histories of each are sorted by measurement.
pub(super) type TypeConflicts = BTreeMap<String, Vec<History>>;

/// The types of a name in one measurement of one retention policy.
pub(super) struct History {
    pub policy: PolicyName,
    pub measurement: String,
    /// Its type in the shards of the time range.
    pub current: Type,
    /// Its types at any time up to the end of the range.
    pub stored: Vec<Type>,
    /// Those of `stored` that remain in the schema that the query uses.
    pub visible: Vec<Type>,
}

/// The schemas of each source in FROM. Empty unless the query reads earlier points, and so has no subquery.
#[derive(Default)]
pub(super) struct SettledSchemas {
    /// For all time up to the end of the range, without the field types that would hide what a name is in it.
    pub by_source: Vec<Vec<MeasurementSchema>>,
    pub conflicts: TypeConflicts,
    /// For the time range alone. Looked up only if the difference can matter.
    in_range: Vec<Vec<MeasurementSchema>>,
}

impl SettledSchemas {
    /// Returns the sorted fields that a measurement of this source has only before the time range.
    pub(super) fn earlier_fields(&self, source: usize, schema: &MeasurementSchema) -> Vec<Vec<u8>> {
        let Some(in_range) = self.in_range.get(source) else { return Vec::new() };
        let current = find_measurement(in_range, schema).map_or(&[][..], |it| &it.fields);
        let names = schema.fields.iter().map(|(name, _)| name);
        names.filter(|name| current.binary_search_by(|it| it.0.cmp(name)).is_err()).cloned().collect()
    }
}

fn find_measurement<'a>(
    sorted: &'a [MeasurementSchema],
    like: &MeasurementSchema,
) -> Option<&'a MeasurementSchema> {
    sorted.binary_search_by(|it| it.measurement.cmp(&like.measurement)).ok().map(|at| &sorted[at])
}

pub(super) async fn settled_schemas<D: DataSource>(
    source: &D,
    select: &CompiledSelect,
    limits: &Limits,
) -> Result<SettledSchemas> {
    let yield_budget = YieldBudget::new();
    let (policies, mut by_source) = schemas_since(MIN_TIME, source, select, limits).await?;
    let with_sources = by_source.iter_mut().enumerate();
    let (origins, mut measurements): (Vec<usize>, Vec<&mut MeasurementSchema>) =
        with_sources.flat_map(|(origin, schemas)| schemas.iter_mut().map(move |it| (origin, it))).unzip();
    let (names, mut conflicts) = (find_conflicts(&measurements, &yield_budget).await, TypeConflicts::new());
    let shares_condition = select.condition.is_some() && measurements.len() > 1;
    if names.is_empty() && !shares_condition {
        return Ok(SettledSchemas { by_source, ..Default::default() });
    }
    let (_, in_range) = schemas_since(select.start, source, select, limits).await?;
    let cast = names_cast_to_fields(select);
    for (name, owners) in names {
        let mut histories = Vec::new();
        for index in owners {
            yield_budget.consume(SOURCE_NS).await;
            let (schema, origin) = (&mut *measurements[index], origins[index]);
            let current = find_measurement(&in_range[origin], schema)
                .map_or(Type::Unknown, |it| type_in_schema(it, &name));
            let measurement = String::from_utf8_lossy(&schema.measurement).into_owned();
            let stored = types(schema, &name);
            // A cast can still read a field that has become a tag, also in a join.
            let is_cast = cast.contains(&name) || cast.contains(&format!("{measurement}.{name}"));
            if current != Type::Tag || !is_cast {
                let positions = field_positions(schema, &name);
                schema.fields.extract_if(positions, |it| hides(it.1.into(), current)).for_each(drop);
            }
            let (policy, visible) = (policies[origin].clone(), types(schema, &name));
            histories.push(History { policy, measurement, current, stored, visible });
        }
        histories.sort_by(|a, b| a.measurement.cmp(&b.measurement));
        conflicts.insert(name, histories);
    }
    Ok(SettledSchemas { by_source, conflicts, in_range })
}

/// Returns the names that have a cast other than `::tag` anywhere in the query.
fn names_cast_to_fields(select: &CompiledSelect) -> HashSet<String> {
    let mut names = HashSet::new();
    let columns = select.statement.fields.iter().map(|field| &field.expr);
    for expr in columns.chain(&select.statement.having).chain(select.condition.as_deref()) {
        expr.walk(&mut |expr| match expr {
            Expr::VarRef(var) if var.data_type.is_some_and(|cast| cast != DataType::Tag) => {
                names.insert(var.name.clone());
            }
            _ => {}
        });
    }
    names
}

/// Returns whether a query that reads one of the types also reads the other.
pub(super) fn are_convertible(first: Type, second: Type) -> bool {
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

/// Returns the retention policy and the sorted schemas of each measurement source, from `start` to the end of
/// the query's time range.
async fn schemas_since<D: DataSource>(
    start: i64,
    source: &D,
    select: &CompiledSelect,
    limits: &Limits,
) -> Result<(Vec<PolicyName>, Vec<Vec<MeasurementSchema>>)> {
    let (mut policies, mut by_source, yield_budget) = (Vec::new(), Vec::new(), YieldBudget::new());
    for listed in &select.sources {
        let CompiledSource::Measurement(measurement) = listed else { continue };
        yield_budget.consume_at_least(SOURCE_NS).await;
        let policy = resolve_policy(source, measurement)?;
        by_source
            .push(schemas(source, &policy, &measurement.name, time_range(start, select.end), limits).await?);
        policies.push(policy);
    }
    Ok((policies, by_source))
}
