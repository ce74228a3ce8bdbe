//! The sources of one query level, and the types that a name has in them.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::slice;

use hashbrown::{HashMap, HashSet};
use tidemark_engine::scan::request::MeasurementSchema;
use tidemark_influxql::ast::{Measurement, MeasurementName};
use tidemark_memory::Reservation;
use tidemark_model::TimeRange;

use super::catalog::Catalog;
use super::comparisons::Mismatch;
use super::from_list::FromList;
use super::tree::{BoundSelect, ComputedTag, Relation, StoredMeasurement, Typed};
use super::types::{Type, Types};
use crate::compile::walk::{lookback, reach};
use crate::compile::{CompiledSelect, Dialect};
use crate::context::QueryContext;
use crate::error::{QueryError, Result};
use crate::source::PolicyName;
use crate::window::{MIN_TIME, Windows, time_range};

pub(super) struct Advice {
    pub message: String,
    /// The name that the message reports as unknown.
    pub unknown_name: Option<String>,
}

/// The approximate CPU cost of looking up one name in one source, in nanoseconds.
const NAME_NS: u64 = 150;

/// The state that all levels of a statement share.
pub(super) struct Binder<'a> {
    /// `None` checks the statement as if no measurement existed.
    pub catalog: Option<Catalog<'a>>,
    pub context: &'a QueryContext,
    pub memory: RefCell<Reservation<QueryContext>>,
    /// The first type error in an extension.
    pub error: OnceCell<QueryError>,
    /// Whether a subquery has turned out to be a join, which makes the whole statement extended.
    pub has_joining_subquery: &'a Cell<bool>,
    /// The warning about the first field whose values are not all read.
    pub warning: OnceCell<String>,
    /// `None` unless the client asked for advice.
    pub advice: Option<RefCell<Vec<Advice>>>,
}

pub(super) struct Scope<'a> {
    pub binder: &'a Binder<'a>,
    pub select: &'a CompiledSelect,
    pub outer: Option<&'a Scope<'a>>,
    /// That of `select`, unless this level is a join.
    pub dialect: Dialect,
    /// Whether SORDER BY is being bound, and its names are output columns.
    pub is_ranking_rows: bool,
    /// The measurements and regexes in FROM, as they are written.
    pub listed: Vec<Listed<'a>>,
    pub from_list: FromList<'a>,
    pub sources: Vec<Source>,
    /// The condition of each source.
    pub conditions: Vec<Option<Rc<Typed>>>,
    /// The tags that wildcards see in the measurements. As in InfluxDB, they come from the whole database.
    pub wildcard_tags: BTreeSet<String>,
    /// The sorted GROUP BY tags. Those of wildcards are added once the sources are known.
    pub dimensions: Vec<String>,
    pub computed_tags: Vec<ComputedTag>,
    /// The measurements in FROM if the query joins them, and empty otherwise.
    pub joined: Vec<String>,
    pub stored_range: Option<(i64, i64)>,
    /// The output columns so far. HAVING and ORDER BY find them by name, and add hidden ones.
    pub fields: Vec<Typed>,
    pub named_fields: HashMap<String, usize>,
    pub hidden_fields: HashMap<Typed, usize>,
    /// The fields that the current column or clause compares with a fitting type.
    pub matched_fields: HashSet<Typed>,
    pub mismatches: Vec<Mismatch>,
    /// The fields that are read without a cast, although no one type covers their values.
    pub partly_read: BTreeSet<String>,
    /// The first error of an operator in the current column, and of a function's argument in any column.
    pub operator_error: Option<QueryError>,
    pub argument_error: Option<QueryError>,
}

pub(super) struct Listed<'a> {
    pub policy: PolicyName,
    pub name: &'a MeasurementName,
    /// Whether it matches nothing in the shards that the query reads.
    pub is_absent: bool,
    /// The sorted schemas over all time and retention policies, once they have been needed.
    pub elsewhere: Option<Vec<MeasurementSchema>>,
}

pub(super) enum Source {
    Measurement {
        stored: Rc<StoredMeasurement>,
        /// The schema of the time range, if the query also reads earlier shards.
        in_range: Option<MeasurementSchema>,
        /// An index into [`Scope::listed`].
        listed: usize,
    },
    Subquery(Rc<BoundSelect>, Exports),
}

/// The names under which an outer query sees the columns of a subquery.
#[derive(Default)]
pub(super) struct Exports {
    /// The first output column of each name, and the type that a wildcard reads it in.
    pub columns: HashMap<String, (usize, Type)>,
    /// The columns that only pass on a name which no source can have.
    pub always_null: HashSet<usize>,
    /// Whether other data could add columns or tags.
    pub has_wildcard: bool,
}

impl Source {
    pub(super) fn relation(&self) -> Relation {
        match self {
            Self::Measurement { stored, .. } => Relation::Measurement(stored.clone()),
            Self::Subquery(inner, _) => Relation::Subquery(inner.clone()),
        }
    }

