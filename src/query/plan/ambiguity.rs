//! Rejects a query in which an [earlier type](super::earlier_types) of a name could give a wrong value.
//!
//! The check reads the statement as it was written. Wildcards and joins add casts of their own, after which
//! a type that the user chose looks the same as one that was inferred.

use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_influxql::ast::{DataType, Expr, VarRef};
use tidemark_influxql::quote_ident;
use tidemark_influxql::regex::Pattern;

use super::earlier_types::{History, TypeConflicts, are_convertible};
use super::rewrite::{NAME_NS, ResolvedSelect};
use super::types::{Type, is_counter_function, is_scalar_function};
use super::wildcards::is_expandable;
use crate::compile::CompiledSelect;
use crate::compile::walk::collect_refs;
use crate::error::{QueryError, Result};

impl ResolvedSelect {
    /// Fails and asks for a cast if a reference without one is ambiguous.
    pub(super) async fn reject_ambiguous_names(&self, conflicts: &TypeConflicts) -> Result<()> {
        if conflicts.is_empty() {
            return Ok(());
        }
        let yield_budget = YieldBudget::new();
        for reference in references(&self.compiled)? {
            yield_budget.consume(NAME_NS * self.sources.len() as u64).await;
            let qualified = reference.var().and_then(|var| self.split_qualified(var));
            let names = match qualified.as_ref().map(|(_, local)| local).or(reference.var()) {
                Some(var) => conflicts.range::<String, _>(&var.name..=&var.name),
                None => conflicts.range::<String, _>(..),
            };
            for (name, histories) in names {
                yield_budget.consume(NAME_NS * histories.len() as u64).await;
                if matches!(&reference.target, Target::Regex(pattern) if !pattern.is_match(name.as_bytes())) {
                    continue;
                }
                // A join reads each measurement on its own, but all its retention policies together.
                histories
                    .chunk_by(|a, b| self.joined.is_empty() || a.measurement == b.measurement)
                    .filter(|group| qualified.as_ref().is_none_or(|it| it.0 == group[0].measurement))
                    .try_for_each(|group| reference.check(name, group))?;
            }
        }
        Ok(())
    }
}

/// A name or a wildcard in WHERE or in a function's argument.
struct Reference<'a> {
    target: Target<'a>,
    role: Role<'a>,
    reads_earlier_points: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Role<'a> {
    Condition,
    /// The whole argument of this function.
    Argument(&'a str),
    /// A part of an argument, such as a `CASE`.
    Operand,
}

enum Target<'a> {
    Name(&'a VarRef),
    Regex(Pattern),
    Wildcard,
}

