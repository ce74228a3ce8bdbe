//! Substitutes literals (placeholders) for function calls on a nonexistent field that still get a fill value.
//! For example, `mean(missing)` with `fill(0)` becomes `0`.

use tidemark_influxql::ast::{Expr, Field};

use crate::compile::walk::replace_outermost;

/// Returns a copy of `field` with each listed call replaced by its literal.
pub(super) fn with_placeholders(field: &Field, placeholders: &[(&Expr, Expr)]) -> Field {
    let mut field = field.clone();
    replace_outermost(&mut field.expr, &mut |expr| {
        placeholders.iter().find(|(call, _)| *call == expr).map(|(_, literal)| literal.clone())
    });
    field
}
