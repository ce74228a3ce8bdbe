//! Finds conditions that can never match. In an extension, they are errors. InfluxDB's WHERE accepts them, so
//! they only get advice there.

use hashbrown::HashSet;
use tidemark_calendar::date_part::DatePart;
use tidemark_influxql::ast::{Binary, BinaryOp, Expr, Fill, VarRef};
use tidemark_influxql::duration::DAY;
use tidemark_influxql::quote_string;

use super::scope::{Scope, Source};
use super::tree::{Node, Typed};
use super::types::{Type, Types};
use crate::compile::walk::operands;
use crate::error::Result;
use crate::functions::table::Function;

impl Scope<'_> {
    pub(super) fn report(&self, message: String, in_extension: bool) {
        if in_extension { self.reject(message) } else { self.advise(message) }
    }

    /// Checks a condition, or the operands of a chain of `OR`.
    pub(super) async fn check_alternatives(
        &mut self,
        expr: &Expr,
        bound: &Typed,
        member: Option<usize>,
        in_extension: bool,
    ) -> Result<()> {
        let (mut mismatches, mut matched) = (Vec::new(), HashSet::new());
        for (expr, alternative) in operands(expr, BinaryOp::Or).zip(bound.operands(BinaryOp::Or)) {
            let (Expr::Binary(written), [left, right]) = (expr, alternative.args.as_slice()) else {
                continue;
            };
            let in_extension = in_extension || is_extension(written);
            if !written.op.is_condition() || !(in_extension || self.wants_advice()) {
                continue;
            }
            self.consume(2).await?;
            if let Some(problem) = mismatch(written, left, right) {
                mismatches.push((left, format!("{expr} can never match: {problem}"), in_extension));
                continue;
            }
            matched.extend(written.op.is_comparison().then_some(left));
            if self.asks_for_zero_count(written.op, left, right) {
                let is_filled = matches!(self.select.fill, Fill::Integer(_) | Fill::Number(_))
                    || (self.select.fill == Fill::Null && self.select.interval.is_some());
                let message = format!(
                    "{expr} can never match a series without points in the time range, because it has no \
                     row; to give it one, add fill(0) and select time_weighted_mean(field, maximum age)"
                );
                if !(is_filled && self.select.reads_earlier_points) {
                    self.report(message, !is_filled && bound.node != Node::Binary(BinaryOp::Or));
                }
            } else if let Expr::VarRef(VarRef { name, data_type: None }) = &written.right
                && let Some(column) =
                    right.as_column().filter(|_| written.is_list_item() || self.wants_advice())
                && compared_types(left).preferred().is_text()
                && self.is_unknown(&column.name, member).await == Ok(true)
            {
                let fix = format!("a string needs single quotes, as in {}", quote_string(name));
                self.retract_advice_on(name);
                // Outside a list, it may be a field that has not been written yet.
                self.report(
                    format!("{name} is not a tag or field, so it can never match; {fix}"),
                    written.is_list_item(),
                );
            }
        }
        // A condition such as `state IN (1, 'on')` is meant to survive a change of type.
        for (_, message, in_extension) in mismatches.into_iter().filter(|it| !matched.contains(it.0)) {
            self.report(message, in_extension);
        }
        Ok(())
    }

    pub(super) fn counter_span(&self) -> i64 {
        let span = |it: &Source| if let Source::Subquery(_, exports) = it { exports.counter_span } else { 0 };
        self.sources.iter().map(span).max().unwrap_or(0)
    }

    /// Rejects a date part that is meant to tell rows apart, but is the same for all results of a counter
    /// function in a subquery. One tariff would get the whole consumption.
    pub(super) fn check_date_part(&self, part: DatePart) {
        let span = self.counter_span();
        if span == i64::MAX
            || (span > 0 && span % DAY == 0 && part.resolution() < DAY && part != DatePart::Epoch)
        {
            self.reject(format!(
                "date_part('{}', time) cannot divide the results of increase, rate or time_weighted_mean; \
                 move it to the WHERE of the subquery, or give that shorter windows",
                part.name()
            ));
        }
    }

    /// Returns whether a comparison in HAVING is true only if a count is 0.
    fn asks_for_zero_count(&self, op: BinaryOp, left: &Typed, right: &Typed) -> bool {
        use BinaryOp::{Equal, Greater, GreaterEqual, Less, LessEqual};
        match (&left.node, op, &right.node) {
            (Node::Output(at), Equal | LessEqual, Node::Integer(0))
            | (Node::Output(at), Less, Node::Integer(1))
            | (Node::Integer(0), Equal | GreaterEqual, Node::Output(at))
            | (Node::Integer(1), Greater, Node::Output(at)) => {
                self.fields[*at].node == Node::Call(Function::Count)
            }
            _ => false,
        }
    }
}

fn compared_types(operand: &Typed) -> Types {
    operand.as_column().map_or(operand.kind.into(), |column| column.compared)
}

/// Explains why the types of two operands rule out a match. An operand without values may get any type.
fn mismatch(written: &Binary, left: &Typed, right: &Typed) -> Option<String> {
    let sides = [(&written.left, compared_types(left)), (&written.right, compared_types(right))];
    let describe = |(expr, types): (&Expr, Types)| match types.preferred() {
        kind if kind.is_number() => format!("{expr} is a number"),
        kind => format!("{expr} is a {}", kind.name()),
    };
    let lacking = |is_suitable: fn(Type) -> bool| {
        sides.into_iter().find(|it| !it.1.is_empty() && !it.1.iter().any(is_suitable)).map(describe)
    };
    match written.op {
        BinaryOp::And | BinaryOp::Or => Some(lacking(|it| it == Type::Boolean)? + ", not a condition"),
        BinaryOp::Matches | BinaryOp::NotMatches => {
            Some(lacking(Type::is_text)? + ", and a regex matches only text")
        }
        BinaryOp::Equal | BinaryOp::NotEqual => {
            let [(_, left), (_, right)] = sides;
            let is_comparable =
                |a: Type| right.iter().any(|b| a.is_convertible(b) || (a.is_text() && b.is_text()));
            (!left.is_empty() && !right.is_empty() && !left.iter().any(is_comparable)).then(|| {
                let [left, right] = sides.map(describe);
                format!(
                    "{left}, and {right}; put single quotes around strings and tag values, and nothing else"
                )
            })
        }
        _ => Some(lacking(Type::is_number)? + ", and only numbers have an order; for text, use = or a regex"),
    }
}

/// Returns whether an operator comes from `IN`, or has a `CASE` or `date_part` as an operand.
pub(super) fn is_extension(binary: &Binary) -> bool {
    let is_call = |side| Function::of(side).is_some_and(|it| it.0.is_extension());
    binary.is_list_item() || is_call(&binary.left) || is_call(&binary.right)
}
