//! Binds a SELECT, one clause after another.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use tidemark_influxql::ast::{BinaryOp, DataType, Expr, Field, SelectStatement, balanced_tree};
use tidemark_memory::Reservation;

use super::catalog::{Catalog, Pending, SchemaSource};
use super::expr::{Position, empty_if_missing};
use super::names::Role;
use super::numbers::{exact_type, keep_fractions, without_nan};
use super::scope::{Binder, Exports, Scope, Source, contains};
use super::tree::{BoundSelect, BoundSource, InputColumn, LocalPart, Node, RowLimits, Typed};
use super::types::Type;
use crate::compile::columns::{column_names, field_name, with_ranked_tags};
use crate::compile::walk::{operands, top_bottom_refs};
use crate::compile::{CompiledSelect, CompiledSource, Dialect, Syntax, compile_in, may_join_in_subquery};
use crate::context::QueryContext;
use crate::error::{QueryError, Result, bail};

pub(crate) struct BoundStatement {
    pub compiled: CompiledSelect,
    pub select: BoundSelect,
    /// The likely mistakes, if the client asked for them.
    pub advice: Vec<String>,
    /// Set if the statement skips values that a shard group has in a second type.
    pub warning: Option<String>,
    /// The first type error in an extension. The statement must not run if there is one.
    pub type_error: Option<QueryError>,
    _memory: Reservation<QueryContext>,
}

/// Compiles and binds a statement in its dialect. Without a `source`, no measurement exists.
///
/// Only binding reveals a join. So a statement in InfluxDB's syntax is tried as InfluxQL first, and that
/// result or error stands unless a subquery is a join.
pub(crate) async fn bind(
    source: Option<&dyn SchemaSource>,
    statement: &SelectStatement,
    now: i64,
    context: &QueryContext,
    wants_advice: bool,
) -> Result<BoundStatement> {
    let has_join = Cell::new(false);
    let bind_in = async |dialect| {
        let compiled = compile_in(dialect, statement, now)?;
        let binder = Binder {
            catalog: source.map(|source| Catalog { source, context }),
            context,
            memory: RefCell::new(Reservation::new(context)),
            error: Default::default(),
            warning: Default::default(),
            has_joining_subquery: &has_join,
            advice: wants_advice.then(RefCell::default),
        };
        let (select, _) = bind_level(&binder, &compiled, None).await?;
        let (advice, _memory) = (binder.advice.unwrap_or_default().into_inner(), binder.memory.into_inner());
        let advice = advice.into_iter().map(|advice| advice.message).collect();
        let (warning, type_error) = (binder.warning.into_inner(), binder.error.into_inner());
        Ok(BoundStatement { compiled, select, advice, warning, type_error, _memory })
    };
    let dialect = Dialect::of(statement);
    let refusal = match bind_in(dialect).await {
        bound if dialect == Dialect::Extended => return bound,
        _ if has_join.get() => None,
        Err(error @ QueryError::Statement(_)) if may_join_in_subquery(statement) => Some(error),
        bound => return bound,
    };
    match (bind_in(Dialect::Extended).await, refusal.filter(|_| !has_join.get())) {
        // Other errors, such as a timeout, leave open whether there is a join.
        (Ok(_) | Err(QueryError::Statement(_) | QueryError::NotFound(_)), Some(refusal)) => Err(refusal),
        (bound, _) => bound,
    }
}

