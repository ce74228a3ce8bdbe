//! Resolves a compiled SELECT against the schema: looks up sources, expands wildcards and regexes, and
//! determines types.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Deref;
use std::pin::Pin;
use std::rc::Rc;

use hashbrown::HashMap;
use tidemark_engine::model::{TagFilter, TimeRange};
use tidemark_engine::scan::request::{MeasurementSchema, SchemaQuery, SchemaQueryKind, SchemaQueryReply};
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_influxql::ast::{CASE, Expr, Field, Measurement, MeasurementName, VarRef};
use tidemark_influxql::regex::Pattern;

use super::earlier_types::settled_schemas;
use super::grouped_tags::GroupedTags;
use super::types::{Type, type_of};
use super::wildcards::expand;
use crate::compile::columns::field_name;
use crate::compile::walk::top_bottom_refs;
use crate::compile::{CompiledSelect, CompiledSource};
use crate::context::Limits;
use crate::error::{QueryError, Result, bail};
use crate::source::merge_schema::{merge_schema_replies, merge_schemas};
use crate::source::{DataSource, PolicyName};
use crate::tag_filter::regex_filter;
use crate::window::MIN_TIME;

/// Approximate CPU costs in nanoseconds, used to decide when to yield: looking up a source, and handling one
/// field or tag name.
pub(super) const SOURCE_NS: u64 = 1_000;
pub(super) const NAME_NS: u64 = 150;

/// A SELECT whose sources, wildcards and types are resolved.
#[derive(Debug, Clone)]
pub(crate) struct ResolvedSelect {
    pub compiled: CompiledSelect,
    /// The fields after wildcard expansion.
    pub fields: Vec<Field>,
    /// The GROUP BY tags after wildcard expansion, in statement order.
    pub dimensions: Vec<String>,
    pub sources: Vec<ResolvedSource>,
    /// The measurements in FROM if the query [joins](super::join) them, and empty otherwise.
    pub joined: Vec<String>,
    /// With `tz()`, the inclusive bounds of the shard groups that the query itself reads, if there are any.
    pub stored_range: Option<(i64, i64)>,
    /// The tags in ORDER BY that the time range lacks. They are kept out of the schemas, where they would
    /// change the meaning of other clauses.
    pub absent_sort_tags: Vec<String>,
}

#[derive(Debug, Clone)]
pub(crate) enum ResolvedSource {
    Measurement(ResolvedMeasurement),
    Subquery(Rc<ResolvedSubquery>),
}

impl ResolvedSource {
    pub(super) fn subquery(select: ResolvedSelect) -> Self {
        Self::Subquery(Rc::new(ResolvedSubquery { select, types: RefCell::default() }))
    }
}

/// An immutable subquery, shared by all queries that the planner derives from its outer query.
#[derive(Debug)]
pub(crate) struct ResolvedSubquery {
    select: ResolvedSelect,
    /// Finding a column's type for every reference would take time exponential in the depth of nesting.
    types: RefCell<HashMap<String, Type>>,
}

impl Deref for ResolvedSubquery {
    type Target = ResolvedSelect;

    fn deref(&self) -> &ResolvedSelect {
        &self.select
    }
}

/// A measurement with its retention policy and schema.
#[derive(Debug, Clone)]
pub(crate) struct ResolvedMeasurement {
    pub policy: PolicyName,
    pub schema: MeasurementSchema,
    /// Names in the WHERE clause that are missing from `schema`, but are fields of this measurement in
    /// another retention policy or time range.
    pub database_wide_fields: Vec<String>,
    /// The sorted fields in `schema` that exist only before the time range. They must not change how WHERE
    /// treats other measurements.
    pub earlier_fields: Vec<Vec<u8>>,
}

/// Converts inclusive bounds to a half-open range.
pub(crate) fn time_range(start: i64, end: i64) -> TimeRange {
    TimeRange::new(start, end.saturating_add(1))
}

/// Resolves the retention policy of `measurement`, which must come from a
/// [`ResolvedStatement`](tidemark_influxql::ResolvedStatement) so that the request's defaults are already
/// applied.
pub(crate) fn resolve_policy<D: DataSource>(source: &D, measurement: &Measurement) -> Result<PolicyName> {
    let database = measurement.database.as_deref().ok_or_else(QueryError::database_required)?;
    source.resolve_policy(database, measurement.retention_policy.as_deref().unwrap_or_default())
}

