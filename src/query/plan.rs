//! From a resolved SELECT to a plan: which columns are read, what is pushed down to the cores, which calls run over
//! which points, and how output columns are made of them.
//!
//! 1. [`compile`]: semantic checks, the time range ([`condition`]) and the windows;
//! 2. [`rewrite`]: sources, wildcards and [`types`];
//! 3. what the cores read ([`inputs`], [`where_clause`]) or fold ([`partials`]), the [`calls`], how columns are made ([`columns`],
//!    [`eval`], [`stand_ins`]);
//! 4. [`pushdown`]: how far a LIMIT bounds the subqueries.

pub mod calls;
pub mod columns;
pub mod compile;
pub mod condition;
pub mod eval;
pub mod inputs;
pub mod partials;
pub mod prune;
pub mod pushdown;
pub mod rewrite;
pub mod stand_ins;
pub mod time_literal;
pub mod types;
pub mod where_clause;

use std::borrow::Cow;

use hashbrown::HashMap;
use tidemark_engine::model::{FieldType, Value};
use tidemark_engine::scan::filter::Division;
use tidemark_engine::scan::request::{Expr as ScanExpr, ScanColumn, TagFilter};

use crate::influxql::ast::{DataType, Expr, Field, Fill, VarRef};

use super::control::Control;
use super::error::Result;
use super::functions::fill::fill_value;
use super::window::Windows;
use calls::widen;
pub use calls::{CallInput, CallNode, CallPlan};
use columns::{column_names, field_name, output_fields, text};
use eval::ColumnExpr;
use inputs::{Input, Inputs};
use partials::Partials;
use pushdown::{Prefix, push_down_limit};
use rewrite::{MeasurementAt, Resolved, ResolvedSource, calls_in, refs_in, type_at, type_in};
use stand_ins::with_stand_ins;
use types::{Type, is_selector};
use where_clause::{split_condition, typed};

/// The plan of one SELECT.
#[derive(Debug)]
pub struct Plan {
    /// Columns read from the sources, in order.
    pub inputs: Vec<Input>,
    /// GROUP BY tags: those the query around groups by come first.
    pub dimensions: Vec<String>,
    /// How many of them the rows given out are grouped by.
    pub outer_dimensions: usize,
    /// How many of them the outermost query groups by: SLIMIT counts those tag sets.
    pub final_dimensions: usize,
    pub sources: Vec<PlannedSource>,
    pub calls: Vec<CallPlan>,
    /// Positions in `inputs` of what is carried along with selected points, or given out as it is.
    pub aux: Vec<usize>,
    /// How many of them the statement itself names; the others are tags for the query around.
    pub own_aux: usize,
    /// Columns given out.
    pub outputs: Vec<Output>,
    pub names: Vec<String>,
    /// Where the answer is written elsewhere: tags of each point, in the outputs after those with names.
    pub point_tags: Vec<String>,
    /// `None` when a time condition can never be true of a window's rows.
    pub windows: Windows,
    pub fill: Fill,
    pub ascending: bool,
    pub limit: u64,
    pub offset: u64,
    pub slimit: u64,
    pub soffset: u64,
    /// Of a gathered subquery with calls: how many rows of each outer series the outer query reads at most.
    pub gathered_rows_max: u64,
    /// Least and greatest time to read, inclusive: some calls look before the range.
    pub read: (i64, i64),
    /// The calls the cores compute, when they can compute all.
    pub partials: Option<Partials>,
    /// No field has a type: nothing can come out.
    pub is_null: bool,
}

#[derive(Debug)]
pub enum PlannedSource {
    Measurement(Box<MeasurementScan>),
    Subquery(Box<SubqueryRead>),
}

/// What is asked of one measurement.
#[derive(Debug, Clone)]
pub struct MeasurementScan {
    pub at: MeasurementAt,
    pub series: Option<TagFilter>,
    pub rows: Option<ScanExpr>,
    pub columns: Vec<ScanColumn>,
    /// Per input: its position in `columns`.
    pub positions: Vec<Option<usize>>,
}

