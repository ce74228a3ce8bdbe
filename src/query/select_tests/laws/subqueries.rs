//! In a statement with an extension, a subquery returns the rows and values that it returns alone.

use std::collections::{BTreeMap, BTreeSet};

use super::case::{Case, Outcome, ensure};
use super::rows::{Row, STORED_TAGS, Table, check_same_rows, is_close, repeated_tag};
use super::statement::{Dialect, Generated, generate};
use crate::result::Cell;

/// A condition that every row satisfies, and that makes a statement extended.
const EXTENSION: &str = "date_part('year', time) > 0";
/// Sums of integers wrap at about 9e18, which a few timestamps reach.
const SUM_MAX: f64 = 4e18;

/// Generates a statement and runs it alone. If it is InfluxQL, the outer query must add an extension.
fn run_alone(case: &Case) -> Outcome<(Generated, Dialect, Table)> {
    let dialect = if case.random.percent(80) { Dialect::Extended } else { Dialect::InfluxQl };
    let generated = generate(case, dialect);
    let mut table = case.run_generated(&generated.text)?;
    let is_nan = |value: &Cell| matches!(value, Cell::Float(value) if value.is_nan());
    // Only InfluxQL puts the number of `fill()` in a column of another type, where it stands for null.
    let mixed = &table.mixed_columns;
    ensure(dialect == Dialect::InfluxQl || mixed.is_empty(), || format!("mixed types in {mixed:?}"))?;
    for row in &mut table.rows {
        row.values.retain(|name, value| !(mixed.contains(name) && matches!(value, Cell::Integer(_))));
        // Only InfluxQL has NaN in its results, and clients receive it as null.
        ensure(dialect == Dialect::InfluxQl || !row.values.values().any(is_nan), || format!("NaN in {row}"))?;
        row.values.retain(|_, value| !is_nan(value));
    }
    Ok((generated, dialect, table))
}

fn quoted(names: &[String]) -> String {
    Vec::from_iter(names.iter().map(|name| format!("\"{name}\""))).join(", ")
}

/// Returns all, some or none of `tags`.
fn some_tags(case: &Case, tags: &[String]) -> Vec<String> {
    let percent = *case.random.choose(&[100, 100, 50, 0]);
    tags.iter().filter(|_| case.random.percent(percent)).cloned().collect()
}

/// Returns an outer query's clauses from WHERE on, and whether it is descending.
fn outer_clauses(case: &Case, terms: &[&str], tags: &[String]) -> (String, bool) {
    let clause =
        |keyword: &str, list: String| if list.is_empty() { list } else { format!("{keyword} {list}") };
    let condition = clause("WHERE", terms.join(" AND "));
    let groups = clause("GROUP BY", quoted(tags));
    let is_descending = case.random.percent(35);
    let order = if is_descending { "ORDER BY time DESC" } else { "" };
    let zone = if case.random.percent(25) && has_zone(case) { case.data.zone.as_str() } else { "" };
    (format!("{condition} {groups} {order} {zone}"), is_descending)
}

/// Returns whether the generated statement has a zone. If not, it would inherit that of an outer query.
fn has_zone(case: &Case) -> bool {
    case.statements.borrow()[0].ends_with(&case.data.zone)
}