/// Resolves the sources and wildcards of a query and its subqueries. `outer_tags` has the GROUP BY tags of
/// the outer queries.
pub(crate) fn resolve<'a, D: DataSource>(
    source: &'a D,
    limits: &'a Limits,
    compiled: CompiledSelect,
    outer_tags: &'a GroupedTags<'a>,
) -> Pin<Box<dyn Future<Output = Result<ResolvedSelect>> + 'a>> {
    Box::pin(async move {
        let (mut sources, yield_budget) = (Vec::new(), YieldBudget::new());
        let mut stored_range: Option<(i64, i64)> = None;
        let mut settled = match compiled.reads_earlier_points && compiled.start > MIN_TIME {
            true => settled_schemas(source, &compiled, limits).await?,
            false => Default::default(),
        };
        let tags = GroupedTags::new(&compiled, outer_tags);
        for (index, query_source) in compiled.sources.clone().into_iter().enumerate() {
            yield_budget.consume_at_least(SOURCE_NS).await;
            match query_source {
                CompiledSource::Subquery(inner) => {
                    let inner = resolve(source, limits, CompiledSelect::clone(&inner), &tags).await?;
                    inner.check_extension_types()?;
                    sources.push(ResolvedSource::subquery(inner));
                }
                CompiledSource::Measurement(measurement) => {
                    let policy = resolve_policy(source, &measurement)?;
                    let start = if compiled.reads_earlier_points { MIN_TIME } else { compiled.start };
                    let time = time_range(start, compiled.end);
                    let mut source_schemas = match settled.by_source.get_mut(index) {
                        Some(settled) => std::mem::take(settled),
                        None => schemas(source, &policy, &measurement.name, time, limits).await?,
                    };
                    if compiled.zone.is_some() {
                        let groups = source.group_ranges(&policy, time);
                        let ranges = groups.iter().map(|group| (group.start, group.end - 1));
                        stored_range = ranges.chain(stored_range).reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)));
                    }
                    // InfluxDB expands wildcards from its database-wide index, but only if this retention
                    // policy has a shard in the time range.
                    let has_shards =
                        !source_schemas.is_empty() || !source.group_ranges(&policy, time).is_empty();
                    if has_shards && compiled.has_wildcard() {
                        add_database_wide_tags(
                            source,
                            &policy,
                            &measurement.name,
                            &mut source_schemas,
                            limits,
                        )
                        .await?;
                    }
                    let unknown = unknown_names(compiled.condition.as_deref(), &source_schemas);
                    let mut fields_by_measurement = match unknown.is_empty() {
                        true => HashMap::new(),
                        false => {
                            database_wide_fields(source, &policy, &source_schemas, &unknown, limits).await?
                        }
                    };
                    for schema in source_schemas {
                        let database_wide_fields =
                            fields_by_measurement.remove(&schema.measurement).unwrap_or_default();
                        let policy = policy.clone();
                        sources.push(ResolvedSource::Measurement(ResolvedMeasurement {
                            policy,
                            earlier_fields: settled.earlier_fields(index, &schema),
                            schema,
                            database_wide_fields,
                        }));
                    }
                }
            }
        }
        drop(tags);
        let mut select = ResolvedSelect { stored_range, ..expand(compiled, sources, &yield_budget).await? };
        select.reject_ambiguous_names(&settled.conflicts).await?;
        select.cast_grouped_tags_in_cases(outer_tags);
        cast_absent_tags(source, &mut select, limits).await?;
        select.absent_sort_tags = absent_sort_tags(source, &select, outer_tags, limits).await?;
        match stray_qualified_names(source, &select, limits).await?.first() {
            None => Ok(select),
            Some(name) => Err(QueryError::statement(format!(
                "cannot find {name}: it does not start with a measurement in FROM, and is not a stored tag \
                 or field; for a tag that may be absent, add ::tag"
            ))),
        }
    })
}

/// Returns the names in a join's WHERE and GROUP BY that look qualified, and that no joined measurement has
/// in any retention policy at any time.
async fn stray_qualified_names<D: DataSource>(
    source: &D,
    select: &ResolvedSelect,
    limits: &Limits,
) -> Result<Vec<String>> {
    let mut names = select.unresolved_dotted_names();
    for listed in &select.compiled.sources {
        let CompiledSource::Measurement(measurement) = listed else { continue };
        if names.is_empty() {
            break;
        }
        let policy = resolve_policy(source, measurement)?;
        let matcher = MeasurementMatcher::new(&measurement.name)?;
        let stored = database_schemas(source, &policy, &matcher, limits).await?;
        names.retain(|name| stored.iter().all(|schema| type_in_schema(schema, name) == Type::Unknown));
    }
    Ok(names)
}

