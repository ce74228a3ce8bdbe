//! Names the output columns.

use std::borrow::Cow;

use hashbrown::HashMap;
use tidemark_influxql::ast::{CAST, Expr, Field};

use super::walk::top_bottom_refs;

/// Returns a field's column name: its alias, function name or variable name, or the names in its expression
/// joined by `_`.
pub(crate) fn field_name(field: &Field) -> String {
    alias(field).cloned().unwrap_or_else(|| expr_name(&field.expr))
}

fn alias(field: &Field) -> Option<&String> {
    field.alias.as_ref().filter(|alias| !alias.is_empty())
}

fn expr_name(expr: &Expr) -> String {
    match expr {
        Expr::Call(call) if call.name == CAST && matches!(call.args[0], Expr::VarRef(_)) => {
            expr_name(&call.args[0])
        }
        Expr::Call(call) => call.name.to_ascii_lowercase(),
        Expr::VarRef(var) => var.name.clone(),
        Expr::Paren(inner) => expr_name(inner),
        Expr::Distinct(_) => "distinct".to_string(),
        Expr::Binary(_) => {
            let mut names = Vec::new();
            collect_names(expr, &mut names);
            names.join("_")
        }
        _ => String::new(),
    }
}

fn collect_names(expr: &Expr, names: &mut Vec<String>) {
    match expr {
        Expr::VarRef(var) => names.push(var.name.clone()),
        Expr::Call(call) => names.push(call.name.to_ascii_lowercase()),
        Expr::Binary(binary) => {
            collect_names(&binary.left, names);
            collect_names(&binary.right, names);
        }
        Expr::Paren(inner) => collect_names(inner, names),
        _ => {}
    }
}

/// Adds the tag arguments of `top` and `bottom` as fields, each after its call.
pub(crate) fn with_ranked_tags(mut fields: Cow<'_, [Field]>) -> Cow<'_, [Field]> {
    for at in (0..fields.len()).rev() {
        let tags = top_bottom_refs(&fields[at].expr).map(|var| Expr::VarRef(var.clone()));
        let tags = Vec::from_iter(tags.map(|expr| Field { expr, alias: None }));
        if !tags.is_empty() {
            fields.to_mut().splice(at + 1..at + 1, tags);
        }
    }
    fields
}

/// Returns the column names for `fields`. Aliases are never changed. Other names that are already taken get
/// the suffixes `_1`, `_2` and so on.
pub(crate) fn column_names(fields: &[Field]) -> Vec<String> {
    let mut used: HashMap<String, u64> = fields.iter().filter_map(alias).map(|it| (it.clone(), 1)).collect();
    let mut names = Vec::with_capacity(fields.len());
    for field in fields {
        if let Some(alias) = alias(field) {
            names.push(alias.clone());
            continue;
        }
        let mut name = expr_name(&field.expr);
        if let Some(&first) = used.get(&name) {
            let mut count = first;
            let unique_name = loop {
                let candidate = format!("{name}_{count}");
                if !used.contains_key(&candidate) {
                    break candidate;
                }
                count += 1;
            };
            used.insert(name, count + 1);
            name = unique_name;
        }
        *used.entry(name.clone()).or_insert(0) += 1;
        names.push(name);
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(fields: &[(&str, Option<&str>)], expected: &[&str]) {
        let fields: Vec<Field> = fields
            .iter()
            .map(|(name, alias)| Field { expr: Expr::var(*name), alias: alias.map(str::to_string) })
            .collect();
        assert_eq!(column_names(&fields), expected);
    }

    #[test]
    fn duplicate_column_names_get_suffixes() {
        check(&[("a", None), ("a", None), ("a", None)], &["a", "a_1", "a_2"]);
        check(&[("a", None), ("b", Some("a")), ("a", None)], &["a_1", "a", "a_2"]);
        check(&[("a", Some("x")), ("x", None), ("x_1", None)], &["x", "x_1", "x_1_1"]);
    }
}
