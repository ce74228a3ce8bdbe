//! Finds calls, names and wildcards in the syntax tree.

use tidemark_influxql::ast::{BinaryOp, Expr, SelectStatement, VarRef};

use tidemark_influxql::duration::{DAY, MONTH_MAX};

use crate::functions::table::Function;

/// Returns the operands that are evaluated on result rows: names, literals, and calls that are not scalar or
/// are `date_part`.
pub(super) fn result_operands(expr: &Expr) -> Vec<&Expr> {
    let (mut pending, mut operands) = (vec![expr], Vec::new());
    while let Some(expr) = pending.pop() {
        match (expr, Function::of(expr)) {
            (Expr::Binary(binary), _) => pending.extend([&binary.right, &binary.left]),
            (Expr::Paren(inner), _) => pending.push(inner),
            (_, Some((it, args))) if it.is_scalar() && it != Function::DatePart => {
                pending.extend(args.iter().rev())
            }
            _ => operands.push(expr),
        }
    }
    operands
}

/// Returns the outermost calls that are not scalar.
pub(crate) fn outermost_calls(expr: &Expr) -> impl Iterator<Item = &Expr> {
    let is_call =
        |it: &&Expr| matches!(it, Expr::Call(_)) && Function::of(it).is_none_or(|it| !it.0.is_scalar());
    result_operands(expr).into_iter().filter(is_call)
}

/// Returns how many windows before the time range the transformations in an expression read.
pub(crate) fn lookback(expr: &Expr) -> usize {
    match (expr, Function::of(expr)) {
        (Expr::Binary(binary), _) => lookback(&binary.left).max(lookback(&binary.right)),
        (Expr::Paren(inner), _) => lookback(inner),
        (_, Some((function, [input, ..]))) if function.looks_back() && has_aggregate(input) => {
            1 + lookback(input)
        }
        (_, Some((_, args))) => args.iter().map(lookback).max().unwrap_or(0),
        _ => 0,
    }
}

/// Returns the first result of `select` for the nodes of `expr`, in pre-order.
pub(crate) fn find_map<'a, T>(expr: &'a Expr, select: impl Fn(&'a Expr) -> Option<T>) -> Option<T> {
    let mut found = None;
    expr.walk(&mut |expr| found = found.take().or_else(|| select(expr)));
    found
}

pub(crate) fn references(expr: &Expr) -> Vec<&VarRef> {
    let mut found = Vec::new();
    expr.walk(&mut |expr| found.extend(as_name(expr)));
    found
}

pub(crate) fn as_name(expr: &Expr) -> Option<&VarRef> {
    if let Expr::VarRef(var) = expr { Some(var) } else { None }
}

pub(crate) fn calls_any(expr: &Expr, is_match: fn(Function) -> bool) -> bool {
    expr.contains_call(&|name| Function::named(name).is_some_and(is_match))
}

/// Returns whether any clause of a statement or of its subqueries has a matching call.
pub(crate) fn statement_calls_any(statement: &SelectStatement, is_match: fn(Function) -> bool) -> bool {
    statement_has(statement, &|expr| Function::of(expr).is_some_and(|it| is_match(it.0)))
}

/// Returns whether any clause of a statement or of its subqueries has a matching node.
pub(crate) fn statement_has(statement: &SelectStatement, is_match: &dyn Fn(&Expr) -> bool) -> bool {
    let dimensions = statement.dimensions.iter().map(|dimension| &dimension.expr);
    let mut exprs = statement.values().chain(dimensions).chain(statement.condition.as_deref());
    exprs.any(|it| contains(it, is_match)) || statement.subqueries().any(|it| statement_has(it, is_match))
}

pub(crate) fn contains(expr: &Expr, is_match: &dyn Fn(&Expr) -> bool) -> bool {
    find_map(expr, |it| is_match(it).then_some(())).is_some()
}

/// Returns whether an expression calls a function that is not scalar.
pub(crate) fn has_aggregate(expr: &Expr) -> bool {
    expr.contains_call(&|name| !Function::named(name).is_some_and(Function::is_scalar))
}

/// Returns whether an expression can be computed for each point.
pub(super) fn is_of_points(expr: &Expr) -> bool {
    !has_aggregate(expr)
        && wildcards_in(expr).is_empty()
        && !contains(expr, &|it| matches!(it, Expr::Distinct(_)))
}

/// Returns whether this is a call of `shift`, or of `cumulative_sum` with a period.
pub(crate) fn has_period(expr: &Expr) -> bool {
    matches!(Function::of(expr), Some((Function::Shift | Function::CumulativeSum, [_, _, ..])))
}

/// Returns the most nanoseconds before the time range that the shifts and periods of an expression read.
pub(crate) fn reach(expr: &Expr) -> i64 {
    let of_call = |call: &Expr| match Function::of(call) {
        Some((_, [input, length, ..])) if has_period(call) => {
            let length = match *length {
                Expr::Duration(length) => length,
                Expr::Months(months) => months * MONTH_MAX,
                _ => 0,
            };
            // The extra day allows for clock changes.
            reach(input).saturating_add(length).saturating_add(DAY)
        }
        Some((_, [input, ..])) => reach(input),
        _ => 0,
    };
    if contains(expr, &has_period) { outermost_calls(expr).map(of_call).max().unwrap_or(0) } else { 0 }
}

/// Returns the wildcards and regexes that stand for names. The pattern after `=~` in a `CASE` does not.
pub(crate) fn wildcards_in(expr: &Expr) -> Vec<&Expr> {
    match expr {
        Expr::Wildcard(_) | Expr::Regex(_) => vec![expr],
        Expr::Call(call) => call.args.iter().flat_map(wildcards_in).collect(),
        Expr::Binary(binary) if matches!(binary.op, BinaryOp::Matches | BinaryOp::NotMatches) => {
            wildcards_in(&binary.left)
        }
        Expr::Binary(binary) => [wildcards_in(&binary.left), wildcards_in(&binary.right)].concat(),
        Expr::Paren(inner) => wildcards_in(inner),
        _ => Vec::new(),
    }
}

/// Returns the fields and tags between the first and last argument if `expr` is a call of `top` or `bottom`.
pub(crate) fn top_bottom_refs(expr: &Expr) -> impl Iterator<Item = &VarRef> {
    let middle: &[Expr] = match Function::of(expr) {
        Some((Function::Top | Function::Bottom, [_, middle @ .., _])) => middle,
        _ => &[],
    };
    middle.iter().filter_map(as_name)
}

/// Returns the operands of a chain of `op` from left to right, ignoring parentheses.
pub(crate) fn operands(expr: &Expr, op: BinaryOp) -> impl Iterator<Item = &Expr> {
    let mut pending = vec![expr];
    std::iter::from_fn(move || {
        loop {
            match pending.pop()?.unparenthesized() {
                Expr::Binary(binary) if binary.op == op => pending.extend([&binary.right, &binary.left]),
                operand => return Some(operand),
            }
        }
    })
}

/// Follows the first arguments of nested calls, and returns the last function with its argument.
pub(crate) fn innermost_argument(expr: &Expr) -> (Option<Function>, &Expr) {
    let (mut function, mut target) = (None, expr);
    while let Some((inner, [first, ..])) = Function::of(target) {
        (function, target) = (Some(inner), first);
    }
    (function, target)
}
