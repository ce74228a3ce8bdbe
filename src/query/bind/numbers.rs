//! The two rules for numbers in which the dialects differ.
//!
//! - InfluxDB calls a quotient of integers an integer. It truncates one in WHERE, and when it leaves a
//!   subquery. The extended dialect keeps the fraction.
//! - InfluxDB shows NaN as null, but computes with it. In the extended dialect, it is null.

use tidemark_influxql::ast::BinaryOp;

use super::tree::{Node, Typed};
use super::types::Type;
use crate::functions::table::{Class, Function};

/// Returns the type of the values, which are floats for some expressions that InfluxDB calls integers.
pub(super) fn exact_type(expr: &Typed) -> Type {
    let has_float = || expr.args.iter().any(|it| exact_type(it) == Type::Float);
    let is_float = match expr.node {
        _ if !matches!(expr.kind, Type::Integer | Type::Unsigned) => false,
        Node::Binary(op) => (op == BinaryOp::Divide && expr.kind == Type::Integer) || has_float(),
        Node::Call(function) => function == Function::Pow || (function.class() == Class::Math && has_float()),
        _ => false,
    };
    if is_float { Type::Float } else { expr.kind }
}

pub(super) fn is_bitwise(op: BinaryOp) -> bool {
    matches!(op, BinaryOp::BitAnd | BinaryOp::BitOr | BinaryOp::BitXor)
}

/// Makes the quotients of a condition on points keep their fractions, and returns whether it has any of
/// integers. Bitwise operators need whole numbers. So does a comparison of integers that divides only by
/// constants, as `date_part('hour', time) / 6 = 1` does to form ranges.
pub(super) fn keep_fractions(condition: &mut Typed) -> bool {
    let Typed { node, args, kind } = condition;
    let is_ratio = |it: &Typed| {
        it.node == Node::Binary(BinaryOp::Divide) && !matches!(it.args[1].node, Node::Integer(_))
    };
    let is_whole = match *node {
        Node::Binary(op) if op.is_comparison() => {
            args.iter().all(|it| it.kind == Type::Integer && !it.contains(is_ratio))
        }
        Node::Binary(op) => is_bitwise(op),
        _ => false,
    };
    if is_whole {
        return false;
    }
    let mut found = false;
    args.iter_mut().for_each(|it| found |= keep_fractions(it));
    // A float field may be an integer in some shards.
    if *node == Node::Binary(BinaryOp::Divide) && matches!(kind, Type::Integer | Type::Float) {
        let dividend = std::mem::replace(&mut args[0], Typed::float(1.0));
        args[0] = Typed::binary(BinaryOp::Multiply, Typed::float(1.0), dividend);
        found |= *kind == Type::Integer;
    }
    found
}

/// Makes a value null where it would be NaN, which `coalesce` skips.
pub(super) fn without_nan(value: Typed) -> Typed {
    use Function::{Acos, Asin, Ln, Log, Log2, Log10, Pow, Sqrt, Stddev};
    let may_be_nan = |it: &Typed| match it.node {
        Node::Call(function) => {
            matches!(function, Stddev | Sqrt | Ln | Log | Log2 | Log10 | Pow | Asin | Acos)
        }
        Node::Binary(op) => op == BinaryOp::Modulo,
        _ => false,
    };
    if value.kind != Type::Float || !value.contains(may_be_nan) {
        return value;
    }
    Typed::call(Function::Coalesce, vec![value])
}
