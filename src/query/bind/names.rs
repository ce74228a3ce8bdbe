//! Decides what a name means.
//!
//! A cast always decides. Otherwise, a name has the type that InfluxDB prefers among those that it has in the
//! time range. The rules differ only where the time range lacks it:
//!
//! - In InfluxDB's select list, it is null.
//! - In WHERE, it is a missing tag, unless the measurement has ever had it as a field.
//! - In an extension, it has the type that it has elsewhere, and needs a cast if that is ambiguous.

use tidemark_engine::scan::request::MeasurementSchema;
use tidemark_influxql::ast::{DataType, VarRef};
use tidemark_influxql::quote_ident;

use super::scope::{Scope, Source};
use super::tree::{InputColumn, Typed};
use super::types::{Type, Types};
use crate::compile::{CompiledSource, Dialect};
use crate::error::{QueryError, Result, bail};
use crate::functions::table::Function;

/// How a name is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// In the select list, outside functions such as `mean` and outside `CASE`.
    Selected,
    /// The whole argument of such a function.
    Argument(Function),
    /// In an expression that InfluxDB lacks, outside WHERE and HAVING.
    Operand,
    Where,
    /// In HAVING, outside its functions. The name is one of the [results](super::results).
    Having,
}

impl Role {
    pub(super) fn accepts(self, kind: Type) -> bool {
        match self {
            Self::Argument(function) => {
                kind.is_field() && kind.field_type().is_some_and(|it| function.accepts(it))
            }
            _ => true,
        }
    }
}

/// A use of a name.
#[derive(Clone, Copy)]
pub(super) struct Reference<'a> {
    pub written: &'a VarRef,
    /// The name without the qualifier of a join.
    pub name: &'a str,
    pub member: Option<usize>,
    pub role: Role,
    pub reads_earlier_points: bool,
}

impl Reference<'_> {
    /// Returns the types that the reference may mean. `::field` never means a tag.
    fn visible(&self, types: Types) -> Types {
        if self.written.data_type == Some(DataType::AnyField) { types.filter(Type::is_field) } else { types }
    }
}

