//! Finds conditions that can never match. In an extension, they are errors, unless the clause also makes the
//! comparison in a type that fits. InfluxDB's WHERE accepts them, so they only get advice there.

use hashbrown::HashSet;
use tidemark_influxql::ast::{Binary, BinaryOp, Expr, Fill, VarRef};
use tidemark_influxql::quote_string;

use super::scope::Scope;
use super::tree::{Node, Typed};
use super::types::{Type, Types};
use crate::compile::Syntax;
use crate::compile::date_part::part_of;
use crate::compile::walk::{as_name, references};
use crate::error::Result;
use crate::functions::table::Function;

/// A comparison in an extension that cannot match, and the message about it.
pub(super) struct Mismatch(Compared, String);

enum Compared {
    Field(Typed),
    /// The name of a tag, and the literal as a tag value.
    Tag(String, String),
}

impl Scope<'_> {
    pub(super) fn report(&self, message: String, is_strict: bool) {
        if is_strict { self.reject(message) } else { self.advise(message) }
    }

    /// Checks a comparison, `AND` or `OR`. A lookup that fails counts as one that finds nothing new.
    pub(super) async fn check_condition(
        &mut self,
        written: &Binary,
        bound: &Typed,
        member: Option<usize>,
        is_strict: bool,
    ) {
        let mut compared = [0, 1].map(|at| compared_types(&bound.args[at]));
        let (mut stored, problem) = (compared, mismatch(written, compared));
        for (at, side) in [&written.left, &written.right].into_iter().enumerate() {
            let Some(var) = as_name(side).filter(|_| bound.args[at].columns().next().is_some()) else {
                continue;
            };
            let (name, cast) = (self.unqualified(&var.name), Type::of_cast(var.data_type));
            let read = self.types(name, member);
            if read == Type::Tag.into() && cast.is_some_and(Type::is_field) && !self.reads_subquery() {
                if !self.types_elsewhere(name, member).await.is_ok_and(Types::has_field) {
                    let message = format!("{var} can never match: {name} is a tag, which no cast converts");
                    return self.report_on_tag(written, message, is_strict);
                }
            } else if problem.is_some() && compared[at].has_field() {
                let elsewhere = self.types_elsewhere(name, member).await.unwrap_or_default();
                compared[at] =
                    compared[at] | elsewhere.filter(|it| cast.is_none_or(|cast| cast.is_convertible(it)));
                stored[at] = if cast.is_none() { stored[at] | read } else { stored[at] };
            }
        }
        let field = bound.args.iter().find(|it| it.kind.is_field() && it.find(reads_values).next().is_some());
        let Some(problem) = problem else {
            self.matched_fields.extend(field.filter(|_| is_strict && written.op.is_comparison()).cloned());
            return self.check_quotes(written, bound, member).await;
        };
        let shown = format!("{} {} {}", shown(&written.left), written.op.symbol(), shown(&written.right));
        let message = format!("{shown} can never match: {problem}");
        if mismatch(written, stored).is_none() {
            let fix = "the name has several types, so add a cast such as ::string or ::tag";
            self.report(format!("{shown} can never match: {fix}"), is_strict);
        } else if mismatch(written, compared).is_none() {
            self.advise(format!("{shown} matches only a type that the name has at other times"));
        } else if let Some(field) = field.filter(|_| is_strict) {
            self.mismatches.push(Mismatch(Compared::Field(field.clone()), message));
        } else {
            self.report_on_tag(written, message, is_strict);
        }
    }

    fn report_on_tag(&mut self, written: &Binary, message: String, is_strict: bool) {
        let compared = name_and_operand(written).filter(|_| is_strict);
        match compared.and_then(|(var, operand)| Some(Compared::Tag(var.name.clone(), tag_value(operand)?))) {
            Some(tag) => self.mismatches.push(Mismatch(tag, message)),
            None => self.report(message, is_strict),
        }
    }

    /// Rejects neighboring items of `NOT IN` that have different types. Every value fails one of the two.
    pub(super) fn check_excluded_items(&self, written: &Binary) {
        if written.op == BinaryOp::And
            && let Some((first, first_type)) = excluded_item(&written.left, |it| &it.right)
            && let Some((second, second_type)) = excluded_item(&written.right, |it| &it.left)
            && first_type != second_type
            && first.left == second.left
        {
            let (name, first, second) = (shown(&first.left), &first.right, &second.right);
            self.reject(format!(
                "{name} NOT IN ({first}, {second}) can never match, because no value can be compared with \
                 both; write a list for each type, and join them with OR"
            ));
        }
    }

    /// Reports the mismatches in one column or clause. It is written to work with either type if it also
    /// compares the field in its current type, as in `state IN (1, 'on')`, or the tag with the same value as
    /// text, as in `code IN (500, '500')`.
    pub(super) async fn report_mismatches(&mut self, clause: &Expr) -> Result<()> {
        let matched = std::mem::take(&mut self.matched_fields);
        if self.mismatches.is_empty() {
            return Ok(());
        }
        let (mut texts, mut regexes) = (HashSet::new(), Vec::new());
        clause.walk(&mut |expr| {
            let Expr::Binary(binary) = expr else { return };
            let compared = name_and_operand(binary);
            match compared.filter(|(var, _)| !Type::of_cast(var.data_type).is_some_and(Type::is_field)) {
                Some((var, Expr::Regex(regex))) => regexes.push((&var.name, regex)),
                Some((var, text @ Expr::String(_)))
                    if matches!(binary.op, BinaryOp::Equal | BinaryOp::NotEqual) =>
                {
                    texts.extend(tag_value(text).map(|value| (var.name.clone(), value)));
                }
                _ => {}
            }
        });
        let mismatches = std::mem::take(&mut self.mismatches);
        let mut has_alternative = Vec::from_iter(mismatches.iter().map(|mismatch| match &mismatch.0 {
            Compared::Field(field) => matched.contains(field),
            Compared::Tag(name, value) => texts.contains(&(name.clone(), value.clone())),
        }));
        for (other, regex) in regexes {
            self.binder.context.yield_if_due().await?;
            let Ok(pattern) = regex.compile() else { continue };
            for (mismatch, found) in mismatches.iter().zip(&mut has_alternative) {
                *found |= matches!(&mismatch.0, Compared::Tag(name, value)
                    if name == other && pattern.is_match(value.as_bytes()));
            }
        }
        for (Mismatch(_, message), has_alternative) in mismatches.into_iter().zip(has_alternative) {
            self.report(message, !has_alternative);
        }
        Ok(())
    }

    /// Checks for text that is compared with an unknown name. That may be a field which has not been written
    /// yet, so it is an error only in a list of tag values.
    async fn check_quotes(&mut self, written: &Binary, bound: &Typed, member: Option<usize>) {
        let left = compared_types(&bound.args[0]).preferred();
        let is_error = written.is_list_item() && left == Type::Tag;
        if !left.is_text() || !(is_error || self.wants_advice()) || bound.args[1].kind != Type::Unknown {
            return;
        }
        let names = references(&written.right);
        for var in &names {
            if var.data_type.is_some()
                || self.is_unknown(self.unqualified(&var.name), member).await != Ok(true)
            {
                return;
            }
        }
        let Some(first) = bound.args[1].columns().next() else { return };
        let fix = match first.name.eq_ignore_ascii_case("null") {
            true => "a missing tag equals ''".to_owned(),
            false if names.len() > 1 => "a string needs single quotes".to_owned(),
            false => format!("a string needs single quotes, as in {}", quote_string(&first.name)),
        };
        names.iter().for_each(|var| self.retract_advice_on(&var.name));
        let message = format!("{} is not a tag or field; {fix}", first.name);
        if is_error { self.reject(message) } else { self.advise_on_unknown(Some(&first.name), message) }
    }

    /// Checks for a HAVING that keeps only groups without points, which normally have no row.
    pub(super) fn check_zero_count(&self, having: &Typed) {
        let is_filled = matches!(self.select.fill, Fill::Integer(_) | Fill::Number(_))
            || (self.select.fill == Fill::Null && self.select.interval.is_some());
        let has_silent_series = is_filled && self.select.reads_earlier_points;
        if !has_silent_series && having.operands(BinaryOp::And).any(|term| self.asks_for_zero_count(term)) {
            let effect = if is_filled { "does not find" } else { "can never match" };
            let message = format!(
                "a count of 0 in HAVING {effect} a series without points in the time range, because it has \
                 no row; to give it one, add fill(0) and select time_weighted_mean(field, maximum age)"
            );
            self.report(message, !is_filled);
        }
    }

    /// Returns whether a comparison in HAVING is true only if a count is 0.
    fn asks_for_zero_count(&self, term: &Typed) -> bool {
        use BinaryOp::{Equal, Greater, GreaterEqual, Less, LessEqual};
        let (Node::Binary(op), [left, right]) = (&term.node, term.args.as_slice()) else { return false };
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

/// Formats an operand as it was written.
fn shown(expr: &Expr) -> String {
    part_of(expr).map_or_else(|| expr.to_string(), |part| format!("date_part('{}', time)", part.name()))
}

/// Returns the name on one side of a comparison, and the other side.
fn name_and_operand(binary: &Binary) -> Option<(&VarRef, &Expr)> {
    let sides =
        as_name(&binary.left).zip(Some(&binary.right)).or(as_name(&binary.right).zip(Some(&binary.left)));
    sides.filter(|_| binary.op.is_comparison())
}

/// Returns a literal as text. All spellings of a number give the same text.
fn tag_value(literal: &Expr) -> Option<String> {
    Some(match literal {
        Expr::Integer(value) => value.to_string(),
        Expr::Unsigned(value) => value.to_string(),
        Expr::Number(value) => value.to_string(),
        Expr::Boolean(value) => value.to_string(),
        Expr::String(text) => match (text.parse::<i128>(), text.parse::<f64>()) {
            (Ok(value), _) => value.to_string(),
            (_, Ok(value)) => value.to_string(),
            _ => text.clone(),
        },
        _ => return None,
    })
}

/// Returns the item of `NOT IN` at one end of a conjunction, and its type, if it is a literal.
fn excluded_item(expr: &Expr, end: fn(&Binary) -> &Expr) -> Option<(&Binary, Type)> {
    match expr {
        Expr::Binary(binary) if binary.op == BinaryOp::And => excluded_item(end(binary), end),
        Expr::Binary(item) if item.op == BinaryOp::NotEqual && item.is_list_item() => match item.right {
            Expr::Number(_) | Expr::Integer(_) | Expr::Unsigned(_) => Some((item, Type::Float)),
            Expr::String(_) => Some((item, Type::String)),
            Expr::Boolean(_) => Some((item, Type::Boolean)),
            _ => None,
        },
        _ => None,
    }
}

fn reads_values(expr: &Typed) -> bool {
    matches!(expr.node, Node::Column(_) | Node::Output(_))
}

fn compared_types(operand: &Typed) -> Types {
    operand.as_column().map_or(operand.kind.into(), |column| column.compared)
}

/// Explains why the types of two operands rule out a match. An operand without values may get any type.
fn mismatch(written: &Binary, [left, right]: [Types; 2]) -> Option<String> {
    let sides = [(&written.left, left), (&written.right, right)];
    let describe = |(expr, types): (&Expr, Types)| match types.preferred() {
        kind if kind.is_number() => format!("{} is a number", shown(expr)),
        kind => format!("{} is a {}", shown(expr), kind.name()),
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
            let is_comparable =
                |a: Type| right.iter().any(|b| a.is_convertible(b) || (a.is_text() && b.is_text()));
            (!left.is_empty() && !right.is_empty() && !left.iter().any(is_comparable)).then(|| {
                let [left, right] = sides.map(describe);
                format!(
                    "{left}, and {right}; put single quotes around strings and tag values, and nothing else"
                )
            })
        }
        _ if written.left.mentions_time() => {
            Some(lacking(Type::is_number)? + "; compare time itself, and move the duration to the other side")
        }
        _ => Some(lacking(Type::is_number)? + ", and only numbers have an order; for text, use = or a regex"),
    }
}

/// Returns whether InfluxDB lacks an operator's list or one of its operands, so that a mistake is an error.
pub(super) fn has_extended_operand(binary: &Binary) -> bool {
    let is_call = |side| Function::of(side).is_some_and(|it| it.0.syntax() > Syntax::InfluxQl);
    binary.is_list_item() || is_call(&binary.left) || is_call(&binary.right)
}
