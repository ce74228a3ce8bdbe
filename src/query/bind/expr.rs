//! Binds expressions, and checks the types of operators and functions.

use tidemark_engine::scan::filter::case_type;
use tidemark_influxql::ast::{Binary, BinaryOp, CASE, Expr, VarRef, balanced_tree};

use super::catalog::Pending;
use super::comparisons::has_extended_operand;
use super::names::{Reference, Role};
use super::numbers::{exact_type, is_bitwise, keep_fractions, without_nan};
use super::scan_filter::split_condition;
use super::scope::{Scope, Source};
use super::tree::{LocalPart, Node, Relation, Typed};
use super::types::Type;
use crate::compile::constants::TimeContext;
use crate::compile::date_part::part_of;
use crate::compile::nested::period_of;
use crate::compile::walk::{contains, has_aggregate};
use crate::compile::{Dialect, Syntax, is_literal};
use crate::error::{QueryError, Result, bail};
use crate::functions::table::{Class, Function};
use crate::tag_filter::BoundRegex;
use crate::window::time_range;

/// Bounds the size of the condition that [`only_with_fields`] adds.
const ARGUMENT_FIELDS_MAX: usize = 64;

/// Where an expression stands.
#[derive(Clone, Copy)]
pub(super) struct Position {
    pub role: Role,
    /// In a join, the measurement whose points the expression reads.
    pub member: Option<usize>,
    pub reads_earlier_points: bool,
    /// Whether it is inside an [expression](Self::in_expression) at any depth.
    pub is_operand: bool,
    /// Whether it is inside an expression that InfluxDB lacks, where a comparison that can never match is an
    /// error. Elsewhere it only gets advice, in either dialect.
    pub is_strict: bool,
    /// Whether it is only compared, so that its own type does not matter.
    pub is_compared: bool,
}

impl Position {
    pub(super) fn new(role: Role) -> Self {
        let is_strict = role == Role::Having;
        Self {
            role,
            member: None,
            reads_earlier_points: false,
            is_operand: false,
            is_strict,
            is_compared: false,
        }
    }

    /// Returns the position inside `CASE` or a similar function, a computed argument or a computed tag.
    pub(super) fn in_expression(self) -> Self {
        let role = if matches!(self.role, Role::Where | Role::Having) { self.role } else { Role::Operand };
        Self { role, is_operand: true, is_strict: true, is_compared: false, ..self }
    }
}

