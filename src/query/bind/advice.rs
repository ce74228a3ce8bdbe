//! Explains likely mistakes that InfluxDB answers with an empty or surprising result. Advice never changes a
//! result, and is omitted if its lookup fails.

use tidemark_influxql::ast::{Expr, MeasurementName};
use tidemark_influxql::truncate_for_error;

use super::names::{Reference, Role};
use super::scope::{Advice, Scope, Source};
use super::tree::Typed;
use super::types::Type;
use crate::compile::condition::has_alternative_times;
use crate::compile::walk::{as_name, find_map};
use crate::error::Result;
use crate::window::time_range;

/// More messages would bury the first, which usually explains the rest.
const MESSAGES_MAX: usize = 5;
/// Comparing two names takes quadratic time.
const SIMILAR_NAME_BYTES_MAX: usize = 100;

impl Scope<'_> {
    pub(super) fn wants_advice(&self) -> bool {
        self.binder.advice.as_ref().is_some_and(|advice| advice.borrow().len() < MESSAGES_MAX)
    }

    pub(super) fn advise(&self, message: String) {
        self.advise_on_unknown(None, message);
    }

    pub(super) fn advise_on_unknown(&self, name: Option<&str>, message: String) {
        let Some(advice) = self.binder.advice.as_ref().filter(|_| self.wants_advice()) else { return };
        let (mut advice, message) = (advice.borrow_mut(), truncate_for_error(message));
        if advice.iter().all(|known| known.message != message) {
            advice.push(Advice { message, unknown_name: name.map(str::to_owned) });
        }
    }

    /// Removes the message that a name is unknown, in favor of a better explanation.
    pub(super) fn retract_advice_on(&self, name: &str) {
        self.binder
            .advice
            .iter()
            .for_each(|it| it.borrow_mut().retain(|advice| advice.unknown_name.as_deref() != Some(name)));
    }

    pub(super) async fn advise_on_name(&mut self, reference: Reference<'_>, bound: &Typed) {
        let Reference { written, name, member, role, .. } = reference;
        let (stored, read) =
            (self.types(name, member), bound.as_column().map_or(Type::Unknown, |it| it.kind));
        let is_read = |kind: Type| {
            kind.is_convertible(read) || (role == Role::Where && kind.is_field() && read.is_field())
        };
        match role {
            _ if written.is_time() && stored.is_empty() => self.advise_on_unknown(
                Some("time"),
                "time is not a field, so math and functions on it give no values; use date_part() or \
                 elapsed()"
                    .into(),
            ),
            _ if stored.is_empty() && name == written.name => _ = self.advise_on_absent(name, None).await,
            _ if stored.is_empty() => _ = self.advise_on_absent(name, member).await,
            Role::Argument(function) if !stored.has_field() && read == Type::Unknown => self.advise(format!(
                "{name} is a tag, and {}() reads only fields; use GROUP BY {name}, SHOW TAG VALUES, or a \
                 subquery that selects the tag beside a field",
                function.name()
            )),
            _ if written.data_type.is_some() && !stored.iter().any(is_read) => self.advise(format!(
                "{written} has no values, because {name} has the type {}; a cast converts only between \
                 numbers",
                stored.preferred().name()
            )),
            _ => {}
        }
    }

    /// Explains a name that the time range lacks.
    async fn advise_on_absent(&mut self, name: &str, member: Option<usize>) -> Result<()> {
        if name == "_name" || !self.has_data() || !self.is_unknown(name, member).await? {
            return Ok(());
        }
        let mut known: Vec<&[u8]> = Vec::new();
        for (_, source) in self.sources_of(member) {
            match source {
                Source::Measurement { stored, .. } => {
                    let fields = stored.schema.fields.iter().map(|field| &field.0);
                    known.extend(fields.chain(&stored.schema.tag_keys).map(Vec::as_slice));
                }
                Source::Subquery(inner, exports) => {
                    known.extend(exports.columns.keys().chain(&inner.dimensions).map(String::as_bytes));
                }
            }
        }
        let problem = match self.reads_subquery() {
            _ if self.select.is_alias(name) => "a tag or field, and only HAVING and ORDER BY see an alias",
            true => "a column or GROUP BY tag of the subquery",
            false => "a tag or field",
        };
        self.advise_on_unknown(
            Some(name),
            format!("{name} is not {problem}{}", self.suggestion(name, known).await?),
        );
        Ok(())
    }

    /// Returns the end of a message, which names the nearest miss if there is one.
    async fn suggestion(&self, name: &str, known: Vec<&[u8]>) -> Result<String> {
        let (name, mut best) = (name.to_lowercase(), None);
        for other in known.into_iter().filter(|it| it.len().max(name.len()) <= SIMILAR_NAME_BYTES_MAX) {
            self.consume(other.len()).await?;
            let other = String::from_utf8_lossy(other);
            let distance = strsim::osa_distance(&name, &other.to_lowercase());
            if distance <= name.len() / 3 {
                best = best.into_iter().chain([(distance, other)]).min();
            }
        }
        Ok(best.map_or_else(String::new, |(_, other)| format!("; did you mean {other}?")))
    }

    /// Checks FROM, GROUP BY, the time range and the time zone.
    pub(super) async fn advise_on_clauses(&mut self) {
        let select = self.select;
        if select.statement.condition.as_ref().is_some_and(|it| has_alternative_times(it, &mut Vec::new())) {
            self.advise(
                "conditions on time are always combined with AND, even if they are joined by OR; use one \
                 statement or subquery for each time range"
                    .into(),
            );
        }
        if select.zone.is_none()
            && select.interval.is_some()
            && !select.is_raw
            && self
                .levels()
                .any(|it| it.select.statement.time_zone.as_ref().is_some_and(|zone| zone != "UTC"))
        {
            self.advise("the windows of a subquery are in UTC; repeat tz() inside it".into());
        }
        let quoted = select.statement.condition.as_deref().and_then(|it| find_map(it, quoted_operand));
        if let Some(name) = quoted.filter(|name| !self.types(name, None).is_empty()) {
            self.advise(format!("'{name}' in WHERE is a string; a name needs double quotes or none"));
        }
        self.advise_on_groups().await;
        if select.start > select.end {
            self.advise("the time range is empty, because it ends before it starts".into());
        } else {
            _ = self.advise_on_measurements().await;
        }
    }

    async fn advise_on_groups(&mut self) {
        // The innermost query does the grouping for its outer ones.
        let levels = self.levels().take(if self.reads_subquery() { 1 } else { usize::MAX });
        for (depth, name) in Vec::from_iter(
            levels
                .enumerate()
                .flat_map(|(depth, it)| it.select.named_tags().map(move |tag| (depth, tag.name.clone()))),
        ) {
            let name = name.as_str();
            if !self.wants_advice() || self.consume(self.sources.len()).await.is_err() {
                return;
            }
            match self.types(name, None) {
                types if types.has_field() && !types.has_tag() => self.advise(format!(
                    "{name} is a field, and GROUP BY accepts only tags, so all its values share one group; \
                     to group by its values, write GROUP BY {name} AS {name}"
                )),
                // Another source of an outer query may have the name.
                _ if self.levels().skip(1).take(depth).any(|it| it.select.sources.len() > 1) => {}
                types if types.is_empty() => _ = self.advise_on_absent(name, None).await,
                _ => {}
            }
        }
    }

    async fn advise_on_measurements(&mut self) -> Result<()> {
        let Some(catalog) = self.binder.catalog else { return Ok(()) };
        let absent = (0..self.listed.len()).filter(|at| self.listed[*at].is_absent);
        for at in Vec::from_iter(absent.take(MESSAGES_MAX)) {
            let MeasurementName::Name(name) = self.listed[at].name else { continue };
            if self.listed[at].look_elsewhere(catalog, &mut self.from_list).await?.is_empty() {
                let time = time_range(self.select.start, self.select.end);
                let known = catalog.measurements(&self.listed[at].policy, time).await?;
                let suggestion = self.suggestion(name, known.iter().map(Vec::as_slice).collect()).await?;
                self.advise(format!("the measurement {name} does not exist{suggestion}"));
            } else {
                self.advise(format!("{name} has points only in other time ranges or retention policies"));
            }
        }
        Ok(())
    }
}

/// Returns the string on the left of an operator, unless there is a name on the right.
fn quoted_operand(expr: &Expr) -> Option<&String> {
    let Expr::Binary(binary) = expr else { return None };
    if let (Expr::String(text), None) = (&binary.left, as_name(&binary.right)) { Some(text) } else { None }
}
