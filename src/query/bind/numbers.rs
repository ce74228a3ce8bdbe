//! The two rules for numbers in which the dialects differ.
//!
//! - InfluxDB calls a quotient of integers an integer. It truncates one in WHERE, and when it leaves a
//!   subquery. The extended dialect keeps the fraction.
//! - InfluxDB shows NaN as null, but computes with it. In the extended dialect, it is null.

use tidemark_influxql::ast::BinaryOp;

use super::tree::{BoundSelect, Node, Relation, Typed};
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

/// Returns the type that an expression over `sources` would have if subqueries truncated their quotients.
pub(super) fn truncated_type(expr: &Typed, sources: &[Relation]) -> Type {
    let kinds = || expr.args.iter().map(|it| truncated_type(it, sources));
    match &expr.node {
        _ if expr.kind != Type::Float => expr.kind,
        Node::Column(column) => {
            let in_source = |(at, source): (usize, &Relation)| match (column.place_in(at)?, source) {
                (output, Relation::Subquery(inner)) => Some(inner.truncated_type(output)),
                (_, Relation::Measurement(_)) => Some(Type::Float),
            };
            sources.iter().enumerate().filter_map(in_source).max().unwrap_or(Type::Float)
        }
        Node::Binary(_) | Node::Call(Function::Case | Function::Coalesce) => {
            kinds().max().unwrap_or(Type::Float)
        }
        Node::Call(function) if *function != Function::Cast => {
            Typed::call(*function, kinds().map(|kind| Typed::leaf(Node::Time, kind)).collect()).kind
        }
        _ => Type::Float,
    }
}

impl BoundSelect {
    /// Returns the [`truncated_type`] of an output column.
    pub(crate) fn truncated_type(&self, output: usize) -> Type {
        truncated_type(
            &self.fields[output],
            &Vec::from_iter(self.sources.iter().map(|it| it.relation.clone())),
        )
    }
}

pub(super) fn is_bitwise(op: BinaryOp) -> bool {
    matches!(op, BinaryOp::BitAnd | BinaryOp::BitOr | BinaryOp::BitXor)
}

/// Makes the quotients of a WHERE keep their fractions, and returns whether it has any of integers. Bitwise
/// operators and tests of integers for equality need whole numbers, as in `date_part('hour', time) / 6 = 1`.
pub(super) fn keep_fractions(condition: &mut Typed) -> bool {
    let Typed { node, args, kind } = condition;
    let is_whole = match *node {
        Node::Binary(BinaryOp::Equal | BinaryOp::NotEqual) => args.iter().all(|it| it.kind == Type::Integer),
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

/// Makes a value null where it would be NaN.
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
    Typed::call(Function::Case, vec![Typed::binary(BinaryOp::Equal, value.clone(), value.clone()), value])
}