/// Adds `::tag` to each name in a `CASE` that the time range lacks, if it is a tag at other times. It is then
/// the empty string, as it is in a longer time range. Fails if it has also been a field.
async fn cast_absent_tags<D: DataSource>(
    source: &D,
    select: &mut ResolvedSelect,
    limits: &Limits,
) -> Result<()> {
    /// A measurement that has the name as a tag, and one that has it as a field.
    #[derive(Default)]
    struct Stored {
        as_tag: Option<String>,
        as_field: Option<String>,
    }
    let (mut kinds, yield_budget) = (BTreeMap::new(), YieldBudget::new());
    select.cast_unknown_names_in_cases(&mut |measurement, name| {
        kinds.insert((measurement.map(str::to_owned), name.to_owned()), Stored::default());
        false
    });
    if kinds.is_empty() {
        return Ok(());
    }
    for listed in &select.compiled.sources {
        let CompiledSource::Measurement(listed) = listed else { continue };
        let (policy, matcher) = (resolve_policy(source, listed)?, MeasurementMatcher::new(&listed.name)?);
        for schema in database_schemas(source, &policy, &matcher, limits).await? {
            yield_budget.consume(NAME_NS * kinds.len() as u64).await;
            if !matcher.matches(&schema) {
                continue;
            }
            for ((measurement, name), kind) in &mut kinds {
                if measurement.as_ref().is_none_or(|it| it.as_bytes() == schema.measurement) {
                    let place = || String::from_utf8_lossy(&schema.measurement).into_owned();
                    if has_tag(&schema, name) {
                        kind.as_tag.get_or_insert_with(place);
                    }
                    if !matches!(type_in_schema(&schema, name), Type::Unknown | Type::Tag) {
                        kind.as_field.get_or_insert_with(place);
                    }
                }
            }
        }
    }
    for ((_, name), kind) in &kinds {
        if let Stored { as_tag: Some(as_tag), as_field: Some(as_field) } = kind {
            bail!(
                "{name} in CASE is absent from the time range; across all retention policies, it is a tag in \
                 {as_tag} and a field in {as_field}, so add ::tag or ::field to it"
            );
        }
    }
    select.cast_unknown_names_in_cases(&mut |measurement, name| {
        kinds
            .get(&(measurement.map(str::to_owned), name.to_owned()))
            .is_some_and(|kind| kind.as_tag.is_some())
    });
    Ok(())
}

/// Returns the names in a raw query's ORDER BY that no source has in the time range, but that a subquery
/// selects or a measurement has as a tag in any retention policy at any time.
async fn absent_sort_tags<D: DataSource>(
    source: &D,
    select: &ResolvedSelect,
    outer_tags: &GroupedTags<'_>,
    limits: &Limits,
) -> Result<Vec<String>> {
    let mut unknown = select.unknown_sort_names(outer_tags);
    if unknown.is_empty() {
        return Ok(unknown);
    }
    let selected = select.compiled.subquery_columns();
    let mut tags = Vec::from_iter(unknown.extract_if(.., |name| selected.contains(name)));
    for listed in &select.compiled.sources {
        let CompiledSource::Measurement(listed) = listed else { continue };
        if unknown.is_empty() {
            break;
        }
        let (policy, matcher) = (resolve_policy(source, listed)?, MeasurementMatcher::new(&listed.name)?);
        let mut stored = database_schemas(source, &policy, &matcher, limits).await?;
        stored.retain(|schema| matcher.matches(schema));
        tags.extend(unknown.extract_if(.., |name| stored.iter().any(|schema| has_tag(schema, name))));
    }
    Ok(tags)
}

fn has_tag(schema: &MeasurementSchema, name: &str) -> bool {
    schema.tag_keys.binary_search_by(|key| key.as_slice().cmp(name.as_bytes())).is_ok()
}

