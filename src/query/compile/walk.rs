//! Visits the parts of an expression that are evaluated on result rows.

use tidemark_influxql::ast::{BinaryOp, Expr, VarRef};

use crate::plan::types::is_scalar_function;

/// Collects the outermost non-scalar calls in an expression.
pub(crate) fn collect_calls<'a>(expr: &'a Expr, calls: &mut Vec<&'a Expr>) {
    match expr {
        Expr::Call(call) if is_scalar_function(&call.name) => {
            call.args.iter().for_each(|argument| collect_calls(argument, calls));
        }
        Expr::Call(_) => calls.push(expr),
        Expr::Binary(binary) => {
            collect_calls(&binary.left, calls);
            collect_calls(&binary.right, calls);
        }
        Expr::Paren(inner) => collect_calls(inner, calls),
        _ => {}
    }
}

/// Collects the references in an expression that are not arguments of a non-scalar call.
pub(crate) fn collect_refs<'a>(expr: &'a Expr, refs: &mut Vec<&'a VarRef>) {
    match expr {
        Expr::Call(call) if is_scalar_function(&call.name) => {
            call.args.iter().for_each(|argument| collect_refs(argument, refs));
        }
        Expr::VarRef(var) => refs.push(var),
        Expr::Binary(binary) => {
            collect_refs(&binary.left, refs);
            collect_refs(&binary.right, refs);
        }
        Expr::Paren(inner) => collect_refs(inner, refs),
        _ => {}
    }
}

/// Replaces the nodes for which `replacement` returns an expression. Does not visit the arguments of
/// functions such as `mean`, because they are inputs rather than results.
pub(crate) fn replace_outermost(expr: &mut Expr, replacement: &mut dyn FnMut(&Expr) -> Option<Expr>) {
    if let Some(replacement) = replacement(expr) {
        *expr = replacement;
        return;
    }
    match expr {
        Expr::Paren(inner) => replace_outermost(inner, replacement),
        Expr::Binary(binary) => {
            replace_outermost(&mut binary.left, replacement);
            replace_outermost(&mut binary.right, replacement);
        }
        Expr::Call(call) if is_scalar_function(&call.name) => {
            call.args.iter_mut().for_each(|argument| replace_outermost(argument, replacement));
        }
        _ => {}
    }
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
    let middle: &[Expr] = match expr.arguments_of("top").or_else(|| expr.arguments_of("bottom")) {
        Some([_, middle @ .., _]) => middle,
        _ => &[],
    };
    middle.iter().filter_map(|argument| match argument {
        Expr::VarRef(var) => Some(var),
        _ => None,
    })
}