    pub(super) fn schema(&self) -> Option<&MeasurementSchema> {
        if let Self::Measurement { stored, .. } = self { Some(&stored.schema) } else { None }
    }

    /// Returns the output column of a subquery that has this name.
    pub(super) fn output(&self, name: &str) -> Option<usize> {
        let Self::Subquery(_, exports) = self else { return None };
        exports.columns.get(name).map(|column| column.0)
    }

    /// Returns the types of a name in all that the query may read.
    pub(super) fn types(&self, name: &str) -> Types {
        match (self, self.output(name)) {
            (Self::Measurement { stored, .. }, _) => Types::in_schema(&stored.schema, name),
            (Self::Subquery(inner, _), Some(at)) => inner.fields[at].kind.into(),
            (Self::Subquery(inner, _), None) if contains(&inner.dimensions, name) => Type::Tag.into(),
            _ => Types::default(),
        }
    }

    pub(super) fn types_in_range(&self, name: &str) -> Types {
        match self {
            Self::Measurement { in_range: Some(schema), .. } => Types::in_schema(schema, name),
            _ => self.types(name),
        }
    }
}

pub(super) fn contains(sorted: &[String], name: &str) -> bool {
    sorted.binary_search_by(|it| it.as_str().cmp(name)).is_ok()
}

pub(super) fn find<'a>(sorted: &'a [MeasurementSchema], measurement: &[u8]) -> Option<&'a MeasurementSchema> {
    sorted.binary_search_by(|it| it.measurement.as_slice().cmp(measurement)).ok().map(|at| &sorted[at])
}

impl Listed<'_> {
    pub(super) async fn look_elsewhere(
        &mut self,
        catalog: Catalog<'_>,
        from_list: &mut FromList<'_>,
    ) -> Result<&[MeasurementSchema]> {
        if self.elsewhere.is_none() {
            let policies = catalog.source.all_policies(&self.policy.database)?;
            self.elsewhere =
                Some(Box::pin(from_list.schemas(catalog, &policies, self.name, TimeRange::ALL)).await?);
        }
        Ok(self.elsewhere.as_deref().unwrap_or_default())
    }
}

impl<'a> Scope<'a> {
    pub(super) fn new(binder: &'a Binder<'a>, select: &'a CompiledSelect, outer: Option<&'a Self>) -> Self {
        let mut dimensions = Vec::from_iter(select.named_tags().map(|tag| tag.name.clone()));
        dimensions.sort();
        dimensions.dedup();
        Self {
            binder,
            select,
            outer,
            dialect: select.dialect,
            is_ranking_rows: false,
            dimensions,
            computed_tags: Vec::new(),
            listed: Vec::new(),
            from_list: FromList::new(select),
            sources: Vec::new(),
            conditions: Vec::new(),
            wildcard_tags: BTreeSet::new(),
            joined: Vec::new(),
            stored_range: None,
            fields: Vec::new(),
            named_fields: HashMap::new(),
            hidden_fields: HashMap::new(),
            matched_fields: HashSet::new(),
            mismatches: Vec::new(),
            partly_read: BTreeSet::new(),
            operator_error: None,
            argument_error: None,
        }
    }

