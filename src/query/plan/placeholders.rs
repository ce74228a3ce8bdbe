//! Substitutes literals (placeholders) for function calls on a nonexistent field that still get a fill value.
//! For example, `mean(missing)` with `fill(0)` becomes `0`.

use tidemark_influxql::ast::{Expr, Field};

use super::types::is_math_function;

/// Returns a copy of `field` with each listed call replaced by its literal.
pub(super) fn with_placeholders(field: &Field, placeholders: &[(&Expr, Expr)]) -> Field {
    let mut field = field.clone();
    substitute_placeholders(&mut field.expr, placeholders);
    field
}

/// Replaces only outermost calls, because a nested call is the input of the call around it.
fn substitute_placeholders(expr: &mut Expr, placeholders: &[(&Expr, Expr)]) {
    if let Some((_, literal)) = placeholders.iter().find(|(call, _)| **call == *expr) {
        *expr = literal.clone();
        return;
    }
    match expr {
        Expr::Paren(inner) => substitute_placeholders(inner, placeholders),
        Expr::Binary(binary) => {
            substitute_placeholders(&mut binary.left, placeholders);
            substitute_placeholders(&mut binary.right, placeholders);
        }
        Expr::Call(call) if is_math_function(&call.name) => {
            call.args.iter_mut().for_each(|argument| substitute_placeholders(argument, placeholders));
        }
        _ => {}
    }
}
