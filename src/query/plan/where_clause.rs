//! Translates a WHERE clause for one measurement into a series filter on tags and a row filter.

use std::borrow::Cow;

use tidemark_engine::model::{TagFilter, Value};
use tidemark_engine::scan::request::Expr as ScanExpr;
use tidemark_influxql::ast::{Binary, BinaryOp, DataType, Expr, VarRef, balanced_tree};

use super::eval::{scan_expr, scan_op};
use super::rewrite::{ResolvedMeasurement, ResolvedSource, type_in_sources};
use super::types::{Type, data_type};
use crate::error::Result;
use crate::tag_filter::regex_filter;

/// If a name is a field in any source within the time range, adds the field's type to it, so that all sources
/// treat it as a field.
pub(crate) fn with_field_types<'a>(condition: &'a Expr, sources: &[ResolvedSource]) -> Cow<'a, Expr> {
    let missing_field_type = |var: &VarRef| {
        let in_range = sources.iter().filter(|source| match source {
            ResolvedSource::Measurement(it) => {
                it.earlier_fields.binary_search_by(|name| name.as_slice().cmp(var.name.as_bytes())).is_err()
            }
            ResolvedSource::Subquery(_) => true,
        });
        let kinds = in_range.map(|source| type_in_sources(std::slice::from_ref(source), var));
        let kind = kinds.fold(Type::Unknown, Type::promote);
        (var.data_type.is_none() && !var.is_time() && kind != Type::Tag).then(|| data_type(kind))?
    };
    let mut is_fully_typed = true;
    condition.walk(&mut |expr| {
        is_fully_typed &= !matches!(expr, Expr::VarRef(var) if missing_field_type(var).is_some())
    });
    if is_fully_typed {
        return Cow::Borrowed(condition);
    }
    let mut typed = condition.clone();
    typed.walk_mut(&mut |expr| {
        if let Expr::VarRef(var) = expr
            && let Some(kind) = missing_field_type(var)
        {
            var.data_type = Some(kind);
        }
    });
    Cow::Owned(typed)
}

/// Splits a condition into a series filter and a row filter.
pub(crate) fn split_condition(
    condition: &Expr,
    measurement: &ResolvedMeasurement,
) -> Result<(Option<TagFilter>, Option<ScanExpr>)> {
    let mut conjuncts = Vec::new();
    collect_conjuncts(condition, &mut conjuncts);
    let mut series = Vec::new();
    let mut rows = Vec::new();
    for conjunct in conjuncts {
        if let Some(filter) = tag_filter(conjunct, measurement) {
            series.push(filter);
            continue;
        }
        rows.push(row_expr(conjunct, measurement)?);
    }
    let series = match series.len() {
        0 => None,
        1 => series.pop(),
        _ => Some(TagFilter::And(series)),
    };
    Ok((series, conjunction(rows)))
}

fn conjunction(conditions: Vec<ScanExpr>) -> Option<ScanExpr> {
    let op = tidemark_engine::scan::request::BinaryOp::And;
    balanced_tree(conditions, &|left, right| ScanExpr::Binary {
        op,
        left: Box::new(left),
        right: Box::new(right),
    })
}

pub(super) fn collect_conjuncts<'a>(condition: &'a Expr, out: &mut Vec<&'a Expr>) {
    match condition.unparenthesized() {
        Expr::Binary(binary) if binary.op == BinaryOp::And => {
            collect_conjuncts(&binary.left, out);
            collect_conjuncts(&binary.right, out);
        }
        other => out.push(other),
    }
}

/// Returns whether a reference is a tag in this measurement. An untyped name is a tag unless it is a known
/// field.
fn is_tag(var: &VarRef, measurement: &ResolvedMeasurement) -> bool {
    match var.data_type {
        Some(DataType::Tag) => true,
        None => {
            let is_field = measurement
                .schema
                .fields
                .binary_search_by(|(name, _)| name.as_slice().cmp(var.name.as_bytes()));
            is_field.is_err() && !measurement.database_wide_fields.contains(&var.name)
        }
        Some(_) => false,
    }
}

