//! Checks the functions, arguments and column names of a statement with extensions, without a schema. This
//! finds most continuous queries that could never run when they are created.

use hashbrown::HashSet;
use tidemark_influxql::ast::{CASE, Dimension, Expr, SelectStatement, Source};

use super::arrange::unknown_column;
use super::case_names::check_case_names;
use super::combine::check_column;
use super::types::is_counter_function;
use crate::compile::date_part::DATE_PART;
use crate::compile::walk::{collect_calls, collect_refs};
use crate::compile::{CompiledSelect, CompiledSource, compile};
use crate::error::{QueryError, Result};

/// Fails if `CREATE CONTINUOUS QUERY` must reject a statement. Returns a warning if it is accepted, but
/// cannot run.
pub fn check_continuous_query(statement: &SelectStatement, now: i64) -> Result<Option<String>> {
    // The results would depend on how many windows one run happens to compute.
    if statement.limits_by_value() {
        return Err(QueryError::statement(
            "a continuous query cannot combine a limit or offset with HAVING or ORDER BY a column or tag; \
             use top() or bottom() over a subquery",
        ));
    }
    check_extensions(statement, now)
}

/// Returns a warning if a statement uses an extension wrongly but has only InfluxDB's syntax, because
/// InfluxDB accepts such continuous queries. Fails for a misuse in any other statement.
pub fn check_extensions(statement: &SelectStatement, now: i64) -> Result<Option<String>> {
    let is_new_function = |name: &str| name == DATE_PART || is_counter_function(name);
    let check = |compiled| check_select(&compiled, &[]).and_then(|()| check_case_names(&compiled));
    match compile(statement, now).and_then(check) {
        Ok(()) => Ok(None),
        Err(error) if statement.has_extended_clauses() || calls(statement, &|name| name == CASE) => {
            Err(error)
        }
        Err(error) => {
            Ok(calls(statement, &is_new_function).then(|| format!("this query cannot run: {error}")))
        }
    }
}

/// Returns whether a statement or a subquery calls a function whose name matches.
fn calls(statement: &SelectStatement, is_match: &impl Fn(&str) -> bool) -> bool {
    let fields = statement.fields.iter().map(|field| &field.expr);
    let dimensions = statement.dimensions.iter().map(|dimension| &dimension.expr);
    fields.chain(dimensions).chain(statement.condition.as_deref()).any(|it| it.contains_call(is_match))
        || statement.sources.iter().any(|it| matches!(it, Source::Subquery(inner) if calls(inner, is_match)))
}

/// `outer` has the GROUP BY clauses of the outer queries.
fn check_select(select: &CompiledSelect, outer: &[&Dimension]) -> Result<()> {
    let statement = &select.statement;
    let mut columns = Vec::from_iter(statement.fields.iter().map(|field| &field.expr));
    statement.having.iter().for_each(|having| collect_calls(having, &mut columns));
    if select.is_combined(columns.iter().copied()) {
        columns.iter().try_for_each(|column| check_column(select, false, column))?;
    }
    let dimensions = Vec::from_iter(outer.iter().copied().chain(&statement.dimensions));
    check_names(select, &dimensions)?;
    select.sources.iter().try_for_each(|source| match source {
        CompiledSource::Subquery(inner) => check_select(inner, &dimensions),
        CompiledSource::Measurement(_) => Ok(()),
    })
}

/// Fails if HAVING or ORDER BY has a name that cannot be an output column or a tag.
fn check_names(select: &CompiledSelect, dimensions: &[&Dimension]) -> Result<()> {
    let Some(columns) = select.column_names() else { return Ok(()) };
    let (mut known, mut refs) = (HashSet::<&str>::from_iter(columns.iter().map(String::as_str)), Vec::new());
    known.extend(select.date_parts.iter().map(|part| part.name()));
    // INTO writes the tags of these functions without a column.
    for field in &select.statement.fields {
        let args = field.expr.arguments_of("top").or(field.expr.arguments_of("bottom")).unwrap_or_default();
        args.iter().skip(1).for_each(|argument| collect_refs(argument, &mut refs));
    }
    known.extend(refs.drain(..).map(|var| var.name.as_str()));
    for dimension in dimensions {
        match &dimension.expr {
            Expr::VarRef(tag) => _ = known.insert(&tag.name),
            Expr::Wildcard(_) | Expr::Regex(_) => return Ok(()),
            _ => {}
        }
    }
    select.statement.having.iter().for_each(|having| collect_refs(having, &mut refs));
    if let Some(var) = refs.iter().find(|var| !known.contains(var.name.as_str())) {
        return Err(unknown_column("HAVING", &var.name));
    }
    known.extend(["time", &select.time_name]);
    let mut sorted = select.statement.sort_fields.iter().filter_map(|field| field.name.as_deref());
    // A query without aggregates can be sorted by any tag.
    match sorted.find(|name| !select.is_raw && !known.contains(name)) {
        Some(name) => Err(unknown_column("ORDER BY", name)),
        None => Ok(()),
    }
}