impl Scope<'_> {
    pub(super) async fn bind_name(&mut self, reference: Reference<'_>) -> Result<Typed> {
        let Reference { written, name, member, role, .. } = reference;
        self.consume(2 * self.sources.len()).await?;
        if reference.reads_earlier_points && !matches!(role, Role::Argument(_)) {
            self.sources_of(member)
                .try_for_each(|(_, it)| self.check_tag_or_field(reference, it.types(name)))?;
        }
        let mut in_range = self.types_in_range(name, member);
        if !reference.reads_earlier_points && self.wildcard_tags.contains(name) {
            in_range = in_range | Type::Tag;
        }
        let cast = Type::of_cast(written.data_type);
        let mut kind = cast.unwrap_or(reference.visible(in_range).preferred());
        if role == Role::Where {
            return self.bind_in_where(reference, kind).await.map(Typed::column);
        }
        if cast.is_none() {
            self.check_copied(name, in_range, role)?;
            self.record_read(name, in_range);
        }
        // The type of an earlier range must not hide the current values.
        if cast.is_none()
            && self.levels().any(|it| it.select.has_period)
            && in_range.distinct_fields().len() > 1
        {
            return Err(self.ambiguous(reference, in_range));
        }
        if cast.is_none() && reference.reads_earlier_points {
            kind = self.type_with_earlier_points(reference, kind)?;
        }
        if kind == Type::Unknown && role == Role::Operand && written.data_type.is_none() {
            kind = Box::pin(self.absent_operand_type(reference)).await?;
        }
        // A function reads any column of a subquery, but not the tags of a measurement.
        let read = match (role, kind) {
            (Role::Argument(_), Type::Tag) if !self.reads_subquery() => Type::Unknown,
            (Role::Argument(_), Type::Tag) if !self.listed.is_empty() => Type::String,
            _ => kind,
        };
        // InfluxDB's type check overlooks that `::field` excludes a tag. Extensions must see a null field.
        if kind == Type::Unknown && in_range.has_tag() && self.dialect == Dialect::InfluxQl {
            kind = Type::Tag;
        }
        let column = self.column(reference, read, |it| read.is_field() && it.types(name).has_field())?;
        Ok(Typed { kind, ..Typed::column(column) })
    }

    /// Returns the error for a name that may have any of `types`, with one measurement for each.
    fn ambiguous(&self, reference: Reference, types: Types) -> QueryError {
        let read = self.sources.iter().filter_map(Source::schema);
        let schemas = read.chain(self.listed.iter().flat_map(|listed| listed.elsewhere.iter().flatten()));
        let place = |kind: Type| {
            let has_type =
                |it: &&MeasurementSchema| Types::in_schema(it, reference.name).iter().any(|it| it == kind);
            let schema = schemas.clone().filter(|it| self.is_member(it, reference.member)).find(has_type)?;
            Some(format!("{} in {}", kind.name(), String::from_utf8_lossy(&schema.measurement)))
        };
        let (name, accepted) =
            (quote_ident(&reference.written.name), types.filter(|it| reference.role.accepts(it)));
        QueryError::statement(format!(
            "{name} has several types ({}), and the time range does not decide between them; write {}",
            Vec::from_iter(types.iter().filter_map(place)).join(", "),
            Vec::from_iter(accepted.iter().map(|kind| format!("{name}::{}", kind.name()))).join(" or ")
        ))
    }

    /// Fails if a name with these types would be read as a tag where it is a field, or the reverse.
    fn check_tag_or_field(&self, reference: Reference, types: Types) -> Result<()> {
        let is_ambiguous = reference.written.data_type.is_none() && types.has_tag() && types.has_field();
        if is_ambiguous { Err(self.ambiguous(reference, types)) } else { Ok(()) }
    }

    /// Returns a column that is a field in the measurements that satisfy `is_field`.
    fn column(
        &self,
        reference: Reference,
        kind: Type,
        is_field: impl Fn(&Source) -> bool,
    ) -> Result<InputColumn> {
        let place = |(at, source): (usize, &Source)| match source {
            Source::Measurement { .. } => is_field(source).then_some((at as u32, 0)),
            Source::Subquery(..) => source.output(reference.name).map(|output| (at as u32, output as u32)),
        };
        let places = Vec::from_iter(self.sources_of(reference.member).filter_map(place));
        // The statement's own charge covers one source.
        if places.len() > 1 {
            self.binder.memory.borrow_mut().grow(size_of_val(places.as_slice()) as u64)?;
        }
        let mut column = InputColumn::new(reference.name, kind, places);
        column.member = reference.member;
        Ok(column)
    }

    /// As in InfluxDB, a name that is a field of one source in the time range is a field of all.
    async fn bind_in_where(&mut self, reference: Reference<'_>, kind: Type) -> Result<InputColumn> {
        let Reference { name, member, written, .. } = reference;
        let is_open = written.data_type.is_none() && !kind.is_field();
        let is_field = !is_open && kind != Type::Tag;
        let is_absent = |it: &Source| matches!(it, Source::Measurement { .. }) && it.types(name).is_empty();
        let mut elsewhere = Types::default();
        if is_open && !self.wildcard_tags.contains(name) && self.sources_of(member).any(|it| is_absent(it.1))
        {
            elsewhere = Box::pin(self.types_elsewhere(name, member)).await?;
        }
        let mut column = self.column(reference, kind, |source| match is_open {
            true if elsewhere.has_field() && is_absent(source) => self.has_field_elsewhere(source, name),
            true => reference.reads_earlier_points && source.types(name).has_field(),
            false => is_field,
        })?;
        if self.reads_subquery() || (is_open && reference.reads_earlier_points) {
            column.compared = self.types(name, member);
        } else if is_field {
            column.compared = self.types(name, member).filter(Type::is_field);
        }
        if column.compared.is_empty() && (elsewhere == Type::Tag.into() || self.is_inherited_tag(name)) {
            column.compared = Type::Tag.into();
        }
        Ok(column)
    }

    /// Returns the type of a name whose last value before the time range is read too. A measurement's earlier
    /// types count only if its time range lacks the name, so that they cannot hide the current values.
    fn type_with_earlier_points(&self, reference: Reference, in_range: Type) -> Result<Type> {
        let sources = || self.sources_of(reference.member).map(|(_, source)| source);
        let lacking = sources().filter(|it| reference.visible(it.types_in_range(reference.name)).is_empty());
        let earlier = reference.visible(lacking.map(|source| source.types(reference.name)).collect());
        let usable = (earlier | in_range).filter(|kind| reference.role.accepts(kind));
        let mut kind = in_range.max(if usable.is_empty() { earlier } else { usable }.preferred());
        if usable.iter().any(|other| !other.is_convertible(usable.preferred())) {
            return Err(self.ambiguous(reference, usable));
        }
        for source in sources() {
            let (current, stored) = (source.types_in_range(reference.name), source.types(reference.name));
            let read = stored
                .filter(|it| reference.role.accepts(it) && (it.is_convertible(kind) || kind == Type::Tag));
            // Only a cast shows that a former type is meant, and not the one that has replaced it.
            let current = reference.visible(current).preferred();
            if current != Type::Unknown && read.iter().any(|it| !it.is_convertible(current)) {
                return Err(self.ambiguous(reference, reference.visible(stored)));
            }
            // An earlier float must not be truncated to the current integer.
            kind = kind.max(read.preferred());
        }
        Ok(kind)
    }

    /// Returns the type of a name in a `CASE` that no shard of the query has. Only a tag has a value there.
    async fn absent_operand_type(&mut self, reference: Reference<'_>) -> Result<Type> {
        let name = reference.name;
        if self.is_inherited_tag(name) {
            return Ok(Type::Tag);
        }
        let elsewhere = self.types_elsewhere(name, reference.member).await?;
        self.check_tag_or_field(reference, elsewhere)?;
        if self.select.is_alias(name) && self.has_data() && self.is_unknown(name, reference.member).await? {
            bail!("{name} is an alias, not a tag or field; repeat its expression, or use a subquery");
        }
        Ok(if elsewhere.has_tag() { Type::Tag } else { Type::Unknown })
    }

    /// Returns whether the subqueries in FROM cannot return a name, whatever the data. They inherit the GROUP
    /// BY tags of this query, which count if `may_be_tag` is set.
    pub(super) fn is_never_returned(&self, name: &str, may_be_tag: bool) -> bool {
        self.select.sources.iter().all(|source| matches!(source, CompiledSource::Subquery(_)))
            && self.sources.iter().all(|source| match (source, source.output(name)) {
                (Source::Subquery(_, exports), _) if exports.has_wildcard => false,
                (Source::Subquery(_, exports), Some(at)) => exports.always_null.contains(&at),
                _ => source.types(name).is_empty() && !(may_be_tag && self.is_grouped(name)),
            })
    }
}
