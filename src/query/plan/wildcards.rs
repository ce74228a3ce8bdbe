//! Expands the wildcards and regexes in a SELECT's fields and GROUP BY clause.

use std::collections::{BTreeMap, BTreeSet};

use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_influxql::ast::{Dimension, Expr, Field, VarRef, WildcardKind};

use super::rewrite::{NAME_NS, ResolvedSelect, ResolvedSource, type_in_sources};
use super::types::{Type, data_type};
use crate::compile::CompiledSelect;
use crate::compile::columns::field_name;
use crate::compile::walk::{top_bottom_refs, wildcards_in};
use crate::error::{QueryError, Result, bail};

/// The approximate CPU cost of expanding a call such as `mean(*)` for one field, in nanoseconds.
const EXPAND_CALL_NS: u64 = 400;

/// Returns the typed fields and the tag keys of all sources.
async fn fields_and_tags(
    sources: &[ResolvedSource],
    yield_budget: &YieldBudget,
) -> Result<(BTreeMap<String, Type>, BTreeSet<String>)> {
    let mut fields: BTreeMap<String, Type> = BTreeMap::new();
    let mut tags = BTreeSet::new();
    let mut add = |name: String, var_type: Type| {
        let current = fields.entry(name).or_insert(Type::Unknown);
        *current = current.promote(var_type);
    };
    for source in sources {
        match source {
            ResolvedSource::Measurement(measurement) => {
                for (name, field_type) in &measurement.schema.fields {
                    add(String::from_utf8_lossy(name).into_owned(), (*field_type).into());
                    yield_budget.consume(NAME_NS).await;
                }
                for key in &measurement.schema.tag_keys {
                    tags.insert(String::from_utf8_lossy(key).into_owned());
                }
            }
            ResolvedSource::Subquery(inner) => {
                for field in &inner.fields {
                    let var_type = inner.type_of(&field.expr)?;
                    add(field_name(field), var_type);
                    for var in top_bottom_refs(&field.expr) {
                        add(var.name.clone(), type_in_sources(&inner.sources, var));
                    }
                }
                tags.extend(inner.dimensions.iter().cloned());
            }
        }
    }
    Ok((fields, tags))
}

fn typed_ref(name: &str, var_type: Type) -> Expr {
    Expr::VarRef(VarRef { name: name.to_string(), data_type: data_type(var_type) })
}

/// Expands wildcards and regexes in the fields and the GROUP BY clause.
pub(super) async fn expand(
    compiled: CompiledSelect,
    sources: Vec<ResolvedSource>,
    yield_budget: &YieldBudget,
) -> Result<ResolvedSelect> {
    let (field_wildcard, dimension_wildcard) =
        (compiled.has_field_wildcard(), compiled.has_dimension_wildcard());
    let mut fields = compiled.statement.fields.clone();
    let mut dimensions: Vec<String> = Vec::new();
    let (mut field_types, mut tags) = Default::default();
    if field_wildcard || dimension_wildcard {
        (field_types, tags) = fields_and_tags(&sources, yield_budget).await?;
    }
    // The names that a wildcard or regex in the select list can expand to. GROUP BY tags are excluded.
    let mut candidates: Vec<(String, Type)> = Vec::new();
    if !field_types.is_empty() {
        candidates.extend(field_types);
        if !dimension_wildcard {
            let grouped: BTreeSet<&str> = compiled.named_tags().collect();
            candidates.extend(
                tags.iter().filter(|tag| !grouped.contains(tag.as_str())).map(|tag| (tag.clone(), Type::Tag)),
            );
        }
        candidates.sort_by(|a, b| a.0.cmp(&b.0));
    }
    yield_budget.consume(NAME_NS * candidates.len() as u64).await;
    if field_wildcard {
        let mut expanded = Vec::with_capacity(fields.len() + candidates.len());
        for field in fields {
            expand_field(field, &candidates, &mut expanded, yield_budget).await?;
        }
        fields = expanded;
    }
    for Dimension { expr } in &compiled.statement.dimensions {
        match expr {
            Expr::VarRef(var) => dimensions.push(var.name.clone()),
            Expr::Wildcard(_) => dimensions.extend(tags.iter().cloned()),
            Expr::Regex(regex) => {
                let pattern = regex.compile().map_err(QueryError::statement)?;
                dimensions.extend(tags.iter().filter(|tag| pattern.is_match(tag.as_bytes())).cloned());
            }
            _ => {}
        }
    }
    let mut select = ResolvedSelect {
        compiled,
        fields,
        dimensions,
        sources,
        joined: Vec::new(),
        stored_range: None,
        absent_sort_tags: Vec::new(),
    };
    select.detect_join()?;
    Ok(select)
}

