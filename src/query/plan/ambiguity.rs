//! Rejects a query in which an [earlier type](super::earlier_types) of a name could give a wrong value.
//!
//! The check reads the statement as it was written. Wildcards and joins add casts of their own, after which
//! a type that the user chose looks the same as one that was inferred.

use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_influxql::ast::{DataType, Expr, Fill, VarRef};
use tidemark_influxql::quote_ident;
use tidemark_influxql::regex::Pattern;

use super::compile::CompiledSelect;
use super::earlier_types::{History, TypeConflicts, are_convertible};
use super::rewrite::{NAME_NS, ResolvedSelect, is_expandable};
use super::types::{Type, is_counter_function, is_scalar_function};
use super::walk::collect_refs;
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
                let ambiguous = histories
                    .chunk_by(|a, b| self.joined.is_empty() || a.measurement == b.measurement)
                    .filter(|group| qualified.as_ref().is_none_or(|it| it.0 == group[0].measurement))
                    .find(|group| reference.is_ambiguous(group));
                if let Some(group) = ambiguous {
                    return Err(reference.error(name, group));
                }
            }
        }
        Ok(())
    }
}

/// A name or a wildcard in WHERE or in a function's argument.
struct Reference<'a> {
    target: Target<'a>,
    /// The function that has it as its whole argument.
    function: Option<&'a str>,
    reads_earlier_points: bool,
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
        kind != Type::Unknown
            && (kind, self.cast()) != (Type::Tag, Some(DataType::AnyField))
            && self.function.is_none_or(|function| is_expandable(function, kind))
    }

    /// Returns whether the one type that the reference gets from `histories` could give a wrong value.
    fn is_ambiguous(&self, histories: &[History]) -> bool {
        if self.cast().is_some_and(|cast| cast != DataType::AnyField) {
            return false;
        }
        let read = histories.iter().flat_map(|it| &it.visible).copied().fold(Type::Unknown, Type::promote);
        let is_skipped = |kind: Type| self.accepts(kind) && !are_convertible(kind, read);
        let hides_current =
            is_skipped(histories.iter().map(|it| it.current).fold(Type::Unknown, Type::promote));
        let hides_earlier =
            |it: &History| !self.accepts(it.current) && it.visible.iter().copied().any(is_skipped);
        let reads_replaced = |it: &History| match it.current {
            Type::Unknown => false,
            // Only a cast shows that the former field is meant, and not the tag that has replaced it.
            Type::Tag => {
                let is_argument = self.var().is_some() && self.function.is_some();
                let candidates = if is_argument { &it.stored } else { &it.visible };
                self.cast().is_none()
                    && candidates.iter().any(|kind| *kind != Type::Tag && self.accepts(*kind))
            }
            current => {
                self.accepts(read)
                    && !are_convertible(current, read)
                    && it.stored.iter().any(|kind| are_convertible(*kind, read))
            }
        };
        hides_current
            || (self.reads_earlier_points
                && histories.iter().any(|it| hides_earlier(it) || reads_replaced(it)))
    }

    fn error(&self, name: &str, histories: &[History]) -> QueryError {
        let written = self.var().map_or(name, |var| &var.name);
        let has_one_policy = histories.iter().all(|it| it.policy == histories[0].policy);
        let (mut kinds, mut examples) = (Vec::new(), Vec::new());
        for History { policy, measurement, stored, .. } in histories {
            for kind in stored {
                if kinds.contains(kind) {
                    continue;
                }
                let prefix = match has_one_policy {
                    true => String::new(),
                    false => format!("{}.{}.", policy.database, policy.retention_policy),
                };
                kinds.push(*kind);
                examples.push(format!("{} in {prefix}{measurement}", kind.name()));
            }
        }
        kinds.retain(|kind| self.accepts(*kind));
        let casts = Vec::from_iter(kinds.iter().map(|it| format!("{}::{}", quote_ident(written), it.name())));
        let first_step =
            if self.var().is_none() { "replace the wildcard with field names, and " } else { "" };
        QueryError::statement(format!(
            "{written} has several types ({}), and the query also reads points before its time range; \
             {first_step}write {} wherever it has no cast",
            examples.join(", "),
            casts.join(" or ")
        ))
    }
}

/// Returns the references in WHERE and in the arguments of functions.
fn references<'a>(select: &'a CompiledSelect) -> Result<Vec<Reference<'a>>> {
    let operands = |expr: &'a Expr, reads_earlier_points: bool| {
        let mut refs = Vec::new();
        collect_refs(expr, &mut refs);
        refs.into_iter().map(move |var| Reference {
            target: Target::Name(var),
            function: None,
            reads_earlier_points,
        })
    };
    let mut calls = Vec::new();
    for column in select.statement.fields.iter().map(|field| &field.expr).chain(&select.statement.having) {
        column.walk(&mut |expr| match expr {
            Expr::Call(call) if !is_scalar_function(&call.name) => calls.push(call),
            _ => {}
        });
    }
    let mut references =
        Vec::from_iter(select.condition.iter().flat_map(|condition| operands(condition, true)));
    for call in calls {
        let reads_earlier_points = select.fill == Fill::Carry || is_counter_function(&call.name);
        let target = match call.args.first() {
            Some(Expr::VarRef(var)) => Target::Name(var),
            Some(Expr::Regex(regex)) => Target::Regex(regex.compile().map_err(QueryError::statement)?),
            Some(Expr::Wildcard(_)) => Target::Wildcard,
            other => {
                references
                    .extend(other.into_iter().flat_map(|argument| operands(argument, reads_earlier_points)));
                continue;
            }
        };
        references.push(Reference { target, function: Some(&call.name), reads_earlier_points });
    }
    Ok(references)
}