    /// Adds a source for each stored measurement that an item of FROM matches.
    pub(super) async fn add_measurements(&mut self, measurement: &'a Measurement) -> Result<()> {
        let (Some(catalog), select) = (self.binder.catalog, self.select) else { return Ok(()) };
        let (policy, name) = (catalog.source.policy_of(measurement)?, &measurement.name);
        let (start, end) = self.read_range((select.start, select.end));
        let (mut time, mut in_range) = (time_range(start, end), None);
        let mut schemas = self.from_list.schemas(catalog, slice::from_ref(&policy), name, time).await?;
        if select.reads_earlier_points {
            (time, in_range) = (time_range(MIN_TIME, end), Some(schemas));
            schemas = self.from_list.schemas(catalog, slice::from_ref(&policy), name, time).await?;
        }
        let groups = || catalog.source.groups(&policy, time).into_iter().map(|it| (it.start, it.end - 1));
        if select.zone.is_some() || select.is_combined || self.outer.is_some() {
            self.stored_range = groups().chain(self.stored_range).reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)));
        }
        // InfluxDB consults its index only if the retention policy has a shard in the time range.
        let is_absent = schemas.is_empty();
        let expands_tags = select.has_wildcard() && (!is_absent || groups().next().is_some());
        for schema in schemas {
            self.consume(1).await?;
            let in_range =
                in_range.as_ref().map(|it| find(it, &schema.measurement).cloned().unwrap_or_default());
            let stored = Rc::new(StoredMeasurement { policy: policy.clone(), schema });
            self.sources.push(Source::Measurement { stored, in_range, listed: self.listed.len() });
        }
        let mut listed = Listed { policy, name, is_absent, elsewhere: None };
        if expands_tags {
            for schema in listed.look_elsewhere(catalog, &mut self.from_list).await? {
                self.consume(schema.tag_keys.len()).await?;
                self.wildcard_tags
                    .extend(schema.tag_keys.iter().map(|key| String::from_utf8_lossy(key).into()));
            }
        }
        self.listed.push(listed);
        Ok(())
    }

    /// Extends a subquery's or this query's range by what transformations and shifts here and above read.
    pub(super) fn read_range(&self, own: (i64, i64)) -> (i64, i64) {
        let (select, (start, end)) = (self.select, self.outer.map_or(own, |outer| outer.read_range(own)));
        let is_inherited = if select.ascending { own.0 == select.start } else { own.1 == select.end };
        let mut windows = Windows { start, end, ..select.windows() };
        if is_inherited && select.interval.is_some() {
            (0..select.columns().map(lookback).max().unwrap_or(0))
                .for_each(|_| windows.look_back(select.ascending));
        }
        let reach = select.results().map(reach).max().unwrap_or(0);
        (windows.start.saturating_sub(reach), windows.end)
    }

    /// Records the CPU cost of handling this many names, and yields if the time slice is used up.
    pub(super) async fn consume(&self, names: usize) -> Result<()> {
        self.binder.context.consume_cpu_budget(NAME_NS * names as u64).await
    }

    /// Returns the sources with their indexes: all, or those of one member of a join.
    pub(super) fn sources_of(&self, member: Option<usize>) -> impl Iterator<Item = (usize, &Source)> {
        self.sources
            .iter()
            .enumerate()
            .filter(move |(_, source)| source.schema().is_none_or(|it| self.is_member(it, member)))
    }

    pub(super) fn is_member(&self, schema: &MeasurementSchema, member: Option<usize>) -> bool {
        member.is_none_or(|at| self.joined[at].as_bytes() == schema.measurement)
    }

    /// Returns the types of a name in all that the query may read.
    pub(super) fn types(&self, name: &str, member: Option<usize>) -> Types {
        self.sources_of(member).map(|(_, source)| source.types(name)).collect()
    }

    pub(super) fn types_in_range(&self, name: &str, member: Option<usize>) -> Types {
        self.sources_of(member).map(|(_, source)| source.types_in_range(name)).collect()
    }

    /// Returns the types of a name in the measurements of FROM, over all time and retention policies.
    pub(super) async fn types_elsewhere(&mut self, name: &str, member: Option<usize>) -> Result<Types> {
        let Some(catalog) = self.binder.catalog else { return Ok(Types::default()) };
        let mut count = 0;
        for listed in &mut self.listed {
            count += listed.look_elsewhere(catalog, &mut self.from_list).await?.len();
        }
        self.consume(count).await?;
        let schemas = self.listed.iter().flat_map(|listed| listed.elsewhere.iter().flatten());
        Ok(schemas.filter(|it| self.is_member(it, member)).map(|it| Types::in_schema(it, name)).collect())
    }

    /// Returns whether a source has had a field at any time. Call [`Self::types_elsewhere`] first.
    pub(super) fn has_field_elsewhere(&self, source: &Source, name: &str) -> bool {
        let Source::Measurement { stored, listed, .. } = source else { return false };
        let schemas = self.listed[*listed].elsewhere.as_deref().unwrap_or_default();
        find(schemas, &stored.schema.measurement).is_some_and(|it| Types::in_schema(it, name).has_field())
    }

    /// Returns whether a name was never stored, and is no column or tag of a subquery.
    pub(super) async fn is_unknown(&mut self, name: &str, member: Option<usize>) -> Result<bool> {
        Ok(self.types(name, member).is_empty()
            && !self.is_subquery_column(name)
            && !self.is_inherited_tag(name)
            && self.types_elsewhere(name, member).await?.is_empty())
    }

    /// Returns whether the subqueries supply a name only because an outer query groups by it.
    pub(super) fn is_inherited_tag(&self, name: &str) -> bool {
        self.reads_subquery() && self.is_grouped(name) && !self.is_subquery_column(name)
    }

    pub(super) fn is_subquery_column(&self, name: &str) -> bool {
        self.sources.iter().any(|source| source.output(name).is_some())
    }

    pub(super) fn reads_subquery(&self) -> bool {
        self.sources.iter().any(|source| matches!(source, Source::Subquery(..)))
    }

    /// Returns whether the query or a subquery has a measurement to read.
    pub(super) fn has_data(&self) -> bool {
        self.sources.iter().any(|source| !source.relation().measurements().is_empty())
    }

    /// Returns this scope and those of the outer queries.
    pub(super) fn levels(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |scope| scope.outer)
    }

    /// Returns whether this query or an outer one groups by a tag.
    pub(super) fn is_grouped(&self, name: &str) -> bool {
        self.levels().any(|scope| contains(&scope.dimensions, name))
    }

    /// Records a type error in an extension, which fails the statement.
    pub(super) fn reject(&self, message: String) {
        self.reject_with(QueryError::statement(message));
    }

    pub(super) fn reject_with(&self, error: QueryError) {
        self.binder.error.get_or_init(|| error);
    }
}
