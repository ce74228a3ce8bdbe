//! Decides which rules a statement follows.
//!
//! A statement that InfluxDB accepts keeps InfluxDB's results, including its quirks. One extension anywhere
//! in a statement gives all of its levels the ordinary rules instead. `IN` is only shorthand, and does not
//! count. A join is not visible in the syntax, so the binder reports it.

use tidemark_influxql::ast::{Expr, Fill, SelectStatement};

use super::walk::{as_name, has_aggregate, has_period, references};
use crate::functions::table::{Class, Function};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialect {
    InfluxQl,
    /// A subquery returns the rows and values that it returns alone, and inherits `tz()`.
    Extended,
}

impl Dialect {
    pub(crate) fn of(statement: &SelectStatement) -> Self {
        if Syntax::of(statement) == Syntax::InfluxQl { Self::InfluxQl } else { Self::Extended }
    }
}

/// Returns whether a subquery at any depth has the form of a join. Only the schema tells whether it is one.
pub(crate) fn may_join_in_subquery(statement: &SelectStatement) -> bool {
    statement.subqueries().any(|inner| {
        let mut names = inner.fields.iter().flat_map(|field| references(&field.expr));
        (inner.sources.len() > 1 && names.any(|it| it.name.contains('.'))) || may_join_in_subquery(inner)
    })
}

/// The oldest servers that can run something. A feature level only refuses newer syntax. It never selects a
/// result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Syntax {
    InfluxQl,
    Level4,
    Level5,
    Level6,
}

impl Syntax {
    /// Returns the newest syntax in a statement or its subqueries.
    pub fn of(statement: &SelectStatement) -> Self {
        let has_cast_key = statement.sort_fields.iter().any(|field| field.data_type.is_some());
        let mut syntax = match statement.fill {
            Fill::Carry { max_age: Some(_) } => Self::Level5,
            _ if statement.has_series_clauses() || has_cast_key => Self::Level5,
            _ if statement.has_extended_clauses() => Self::Level4,
            _ => Self::InfluxQl,
        };
        syntax = statement.values().map(Self::of_value).fold(syntax, Self::max);
        let dimensions = statement.dimensions.iter().filter_map(|it| Function::of(&it.expr));
        syntax = dimensions.map(|it| it.0.syntax()).fold(syntax, Self::max);
        if let Some(condition) = &statement.condition {
            condition.walk(&mut |expr| syntax = syntax.max(Self::of_node(expr)));
        }
        statement.subqueries().map(Self::of).fold(syntax, Self::max)
    }

    /// Returns the newest syntax in an expression outside WHERE.
    pub(crate) fn of_value(expr: &Expr) -> Self {
        let mut syntax = Self::InfluxQl;
        expr.walk(&mut |expr| {
            let is_now = matches!(Function::of(expr), Some((Function::Now, _)));
            syntax = syntax.max(if is_now { Self::Level5 } else { Self::of_node(expr) });
        });
        syntax
    }

    fn of_node(expr: &Expr) -> Self {
        let Some((function, args)) = Function::of(expr) else {
            return if matches!(expr, Expr::Months(_)) { Self::Level5 } else { Self::InfluxQl };
        };
        function.syntax().max(match (function, args) {
            (Function::Rate, [_, Expr::Duration(_)]) if !has_computed_input(function, args) => Self::Level4,
            (Function::Rate, [_, Expr::Duration(_)]) => Self::Level5,
            (Function::Increase | Function::Rate, [_, _, ..]) => Self::Level6,
            (Function::TimeWeightedMean, [_, _]) => Self::Level5,
            _ if has_period(expr) || has_computed_input(function, args) => Self::Level5,
            _ => Self::InfluxQl,
        })
    }
}

/// Returns whether a function of several rows reads an expression, other than a `CASE` of points.
fn has_computed_input(function: Function, args: &[Expr]) -> bool {
    let Some(input) = args.first().filter(|_| !function.is_scalar()) else { return false };
    match Function::of(input) {
        Some((Function::Case, _)) => function.class() == Class::Subset || has_aggregate(input),
        Some((inner, _)) => inner.is_scalar() || inner.is_counter(),
        None => {
            matches!(input, Expr::Binary(_) | Expr::Paren(_)) && as_name(input.unparenthesized()).is_none()
        }
    }
}

impl Function {
    pub(crate) fn syntax(self) -> Syntax {
        use Function::{Cast, Coalesce, DateTrunc, IsNull, Shift, TimeOf, Total};
        match self {
            Self::Lag | Self::TimeWeightedSum => Syntax::Level6,
            Cast | Coalesce | IsNull | DateTrunc | TimeOf | Total | Shift => Syntax::Level5,
            Self::Case | Self::DatePart | Self::Increase | Self::Rate | Self::TimeWeightedMean => {
                Syntax::Level4
            }
            _ => Syntax::InfluxQl,
        }
    }
}