fn bind_level<'a>(
    binder: &'a Binder<'a>,
    select: &'a CompiledSelect,
    outer: Option<&'a Scope<'a>>,
) -> Pending<'a, (BoundSelect, Exports)> {
    Box::pin(async move {
        let (mut scope, statement) = (Scope::new(binder, select, outer), &select.statement);
        for source in &select.sources {
            match source {
                CompiledSource::Measurement(measurement) => scope.add_measurements(measurement).await?,
                CompiledSource::Subquery(inner) => {
                    let (inner, exports) = bind_level(binder, inner, Some(&scope)).await?;
                    scope.sources.push(Source::Subquery(Rc::new(inner), exports));
                }
            }
        }
        let fields = scope.expand_wildcards().await?;
        scope.detect_join(&fields).await?;
        scope.bind_where().await?;
        let fields = if statement.target.is_none() { with_ranked_tags(fields) } else { fields };
        let error = scope.bind_fields(&fields).await?;
        if !statement.computed_tags.is_empty() {
            Box::pin(scope.bind_computed_tags()).await?;
        }
        let (names, point_tags) = (column_names(&fields), scope.bind_point_tags(&fields).await?);
        let (returned, mut having, mut order) = (scope.fields.len(), None, Vec::new());
        if statement.having.is_some() || statement.sorts_by_values() || !statement.series_order.is_empty() {
            for (at, name) in names.iter().chain(&point_tags).enumerate() {
                scope.named_fields.entry_ref(name).or_insert(at);
            }
        }
        if let Some(condition) = &statement.having {
            having = Some(scope.bind_expr(condition, Position::new(Role::Having)).await?);
            scope.report_mismatches(condition).await?;
        }
        having.iter().for_each(|having| scope.check_zero_count(having));
        if statement.sorts_by_values() {
            order = Box::pin(scope.bind_order()).await?;
        }
        let mut series_order = if statement.has_series_clauses() {
            Box::pin(scope.bind_series_order()).await?
        } else {
            Vec::new()
        };
        let ranks_rows = std::mem::take(&mut scope.is_ranking_rows);
        if !scope.joined.is_empty() {
            scope.mark_repeated(returned, having.as_ref(), &mut series_order);
        }
        if let Some(part) = select.date_parts.iter().find(|part| scope.is_grouped(part.name())) {
            bail!("grouping by a tag named {} is not supported with GROUP BY date_part()", part.name());
        }
        if !scope.partly_read.is_empty() && binder.warning.get().is_none() {
            Box::pin(scope.warn_of_skipped_values()).await?;
        }
        if scope.wants_advice() {
            Box::pin(scope.advise_on_clauses()).await;
            scope.advise_on_results(&names);
        }
        let exports =
            if outer.is_some() { scope.exports(&fields, &names).await? } else { Exports::default() };
        // Hidden columns alone make no result.
        let sources = scope.sources.iter().zip(scope.conditions.drain(..)).filter(|_| !names.is_empty());
        let (limit, offset, slimit, soffset) =
            (statement.limit, statement.offset, statement.slimit, statement.soffset);
        let bound = BoundSelect {
            sources: sources
                .map(|(it, condition)| BoundSource { relation: it.relation(), condition })
                .collect(),
            is_combined: scope.is_combined(),
            join_name: (!scope.joined.is_empty()).then(|| scope.joined.join("_").into_bytes()),
            hidden: returned..scope.fields.len(),
            fields: scope.fields,
            names,
            point_tags,
            having,
            order,
            dimensions: scope.dimensions,
            computed_tags: scope.computed_tags,
            series_order,
            ranks_rows,
            dialect: scope.dialect,
            is_written: outer.is_none() && statement.target.is_some(),
            aligns_integrals: select.aligns_integrals,
            limits_each_call: select.limits_each_call,
            date_parts: select.date_parts.clone(),
            windows: select.windows(),
            fill: select.fill,
            ascending: select.ascending,
            outer_ascending: outer.map(|outer| outer.select.ascending),
            limits: RowLimits { limit, offset, slimit, soffset },
            is_raw: select.is_raw,
            stored_range: scope.stored_range,
            now: select.now,
            error: error.or(scope.argument_error),
        };
        if select.is_copy && !select.keeps_measurements() {
            bound.check_single_result_name()?;
        }
        Ok((bound, exports))
    })
}

