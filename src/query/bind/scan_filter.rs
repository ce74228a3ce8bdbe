//! Translates bound expressions to the engine's forms: a series filter on tags, and expressions on rows.

use tidemark_engine::data::TagFilter;
use tidemark_engine::scan::request::{BinaryOp as ScanOp, Expr as ScanExpr};
use tidemark_influxql::ast::{BinaryOp, Expr, balanced_tree};
use tidemark_model::Value;

use super::tree::{LocalPart, Node, Typed};
use crate::compile::constants::scan_op;
use crate::error::{Result, bail};
use crate::functions::table::Function;
use crate::tag_filter::value_filter;

pub(crate) fn binary(op: ScanOp, left: ScanExpr, right: ScanExpr) -> ScanExpr {
    ScanExpr::Binary { op, left: Box::new(left), right: Box::new(right) }
}

pub(crate) fn text(value: &str) -> ScanExpr {
    ScanExpr::Literal(Value::String(value.into()))
}

/// Converts an expression. `leaf` is tried first on every node, and must translate the columns and the calls
/// that are not scalar.
pub(crate) fn scan_expr(expr: &Typed, leaf: &mut dyn FnMut(&Typed) -> Option<ScanExpr>) -> Result<ScanExpr> {
    if let Some(translated) = leaf(expr) {
        return Ok(translated);
    }
    let call = |function: Function, arguments| ScanExpr::Call { name: function.name().to_owned(), arguments };
    Ok(match (&expr.node, expr.args.as_slice()) {
        (Node::Binary(op), [left, right]) => match (scan_op(*op), &right.node) {
            (Some(op), _) => binary(op, scan_expr(left, leaf)?, scan_expr(right, leaf)?),
            (None, Node::Regex(regex)) => ScanExpr::Matches {
                left: Box::new(scan_expr(left, leaf)?),
                pattern: regex.pattern(),
                negated: *op == BinaryOp::NotMatches,
            },
            (None, _) => bail!("unsupported expression: {} needs a regex", op.symbol()),
        },
        (Node::Call(function), args) => {
            call(*function, args.iter().map(|argument| scan_expr(argument, leaf)).collect::<Result<_>>()?)
        }
        (Node::DatePart(LocalPart(part, zone)), _) => {
            call(Function::DatePart, vec![text(part.name()), text(zone)])
        }
        (Node::Output(at), _) => ScanExpr::column(Some(*at)),
        (Node::Time, _) => ScanExpr::Time,
        (Node::Float(bits), _) => ScanExpr::Literal(Value::Float(f64::from_bits(*bits))),
        (Node::Integer(value), _) => ScanExpr::Literal(Value::Integer(*value)),
        (Node::Unsigned(value), _) => ScanExpr::Literal(Value::Unsigned(*value)),
        (Node::Boolean(value), _) => ScanExpr::Literal(Value::Boolean(*value)),
        (Node::String(value), _) => text(value),
        (Node::Regex(regex), _) => bail!("unsupported expression: {}", Expr::Regex(regex.regex.clone())),
        (Node::Column(_) | Node::GroupTag(_) | Node::Period(_) | Node::Binary(_), _) => {
            ScanExpr::column(None)
        }
    })
}

/// Splits a condition into a series filter and a row filter for the measurement with this index.
pub(crate) fn split_condition(
    condition: &Typed,
    source: usize,
) -> Result<(Option<TagFilter>, Option<ScanExpr>)> {
    let (mut series, mut rows) = (Vec::new(), Vec::new());
    for term in condition.operands(BinaryOp::And) {
        match tag_filter(term, source) {
            Some(filter) => series.push(filter),
            None => rows.push(row_filter(term, source)?),
        }
    }
    let series = if series.len() > 1 { Some(TagFilter::And(series)) } else { series.pop() };
    Ok((series, balanced_tree(rows, &|left, right| binary(ScanOp::And, left, right))))
}

fn stored(expr: &Typed, source: usize) -> Option<ScanExpr> {
    let column = expr.as_column()?;
    let name = column.name.clone().into_bytes();
    Some(if column.place_in(source).is_some() { ScanExpr::Field(name) } else { ScanExpr::Tag(name) })
}

pub(super) fn row_filter(condition: &Typed, source: usize) -> Result<ScanExpr> {
    scan_expr(condition, &mut |expr| match (&expr.node, expr.args.as_slice()) {
        (Node::Binary(op), [left, right]) if op.is_comparison() && right.as_column().is_some() => {
            compare_names(scan_op(*op)?, stored(left, source)?, stored(right, source)?)
        }
        _ => stored(expr, source),
    })
}

/// Translates a comparison of a tag with another name. A missing tag equals the empty string only when it is
/// compared with a literal. It differs from every tag, and cannot be compared with a field.
fn compare_names(op: ScanOp, left: ScanExpr, right: ScanExpr) -> Option<ScanExpr> {
    let (tag, test, join) = match (&left, &right) {
        (ScanExpr::Tag(_), ScanExpr::Tag(_)) if op == ScanOp::NotEqual => (&left, ScanOp::Equal, ScanOp::Or),
        (tag @ ScanExpr::Tag(_), _) | (_, tag @ ScanExpr::Tag(_)) => (tag, ScanOp::NotEqual, ScanOp::And),
        _ => return None,
    };
    Some(binary(join, binary(test, tag.clone(), text("")), binary(op, left, right)))
}

/// Converts a condition to a series filter. Returns `None` unless it only compares tags with literals.
fn tag_filter(condition: &Typed, source: usize) -> Option<TagFilter> {
    match (&condition.node, condition.args.as_slice()) {
        (Node::Boolean(constant), _) => Some(TagFilter::Constant(*constant)),
        (Node::Binary(op @ (BinaryOp::And | BinaryOp::Or)), _) => {
            let filters: Option<Vec<_>> = condition.operands(*op).map(|it| tag_filter(it, source)).collect();
            filters.map(if *op == BinaryOp::And { TagFilter::all } else { TagFilter::any })
        }
        (Node::Binary(op), [left, right]) => {
            let (tag, value) = if left.as_column().is_some() { (left, right) } else { (right, left) };
            let ScanExpr::Tag(name) = stored(tag, source)? else { return None };
            Some(match (op, &value.node) {
                (BinaryOp::Equal, Node::String(value)) => value_filter(value.as_str(), name, false),
                (BinaryOp::NotEqual, Node::String(value)) => value_filter(value.as_str(), name, true),
                (BinaryOp::Matches, Node::Regex(regex)) => regex.filter(name, false),
                (BinaryOp::NotMatches, Node::Regex(regex)) => regex.filter(name, true),
                _ => return None,
            })
        }
        _ => None,
    }
}
