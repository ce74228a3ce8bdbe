//! Semantic checks of a SELECT that need no data. The checks run in InfluxDB's order and use its error
//! messages, because the order determines which of several errors is reported.
//!
//! The result holds the time range, interval, fill and sort direction of the query and its subqueries. `time`
//! is removed from the fields, and `DISTINCT f` becomes `distinct(f)`.
//!
//! Auxiliary columns are the fields and tags that are selected outside any function call, such as `host` in
//! `SELECT max(v), host`.

mod calls;
pub(crate) mod columns;
pub mod condition;
pub(crate) mod constants;
pub(crate) mod date_part;
mod dialect;
mod dimensions;
mod extensions;
pub(crate) mod nested;
pub(crate) mod time_literal;
pub(crate) mod walk;

use std::sync::Arc;

use tidemark_calendar::date_part::DatePart;
use tidemark_calendar::time_zone::Zone;
use tidemark_influxql::ast::{
    Call, Expr, Field, Fill, Measurement, MeasurementName, SelectStatement, Source, VarRef,
};

use self::condition::Bounds;
use self::constants::{TimeContext, fold_constants};
pub use self::dialect::Syntax;
pub(crate) use self::dialect::{Dialect, may_join_in_subquery};
use self::dimensions::compile_dimensions;
use self::extensions::{depends_on_direction, validate_cases};
use self::walk::{as_name, calls_any, contains, has_period, references, result_operands, wildcards_in};
use crate::error::{QueryError, Result};
use crate::functions::table::{Class, Function};
use crate::window::{Interval, MAX_TIME, MIN_TIME, Windows};

/// A SELECT that has passed the semantic checks.
#[derive(Debug, Clone)]
pub struct CompiledSelect {
    /// The statement without its `time` field and with constants folded. Its sources are moved to `sources`.
    pub statement: SelectStatement,
    /// The name of the time column.
    pub time_name: String,
    /// The WHERE clause without its time comparisons.
    pub condition: Option<Arc<Expr>>,
    /// The inclusive start of the time range, in nanoseconds.
    pub start: i64,
    /// The inclusive end of the time range, in nanoseconds.
    pub end: i64,
    /// The GROUP BY time() interval, which a subquery may inherit from the outer query.
    pub interval: Option<Interval>,
    pub zone: Option<Zone>,
    pub fill: Fill,
    pub ascending: bool,
    pub is_raw: bool,
    /// The date parts in GROUP BY.
    pub date_parts: Vec<DatePart>,
    /// Whether the last point before the time range affects the result.
    pub reads_earlier_points: bool,
    /// Whether the functions cannot share one scan, even if the query is not a join.
    pub is_combined: bool,
    /// The same at every level of a statement.
    pub(crate) dialect: Dialect,
    /// Whether `integral` counts only the time that the date parts in WHERE select.
    pub schedules_integrals: bool,
    /// Whether there is an `integral`, in a query that has an extension even without the outer ones.
    pub aligns_integrals: bool,
    /// Whether OFFSET and LIMIT count the results of each call, because the query alone has no extension.
    pub limits_each_call: bool,
    /// Whether a `shift` or a period reads an earlier time range.
    pub has_period: bool,
    /// Whether INTO has computed tags or `AS *`, at any depth. It must then fail rather than lose any value.
    pub is_copy: bool,
    /// Whether the select list has `AS *`.
    pub keeps_names: bool,
    pub has_field_wildcard: bool,
    pub has_dimension_wildcard: bool,
    pub now: i64,
    pub sources: Vec<CompiledSource>,
}

impl CompiledSelect {
    pub(crate) fn windows(&self) -> Windows {
        Windows { interval: self.interval, zone: self.zone, start: self.start, end: self.end }
    }

    /// Returns the tags that GROUP BY lists by name.
    pub(crate) fn named_tags(&self) -> impl Iterator<Item = &VarRef> {
        self.statement.dimensions.iter().filter_map(|dimension| as_name(&dimension.expr))
    }

    /// Returns the select list, and the calls in HAVING.
    pub(crate) fn columns(&self) -> impl Iterator<Item = &Expr> {
        let calls = self.statement.having.iter().flat_map(result_operands);
        self.statement.fields.iter().map(|it| &it.expr).chain(calls.filter(|it| matches!(it, Expr::Call(_))))
    }