fn row_expr(condition: &Expr, measurement: &ResolvedMeasurement) -> Result<ScanExpr> {
    scan_expr(condition, &|expr| match expr {
        Expr::Binary(binary) => match (binary.left.unparenthesized(), binary.right.unparenthesized()) {
            (Expr::VarRef(left), Expr::VarRef(right)) => compare_tags(binary.op, left, right, measurement)
                .or_else(|| compare_field_with_tag(binary, measurement)),
            _ => None,
        },
        other => translate_ref(other, measurement),
    })
}

fn translate_ref(expr: &Expr, measurement: &ResolvedMeasurement) -> Option<ScanExpr> {
    match expr.unparenthesized() {
        Expr::VarRef(var) if var.is_time() => Some(ScanExpr::Time),
        Expr::VarRef(var) if is_tag(var, measurement) => Some(ScanExpr::Tag(var.name.clone().into_bytes())),
        Expr::VarRef(var) => Some(ScanExpr::Field(var.name.clone().into_bytes())),
        _ => None,
    }
}

/// Translates a comparison of a field with a tag, which is false for a series without that tag. A missing tag
/// equals the empty string only when it is compared with a literal.
fn compare_field_with_tag(binary: &Binary, measurement: &ResolvedMeasurement) -> Option<ScanExpr> {
    use tidemark_engine::scan::request::BinaryOp::{And, NotEqual};
    let op = scan_op(binary.op).filter(|_| binary.op.is_comparison())?;
    let (left, right) =
        (translate_ref(&binary.left, measurement)?, translate_ref(&binary.right, measurement)?);
    let tag = match (&left, &right) {
        (ScanExpr::Field(_), tag @ ScanExpr::Tag(_)) | (tag @ ScanExpr::Tag(_), ScanExpr::Field(_)) => {
            tag.clone()
        }
        _ => return None,
    };
    let binary_expr = |op, left, right| ScanExpr::Binary { op, left: Box::new(left), right: Box::new(right) };
    let is_present = binary_expr(NotEqual, tag, ScanExpr::Literal(Value::String(Vec::new())));
    Some(binary_expr(And, is_present, binary_expr(op, left, right)))
}

/// Translates a comparison of two tags. They are equal only if the series has both with the same value.
fn compare_tags(
    op: BinaryOp,
    left: &VarRef,
    right: &VarRef,
    measurement: &ResolvedMeasurement,
) -> Option<ScanExpr> {
    use tidemark_engine::scan::request::BinaryOp::{And, Equal, NotEqual, Or};
    let are_both_tags = [left, right].iter().all(|var| is_tag(var, measurement) && !var.is_time());
    let (op, join) = match op {
        BinaryOp::Equal if are_both_tags => (Equal, And),
        BinaryOp::NotEqual if are_both_tags => (NotEqual, Or),
        _ => return None,
    };
    let tag = |var: &VarRef| ScanExpr::Tag(var.name.clone().into_bytes());
    let binary_expr = |op, left, right| ScanExpr::Binary { op, left: Box::new(left), right: Box::new(right) };
    // For `=`, the left tag must also be present. `!=` is also true if the left tag is missing.
    let presence_op = if join == And { NotEqual } else { Equal };
    let presence_check = binary_expr(presence_op, tag(left), ScanExpr::Literal(Value::String(Vec::new())));
    Some(binary_expr(join, presence_check, binary_expr(op, tag(left), tag(right))))
}

