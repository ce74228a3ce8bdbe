//! Merges a configuration file over a table of known keys.
//!
//! `defaults.toml` and `ignored.toml` have the same structure: a section is a table, and a listener is an
//! array with one template element. A listener that the file omits is present but disabled, so that an
//! environment variable can enable it.

use toml::{Table, Value};

use super::spellings::normalize;
use super::value;

/// Tables with user-defined keys.
const FREE_TABLES: [&str; 1] = ["http.headers"];

pub(crate) const DEFAULTS: &str = include_str!("defaults.toml");
pub(crate) const IGNORED: &str = include_str!("ignored.toml");

pub(crate) fn defaults() -> Table {
    DEFAULTS.parse().expect("defaults.toml is valid TOML")
}

pub(crate) fn legacy_defaults() -> Table {
    IGNORED.parse().expect("ignored.toml is valid TOML")
}

/// Returns the template element if the value is an array of listeners.
pub(crate) fn listener_template(known: &Value) -> Option<&Table> {
    known.as_array()?.first()?.as_table()
}

/// Merges `overrides` into `target` and returns the keys that are not in `defaults`. Keys are
/// case-insensitive, as in InfluxDB.
pub(crate) fn merge(
    onto: &mut Table,
    given: Table,
    known: &Table,
    path: &str,
    problems: &mut Vec<String>,
) -> Table {
    let mut unknown = Table::new();
    let mut seen: Vec<&str> = Vec::new();
    for (name, value) in given {
        let Some((key, default)) = known.iter().find(|(key, _)| key.eq_ignore_ascii_case(&name)) else {
            unknown.insert(name, value);
            continue;
        };
        let full = format!("{path}{key}");
        if seen.contains(&key.as_str()) {
            problems.push(format!("{full} is set more than once"));
            continue;
        }
        seen.push(key);
        match (default, value) {
            (Value::Table(known), Value::Table(inner)) => {
                if FREE_TABLES.contains(&full.as_str()) || known.is_empty() {
                    onto.insert(key.clone(), Value::Table(inner));
                } else if let Some(Value::Table(onto)) = onto.get_mut(key) {
                    let rest = merge(onto, inner, known, &format!("{full}."), problems);
                    if !rest.is_empty() {
                        unknown.insert(key.clone(), Value::Table(rest));
                    }
                }
            }
            (Value::Table(_), _) => problems.push(format!("{full} must be a section: [{full}]")),
            (default, value) => match listener_template(default) {
                Some(template) => {
                    let (merged, rest) = merge_listeners(value, template, &full, problems);
                    onto.insert(key.clone(), Value::Array(merged));
                    if !rest.is_empty() {
                        unknown.insert(key.clone(), Value::Array(rest));
                    }
                }
                None => {
                    onto.insert(key.clone(), normalize(value, &full));
                }
            },
        }
    }
    unknown
}

/// Merges each listener over `template`. Returns the merged listeners and their unknown keys.
fn merge_listeners(
    value: Value,
    template: &Table,
    full: &str,
    problems: &mut Vec<String>,
) -> (Vec<Value>, Vec<Value>) {
    let elements = match value {
        Value::Array(elements) => elements,
        // Older files have a single table instead of an array of tables.
        single => vec![single],
    };
    let (mut merged, mut unknown) = (Vec::new(), Vec::new());
    for element in elements {
        let Value::Table(mut element) = element else {
            problems.push(format!("{full} must be a section: [[{full}]]"));
            continue;
        };
        // An empty or zero value selects the default, as in InfluxDB.
        element.retain(|key, value| value.is_bool() || !is_zero_value(value, template.get(key)));
        let mut listener = template.clone();
        let rest = merge(&mut listener, element, template, &format!("{full}."), problems);
        merged.push(Value::Table(listener));
        if !rest.is_empty() {
            unknown.push(Value::Table(rest));
        }
    }
    (merged, unknown)
}

fn duration_ns(value: &Value) -> Option<u64> {
    value.as_str().and_then(|text| value::parse_duration(text).ok())
}

/// Returns whether a value is false, zero, empty, or a zero duration for a duration key.
fn is_zero_value(value: &Value, known: Option<&Value>) -> bool {
    match value {
        Value::Boolean(is_on) => !is_on,
        Value::Integer(number) => *number == 0,
        Value::String(text) => {
            text.is_empty() || duration_ns(value) == Some(0) && known.and_then(duration_ns).is_some()
        }
        Value::Array(elements) => elements.is_empty(),
        _ => false,
    }
}

/// Returns the keys in `values` that are neither zero nor equal to their entry in `defaults`.
pub(crate) fn non_default_keys(set: &Table, known: &Table, path: &str) -> Vec<String> {
    let mut names = Vec::new();
    for (key, value) in set {
        let full = format!("{path}{key}");
        match (value, known.get(key)) {
            (Value::Table(set), Some(Value::Table(known))) if !known.is_empty() => {
                names.extend(non_default_keys(set, known, &format!("{full}.")));
            }
            (Value::Table(set), _) if set.is_empty() => {}
            (Value::Array(set), Some(known)) if listener_template(known).is_some() => {
                let template = listener_template(known).expect("checked by the match guard");
                for element in set.iter().filter_map(Value::as_table) {
                    names.extend(non_default_keys(element, template, &format!("{full}.")));
                }
            }
            (value, known) => {
                if !is_zero_value(value, known) && known.is_none_or(|known| !is_same(value, known)) {
                    names.push(full);
                }
            }
        }
    }
    names.dedup();
    names
}

/// Compares two values. Durations are compared by length, so "1m" equals "1m0s".
fn is_same(one: &Value, other: &Value) -> bool {
    one == other || duration_ns(one).is_some_and(|one| duration_ns(other) == Some(one))
}

/// Adds an error for each unknown key, suggesting the closest known key.
pub(crate) fn report_unknown(
    unknown: &Table,
    known: &Table,
    sections: &Table,
    path: &str,
    problems: &mut Vec<String>,
) {
    for (name, value) in unknown {
        match (value, known.get(name)) {
            (Value::Table(inner), Some(Value::Table(known))) => {
                report_unknown(inner, known, sections, &format!("{path}{name}."), problems);
            }
            (Value::Array(elements), Some(known)) if listener_template(known).is_some() => {
                let template = listener_template(known).expect("checked by the match guard");
                for element in elements.iter().filter_map(Value::as_table) {
                    report_unknown(element, template, sections, &format!("{path}{name}."), problems);
                }
            }
            _ => problems.push(match nearest(name, known, sections, path) {
                Some(near) => format!("unknown key {path}{name}, did you mean {near}?"),
                None => format!("unknown key {path}{name}"),
            }),
        }
    }
}

/// Returns the most similar key in this section, or else a key with the same name in another section.
fn nearest(name: &str, known: &Table, sections: &Table, path: &str) -> Option<String> {
    let name = name.to_ascii_lowercase().replace('_', "-");
    let near = known
        .keys()
        .map(|known| (strsim::damerau_levenshtein(known, &name), known))
        .min()
        .filter(|(distance, known)| *distance <= 3.max(known.len() / 3) && *distance < name.len());
    if let Some((_, near)) = near {
        return Some(format!("{path}{near}"));
    }
    let elsewhere = sections.iter().find(|(_, section)| section.get(&name).is_some());
    elsewhere.map(|(section, _)| format!("{section}.{name}"))
}