    /// Returns the [columns](Self::columns) and the keys of SORDER BY.
    pub(crate) fn results(&self) -> impl Iterator<Item = &Expr> {
        self.columns().chain(self.statement.series_order.iter().map(|key| &key.expr))
    }

    /// Returns whether a column has this alias, and reads no field or tag of that name.
    pub(crate) fn is_alias(&self, name: &str) -> bool {
        let mut aliased = self.statement.fields.iter().filter(|field| field.alias.as_deref() == Some(name));
        aliased.any(|field| references(&field.expr).iter().all(|var| var.name != name))
    }

    /// Returns whether WHERE reads the time other than for its bounds and date parts, here or in a subquery.
    fn filters_by_time(&self) -> bool {
        self.condition.as_deref().is_some_and(Expr::mentions_time)
            || self
                .sources
                .iter()
                .any(|it| matches!(it, CompiledSource::Subquery(it) if it.filters_by_time()))
    }

    /// Returns whether INTO writes to `:MEASUREMENT`.
    pub(crate) fn keeps_measurements(&self) -> bool {
        self.statement.target.iter().any(|it| it.measurement.name == MeasurementName::BackReference)
    }

    pub(crate) fn has_wildcard(&self) -> bool {
        self.has_field_wildcard || self.has_dimension_wildcard
    }

    pub(crate) fn reads_earlier_points_for(&self, function: Function) -> bool {
        self.reads_earlier_points && (self.fill.is_carry() || function.is_counter())
    }
}

#[derive(Debug, Clone)]
pub enum CompiledSource {
    Measurement(Measurement),
    Subquery(Box<CompiledSelect>),
}

impl CompiledSource {
    /// Returns the name of the measurement, unless this is a regex or a subquery.
    pub(crate) fn name(&self) -> Option<&str> {
        match self {
            Self::Measurement(Measurement { name: MeasurementName::Name(name), .. }) => Some(name),
            _ => None,
        }
    }
}

/// Checks a statement without a schema, so it fails only if the statement is invalid in each dialect that it
/// may have. `now` is in nanoseconds since the Unix epoch.
pub fn compile(statement: &SelectStatement, now: i64) -> Result<CompiledSelect> {
    match compile_in(Dialect::of(statement), statement, now) {
        Err(error) if may_join_in_subquery(statement) => {
            compile_in(Dialect::Extended, statement, now).or(Err(error))
        }
        compiled => compiled,
    }
}

pub(crate) fn compile_in(dialect: Dialect, statement: &SelectStatement, now: i64) -> Result<CompiledSelect> {
    Compiler::preprocess(dialect, statement, now, None)?.compile(statement)
}

fn fail<T>(text: impl Into<String>) -> Result<T> {
    Err(QueryError::Statement(text.into()))
}

#[derive(Clone)]
struct Compiler {
    now: i64,
    zone: Option<Zone>,
    zone_name: Option<String>,
    dialect: Dialect,
    date_parts: Vec<DatePart>,
    condition: Option<Arc<Expr>>,
    start: i64,
    end: i64,
    interval: Option<Interval>,
    /// Whether `interval` comes from the outer query rather than this statement's GROUP BY.
    inherited_interval: bool,
    dimensions: Vec<tidemark_influxql::ast::Dimension>,
    fill: Fill,
    ascending: bool,
    limit: u64,
    has_target: bool,
    // The remaining fields describe the select list.
    field_count: usize,
    calls: Vec<Call>,
    only_selectors: bool,
    has_distinct: bool,
    has_auxiliary: bool,
    /// Whether there is a `CASE` or `date_part`, which need not refer to any field.
    has_row_function: bool,
    /// Whether a function reads a [SELECT of its argument](crate::plan::nested).
    has_nested_select: bool,
    /// The function name, if the select list calls `top` or `bottom`.
    top_bottom: Option<String>,
}