pub(super) fn wrapping_changes_nothing(case: &Case) -> Outcome {
    let random = &case.random;
    let (generated, dialect, alone) = run_alone(case)?;
    let (mut text, mut columns, mut tags) = (generated.text, alone.columns.clone(), alone.tags.clone());
    let mut expected = alone.rows;
    let mut omits_columns = false;
    let levels = 1 + random.below(2);
    for level in 0..levels {
        let kept = some_tags(case, &tags);
        let list = if columns.is_empty() || columns.contains(&String::new()) || random.percent(40) {
            // The wildcard makes columns of the tags that the outer query does not group by.
            let others = Vec::from_iter(tags.iter().filter(|it| !kept.contains(it) && !columns.contains(it)));
            columns.extend(others.into_iter().cloned());
            "*".to_owned()
        } else {
            let first = random.below(columns.len() as i64) as usize;
            columns.rotate_left(first);
            if columns.len() > 1 && !STORED_TAGS.contains(&columns[0].as_str()) && random.percent(20) {
                columns.pop();
                omits_columns = true;
            }
            quoted(&columns)
        };
        tags = kept;
        for row in &mut expected {
            row.values.retain(|name, _| columns.contains(name) || tags.contains(name));
        }
        let terms = Vec::from_iter((dialect == Dialect::InfluxQl && level == 0).then_some(EXTENSION));
        let (clauses, is_descending) = outer_clauses(case, &terms, &tags);
        text = format!("SELECT {list} FROM ({text}) {clauses}");

        let mut wrapped = case.run(&text)?;
        expected.iter_mut().chain(&mut wrapped.rows).try_for_each(|row| row.merge_repeated_tags(&columns))?;
        wrapped.columns.retain(|name| repeated_tag(name).is_none() || columns.contains(name));
        if omits_columns {
            // As for stored points, a row need not appear if it has none of the selected fields.
            let is_field =
                |name: &String| !alone.tags.contains(name) && !STORED_TAGS.contains(&name.as_str());
            expected.retain(|row| row.values.keys().any(is_field));
            wrapped.rows.retain(|row| row.values.keys().any(is_field));
        }
        check_same_rows(&expected, &wrapped.rows)?;
        if expected.is_empty() {
            continue;
        }
        let names = |columns: &[String]| {
            BTreeSet::from_iter(columns.iter().filter(|name| !tags.contains(name)).cloned())
        };
        ensure(wrapped.tags == tags && names(&wrapped.columns) == names(&columns), || {
            format!("expected {columns:?} by {tags:?}, got {:?} by {:?}", wrapped.columns, wrapped.tags)
        })?;
        // As in InfluxDB, the points of these selectors are listed by window and series.
        if !text.contains("top(") && !text.contains("bottom(") {
            wrapped.check_order(|a, b| if is_descending { a >= b } else { a <= b })?;
        }
        columns = wrapped.columns;
    }
    Ok(())
}

/// An expression of the outer query, with its value for a row of the subquery.
type Expression<T> = (String, Box<dyn Fn(&Row) -> T>);

pub(super) fn aggregate_sees_the_same_rows(case: &Case) -> Outcome {
    let random = &case.random;
    let (generated, dialect, alone) = run_alone(case)?;
    let is_field = |name: &&String| !name.is_empty() && !STORED_TAGS.contains(&name.as_str());
    let fields = Vec::from_iter(alone.columns.iter().filter(is_field));
    if fields.is_empty() {
        return Ok(());
    }
    let mut source = generated.text;
    if random.percent(20) {
        let (clauses, _) = outer_clauses(case, &[], &alone.tags);
        source = format!("SELECT * FROM ({source}) {clauses}");
    }
    for _ in 0..2 {
        let field = *random.choose(&fields);
        let (argument, value) = argument(case, &alone, field);
        let condition = random.percent(50).then(|| condition(case, &alone, random.choose(&fields).as_str()));
        let tags = some_tags(case, &alone.tags);
        let mut groups = BTreeMap::<String, Vec<f64>>::new();
        let is_tag = repeated_tag(field).is_some()
            || (field.starts_with('x')
                && STORED_TAGS.iter().any(|it| source.contains(&format!(" {it} AS {field}"))));
        for row in &alone.rows {
            // An argument is evaluated for every row of results, but only for the points with its field.
            let is_read = generated.has_results || is_tag || row.values.contains_key(field);
            if is_read && condition.as_ref().is_none_or(|(_, holds)| holds(row)) {
                groups.entry(row.series(&tags)).or_default().extend(value(row));
            }
        }
        groups.retain(|_, values| !values.is_empty());
        let magnitude: f64 = groups.values().flatten().map(|value| value.abs()).sum();
        let function = random.pick(match is_numeric(&alone, field) {
            true if magnitude < SUM_MAX => "count|sum|min|max|mean",
            true => "count|min|max",
            false => "count",
        });

        let mut terms = Vec::from_iter(condition.as_ref().map(|(text, _)| text.as_str()));
        let is_extended = dialect == Dialect::Extended || !argument.starts_with('"');
        terms.extend((!is_extended).then_some(EXTENSION));
        let (clauses, _) = outer_clauses(case, &terms, &tags);
        let outer = case.run(&format!("SELECT {function}({argument}) AS y FROM ({source}) {clauses}"))?;
        for row in &outer.rows {
            let values = groups.remove(&row.series(&tags));
            let expected = values.map(|values| aggregate(function, &values));
            let holds = match (expected, row.number("y")) {
                (Some(a), Some(b)) if matches!(function, "sum" | "mean") => {
                    is_close(a, b, magnitude.max(1.0))
                }
                (Some(a), Some(b)) => is_close(a, b, 1.0),
                (None, Some(count)) => function == "count" && count == 0.0,
                (expected, None) => expected.is_none(),
            };
            ensure(holds, || format!("expected {expected:?}, got {row}"))?;
        }
        ensure(groups.is_empty(), || format!("no row for the values {:?}", groups.first_key_value()))?;
    }
    Ok(())
}