/// Converts a condition to a series filter. Returns `None` unless it only compares tags with literals.
pub(crate) fn tag_filter(condition: &Expr, measurement: &ResolvedMeasurement) -> Option<TagFilter> {
    match condition.unparenthesized() {
        Expr::Boolean(constant) => Some(TagFilter::Constant(*constant)),
        Expr::Binary(binary) => match binary.op {
            op @ (BinaryOp::And | BinaryOp::Or) => {
                let operands = condition.unparenthesized().operands(op).into_iter();
                let filters: Option<Vec<_>> =
                    operands.map(|operand| tag_filter(operand, measurement)).collect();
                filters.map(if op == BinaryOp::And { TagFilter::all } else { TagFilter::any })
            }
            op => {
                let (var, value) = match (binary.left.unparenthesized(), binary.right.unparenthesized()) {
                    (Expr::VarRef(var), value) | (value, Expr::VarRef(var)) => (var, value),
                    _ => return None,
                };
                if !is_tag(var, measurement) || var.is_time() {
                    return None;
                }
                let name = var.name.clone().into_bytes();
                match (op, value) {
                    (BinaryOp::Equal, Expr::String(value)) => {
                        Some(TagFilter::Equal { name, value: value.clone().into_bytes() })
                    }
                    (BinaryOp::NotEqual, Expr::String(value)) => {
                        Some(TagFilter::NotEqual { name, value: value.clone().into_bytes() })
                    }
                    (BinaryOp::Matches, Expr::Regex(regex)) => Some(regex_filter(regex, name, false)),
                    (BinaryOp::NotMatches, Expr::Regex(regex)) => Some(regex_filter(regex, name, true)),
                    _ => None,
                }
            }
        },
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use tidemark_engine::model::FieldType;
    use tidemark_engine::scan::request::MeasurementSchema;
    use tidemark_influxql::parse_expr;

    use super::*;
    use crate::source::PolicyName;

    fn test_measurement() -> ResolvedMeasurement {
        let schema = MeasurementSchema {
            measurement: b"m".to_vec(),
            fields: vec![(b"v".to_vec(), FieldType::Integer)],
            tag_keys: vec![b"a".to_vec(), b"b".to_vec()],
        };
        let policy = PolicyName { database: "db".to_owned(), retention_policy: "autogen".to_owned() };
        ResolvedMeasurement { policy, schema, database_wide_fields: Vec::new(), earlier_fields: Vec::new() }
    }

    #[test]
    fn field_types_are_added_only_when_missing() {
        let measurement = test_measurement();
        let sources = [ResolvedSource::Measurement(measurement)];
        let condition =
            parse_expr("a = 'x' OR b = 'y' OR v::float > 1").expect("failed to parse the condition");
        assert!(matches!(with_field_types(&condition, &sources), Cow::Borrowed(_)));
        let condition = parse_expr("a = 'x' OR v > 1").expect("failed to parse the condition");
        let expected = parse_expr("a = 'x' OR v::integer > 1").expect("failed to parse the condition");
        assert_eq!(with_field_types(&condition, &sources).into_owned(), expected);
    }

    #[test]
    fn operator_chains_are_flattened() {
        let equal = |name: &str, value: &str| TagFilter::Equal {
            name: name.as_bytes().to_vec(),
            value: value.as_bytes().to_vec(),
        };
        let or = |values: &[&str]| TagFilter::Or(values.iter().map(|value| equal("a", value)).collect());
        let filter = |text: &str| {
            tag_filter(&parse_expr(text).expect("failed to parse the condition"), &test_measurement())
        };
        assert_eq!(
            filter("a = '1' OR a = '2' OR a = '3' OR (a = '4' OR a = '5')"),
            Some(or(&["1", "2", "3", "4", "5"]))
        );
        let expected = TagFilter::And(vec![equal("b", "0"), or(&["1", "2"])]);
        assert_eq!(filter("b = '0' AND (a = '1' OR a = '2')"), Some(expected));
        assert_eq!(filter("a = '1' OR v = 2"), None);
        assert_eq!(filter("a =~ /^(1|2)$/"), Some(or(&["1", "2"])));
        let regex_match = TagFilter::Matches { name: b"a".to_vec(), pattern: "x\\{y".to_owned() };
        assert_eq!(
            filter("a =~ /x{y/"),
            Some(regex_match),
            "the pattern is translated to Rust's regex syntax"
        );
    }
}