impl Compiler {
    fn preprocess(
        dialect: Dialect,
        statement: &SelectStatement,
        now: i64,
        outer: Option<&Self>,
    ) -> Result<Self> {
        let outer_zone = outer.filter(|_| dialect == Dialect::Extended).and_then(|it| it.zone_name.as_ref());
        let zone_name = statement.time_zone.as_ref().or(outer_zone).cloned();
        let zone = match &zone_name {
            None => None,
            Some(name) => match Zone::from_name(name) {
                Some(zone) => Some(zone),
                None => return fail(format!("unable to find time zone {name}")),
            },
        };
        let time_context = TimeContext { now, zone };
        let (condition, bounds) = match &statement.condition {
            // There is no time range to extract. Share the clause, which may be a long list of OR terms,
            // instead of copying it.
            Some(clause) if condition::is_simple(clause) => (Some(Arc::clone(clause)), Bounds::default()),
            clause => {
                let (mut condition, bounds) = condition::split(clause.as_deref(), time_context)?;
                if let Some(condition) = &mut condition {
                    date_part::rewrite(condition, zone_name.as_deref())?;
                    validate_cases(condition)?;
                    condition::validate(condition)?;
                }
                (condition.map(Arc::new), bounds)
            }
        };
        let (dimensions, interval, date_parts) = compile_dimensions(statement, time_context)?;
        // Windowed aggregates end at `now` by default. Otherwise they would produce empty windows forever.
        let is_open = outer.is_none_or(|outer| outer.end >= MAX_TIME);
        let end_default = if interval.is_some() && is_open { now } else { MAX_TIME };
        Ok(Self {
            now,
            zone,
            zone_name,
            dialect,
            date_parts,
            condition,
            start: bounds.min.unwrap_or(MIN_TIME),
            end: bounds.max.unwrap_or(end_default),
            interval,
            inherited_interval: false,
            dimensions,
            fill: statement.fill,
            ascending: statement.ascending(),
            limit: statement.limit,
            has_target: statement.target.is_some(),
            field_count: 0,
            calls: Vec::new(),
            only_selectors: true,
            has_distinct: false,
            has_auxiliary: false,
            has_row_function: false,
            has_nested_select: false,
            top_bottom: None,
        })
    }

    fn prepare_expr(&self, expr: &Expr) -> Result<Expr> {
        let mut expr = fold_constants(expr, None)?;
        date_part::rewrite(&mut expr, self.zone_name.as_deref())?;
        validate_cases(&expr)?;
        Ok(expr)
    }