/// How the rows of a subquery become inputs.
#[derive(Debug)]
pub struct SubqueryRead {
    pub plan: Plan,
    /// Over the subquery's output columns.
    pub filter: Option<ColumnExpr>,
    /// Per input: the output column of the subquery.
    pub positions: Vec<Option<usize>>,
    /// Set if the subquery produces only the first rows of each series, which may not be enough.
    pub prefix: Option<Prefix>,
}

/// How an output column is made.
#[derive(Debug)]
pub enum Output {
    /// The result of a call, as it is.
    Call(usize),
    /// A carried input, by position in [`Plan::aux`].
    Aux(usize),
    /// Over the calls' results, then the carried inputs.
    Computed(Box<ColumnExpr>),
    /// A dimension, for a query around.
    Dimension(usize),
    /// A tag of a row for a query around, by position in [`Plan::aux`].
    Tag(usize),
    Absent,
}

impl Plan {
    /// Whether series are brought together to those of the query around.
    pub fn is_gathered(&self) -> bool {
        self.outer_dimensions < self.dimensions.len()
    }

    /// Returns how many rows of each call, or of the sources, a series needs for its OFFSET and LIMIT. Filled
    /// windows count too, and a range of years has millions of them.
    pub fn rows_wanted(&self) -> u64 {
        match self.limit {
            _ if self.is_gathered() => self.gathered_rows_max,
            0 => u64::MAX,
            limit => limit.saturating_add(self.offset),
        }
    }

    /// Returns whether there is a single source, and a single source in every subquery.
    pub fn reads_one_measurement(&self) -> bool {
        match self.sources.as_slice() {
            [PlannedSource::Measurement(_)] => true,
            [PlannedSource::Subquery(read)] => read.plan.reads_one_measurement(),
            _ => false,
        }
    }

    pub fn reads_subquery(&self) -> bool {
        self.sources.iter().any(|source| matches!(source, PlannedSource::Subquery(_)))
    }
}

/// Makes the plan of a whole statement.
pub async fn plan(resolved: &Resolved, control: &Control) -> Result<Plan> {
    let mut dimensions = resolved.dimensions.clone();
    dimensions.sort();
    dimensions.dedup();
    let count = dimensions.len();
    let mut plan =
        Planner { resolved, final_dimensions: count, control }.plan(dimensions, count, &[]).await?;
    push_down_limit(&mut plan, control.limits().windows_max());
    Ok(plan)
}

/// Nanoseconds, about, that a step takes for a field: a wildcard may stand for thousands of them.
const FIELD_NS: u64 = 300;

struct Planner<'a> {
    resolved: &'a Resolved,
    final_dimensions: usize,
    control: &'a Control,
}

