//! Chooses the type of a field for a query that also reads the last point before its time range.
//!
//! InfluxDB prefers one of a field's types by a fixed order. Over all earlier time, that would let a type of
//! long ago hide the current values, or a tag of the same name. The newest use of the name decides instead.

use hashbrown::HashSet;
use tidemark_engine::scan::request::MeasurementSchema;
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_influxql::ast::{DataType, Expr, MeasurementName, VarRef};

use super::combine::SOURCES_MAX;
use super::compile::CompiledSelect;
use super::rewrite::{
    NAME_NS, ResolvedSelect, is_expandable, schemas, time_range, type_in_schema, type_in_sources,
};
use super::types::{Type, is_scalar_function};
use crate::context::Limits;
use crate::error::Result;
use crate::source::{DataSource, PolicyName};
use crate::window::MIN_TIME;

/// Removes from `all_time` the field types that would hide the type or the tag that a name has in the
/// query's time range, or else in the newest earlier shard group that has the name. Earlier
/// numbers stay if only functions that need them, such as `mean`, read the name.
pub(super) async fn remove_superseded_types<D: DataSource>(
    source: &D,
    (policy, measurement): (&PolicyName, &MeasurementName),
    select: &CompiledSelect,
    all_time: &mut [MeasurementSchema],
    limits: &Limits,
) -> Result<()> {
    let (used, yield_budget) = (UsedNames::new(select), YieldBudget::new());
    let mut undecided = Vec::new();
    for schema in all_time {
        yield_budget.consume(NAME_NS * schema.fields.len() as u64).await;
        let mut names = ambiguous_names(schema);
        names.retain(|name| used.has_wildcard || used.all.contains(name));
        if !names.is_empty() {
            undecided.push((schema, names));
        }
    }
    if undecided.is_empty() {
        return Ok(());
    }
    let empty = MeasurementSchema::default();
    let earlier = source.group_ranges(policy, time_range(MIN_TIME, select.end.min(select.start - 1)));
    for time in std::iter::once(time_range(select.start, select.end)).chain(earlier.into_iter().rev()) {
        let newest = schemas(source, policy, measurement, time, limits).await?;
        for (schema, names) in &mut undecided {
            yield_budget.consume(NAME_NS * schema.fields.len() as u64).await;
            let at = newest.binary_search_by(|it| it.measurement.cmp(&schema.measurement));
            let newest = at.map_or(&empty, |at| &newest[at]);
            let newest_type = |name: &[u8]| match type_in_schema(newest, &String::from_utf8_lossy(name)) {
                Type::Tag if used.as_fields.contains(name) => Type::Unknown,
                kind => kind,
            };
            schema
                .fields
                .retain(|(name, kind)| !names.contains(name) || !hides(Type::from(*kind), newest_type(name)));
            let is_read_as_number = |name: &[u8]| {
                used.needs_number(name) && type_in_schema(schema, &String::from_utf8_lossy(name)).is_number()
            };
            names.retain(|name| newest_type(name) == Type::Unknown && !is_read_as_number(name));
        }
        undecided.retain(|(_, names)| !names.is_empty());
        if undecided.is_empty() {
            break;
        }
    }
    Ok(())
}

/// Returns whether a query that knows both types would skip the `newest` one. Numbers are converted instead.
fn hides(older: Type, newest: Type) -> bool {
    newest != Type::Unknown && !newest.is_number() && older.promote(newest) != newest
}

/// Returns the fields that are also tags, or have several types that are not all numbers.
fn ambiguous_names(schema: &MeasurementSchema) -> HashSet<Vec<u8>> {
    let by_name = schema.fields.chunk_by(|a, b| a.0 == b.0);
    let ambiguous = by_name.filter(|types| {
        schema.tag_keys.binary_search(&types[0].0).is_ok()
            || (types.len() > 1 && types.iter().any(|(_, kind)| !Type::from(*kind).is_number()))
    });
    ambiguous.map(|types| types[0].0.clone()).collect()
}

/// The names that a query may read.
#[derive(Default)]
struct UsedNames {
    all: HashSet<Vec<u8>>,
    /// Those with a cast such as `::field` or `::float`, which never mean a tag.
    as_fields: HashSet<Vec<u8>>,
    has_wildcard: bool,
    /// The arguments of functions that accept only numbers.
    numeric: Arguments,
    /// The arguments of the other functions.
    any_type: Arguments,
}

#[derive(Default)]
struct Arguments {
    names: HashSet<Vec<u8>>,
    has_wildcard: bool,
}

impl UsedNames {
    fn new(select: &CompiledSelect) -> Self {
        let mut used = Self::default();
        let columns = || select.statement.fields.iter().map(|field| &field.expr);
        for column in columns() {
            column.walk(&mut |expr| used.has_wildcard |= matches!(expr, Expr::Wildcard(_) | Expr::Regex(_)));
        }
        // Whether the query is a join is not known yet, so `m.v` counts both as itself and as `v`.
        let joinable = select.listed_measurements().filter(|it| it.len() <= SOURCES_MAX).unwrap_or_default();
        let meanings = |var: &VarRef| {
            let local = joinable.iter().filter_map(|it| var.name.strip_prefix(it)?.strip_prefix('.'));
            Vec::from_iter(local.chain([var.name.as_str()]).map(Vec::<u8>::from))
        };
        for expr in columns().chain(&select.statement.having).chain(select.condition.as_deref()) {
            expr.walk(&mut |expr| match expr {
                Expr::VarRef(var) => {
                    used.all.extend(meanings(var));
                    if var.data_type.is_some_and(|cast| cast != DataType::Tag) {
                        used.as_fields.extend(meanings(var));
                    }
                }
                Expr::Call(call) if !is_scalar_function(&call.name) => {
                    let arguments = match is_expandable(&call.name, Type::Boolean) {
                        true => &mut used.any_type,
                        false => &mut used.numeric,
                    };
                    match call.args.first() {
                        Some(Expr::VarRef(var)) => arguments.names.extend(meanings(var)),
                        Some(Expr::Wildcard(_) | Expr::Regex(_)) => arguments.has_wildcard = true,
                        _ => {}
                    }
                }
                _ => {}
            });
        }
        used
    }

    /// Returns whether only functions that need numbers read a name. A numeric wildcard does not cover a name
    /// that the query spells out, which may be a tag in WHERE.
    fn needs_number(&self, name: &[u8]) -> bool {
        let Self { numeric, any_type, all, .. } = self;
        (numeric.names.contains(name) || (numeric.has_wildcard && !all.contains(name)))
            && !(any_type.names.contains(name) || any_type.has_wildcard)
    }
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