    fn compile(mut self, statement: &SelectStatement) -> Result<CompiledSelect> {
        let computed_tags = self.compile_computed_tags(statement)?;
        let series_order = self.compile_series_order(statement)?;
        let mut time_name = "time".to_string();
        let mut fields = Vec::with_capacity(statement.fields.len());
        for field in &statement.fields {
            if let Expr::VarRef(var) = &field.expr
                && var.name == "time"
            {
                if let Some(alias) = &field.alias {
                    time_name.clone_from(alias);
                }
                continue;
            }
            let expr = self.prepare_expr(&field.expr)?;
            self.field_count += 1;
            let mut wildcard_allowed = true;
            self.check_expr(&expr, &mut wildcard_allowed)?;
            fields.push(Field { expr: with_distinct_calls(expr), alias: field.alias.clone() });
        }
        let having = statement.having.as_ref().map(|having| self.compile_having(having)).transpose()?;
        self.validate_fields()?;
        self.validate_extensions(statement)?;
        Self::validate_kept_names(&fields)?;
        self.add_date_part_columns(&mut fields)?;
        let mut sources = Vec::with_capacity(statement.sources.len());
        for source in &statement.sources {
            sources.push(match source {
                Source::Measurement(measurement) => CompiledSource::Measurement(measurement.clone()),
                Source::Subquery(inner) => CompiledSource::Subquery(Box::new(self.compile_subquery(inner)?)),
            });
        }
        let is_raw = self.calls.is_empty();
        let has_counter =
            self.calls.iter().any(|it| Function::named(&it.name).is_some_and(Function::is_counter));
        let holds_points = has_counter || self.fill.is_carry();
        let follows_series =
            holds_points || series_order.iter().any(|it| calls_any(&it.expr, Function::is_counter));
        if follows_series && !computed_tags.is_empty() {
            return fail(
                "increase(), rate(), time-weighted functions and fill(carry) are not supported with \
                 computed tags; put them in a subquery with GROUP BY *",
            );
        }
        let reads_earlier_points =
            follows_series && self.start > MIN_TIME && statement.subqueries().next().is_none();
        if self.has_target && extensions::returns_rows_by_date_parts(&fields, &sources) {
            return fail(
                "the rows of GROUP BY date_part() share timestamps, so INTO must be in the same query",
            );
        }
        // SELECT INTO does not write empty windows.
        if self.has_target && self.fill == Fill::Null && !is_raw {
            self.fill = Fill::None;
        }
        let mut compiled = CompiledSelect {
            is_combined: holds_points || self.has_nested_select || !self.date_parts.is_empty(),
            dialect: self.dialect,
            schedules_integrals: false,
            aligns_integrals: statement.values().any(|it| calls_any(it, |it| it == Function::Integral))
                && Dialect::of(statement) == Dialect::Extended,
            limits_each_call: Dialect::of(statement) == Dialect::InfluxQl,
            has_period: statement.values().any(|it| contains(it, &has_period)),
            is_copy: self.has_target && chooses_names(statement),
            keeps_names: fields.iter().any(Field::keeps_names),
            has_field_wildcard: fields.iter().any(|field| !wildcards_in(&field.expr).is_empty()),
            has_dimension_wildcard: self.dimensions.iter().any(|it| as_name(&it.expr).is_none()),
            // Copied field by field, because the sources can be large.
            statement: SelectStatement {
                fields,
                target: statement.target.clone(),
                sources: Vec::new(),
                condition: statement.condition.clone(),
                dimensions: self.dimensions,
                computed_tags,
                series_order,
                fill: statement.fill,
                having,
                sort_fields: statement.sort_fields.clone(),
                limit: statement.limit,
                offset: statement.offset,
                slimit: statement.slimit,
                soffset: statement.soffset,
                time_zone: statement.time_zone.clone(),
            },
            time_name,
            condition: self.condition,
            start: self.start,
            end: self.end,
            interval: self.interval,
            zone: self.zone,
            fill: self.fill,
            ascending: self.ascending,
            is_raw,
            date_parts: self.date_parts,
            reads_earlier_points,
            now: self.now,
            sources,
        };
        if compiled.has_period
            && compiled.results().any(|it| calls_any(it, |it| it == Function::Shift))
            && compiled.filters_by_time()
        {
            return fail("shift() moves only the time range; write a bound such as time > now() - 1h");
        }
        compiled.schedules_integrals = self.dialect == Dialect::Extended && compiled.can_schedule_integrals();
        compiled.is_combined |= compiled.schedules_integrals;
        if compiled.is_combined {
            compiled.check_combined_columns()?;
        }
        Ok(compiled)
    }

    fn compile_subquery(&self, statement: &SelectStatement) -> Result<CompiledSelect> {
        let mut inner = Self::preprocess(self.dialect, statement, self.now, Some(self))?;
        let has_quirks = self.dialect == Dialect::InfluxQl;
        if has_quirks && !statement.sort_fields.is_empty() && inner.ascending != self.ascending {
            return fail("subqueries must be ordered in the same direction as the query itself");
        }
        // In the outer query's direction, the rows need not be sorted again.
        if has_quirks || !depends_on_direction(statement) {
            inner.ascending = self.ascending;
        }
        inner.start = inner.start.max(self.start);
        inner.end = inner.end.min(self.end);
        if has_quirks && inner.interval.is_some() && inner.fill == Fill::Null {
            inner.fill = Fill::None;
        }
        if inner.interval.is_none() && self.interval.is_some() {
            inner.interval = self.interval;
            inner.inherited_interval = true;
        }
        let mut compiled = inner.compile(statement)?;
        // InfluxDB's subqueries omit their empty windows.
        if has_quirks && !compiled.is_raw && compiled.fill == Fill::Null {
            compiled.fill = Fill::None;
        }
        Ok(compiled)
    }

