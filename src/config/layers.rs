//! Merges a configuration file over a table of known keys.
//!
//! `defaults.toml` and `ignored.toml` have the same structure. A section is a table. A listener (a repeatable
//! section such as `[[udp]]`) is an array with one element, the template that holds its defaults. A listener
//! that the file omits is present but disabled, so that an environment variable can enable it.

use toml::{Table, Value};

use super::spellings::normalize;
use super::value;

/// Tables with user-defined keys.
const FREE_FORM_TABLES: [&str; 1] = ["http.headers"];

pub(crate) const DEFAULTS: &str = include_str!("defaults.toml");
pub(crate) const IGNORED: &str = include_str!("ignored.toml");

pub(crate) fn defaults() -> Table {
    DEFAULTS.parse().expect("defaults.toml is valid TOML")
}

pub(crate) fn legacy_defaults() -> Table {
    IGNORED.parse().expect("ignored.toml is valid TOML")
}

/// Returns the template element if the value is an array of listeners.
pub(crate) fn listener_template(defaults: &Value) -> Option<&Table> {
    defaults.as_array()?.first()?.as_table()
}

/// Merges `overrides` into `target` and returns the keys that are not in `defaults`. Keys are
/// case-insensitive, as in InfluxDB. `path` is the prefix of these keys in messages, such as `http.`.
pub(crate) fn merge(
    target: &mut Table,
    overrides: Table,
    defaults: &Table,
    path: &str,
    errors: &mut Vec<String>,
) -> Table {
    let mut unknown = Table::new();
    let mut seen: Vec<&str> = Vec::new();
    for (name, value) in overrides {
        let Some((key, default)) = defaults.iter().find(|(key, _)| key.eq_ignore_ascii_case(&name)) else {
            unknown.insert(name, value);
            continue;
        };
        let full_key = format!("{path}{key}");
        if seen.contains(&key.as_str()) {
            errors.push(format!("{full_key} is set more than once"));
            continue;
        }
        seen.push(key);
        match (default, value) {
            (Value::Table(defaults), Value::Table(inner)) => {
                if FREE_FORM_TABLES.contains(&full_key.as_str()) || defaults.is_empty() {
                    target.insert(key.clone(), Value::Table(inner));
                } else if let Some(Value::Table(target)) = target.get_mut(key) {
                    let rest = merge(target, inner, defaults, &format!("{full_key}."), errors);
                    if !rest.is_empty() {
                        unknown.insert(key.clone(), Value::Table(rest));
                    }
                }
            }
            (Value::Table(_), _) => errors.push(format!("{full_key} must be a section: [{full_key}]")),
            (default, value) => match listener_template(default) {
                Some(template) => {
                    let (merged, rest) = merge_listeners(value, template, &full_key, errors);
                    target.insert(key.clone(), Value::Array(merged));
                    if !rest.is_empty() {
                        unknown.insert(key.clone(), Value::Array(rest));
                    }
                }
                None => {
                    target.insert(key.clone(), normalize(value, &full_key));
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
    full_key: &str,
    errors: &mut Vec<String>,
) -> (Vec<Value>, Vec<Value>) {
    let elements = match value {
        Value::Array(elements) => elements,
        // Older configuration files have a single table (`[udp]`) instead of an array of tables (`[[udp]]`).
        single => vec![single],
    };
    let (mut merged, mut unknown) = (Vec::new(), Vec::new());
    for element in elements {
        let Value::Table(mut element) = element else {
            errors.push(format!("{full_key} must be a section: [[{full_key}]]"));
            continue;
        };
        // An empty or zero value selects the default, as in InfluxDB.
        element.retain(|key, value| value.is_bool() || !is_zero_value(value, template.get(key)));
        let mut listener = template.clone();
        let rest = merge(&mut listener, element, template, &format!("{full_key}."), errors);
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
fn is_zero_value(value: &Value, default: Option<&Value>) -> bool {
    match value {
        Value::Boolean(is_enabled) => !is_enabled,
        Value::Integer(number) => *number == 0,
        Value::String(text) => {
            text.is_empty() || duration_ns(value) == Some(0) && default.and_then(duration_ns).is_some()
        }
        Value::Array(elements) => elements.is_empty(),
        _ => false,
    }
}

/// Returns the keys in `values` that are neither zero nor equal to their entry in `defaults`.
pub(crate) fn non_default_keys(values: &Table, defaults: &Table, path: &str) -> Vec<String> {
    let mut names = Vec::new();
    for (key, value) in values {
        let full_key = format!("{path}{key}");
        match (value, defaults.get(key)) {
            (Value::Table(values), Some(Value::Table(defaults))) if !defaults.is_empty() => {
                names.extend(non_default_keys(values, defaults, &format!("{full_key}.")));
            }
            (Value::Table(values), _) if values.is_empty() => {}
            (Value::Array(values), Some(defaults)) if listener_template(defaults).is_some() => {
                let template = listener_template(defaults).expect("checked by the match guard");
                for element in values.iter().filter_map(Value::as_table) {
                    names.extend(non_default_keys(element, template, &format!("{full_key}.")));
                }
            }
            (value, defaults) => {
                if !is_zero_value(value, defaults)
                    && defaults.is_none_or(|defaults| !is_same(value, defaults))
                {
                    names.push(full_key);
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

/// Adds an error for each unknown key, suggesting the closest known key. `defaults` holds the known keys at
/// `path`, and `sections` is the top-level table of defaults.
pub(crate) fn report_unknown(
    unknown: &Table,
    defaults: &Table,
    sections: &Table,
    path: &str,
    errors: &mut Vec<String>,
) {
    for (name, value) in unknown {
        match (value, defaults.get(name)) {
            (Value::Table(inner), Some(Value::Table(defaults))) => {
                report_unknown(inner, defaults, sections, &format!("{path}{name}."), errors);
            }
            (Value::Array(elements), Some(defaults)) if listener_template(defaults).is_some() => {
                let template = listener_template(defaults).expect("checked by the match guard");
                for element in elements.iter().filter_map(Value::as_table) {
                    report_unknown(element, template, sections, &format!("{path}{name}."), errors);
                }
            }
            _ => errors.push(match closest_key(name, defaults, sections, path) {
                Some(closest) => format!("unknown key {path}{name}, did you mean {closest}?"),
                None => format!("unknown key {path}{name}"),
            }),
        }
    }
}

/// Returns the most similar key in this section, or else a key with the same name in another section.
fn closest_key(name: &str, defaults: &Table, sections: &Table, path: &str) -> Option<String> {
    let name = name.to_ascii_lowercase().replace('_', "-");
    let closest = defaults
        .keys()
        .map(|key| (strsim::damerau_levenshtein(key, &name), key))
        .min()
        .filter(|(distance, key)| *distance <= 3.max(key.len() / 3) && *distance < name.len());
    if let Some((_, closest)) = closest {
        return Some(format!("{path}{closest}"));
    }
    let other_section = sections.iter().find(|(_, section)| section.get(&name).is_some());
    other_section.map(|(section, _)| format!("{section}.{name}"))
}