async fn expand_field(
    field: Field,
    candidates: &[(String, Type)],
    out: &mut Vec<Field>,
    yield_budget: &YieldBudget,
) -> Result<()> {
    match &field.expr {
        Expr::Wildcard(kind) => {
            for (name, var_type) in candidates {
                let is_selected = match kind {
                    WildcardKind::All => true,
                    WildcardKind::Field => *var_type != Type::Tag,
                    WildcardKind::Tag => *var_type == Type::Tag,
                };
                if is_selected {
                    out.push(Field { expr: typed_ref(name, *var_type), alias: None });
                    yield_budget.consume(NAME_NS).await;
                }
            }
        }
        Expr::Regex(regex) => {
            let pattern = regex.compile().map_err(QueryError::statement)?;
            for (name, var_type) in candidates.iter().filter(|(name, _)| pattern.is_match(name.as_bytes())) {
                out.push(Field { expr: typed_ref(name, *var_type), alias: None });
            }
        }
        Expr::Call(_) => {
            let Some((name, argument)) = innermost_call(&field.expr) else {
                out.push(field);
                return Ok(());
            };
            let pattern = match argument {
                Expr::Wildcard(WildcardKind::Tag) => bail!("unable to use tag wildcard in {name}()"),
                Expr::Wildcard(_) => None,
                Expr::Regex(regex) => Some(regex.compile().map_err(QueryError::statement)?),
                _ => {
                    out.push(field);
                    return Ok(());
                }
            };
            let prefix = field_name(&field);
            for (candidate, var_type) in candidates {
                if !is_expandable(name, *var_type)
                    || pattern.as_ref().is_some_and(|pattern| !pattern.is_match(candidate.as_bytes()))
                {
                    continue;
                }
                let mut expr = field.expr.clone();
                replace_innermost(&mut expr, typed_ref(candidate, *var_type));
                out.push(Field { expr, alias: Some(format!("{prefix}_{candidate}")) });
                yield_budget.consume(EXPAND_CALL_NS).await;
            }
        }
        Expr::Binary(_) | Expr::Paren(_) => {
            let wildcards = wildcards_in(&field.expr);
            if wildcards.iter().any(|expr| matches!(expr, Expr::Wildcard(_))) {
                bail!("unsupported expression with wildcard: {}", field.expr);
            }
            if !wildcards.is_empty() {
                bail!("unsupported expression with regex field: {}", field.expr);
            }
            out.push(field);
        }
        _ => out.push(field),
    }
    Ok(())
}

/// Returns the name and first argument of the innermost nested call.
fn innermost_call(expr: &Expr) -> Option<(&str, &Expr)> {
    let Expr::Call(call) = expr else { return None };
    let first = call.args.first()?;
    match first {
        Expr::Call(_) => innermost_call(first),
        other => Some((&call.name, other)),
    }
}

fn replace_innermost(expr: &mut Expr, replacement: Expr) {
    if let Expr::Call(call) = expr
        && let Some(first) = call.args.first_mut()
    {
        if matches!(first, Expr::Call(_)) {
            replace_innermost(first, replacement);
        } else {
            *first = replacement;
        }
    }
}

/// Returns whether `function(*)` expands to fields of this type.
pub(super) fn is_expandable(function: &str, var_type: Type) -> bool {
    match var_type {
        _ if matches!(function, "merge_hll" | "count_hll") => var_type == Type::String,
        Type::String | Type::Boolean if function == "sum_hll" => true,
        Type::Float | Type::Integer => true,
        Type::Unsigned => !function.starts_with("holt_winters"),
        Type::String => {
            matches!(function, "count" | "first" | "last" | "distinct" | "elapsed" | "mode" | "sample")
        }
        Type::Boolean => matches!(
            function,
            "count" | "first" | "last" | "distinct" | "elapsed" | "mode" | "sample" | "min" | "max"
        ),
        Type::Tag | Type::Unknown => false,
    }
}
