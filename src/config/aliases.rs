//! Old names of sections and keys, which keep working in files and environment variables.

use toml::{Table, Value};

/// Renamed sections, as (old name, current name).
pub(crate) const OLD_SECTIONS: [(&str, &str); 1] = [("cluster", "coordinator")];

/// Renamed keys, as (section, old name, current name).
const OLD_KEYS: [(&str, &str, &str); 1] = [("engine", "slices", "shards-per-node")];

/// Returns the old name of `key` in the section `path`, which ends with a dot.
pub(crate) fn old_key(path: &str, key: &str) -> Option<&'static str> {
    let section = path.strip_suffix('.')?;
    OLD_KEYS.iter().find(|entry| (entry.0, entry.2) == (section, key)).map(|entry| entry.1)
}

/// Returns the error for a setting whose old and current names have different values.
pub(crate) fn conflict((old, old_value): (&str, &Value), (new, new_value): (&str, &Value)) -> String {
    format!("{old} = {old_value} conflicts with {new} = {new_value}: remove {old}, which is the old name")
}

/// Replaces the old names in a parsed file with the current ones.
pub(crate) fn resolve(given: &mut Table, problems: &mut Vec<String>) {
    for (old, new) in OLD_SECTIONS {
        rename_section(given, old, new);
    }
    for (section, old, new) in OLD_KEYS {
        let Some(Value::Table(keys)) = spelling(given, section).and_then(|name| given.get_mut(&name)) else {
            continue;
        };
        let Some(value) = spelling(keys, old).and_then(|name| keys.remove(&name)) else { continue };
        let name = spelling(keys, new).unwrap_or_else(|| new.to_owned());
        let current = keys.entry(name).or_insert_with(|| value.clone());
        if *current != value {
            let (old, new) = (format!("{section}.{old}"), format!("{section}.{new}"));
            problems.push(conflict((&old, &value), (&new, current)));
        }
    }
}

/// Returns `name` as it is spelled in `table`, because names are case-insensitive.
fn spelling(table: &Table, name: &str) -> Option<String> {
    table.keys().find(|key| key.eq_ignore_ascii_case(name)).cloned()
}

/// Renames a section. If the file has both names, keys under the new name take precedence.
fn rename_section(given: &mut Table, old: &str, new: &str) {
    let Some(section) = spelling(given, old).and_then(|name| given.remove(&name)) else { return };
    match (given.get_mut(new), section) {
        (Some(Value::Table(present)), Value::Table(section)) => {
            for (key, value) in section {
                present.entry(key).or_insert(value);
            }
        }
        (_, section) => {
            given.insert(new.to_owned(), section);
        }
    }
}