impl Scope<'_> {
    /// Gives each source its condition. In a join, an `AND` term that names a measurement applies only to it.
    async fn bind_where(&mut self) -> Result<()> {
        self.conditions = vec![None; self.sources.len()];
        let Some(condition) = &self.select.condition else { return Ok(()) };
        let at =
            Position { reads_earlier_points: self.select.reads_earlier_points, ..Position::new(Role::Where) };
        if self.joined.is_empty() {
            let bound = self.bind_expr(condition, at).await?;
            let bound = Rc::new(self.with_dialect_division(bound));
            for (at, source) in self.sources.iter().enumerate() {
                self.conditions[at] = Some(match source {
                    Source::Subquery(inner, _) if self.dialect == Dialect::Extended => {
                        with_selected_tags(&bound, at, inner)
                    }
                    _ => bound.clone(),
                });
            }
        }
        let mut shared = Vec::new();
        for member in self.members_read()? {
            let (mut terms, at) = (Vec::new(), Position { member: Some(member), is_strict: true, ..at });
            for term in operands(condition, BinaryOp::And) {
                self.consume(self.joined.len()).await?;
                if self.member_in(term)?.is_some_and(|named| named != member) {
                    continue;
                }
                let bound = self.bind_expr(term, at).await?;
                shared.extend(Box::pin(self.check_shared_term(term, &bound, member)).await?);
                terms.push(self.with_dialect_division(bound));
            }
            let bound =
                balanced_tree(terms, &|left, right| Typed::binary(BinaryOp::And, left, right)).map(Rc::new);
            for source in Vec::from_iter(self.sources_of(at.member).map(|it| it.0)) {
                self.conditions[source].clone_from(&bound);
            }
        }
        // A comparison of the wrong type would fail even with a qualified name, so it comes first.
        self.report_mismatches(condition).await?;
        shared.into_iter().for_each(|(message, is_certain)| self.report(message, is_certain));
        Ok(())
    }

    fn with_dialect_division(&self, mut condition: Typed) -> Typed {
        if self.dialect == Dialect::Extended {
            keep_fractions(&mut condition);
        } else if self.wants_advice() && keep_fractions(&mut condition.clone()) {
            self.advise(
                "WHERE truncates a quotient of integers; to keep its fraction, divide by a float".into(),
            );
        }
        condition
    }

    /// Binds the select list, and returns its first type error. As in InfluxDB, an outer query takes a column
    /// with such an error for a missing one.
    async fn bind_fields(&mut self, fields: &[Field]) -> Result<Option<QueryError>> {
        let (mut first_error, mut has_extension) = (None, false);
        for field in fields {
            let is_strict = !self.joined.is_empty() || Syntax::of_value(&field.expr) > Syntax::InfluxQl;
            let mut bound =
                self.bind_expr(&field.expr, Position { is_strict, ..Position::new(Role::Selected) }).await?;
            if self.dialect == Dialect::Extended {
                bound = without_nan(Typed { kind: exact_type(&bound), ..bound });
            }
            if let Some(error) = self.operator_error.take() {
                self.advise(error.to_string());
                (bound.kind, first_error) = (Type::Unknown, first_error.or(Some(error)));
            }
            self.report_mismatches(&field.expr).await?;
            has_extension |= is_strict;
            self.fields.push(bound);
            self.consume(4).await?;
        }
        let mut columns = self.fields.iter().flat_map(Typed::columns);
        // A wildcard may stand for fields at other times.
        let has_wildcard = self.select.has_field_wildcard;
        if self.select.is_raw
            && (self.has_data() || !has_wildcard)
            && !fields.is_empty()
            && !self.reads_subquery()
            && columns.all(|it| it.kind == Type::Tag)
        {
            self.report(
                "at least 1 non-time field must be queried; tags alone select no points".into(),
                has_extension && !has_wildcard,
            );
        }
        Ok(first_error)
    }

    /// Adds the columns that INTO writes as tags: the date parts, and the tags in `top` and `bottom`.
    async fn bind_point_tags(&mut self, fields: &[Field]) -> Result<Vec<String>> {
        let (select, mut names) = (self.select, Vec::new());
        if select.statement.target.is_none() {
            return Ok(names);
        }
        for part in &select.date_parts {
            names.push(part.name().to_owned());
            let part = LocalPart(*part, select.zone.map_or("UTC", |zone| zone.name()).to_owned());
            self.fields.push(Typed::leaf(Node::DatePart(part), Type::Integer));
        }
        for var in fields.iter().flat_map(|field| top_bottom_refs(&field.expr)) {
            let bound = self.bind_expr(&Expr::VarRef(var.clone()), Position::new(Role::Selected)).await?;
            let is_tag = bound.columns().all(|it| it.kind == Type::Tag) || !self.has_data();
            if is_tag && !contains(&self.dimensions, &var.name) && !names.contains(&var.name) {
                names.push(var.name.clone());
                self.fields.push(bound);
            }
        }
        Ok(names)
    }

    async fn exports(&self, fields: &[Field], names: &[String]) -> Result<Exports> {
        let mut exports = Exports { has_wildcard: self.select.has_wildcard(), ..Exports::default() };
        for (at, (field, bound)) in fields.iter().zip(&self.fields).enumerate() {
            self.consume(self.select.sources.len()).await?;
            // InfluxDB hides the columns that get a suffix, such as `mean_1`.
            let name = if self.dialect == Dialect::Extended { names[at].clone() } else { field_name(field) };
            let (_, kind) = exports.columns.entry(name).or_insert((at, bound.kind));
            *kind = bound.kind.max(*kind);
            // Outside a CASE, a query sees its own GROUP BY tags only through a cast, as in InfluxDB.
            if let Expr::VarRef(var) = &field.expr
                && self.is_never_returned(&var.name, var.data_type == Some(DataType::Tag))
            {
                exports.always_null.insert(at);
            }
        }
        Ok(exports)
    }
}

/// Returns the condition for the subquery with index `at`, in which a tag compares the same whether or not
/// the subquery selects it. Its column is null if the tag is missing, and in an empty window.
fn with_selected_tags(condition: &Rc<Typed>, at: usize, inner: &BoundSelect) -> Rc<Typed> {
    let as_tag = |expr: &Typed| {
        let column = expr.as_column()?;
        let selected = inner.fields[column.place_in(at)?].as_column().filter(|it| !it.kind.is_field())?;
        let is_group_tag = selected.name == column.name
            && contains(&inner.dimensions, &column.name)
            && inner.computed_tags.iter().all(|tag| tag.name != column.name);
        if is_group_tag {
            return Some(Typed::column(InputColumn::new(&column.name, Type::Tag, Vec::new())));
        }
        (selected.kind == Type::Tag).then(|| empty_if_missing(expr.clone()))
    };
    let mut condition = condition.clone();
    if condition.contains(|it| as_tag(it).is_some()) {
        Rc::make_mut(&mut condition).replace(&mut |it| as_tag(it));
    }
    condition
}
