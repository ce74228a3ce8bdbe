//! Laying what a file says over a table of known keys.
//!
//! Both tables of known keys have the same form: a section is a table, a listener is a list with one element that shows its
//! keys. A listener that no file names is there, switched off, so that the environment can switch it on.

use toml::{Table, Value};

use super::spellings::normalize;
use super::value;

/// Tables whose keys are the user's own.
const FREE_TABLES: [&str; 1] = ["http.headers"];

const DEFAULTS: &str = include_str!("defaults.toml");

pub fn defaults() -> Table {
    DEFAULTS.parse().expect("the table of defaults is good TOML")
}

/// A header or a key, and what is said of it.
type Said = (&'static str, &'static str);

/// The headers of the table of defaults with their keys, in its order. The first header is empty.
pub fn outline() -> Vec<(&'static str, &'static str, Vec<Said>)> {
    let mut outline = vec![("", "", Vec::new())];
    for line in DEFAULTS.lines() {
        let (line, said) = line.split_once('#').unwrap_or((line, ""));
        let (line, said) = (line.trim(), said.trim());
        if line.starts_with('[') {
            outline.push((line, said, Vec::new()));
        } else if let (Some((key, _)), Some((_, _, keys))) = (line.split_once(" = "), outline.last_mut()) {
            keys.push((key, said));
        }
    }
    outline
}

pub fn former() -> Table {
    include_str!("former.toml").parse().expect("the table of former keys is good TOML")
}

/// The listener of a table of known keys that shows what others may hold.
pub fn listener(known: &Value) -> Option<&Table> {
    known.as_array()?.first()?.as_table()
}

/// Lays `given` over `onto` and returns what `known` has no place for. Letter case is of no matter, as in InfluxDB.
pub fn lay_over(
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
            problems.push(format!("{full} stands there twice"));
            continue;
        }
        seen.push(key);
        match (default, value) {
            (Value::Table(known), Value::Table(inner)) => {
                if FREE_TABLES.contains(&full.as_str()) || known.is_empty() {
                    onto.insert(key.clone(), Value::Table(inner));
                } else if let Some(Value::Table(onto)) = onto.get_mut(key) {
                    let rest = lay_over(onto, inner, known, &format!("{full}."), problems);
                    if !rest.is_empty() {
                        unknown.insert(key.clone(), Value::Table(rest));
                    }
                }
            }
            (Value::Table(_), _) => problems.push(format!("{full} must be a section: [{full}]")),
            (default, value) => match listener(default) {
                Some(template) => {
                    let (laid, rest) = listeners(value, template, &full, problems);
                    onto.insert(key.clone(), Value::Array(laid));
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

/// The listeners of a kind, and what is unknown of them.
fn listeners(
    value: Value,
    template: &Table,
    full: &str,
    problems: &mut Vec<String>,
) -> (Vec<Value>, Vec<Value>) {
    let elements = match value {
        Value::Array(elements) => elements,
        // The older form: one table instead of a list of them.
        single => vec![single],
    };
    let (mut laid, mut unknown) = (Vec::new(), Vec::new());
    for element in elements {
        let Value::Table(mut element) = element else {
            problems.push(format!("{full} must be a section: [[{full}]]"));
            continue;
        };
        // Nothing said asks for the default, as in InfluxDB.
        element.retain(|key, value| value.is_bool() || !is_off(value, template.get(key)));
        let mut listener = template.clone();
        let rest = lay_over(&mut listener, element, template, &format!("{full}."), problems);
        laid.push(Value::Table(listener));
        if !rest.is_empty() {
            unknown.push(Value::Table(rest));
        }
    }
    (laid, unknown)
}

fn time(value: &Value) -> Option<u64> {
    value.as_str().and_then(|text| value::parse_duration(text).ok())
}

/// False, nothing, or no time where a time belongs.
fn is_off(value: &Value, known: Option<&Value>) -> bool {
    match value {
        Value::Boolean(is_on) => !is_on,
        Value::Integer(number) => *number == 0,
        Value::String(text) => text.is_empty() || time(value) == Some(0) && known.and_then(time).is_some(),
        Value::Array(elements) => elements.is_empty(),
        _ => false,
    }
}

/// Names of keys in `set` that are on, and not as `known` has them.
pub fn names_set(set: &Table, known: &Table, path: &str) -> Vec<String> {
    let mut names = Vec::new();
    for (key, value) in set {
        let full = format!("{path}{key}");
        match (value, known.get(key)) {
            (Value::Table(set), Some(Value::Table(known))) if !known.is_empty() => {
                names.extend(names_set(set, known, &format!("{full}.")));
            }
            (Value::Table(set), _) if set.is_empty() => {}
            (Value::Array(set), Some(known)) if listener(known).is_some() => {
                let template = listener(known).expect("just seen");
                for element in set.iter().filter_map(Value::as_table) {
                    names.extend(names_set(element, template, &format!("{full}.")));
                }
            }
            (value, known) => {
                if !is_off(value, known) && known.is_none_or(|known| !is_same(value, known)) {
                    names.push(full);
                }
            }
        }
    }
    names.dedup();
    names
}

/// "1m" is "1m0s".
fn is_same(one: &Value, other: &Value) -> bool {
    one == other || time(one).is_some_and(|one| time(other) == Some(one))
}

/// A sentence for each key nobody knows, with the nearest one in its section.
pub fn tell_unknown(
    unknown: &Table,
    known: &Table,
    sections: &Table,
    path: &str,
    problems: &mut Vec<String>,
) {
    for (name, value) in unknown {
        match (value, known.get(name)) {
            (Value::Table(inner), Some(Value::Table(known))) => {
                tell_unknown(inner, known, sections, &format!("{path}{name}."), problems);
            }
            (Value::Array(elements), Some(known)) if listener(known).is_some() => {
                let template = listener(known).expect("just seen");
                for element in elements.iter().filter_map(Value::as_table) {
                    tell_unknown(element, template, sections, &format!("{path}{name}."), problems);
                }
            }
            _ => problems.push(match nearest(name, known, sections, path) {
                Some(near) => format!("unknown key {path}{name}, did you mean {near}?"),
                None => format!("unknown key {path}{name}"),
            }),
        }
    }
}

/// The known key with the nearest name, else one of that very name in another section.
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