fn aggregate(function: &str, values: &[f64]) -> f64 {
    let (count, sum) = (values.len() as f64, values.iter().sum::<f64>());
    match function {
        "count" => count,
        "sum" => sum,
        "mean" => sum / count,
        "min" => values.iter().copied().fold(f64::INFINITY, f64::min),
        "max" => values.iter().copied().fold(f64::NEG_INFINITY, f64::max),
        _ => panic!("unknown function {function}"),
    }
}

/// Returns whether a column has numbers. The type of one that is always null is unknown.
fn is_numeric(table: &Table, field: &str) -> bool {
    table.rows.iter().any(|row| row.number(field).is_some())
}

/// Returns a threshold that no value equals, so that rounding cannot decide a comparison.
fn threshold(case: &Case) -> f64 {
    *case.random.choose(&[0.0123, 0.6123, 2.1234, 5.1234])
}

/// Returns the argument of an outer function. A value that is not a number can only be counted, and is 0.
fn argument(case: &Case, table: &Table, field: &str) -> Expression<Option<f64>> {
    let (name, limit) = (field.to_owned(), threshold(case));
    let value = move |row: &Row| row.values.contains_key(&name).then(|| row.number(&name).unwrap_or(0.0));
    match case.random.below(if is_numeric(table, field) { 7 } else { 3 }) {
        0 | 1 => (format!("\"{field}\""), Box::new(value)),
        2 => (
            format!("CASE WHEN \"{field}\" IS NULL THEN 1 ELSE 0 END"),
            Box::new(move |row| Some(f64::from(value(row).is_none()))),
        ),
        3 | 4 => (format!("coalesce(\"{field}\", 7)"), Box::new(move |row| value(row).or(Some(7.0)))),
        5 => (
            format!("CASE WHEN \"{field}\" > {limit} THEN 1 ELSE 0 END"),
            Box::new(move |row| Some(f64::from(value(row).is_some_and(|it| it > limit)))),
        ),
        _ => (
            format!("CASE WHEN \"{field}\" < {limit} THEN \"{field}\" END"),
            Box::new(move |row| value(row).filter(|it| *it < limit)),
        ),
    }
}

/// Returns an outer condition on `field` or on a tag.
fn condition(case: &Case, table: &Table, field: &str) -> Expression<bool> {
    let random = &case.random;
    let (name, limit, is_positive) = (field.to_owned(), threshold(case), random.percent(50));
    if !table.tags.is_empty() && random.percent(25) {
        let tag = random.choose(&table.tags).clone();
        let value = random.choose(&table.rows).tag(&tag);
        let text = format!("\"{tag}\" {} '{value}'", if is_positive { "=" } else { "!=" });
        (text, Box::new(move |row| (row.tag(&tag) == value) == is_positive))
    } else if is_numeric(table, field) && random.percent(70) {
        let text = format!("\"{field}\" {} {limit}", if is_positive { ">" } else { "<" });
        (text, Box::new(move |row| row.number(&name).is_some_and(|it| (it > limit) == is_positive)))
    } else {
        let text = format!("\"{field}\" IS {}", if is_positive { "NOT NULL" } else { "NULL" });
        (text, Box::new(move |row| row.values.contains_key(&name) == is_positive))
    }
}