impl Planner<'_> {
    /// Counts one step for so many fields.
    async fn spent(&self, fields: usize) -> Result<()> {
        self.control.spent(FIELD_NS * fields as u64).await
    }

    /// `wanted_tags`: dimensions the query around reads as columns, after the fields.
    async fn plan(
        &self,
        dimensions: Vec<String>,
        outer_dimensions: usize,
        wanted_tags: &[String],
    ) -> Result<Plan> {
        let resolved = self.resolved;
        let compiled = &resolved.compiled;
        for field in &resolved.fields {
            // In the select list the types must fit, even if nothing is found.
            resolved.type_of(&field.expr)?;
            self.spent(1).await?;
        }
        let mut statement = compiled.statement.clone();
        statement.fields.clone_from(&resolved.fields);
        let fields = output_fields(&statement);
        self.spent(2 * fields.len()).await?;
        let names = column_names(&fields, None);
        self.spent(fields.len()).await?;
        let windows = Windows {
            interval: compiled.interval,
            zone: compiled.zone,
            start: compiled.start,
            end: compiled.end,
        };

        let mut found_calls: Vec<&Expr> = Vec::new();
        let mut refs: Vec<&VarRef> = Vec::new();
        for field in &fields {
            calls_in(&field.expr, &mut found_calls);
            refs_in(&field.expr, &mut refs);
        }
        let point_tags = self.point_tags(&dimensions);
        refs.extend(&point_tags);
        let mut call_exprs: Vec<&Expr> = Vec::new();
        let mut calls_at: HashMap<String, Vec<usize>> = HashMap::new();
        for expr in found_calls {
            let same_text = calls_at.entry(text(expr)).or_default();
            if !same_text.iter().any(|at| call_exprs[*at] == expr) {
                same_text.push(call_exprs.len());
                call_exprs.push(expr);
            }
            self.spent(1).await?;
        }
        refs.sort();
        refs.dedup();
        self.spent(refs.len()).await?;
        let mut inputs = Inputs::default();
        // At first the inputs are those carried along, in the same order.
        for var in &refs {
            inputs.position(&var.name, self.kind(var));
            self.spent(1).await?;
        }
        let mut aux: Vec<usize> = (0..inputs.list.len()).collect();
        let own_aux = aux.len();
        let selector =
            call_exprs.len() == 1 && matches!(call_exprs[0], Expr::Call(call) if is_selector(&call.name));
        let mut calls = Vec::new();
        let mut call_positions: Vec<Option<usize>> = Vec::new();
        for expr in &call_exprs {
            let Expr::Call(call) = expr else { continue };
            self.spent(1).await?;
            if resolved.type_of(expr)? == Type::Unknown {
                call_positions.push(None);
                continue;
            }
            let planned = self.call(call, windows, selector, &mut inputs)?;
            call_positions.push(planned.is_some().then_some(calls.len()));
            calls.extend(planned);
        }
        let is_null = if call_exprs.is_empty() {
            !refs.iter().any(|var| self.kind(var) != Type::Unknown)
        } else {
            calls.is_empty()
        };

        // What is nowhere has no type, but a fill with a number puts it in there, too.
        let is_filled = matches!(compiled.fill, Fill::Integer(_) | Fill::Number(_));
        let slot = |expr: &Expr| -> Option<Option<usize>> {
            if let Expr::Call(_) = expr
                && let Some(at) = calls_at.get(&text(expr))
                && let Some(at) = at.iter().find(|at| call_exprs[**at] == expr)
            {
                return Some(call_positions[*at]);
            }
            if let Expr::VarRef(var) = expr {
                let kind = self.kind(var);
                let at = inputs.known(&var.name, kind).filter(|at| *at < own_aux)?;
                return Some((kind != Type::Unknown || is_filled).then_some(calls.len() + at));
            }
            None
        };
        let stand_ins = self.stand_ins(&call_exprs, &call_positions)?;
        let shown: Cow<'_, [Field]> = match stand_ins.is_empty() {
            true => Cow::Borrowed(&fields),
            false => Cow::Owned(fields.iter().map(|field| with_stand_ins(field, &stand_ins)).collect()),
        };
        let mut outputs = Vec::with_capacity(fields.len() + wanted_tags.len());
        for field in shown.iter() {
            outputs.push(match slot(field.expr.unparenthesized()) {
                Some(Some(at)) if at < calls.len() => Output::Call(at),
                Some(Some(at)) => Output::Aux(at - calls.len()),
                Some(None) => Output::Absent,
                None => Output::Computed(Box::new(ColumnExpr::compile(&field.expr, Division::Float, &slot)?)),
            });
            self.spent(1).await?;
        }
        outputs.extend(point_tags.iter().filter_map(|tag| {
            let input = inputs.known(&tag.name, Type::Tag)?;
            aux.iter().position(|at| *at == input).map(Output::Aux)
        }));
        for tag in wanted_tags {
            outputs.push(match dimensions.iter().position(|dimension| dimension == tag) {
                Some(at) => Output::Dimension(at),
                None if call_exprs.is_empty() => {
                    let input = inputs.position(tag, Type::Tag);
                    Output::Tag(aux.iter().position(|at| *at == input).unwrap_or_else(|| {
                        aux.push(input);
                        aux.len() - 1
                    }))
                }
                None => Output::Absent,
            });
        }

        let mut read = (compiled.start, compiled.end);
        for call in &calls {
            widen(&call.node, &mut read);
        }
        let mut sources = Vec::with_capacity(resolved.sources.len());
        for source in &resolved.sources {
            match source {
                ResolvedSource::Measurement(at) => {
                    if let Some(scan) = self.measurement(at, &inputs.list).await? {
                        sources.push(PlannedSource::Measurement(Box::new(scan)));
                    }
                }
                ResolvedSource::Subquery(inner) => {
                    // Boxed, because subqueries nest.
                    let planned = Box::pin(self.subquery(inner, &inputs.list, &dimensions, read));
                    if let Some(read) = planned.await? {
                        sources.push(PlannedSource::Subquery(Box::new(read)));
                    }
                }
            }
        }
        self.spent(inputs.list.len() + calls.len()).await?;
        Ok(Plan {
            partials: Partials::of(&calls, &aux, &inputs.list, &sources, read, windows),
            inputs: inputs.list,
            dimensions,
            outer_dimensions,
            final_dimensions: self.final_dimensions,
            sources,
            calls,
            aux,
            own_aux,
            outputs,
            names,
            point_tags: point_tags.into_iter().map(|tag| tag.name.clone()).collect(),
            windows,
            fill: compiled.fill,
            ascending: compiled.ascending,
            limit: statement.limit,
            offset: statement.offset,
            slimit: statement.slimit,
            soffset: statement.soffset,
            gathered_rows_max: u64::MAX,
            read,
            is_null,
        })
    }

    /// Tags that `top` and `bottom` name are tags of the points that are written; a field they name is not written.
    fn point_tags(&self, dimensions: &[String]) -> Vec<&VarRef> {
        let mut tags: Vec<&VarRef> = Vec::new();
        if self.resolved.compiled.statement.target.is_none() {
            return tags;
        }
        for field in &self.resolved.fields {
            let Expr::Call(call) = &field.expr else { continue };
            if !matches!(call.name.as_str(), "top" | "bottom") || call.args.len() <= 2 {
                continue;
            }
            for argument in &call.args[1..call.args.len() - 1] {
                if let Expr::VarRef(var) = argument
                    && self.kind(var) == Type::Tag
                    && !dimensions.contains(&var.name)
                    && !tags.contains(&var)
                {
                    tags.push(var);
                }
            }
        }
        tags
    }

    fn kind(&self, var: &VarRef) -> Type {
        let kind = type_in(&self.resolved.sources, var);
        // `::field` never means a tag.
        if kind == Type::Tag && var.data_type == Some(DataType::AnyField) { Type::Unknown } else { kind }
    }

    /// Calls that have nothing to read, with what `fill(number)` puts in their place: one whose type is certain, whatever
    /// it reads (`mean(nothing)`), is filled like any other.
    fn stand_ins<'e>(
        &self,
        calls: &[&'e Expr],
        positions: &[Option<usize>],
    ) -> Result<Vec<(&'e Expr, Expr)>> {
        let mut found = Vec::new();
        for (expr, _) in calls.iter().zip(positions).filter(|(_, position)| position.is_none()) {
            let field_type = match self.resolved.type_of(expr)? {
                Type::Tag => Some(FieldType::Float),
                other => other.field_type(),
            };
            let Some(field_type) = field_type else { continue };
            let literal = match fill_value(self.resolved.compiled.fill, field_type) {
                Some(Value::Float(value)) => Expr::Number(value),
                Some(Value::Integer(value)) => Expr::Integer(value),
                Some(Value::Unsigned(value)) => Expr::Unsigned(value),
                _ => continue,
            };
            found.push((*expr, literal));
        }
        Ok(found)
    }

    /// The scan of a measurement; `None` when none of the fields wanted is there.
    async fn measurement(&self, at: &MeasurementAt, inputs: &[Input]) -> Result<Option<MeasurementScan>> {
        let mut columns = Vec::new();
        let mut positions = Vec::with_capacity(inputs.len());
        let mut has_field = false;
        for input in inputs {
            let there = type_at(&at.schema, &input.name);
            let is_field = at
                .schema
                .fields
                .binary_search_by(|(name, _)| name.as_slice().cmp(input.name.as_bytes()))
                .is_ok();
            let column = match (input.kind, there) {
                (Type::Unknown, _) => None,
                (Type::Tag, _) => Some(ScanColumn::Tag { name: input.name.clone().into_bytes() }),
                (kind, _) if is_field => kind.field_type().map(|as_type| ScanColumn::Field {
                    name: input.name.clone().into_bytes(),
                    as_type,
                    cast: true,
                }),
                // A tag here, a field elsewhere: no value.
                _ => None,
            };
            has_field |= matches!(column, Some(ScanColumn::Field { .. }));
            positions.push(column.map(|column| {
                columns.push(column);
                columns.len() - 1
            }));
            self.spent(1).await?;
        }
        if !has_field {
            return Ok(None);
        }
        let (series, rows) = match &self.resolved.compiled.condition {
            None => (None, None),
            Some(condition) => {
                let typed = typed(condition, &self.resolved.sources);
                self.control.between_steps().await?;
                split_condition(&typed, at)?
            }
        };
        if series == Some(TagFilter::Constant(false)) {
            return Ok(None);
        }
        Ok(Some(MeasurementScan { at: at.clone(), series, rows, columns, positions }))
    }

    async fn subquery(
        &self,
        inner: &Resolved,
        inputs: &[Input],
        dimensions: &[String],
        read: (i64, i64),
    ) -> Result<Option<SubqueryRead>> {
        // The inner query groups by what is grouped by here, then by its own tags. Rows that are neither folded nor
        // counted come the same without the latter: all series of an outer tag set in the order of time.
        let statement = &inner.compiled.statement;
        let is_ungrouped = inner.compiled.is_raw
            && (statement.limit, statement.offset) == (0, 0)
            && inner.sources.iter().all(|source| matches!(source, ResolvedSource::Measurement(_)));
        let mut inner_dimensions = dimensions.to_vec();
        let mut own: Vec<String> = inner
            .dimensions
            .iter()
            .filter(|own| !is_ungrouped && !dimensions.contains(own))
            .cloned()
            .collect();
        own.sort();
        own.dedup();
        inner_dimensions.extend(own);
        let mut widened = inner.clone();
        // A call here that looks before the range makes the inner query, if it inherited the range, do so too.
        if widened.compiled.start == self.resolved.compiled.start {
            widened.compiled.start = read.0;
        }
        if widened.compiled.end == self.resolved.compiled.end {
            widened.compiled.end = read.1;
        }
        let fields = {
            let mut statement = inner.compiled.statement.clone();
            statement.fields.clone_from(&inner.fields);
            output_fields(&statement)
        };
        let mut wanted_tags: Vec<String> = Vec::new();
        let mut locate = |name: &str| -> Option<usize> {
            if let Some(at) = fields.iter().position(|field| field_name(field) == name) {
                return Some(at);
            }
            // Grouped by here or there.
            if inner.dimensions.iter().chain(dimensions).any(|dimension| dimension == name) {
                let at = wanted_tags.iter().position(|tag| tag == name).unwrap_or_else(|| {
                    wanted_tags.push(name.to_string());
                    wanted_tags.len() - 1
                });
                return Some(fields.len() + at);
            }
            None
        };
        let positions: Vec<Option<usize>> = inputs
            .iter()
            .map(|input| if input.kind == Type::Unknown { None } else { locate(&input.name) })
            .collect();
        if positions.iter().all(Option::is_none) {
            return Ok(None);
        }
        let filter = match &self.resolved.compiled.condition {
            None => None,
            Some(condition) => {
                let mut condition = Expr::clone(condition);
                let mut located: Vec<(VarRef, usize)> = Vec::new();
                condition.walk_mut(&mut |expr| {
                    let Expr::VarRef(var) = expr else { return };
                    match locate(&var.name) {
                        Some(at) => located.push((var.clone(), at)),
                        // What the subquery does not give is the empty text.
                        None => *expr = Expr::String(String::new()),
                    }
                });
                Some(ColumnExpr::compile(&condition, Division::Integer, &|expr| match expr {
                    Expr::VarRef(var) => {
                        located.iter().find(|(held, _)| held == var).map(|(_, at)| Some(*at))
                    }
                    _ => None,
                })?)
            }
        };
        // SLIMIT and SOFFSET are applied where series are read, those of all queries around added up.
        let outer = &self.resolved.compiled.statement;
        let statement = &mut widened.compiled.statement;
        statement.slimit = statement.slimit.saturating_add(outer.slimit);
        statement.soffset = statement.soffset.saturating_add(outer.soffset);
        let planner = Planner { resolved: &widened, ..*self };
        let plan = planner.plan(inner_dimensions, dimensions.len(), &wanted_tags).await?;
        Ok(Some(SubqueryRead { plan, filter, positions, prefix: None }))
    }
}