impl Reference<'_> {
    fn var(&self) -> Option<&VarRef> {
        match self.target {
            Target::Name(var) => Some(var),
            _ => None,
        }
    }

    fn cast(&self) -> Option<DataType> {
        self.var()?.data_type
    }

    /// Returns whether the reference could read values of this type.
    fn accepts(&self, kind: Type) -> bool {
        match self.role {
            _ if kind == Type::Tag && self.cast() == Some(DataType::AnyField) => false,
            Role::Argument(function) => is_expandable(function, kind),
            Role::Condition | Role::Operand => kind != Type::Unknown,
        }
    }

    /// Returns whether the reference also reads values of type `kind` if it has the type `read`. A condition
    /// compares each value of a field in its own type.
    fn reads(&self, kind: Type, read: Type) -> bool {
        are_convertible(kind, read)
            || (self.role == Role::Condition && kind != Type::Tag && read != Type::Tag)
    }

    fn skips(&self, kind: Type, read: Type) -> bool {
        self.accepts(kind) && !self.reads(kind, read)
    }

    /// Returns whether the time range has no value to read, and the last earlier one may be skipped, as for
    /// `last(s)` if `s` has been a float and a string.
    fn may_skip_earlier_value(&self, history: &History, read: Type) -> bool {
        !self.accepts(history.current) && history.visible.iter().any(|kind| self.skips(*kind, read))
    }

    /// Returns whether a condition or a `CASE` would misjudge some points, by looking for a tag where they
    /// have a field, or the reverse.
    fn may_misjudge_points(&self, history: &History) -> bool {
        !matches!(self.role, Role::Argument(_))
            && self.cast().is_none()
            && history.stored.len() > 1
            && history.stored.contains(&Type::Tag)
    }

    /// Returns whether earlier values may be read although the name now has another type, as when `s` has
    /// become a string here and is still a float in another measurement.
    fn may_read_replaced_type(&self, history: &History, read: Type) -> bool {
        match history.current {
            Type::Unknown => false,
            // Only a cast shows that the former field is meant, and not the tag that has replaced it.
            Type::Tag => {
                let kinds = if self.var().is_some() { &history.stored } else { &history.visible };
                self.cast().is_none() && kinds.iter().any(|kind| *kind != Type::Tag && self.accepts(*kind))
            }
            current => {
                self.accepts(read)
                    && !self.reads(current, read)
                    && history.stored.iter().any(|kind| self.reads(*kind, read))
            }
        }
    }

    /// Fails if the one type that the reference gets from `histories` could give a wrong value.
    fn check(&self, name: &str, histories: &[History]) -> Result<()> {
        if self.cast().is_some_and(|cast| cast != DataType::AnyField) {
            return Ok(());
        }
        let read = histories.iter().flat_map(|it| &it.visible).copied().fold(Type::Unknown, Type::promote);
        // The type that it has in a query that reads only the time range.
        let current = histories.iter().map(|it| it.current).fold(Type::Unknown, Type::promote);
        // A name in a condition is a field in all sources only if it is one in the time range.
        if self.role == Role::Condition && histories.len() > 1 && matches!(current, Type::Unknown | Type::Tag)
        {
            return histories.chunks(1).try_for_each(|history| self.check(name, history));
        }
        let Some(affected) = histories.iter().find(|it| {
            (it.current == current && self.skips(current, read))
                || (self.reads_earlier_points
                    && (self.may_misjudge_points(it)
                        || self.may_skip_earlier_value(it, read)
                        || self.may_read_replaced_type(it, read)))
        }) else {
            return Ok(());
        };
        // The message shows the affected source, the one that `read` comes from, and any with further types.
        let mut shown = vec![affected];
        if !affected.visible.contains(&read) {
            shown.extend(histories.iter().find(|it| it.visible.contains(&read)));
        }
        for history in histories {
            let is_new =
                |kind: &Type| self.accepts(*kind) && shown.iter().all(|it| !it.stored.contains(kind));
            if history.stored.iter().any(is_new) {
                shown.push(history);
            }
        }
        Err(self.error(name, &shown))
    }

    fn error(&self, name: &str, histories: &[&History]) -> QueryError {
        let written = self.var().map_or(name, |var| &var.name);
        let has_one_policy = histories.iter().all(|it| it.policy == histories[0].policy);
        let examples =
            Vec::from_iter(histories.iter().map(|History { policy, measurement, stored, .. }| {
                let kinds = Vec::from_iter(stored.iter().map(|kind| kind.name())).join(" and ");
                match has_one_policy {
                    true => format!("{kinds} in {measurement}"),
                    false => {
                        format!("{kinds} in {}.{}.{measurement}", policy.database, policy.retention_policy)
                    }
                }
            }));
        let casts: Vec<String> =
            [Type::Float, Type::Integer, Type::Unsigned, Type::String, Type::Boolean, Type::Tag]
                .into_iter()
                .filter(|kind| self.accepts(*kind) && histories.iter().any(|it| it.stored.contains(kind)))
                .map(|kind| format!("{}::{}", quote_ident(written), kind.name()))
                .collect();
        let mut message = format!(
            "{written} has several types ({}), and the query also reads points before its time range; ",
            examples.join(", ")
        );
        if self.var().is_none() {
            message += "replace the wildcard with field names and ";
        }
        let place = if self.cast().is_some() { "in place of ::field" } else { "wherever it lacks a type" };
        message += &format!("write {} {place}", casts.join(" or "));
        if self.role != Role::Condition && histories.iter().any(|it| it.stored.len() > 1) {
            message += "; a cast also reads the values from before a change of type";
        }
        QueryError::statement(message)
    }
}

/// Returns the references in WHERE and in the arguments of functions.
fn references<'a>(select: &'a CompiledSelect) -> Result<Vec<Reference<'a>>> {
    let operands = |expr: &'a Expr, role: Role<'a>, reads_earlier_points: bool| {
        let mut refs = Vec::new();
        collect_refs(expr, &mut refs);
        refs.into_iter().map(move |var| Reference { target: Target::Name(var), role, reads_earlier_points })
    };
    let mut calls = Vec::new();
    for column in select.statement.fields.iter().map(|field| &field.expr).chain(&select.statement.having) {
        column.walk(&mut |expr| match expr {
            Expr::Call(call) if !is_scalar_function(&call.name) => calls.push(call),
            _ => {}
        });
    }
    let mut references = Vec::from_iter(
        select.condition.iter().flat_map(|condition| operands(condition, Role::Condition, true)),
    );
    for call in calls {
        let reads_earlier_points = select.fill.is_carry() || is_counter_function(&call.name);
        let target = match call.args.first() {
            Some(Expr::VarRef(var)) => Target::Name(var),
            Some(Expr::Regex(regex)) => Target::Regex(regex.compile().map_err(QueryError::statement)?),
            Some(Expr::Wildcard(_)) => Target::Wildcard,
            other => {
                references.extend(
                    other
                        .into_iter()
                        .flat_map(|argument| operands(argument, Role::Operand, reads_earlier_points)),
                );
                continue;
            }
        };
        references.push(Reference { target, role: Role::Argument(&call.name), reads_earlier_points });
    }
    Ok(references)
}