/// Adds the tag keys and matching measurements from the whole database to `schemas`.
///
/// InfluxDB's index ignores retention policies, so wildcards and measurement regexes expand database-wide.
/// Fields still come only from the queried retention policy and time range.
async fn add_database_wide_tags<D: DataSource>(
    source: &D,
    policy: &PolicyName,
    name: &MeasurementName,
    schemas: &mut Vec<MeasurementSchema>,
    limits: &Limits,
) -> Result<()> {
    let matcher = MeasurementMatcher::new(name)?;
    let mut database_wide_schemas = database_schemas(source, policy, &matcher, limits).await?;
    database_wide_schemas.retain(|schema| matcher.matches(schema));
    database_wide_schemas.iter_mut().for_each(|schema| schema.fields.clear());
    merge_schemas(schemas, database_wide_schemas);
    Ok(())
}

/// Matches measurements by name or regex.
#[derive(Default)]
struct MeasurementMatcher {
    /// The exact names, or `None` for a regex.
    measurements: Option<Vec<Vec<u8>>>,
    pattern: Option<Pattern>,
    /// The regex as a series filter, so that the cores open only matching measurements.
    series: Option<TagFilter>,
}

impl MeasurementMatcher {
    fn new(name: &MeasurementName) -> Result<Self> {
        Ok(match name {
            MeasurementName::Name(name) => {
                Self { measurements: Some(vec![name.clone().into_bytes()]), ..Self::default() }
            }
            MeasurementName::Regex(regex) => Self {
                measurements: None,
                pattern: Some(regex.compile().map_err(QueryError::statement)?),
                series: Some(regex_filter(regex, b"_name".to_vec(), false)),
            },
            MeasurementName::BackReference => Self { measurements: Some(Vec::new()), ..Self::default() },
        })
    }

    fn matches(&self, schema: &MeasurementSchema) -> bool {
        self.pattern.as_ref().is_none_or(|pattern| pattern.is_match(&schema.measurement))
    }

    fn query(&self, time: TimeRange, limits: &Limits) -> SchemaQuery {
        SchemaQuery {
            shards: Vec::new(),
            measurements: self.measurements.clone(),
            time,
            series: self.series.clone(),
            kind: SchemaQueryKind::Schema,
            limit: 0,
            budget_bytes: limits.budget_bytes,
        }
    }
}

/// Returns the measurement schemas of every retention policy in a database, for all time. Schemas from
/// different policies are not merged.
async fn database_schemas<D: DataSource>(
    source: &D,
    policy: &PolicyName,
    matcher: &MeasurementMatcher,
    limits: &Limits,
) -> Result<Vec<MeasurementSchema>> {
    let request = matcher.query(TimeRange::ALL, limits);
    let mut all_schemas = Vec::new();
    for policy in source.policies(&policy.database)? {
        let replies = source.query_schema(&policy, &request).await?;
        if let Some(SchemaQueryReply::Schema(schemas)) =
            merge_schema_replies(replies, &YieldBudget::new()).await
        {
            all_schemas.extend(schemas);
        }
    }
    Ok(all_schemas)
}

/// Returns the names in `condition` that have no `::` cast and are neither a field nor a tag in at least one
/// of `schemas`.
fn unknown_names(condition: Option<&Expr>, schemas: &[MeasurementSchema]) -> Vec<String> {
    let mut unknown: Vec<String> = Vec::new();
    if let Some(condition) = condition {
        condition.walk(&mut |expr| {
            if let Expr::VarRef(var) = expr
                && var.data_type.is_none()
                && !var.is_time()
                && schemas.iter().any(|schema| type_in_schema(schema, &var.name) == Type::Unknown)
                && !unknown.contains(&var.name)
            {
                unknown.push(var.name.clone());
            }
        });
    }
    unknown
}

/// Returns, per measurement, the `unknown` names that are fields in any retention policy at any time.
/// InfluxDB's index treats such a name as a field rather than as a missing tag.
async fn database_wide_fields<D: DataSource>(
    source: &D,
    policy: &PolicyName,
    schemas: &[MeasurementSchema],
    unknown: &[String],
    limits: &Limits,
) -> Result<HashMap<Vec<u8>, Vec<String>>> {
    let names = schemas.iter().map(|schema| schema.measurement.clone()).collect();
    let names = MeasurementMatcher { measurements: Some(names), ..MeasurementMatcher::default() };
    let mut fields_by_measurement: HashMap<Vec<u8>, Vec<String>> = HashMap::new();
    for schema in database_schemas(source, policy, &names, limits).await? {
        let is_field = |name: &&String| schema.fields.iter().any(|(field, _)| field == name.as_bytes());
        let fields: Vec<String> = unknown.iter().filter(is_field).cloned().collect();
        fields_by_measurement.entry(schema.measurement).or_default().extend(fields);
    }
    Ok(fields_by_measurement)
}