impl Scope<'_> {
    pub(super) fn bind_expr<'b>(&'b mut self, expr: &'b Expr, at: Position) -> Pending<'b, Typed> {
        let leaf = |node, kind| Box::pin(std::future::ready(Ok(Typed::leaf(node, kind))));
        match expr {
            Expr::Paren(inner) => self.bind_expr(inner, at),
            Expr::VarRef(var) if at.role == Role::Where && var.is_time() => leaf(Node::Time, Type::Integer),
            Expr::VarRef(var) if var.name == "time" && self.reads_time(at) => leaf(Node::Time, Type::Integer),
            Expr::VarRef(var) => Box::pin(self.bind_reference(var, at)),
            Expr::Binary(binary) => match binary.right {
                Expr::Months(months) => Box::pin(self.bind_months(binary, months, at)),
                _ => Box::pin(self.bind_binary(expr, binary, at)),
            },
            Expr::Number(value) => leaf(Node::Float(value.to_bits()), Type::Float),
            Expr::Integer(value) => leaf(Node::Integer(*value), Type::Integer),
            Expr::Unsigned(value) => leaf(Node::Unsigned(*value), Type::Unsigned),
            Expr::String(text) => leaf(Node::String(text.clone()), Type::String),
            Expr::Boolean(value) => leaf(Node::Boolean(*value), Type::Boolean),
            Expr::Regex(regex) => leaf(Node::Regex(BoundRegex::new(regex).into()), Type::Unknown),
            // In InfluxDB's select list, these take the type of the other operand.
            Expr::Duration(value) | Expr::Time(value) => leaf(
                Node::Integer(*value),
                if at.role == Role::Selected { Type::Unknown } else { Type::Integer },
            ),
            _ => Box::pin(self.bind_call(expr, at)),
        }
    }

    /// Returns whether `time` is a value, rather than a field that no point has.
    fn reads_time(&self, at: Position) -> bool {
        self.dialect == Dialect::Extended && !matches!(at.role, Role::Argument(_))
    }

    async fn bind_reference(&mut self, written: &VarRef, at: Position) -> Result<Typed> {
        let Position { role, member, reads_earlier_points, .. } = at;
        if role == Role::Having {
            return self.bind_result(written);
        } else if self.is_ranking_rows {
            return self.bind_ranked_column(written);
        }
        let name = self.unqualified(&written.name);
        if at.is_operand && role != Role::Where && self.is_never_returned(name, true) {
            bail!(
                "{name} is not returned by a subquery; for a tag, add it to the GROUP BY of each \
                 subquery, for a value, select it there and name it with AS, and for a string, use single \
                 quotes"
            );
        }
        let reference = Reference { written, name, member, role, reads_earlier_points };
        let bound = self.bind_name(reference).await?;
        if self.wants_advice() {
            Box::pin(self.advise_on_name(reference, &bound)).await;
        }
        // A missing tag is the empty string, as it is in WHERE.
        Ok(if role == Role::Operand && bound.kind == Type::Tag { empty_if_missing(bound) } else { bound })
    }

    async fn bind_binary(&mut self, expr: &Expr, binary: &Binary, mut at: Position) -> Result<Typed> {
        at.is_strict |= has_extended_operand(binary);
        at.is_compared |= binary.op.is_condition();
        let (mut left, mut right) =
            (self.bind_expr(&binary.left, at).await?, self.bind_expr(&binary.right, at).await?);
        if at.is_strict && (self.is_time(&left) || self.is_time(&right)) {
            self.read_as_time(&mut left).and(self.read_as_time(&mut right))?;
        }
        // A subquery's quotient is a float, although it may stand for shifted bits.
        if self.dialect == Dialect::Extended && is_bitwise(binary.op) && self.reads_subquery() {
            [left, right] = [left, right]
                .map(|it| if it.kind == Type::Float { Typed::cast(it, Type::Integer) } else { it });
        }
        let mut bound = Typed::binary(binary.op, left, right);
        self.check_excluded_items(binary);
        if binary.op.is_condition() {
            if at.is_strict || self.wants_advice() {
                Box::pin(self.check_condition(binary, &bound, at.member, at.is_strict)).await;
            }
            return Ok(bound);
        }
        match arithmetic_type(binary.op, &bound.args[0], &bound.args[1], at.is_compared) {
            Ok(kind) => bound.kind = kind,
            Err(problem) => {
                let message = format!("type error: {}: {problem}", with_types(expr, &bound));
                match at.is_compared || at.is_strict {
                    true => self.report(message, at.is_strict),
                    false => _ = self.operator_error.get_or_insert(QueryError::statement(message)),
                }
                bound.kind = Type::Unknown;
            }
        }
        Ok(bound)
    }

    async fn bind_call(&mut self, expr: &Expr, mut at: Position) -> Result<Typed> {
        let Some((function, written)) = Function::of(expr) else { bail!("unsupported expression: {expr}") };
        if at.role == Role::Having
            && (!function.is_scalar() || matches!(function, Function::DatePart | Function::Lag))
        {
            let hidden = self.bind_expr(expr, Position { role: Role::Selected, ..at }).await?;
            return Ok(self.hidden_output(hidden));
        }
        if let (Some(part), [_, Expr::String(zone)]) = (part_of(expr), written) {
            return Ok(Typed::leaf(Node::DatePart(LocalPart(part, zone.clone())), Type::Integer));
        }
        if function.class() == Class::Row {
            at = at.in_expression();
            if function != Function::Case {
                return Box::pin(self.bind_scalar(function, written, at)).await;
            }
        }
        let mut args = Vec::with_capacity(written.len());
        if !function.is_scalar() {
            at.member = if has_aggregate(&written[0]) || self.is_ranking_rows {
                None
            } else {
                self.member_of_call(expr)?
            };
            (at.role, at.reads_earlier_points) =
                (Role::Selected, self.select.reads_earlier_points_for(function));
            args.push(self.bind_input(function, &written[0], at).await?);
        }
        if let Some(period) = period_of(expr, TimeContext { now: self.select.now, zone: self.select.zone })? {
            args.push(Typed::leaf(Node::Period(period), Type::Unknown));
            return Ok(Typed::call(function, args));
        }
        for argument in &written[args.len()..] {
            if !matches!(function, Function::Increase | Function::Rate) || is_literal(argument) {
                args.push(self.bind_expr(argument, at).await?);
                continue;
            }
            let mut condition = self.bind_expr(argument, at.in_expression()).await?;
            keep_fractions(&mut condition);
            if !matches!(condition.kind, Type::Boolean | Type::Unknown) {
                bail!("invalid condition expression: {argument}");
            }
            args.push(condition);
        }
        if function == Function::Integral && self.select.schedules_integrals && !self.is_ranking_rows {
            return Ok(Typed::call(Function::ScheduledIntegral, args));
        }
        if function == Function::Case {
            let kind = type_of_case(written, &args).map_err(|error| self.reject_with(error));
            return Ok(Typed { kind: kind.unwrap_or(Type::Unknown), ..Typed::call(function, args) });
        }
        Ok(Typed::call(function, args))
    }

    /// Binds the first argument of a function that is not scalar.
    async fn bind_input(&mut self, function: Function, written: &Expr, at: Position) -> Result<Typed> {
        let mut input = match written {
            Expr::VarRef(var) if at.is_strict && var.name == "time" => {
                bail!("time is not a field; for the time of a point, write time_of(last(field))")
            }
            Expr::VarRef(_) => {
                self.bind_expr(written, Position { role: Role::Argument(function), ..at }).await?
            }
            _ if has_aggregate(written) => self.bind_expr(written, at).await?,
            _ => {
                let mut argument = self.bind_expr(written, at.in_expression()).await?;
                // Without ELSE, the previous value would hold through the points that match no WHEN.
                let lacks_else = |it: &Expr| it.arguments_of(CASE).is_some_and(|it| it.len() % 2 == 0);
                if function == Function::TimeWeightedSum
                    && argument.kind.is_number()
                    && contains(written, &lacks_else)
                {
                    let (kind, zero) = (exact_type(&argument), Typed::leaf(Node::Integer(0), Type::Integer));
                    argument = Typed { kind, ..Typed::call(Function::Coalesce, vec![argument, zero]) };
                }
                let reads_all_rows = match &self.sources[..] {
                    [Source::Subquery(inner, _)] => {
                        !inner.returns_points() || argument.columns().all(|it| it.kind == Type::Tag)
                    }
                    _ => false,
                };
                without_nan(only_with_fields(argument, reads_all_rows || self.is_ranking_rows)?)
            }
        };
        input.kind = exact_type(&input);
        if input.kind != Type::Unknown && !Role::Argument(function).accepts(input.kind) {
            Box::pin(self.check_argument(function, written, &mut input)).await?;
        }
        Ok(input)
    }

    /// Handles an argument that is a tag, or has a type that the function does not accept.
    async fn check_argument(&mut self, function: Function, written: &Expr, input: &mut Typed) -> Result<()> {
        if function.syntax() > Syntax::InfluxQl || !self.select.date_parts.is_empty() {
            let fix = if input.kind == Type::Boolean { "; CAST converts it to an integer" } else { "" };
            self.reject(format!(
                "the argument {written} has the unsupported type {}{fix}",
                input.kind.name()
            ));
        }
        let has_values = input.columns().any(|column| column.kind != Type::Unknown);
        let Some(kind) = input.kind.field_type().filter(|it| has_values && !function.accepts(*it)) else {
            return Ok(());
        };
        // InfluxDB checks the type when it opens a series.
        if self.argument_error.is_some() || self.is_combined() || self.selects_series(input).await? {
            let (name, kind) = (function.name(), kind.name());
            let message = format!("unsupported {name} iterator type: *query.{kind}InterruptIterator");
            self.argument_error.get_or_insert(QueryError::statement(message));
        } else {
            *input = Typed::call(Function::Case, Vec::new());
        }
        Ok(())
    }

    /// Returns whether WHERE leaves any series in the sources of an expression.
    async fn selects_series(&self, input: &Typed) -> Result<bool> {
        let Some(catalog) = self.binder.catalog else { return Ok(false) };
        let is_read =
            |at: &usize| input.kind == Type::Tag || input.columns().any(|it| it.place_in(*at).is_some());
        let source =
            |at: usize| (at, self.sources[at].relation(), self.conditions[at].clone(), self.select.windows());
        let mut pending = Vec::from_iter((0..self.sources.len()).filter(is_read).map(source));
        while let Some((at, relation, condition, windows)) = pending.pop() {
            match (relation, condition) {
                (Relation::Subquery(inner), _) if !inner.is_combined => {
                    let sources = inner.sources.iter().cloned().enumerate();
                    pending.extend(sources.map(|(at, it)| (at, it.relation, it.condition, inner.windows)));
                }
                (Relation::Measurement(stored), Some(condition)) => {
                    let (series, _) = split_condition(&condition, at)?;
                    if catalog.has_series(&stored, series, time_range(windows.start, windows.end)).await? {
                        return Ok(true);
                    }
                }
                _ => return Ok(true),
            }
        }
        Ok(false)
    }
}