    fn validate_fields(&self) -> Result<()> {
        if self.field_count == 0 || (self.has_row_function && self.calls.is_empty() && !self.has_auxiliary) {
            return fail("at least 1 non-time field must be queried");
        }
        if let Some(name) = &self.top_bottom
            && self.calls.len() > 1
        {
            return fail(format!("selector function {name}() cannot be combined with other functions"));
        }
        if self.calls.is_empty() {
            match self.fill {
                Fill::None => return fail("fill(none) must be used with a function"),
                Fill::Linear => return fail("fill(linear) must be used with a function"),
                _ => {}
            }
            if self.interval.is_some() && !self.inherited_interval {
                return fail("GROUP BY requires at least one aggregate function");
            }
        }
        if self.has_distinct && (self.calls.len() != 1 || self.has_auxiliary) {
            return fail("aggregate function distinct() cannot be combined with other functions or fields");
        }
        if self.has_auxiliary {
            if !self.only_selectors {
                return fail("mixing aggregate and non-aggregate queries is not supported");
            }
            if self.calls.len() > 1 {
                return fail("mixing multiple selector functions with tags or fields is not supported");
            }
        }
        Ok(())
    }

    fn check_expr(&mut self, expr: &Expr, wildcard_allowed: &mut bool) -> Result<()> {
        match expr {
            Expr::VarRef(_) => {
                self.has_auxiliary = true;
                Ok(())
            }
            Expr::Wildcard(_) => {
                self.has_auxiliary = true;
                if *wildcard_allowed { Ok(()) } else { fail("unable to use wildcard in a binary expression") }
            }
            Expr::Regex(_) => {
                if !*wildcard_allowed {
                    return fail("unable to use regex in a binary expression");
                }
                self.has_auxiliary = true;
                Ok(())
            }
            Expr::Call(call) => {
                let Some(function) = Function::named(&call.name).filter(|it| it.is_scalar()) else {
                    self.calls.push(call.clone());
                    return self.check_call(call, *wildcard_allowed);
                };
                function.check_argument_count(call.args.len())?;
                if function == Function::Lag && !wildcards_in(expr).is_empty() {
                    return fail("unsupported expression with wildcard: lag()");
                }
                self.has_row_function |= function.class() == Class::Row;
                let wildcard_allowed =
                    if function.class() == Class::Row { &mut false } else { wildcard_allowed };
                let mut arguments = call.args.iter().filter(|argument| !is_literal(argument));
                arguments.try_for_each(|argument| self.check_expr(argument, wildcard_allowed))
            }
            Expr::Distinct(name) => {
                let call = Call { name: "distinct".to_string(), args: vec![Expr::var(name.clone())] };
                self.calls.push(call.clone());
                self.check_distinct(&call.args, false)
            }
            Expr::Binary(binary) => {
                *wildcard_allowed = false;
                if is_literal(&binary.left) && is_literal(&binary.right) {
                    return fail("cannot perform a binary expression on two literals");
                }
                for operand in [&binary.left, &binary.right].into_iter().filter(|it| !is_literal(it)) {
                    self.check_expr(operand, wildcard_allowed)?;
                }
                Ok(())
            }
            Expr::Paren(inner) => self.check_expr(inner, wildcard_allowed),
            _ => fail("field must contain at least one variable"),
        }
    }
}

fn chooses_names(statement: &SelectStatement) -> bool {
    !statement.computed_tags.is_empty()
        || statement.fields.iter().any(Field::keeps_names)
        || statement.subqueries().any(chooses_names)
}

/// Replaces `DISTINCT f` with `distinct(f)`.
fn with_distinct_calls(mut expr: Expr) -> Expr {
    expr.walk_mut(&mut |expr| {
        if let Expr::Distinct(name) = expr {
            *expr = Expr::call("distinct", vec![Expr::var(name.clone())]);
        }
    });
    expr
}

pub(crate) fn is_literal(expr: &Expr) -> bool {
    matches!(
        expr,
        Expr::Number(_)
            | Expr::Integer(_)
            | Expr::Unsigned(_)
            | Expr::String(_)
            | Expr::Boolean(_)
            | Expr::Duration(_)
            | Expr::Months(_)
            | Expr::Time(_)
            | Expr::Regex(_)
    )
}