/// Returns the schemas of the measurements that match one source.
pub(crate) async fn schemas<D: DataSource>(
    source: &D,
    policy: &PolicyName,
    name: &MeasurementName,
    time: TimeRange,
    limits: &Limits,
) -> Result<Vec<MeasurementSchema>> {
    if *name == MeasurementName::BackReference {
        bail!("invalid measurement");
    }
    let matcher = MeasurementMatcher::new(name)?;
    let request = matcher.query(time, limits);
    let replies = source.query_schema(policy, &request).await?;
    let mut matching_schemas = match merge_schema_replies(replies, &YieldBudget::new()).await {
        Some(SchemaQueryReply::Schema(schemas)) => {
            // Removes duplicate measurements, which a reply may contain.
            let mut merged = Vec::new();
            merge_schemas(&mut merged, schemas);
            merged
        }
        _ => Vec::new(),
    };
    matching_schemas.retain(|schema| matcher.matches(schema));
    Ok(matching_schemas)
}

/// Returns whether a source reads the measurement, directly or in a subquery.
pub(super) fn is_named(source: &ResolvedSource, name: &str) -> bool {
    match source {
        ResolvedSource::Measurement(source) => source.schema.measurement == name.as_bytes(),
        ResolvedSource::Subquery(inner) => inner.sources.iter().any(|source| is_named(source, name)),
    }
}

/// Returns the type of a reference across all `sources`.
pub(crate) fn type_in_sources(sources: &[ResolvedSource], var: &VarRef) -> Type {
    if let Some(explicit) = var.data_type
        && explicit != tidemark_influxql::ast::DataType::AnyField
    {
        return explicit.into();
    }
    sources.iter().fold(Type::Unknown, |var_type, source| {
        var_type.promote(match source {
            ResolvedSource::Measurement(measurement) => type_in_schema(&measurement.schema, &var.name),
            ResolvedSource::Subquery(inner) => *inner
                .types
                .borrow_mut()
                .entry_ref(&var.name)
                .or_insert_with(|| inner.type_of_column(&var.name)),
        })
    })
}

/// Returns the type of a field or tag in a measurement.
pub(crate) fn type_in_schema(schema: &MeasurementSchema, name: &str) -> Type {
    let name = name.as_bytes();
    let mut var_type = Type::Unknown;
    // Both lists are sorted, and may be long.
    let first = schema.fields.partition_point(|(field, _)| field.as_slice() < name);
    for (_, field_type) in schema.fields[first..].iter().take_while(|(field, _)| field == name) {
        var_type = var_type.promote((*field_type).into());
    }
    if var_type == Type::Unknown && schema.tag_keys.binary_search_by(|key| key.as_slice().cmp(name)).is_ok() {
        var_type = Type::Tag;
    }
    var_type
}

impl ResolvedSelect {
    pub(crate) fn type_of(&self, expr: &Expr) -> Result<Type> {
        type_of(expr, &|var| type_in_sources(&self.sources, var))
    }

    /// Fails for a type error in a subquery's join or `CASE`. Any other column with such an error counts as
    /// missing, as in InfluxDB.
    fn check_extension_types(&self) -> Result<()> {
        let is_extension =
            |it: &&Field| !self.joined.is_empty() || it.expr.contains_call(&|name| name == CASE);
        self.fields.iter().filter(is_extension).try_for_each(|field| self.type_of(&field.expr).map(drop))
    }

    /// Returns the type of a column as the outer query sees it.
    pub(super) fn type_of_column(&self, name: &str) -> Type {
        for field in &self.fields {
            if field_name(field) == name {
                return self.type_of(&field.expr).unwrap_or(Type::Unknown);
            }
            if let Some(var) = top_bottom_refs(&field.expr).find(|var| var.name == name) {
                return type_in_sources(&self.sources, var);
            }
        }
        if self.dimensions.iter().any(|dimension| dimension == name) { Type::Tag } else { Type::Unknown }
    }
}