pub(super) fn empty_if_missing(tag: Typed) -> Typed {
    let empty = Typed::leaf(Node::String(String::new()), Type::Tag);
    Typed::call(Function::Case, vec![is_present(&tag), tag, empty])
}

fn is_present(column: &Typed) -> Typed {
    Typed::binary(BinaryOp::Equal, column.clone(), column.clone())
}

/// Makes a function's argument null for the points without any of its fields, so that its values do not
/// depend on what else is selected. The results of a subquery all count, including its empty windows.
fn only_with_fields(mut argument: Typed, reads_all_rows: bool) -> Result<Typed> {
    argument.kind = exact_type(&argument);
    if reads_all_rows && argument.columns().next().is_some() {
        return Ok(argument);
    }
    let mut fields = Vec::new();
    for field in argument.find(|it| it.as_column().is_some()).filter(|it| it.kind != Type::Tag) {
        if fields.len() <= ARGUMENT_FIELDS_MAX && !fields.contains(&field) {
            fields.push(field);
        }
    }
    let conditions = fields.iter().copied().map(is_present).collect();
    let any = balanced_tree(conditions, &|left, right| Typed::binary(BinaryOp::Or, left, right));
    let Some(any) = any.filter(|_| fields.len() <= ARGUMENT_FIELDS_MAX) else {
        bail!("an expression in a function must use 1 to {ARGUMENT_FIELDS_MAX} fields");
    };
    Ok(if argument.propagates_nulls() { argument } else { Typed::call(Function::Case, vec![any, argument]) })
}

/// Returns the result type of an arithmetic operator, or InfluxDB's description of the problem.
fn arithmetic_type(op: BinaryOp, left: &Typed, right: &Typed, is_compared: bool) -> Result<Type> {
    let (is_bitwise, symbol) = (is_bitwise(op), op.symbol());
    let literal =
        [left, right].into_iter().find(|it| matches!(it.node, Node::Integer(_) | Node::Unsigned(_)));
    match (left.kind.min(right.kind), left.kind.max(right.kind)) {
        (Type::Unsigned, Type::Integer) => match literal.map(|it| it.kind) {
            kind if is_compared || kind == Some(Type::Integer) => Ok(Type::Unsigned),
            // An unsigned literal is too large for a signed integer.
            Some(_) => bail!("cannot use {symbol} with an integer and unsigned literal"),
            None => {
                bail!("cannot use {symbol} between an integer and unsigned, an explicit cast is required")
            }
        },
        (Type::Unknown, kind) => Ok(kind),
        (low, high @ (Type::Integer | Type::Unsigned | Type::Boolean)) if is_bitwise && low == high => {
            Ok(high)
        }
        (low, high) if !is_bitwise && low.is_number() => Ok(high),
        _ => bail!("incompatible types: {} and {}", left.kind.name(), right.kind.name()),
    }
}

/// Returns `expr` with a cast that shows the type of each name.
fn with_types(expr: &Expr, bound: &Typed) -> Expr {
    let columns = bound.find(|it| it.args.is_empty()).filter_map(|it| Some((&it.as_column()?.name, it.kind)));
    let (kinds, mut expr) = (hashbrown::HashMap::<_, _>::from_iter(columns), expr.clone());
    expr.walk_mut(&mut |expr| {
        if let Expr::VarRef(var) = expr {
            let kind = Type::of_cast(var.data_type).or(kinds.get(&var.name).copied());
            var.data_type = kind.and_then(Type::cast).or(var.data_type);
        }
    });
    expr
}

fn type_of_case(written: &[Expr], args: &[Typed]) -> Result<Type> {
    let mut values = Vec::new();
    for (at, (written, bound)) in written.iter().zip(args).enumerate() {
        if at % 2 == 1 || at + 1 == args.len() {
            values.push((written, bound));
        } else if !matches!(bound.kind, Type::Boolean | Type::Unknown) {
            bail!("invalid condition expression: {written}");
        }
    }
    common_type(Function::Case, values.into_iter())
}

/// Returns the type of a function that returns one of the `values`.
pub(super) fn common_type<'a>(
    function: Function,
    values: impl Iterator<Item = (&'a Expr, &'a Typed)>,
) -> Result<Type> {
    let (name, mut types, mut signed) = (function.name(), Vec::new(), None);
    for (written, bound) in values {
        let kind = exact_type(bound);
        if kind == Type::Integer && !matches!(bound.node, Node::Integer(0..)) {
            signed = Some(written);
        }
        types.extend(kind.field_type());
    }
    let result = case_type(types.iter().copied()).map_or(Type::Unknown, Type::from);
    match (signed, types.into_iter().map(Type::from).find(|kind| !kind.is_convertible(result))) {
        (Some(value), _) if result == Type::Unsigned => bail!(
            "type error: {name} has an unsigned value, but {value} may be negative; multiply one by 1.0"
        ),
        (_, Some(other)) => {
            bail!("type error: {name} has values of the types {} and {}", result.name(), other.name())
        }
        _ => Ok(result),
    }
}
