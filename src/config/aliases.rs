//! Old names of sections and keys, which keep working in files and environment variables.

use toml::{Table, Value};

/// Renamed sections, as (old name, current name).
pub(crate) const OLD_SECTIONS: [(&str, &str); 1] = [("cluster", "coordinator")];

/// Renamed keys, as (section, old name, current name).
const OLD_KEYS: [(&str, &str, &str); 1] = [("engine", "slices", "shards-per-node")];

/// Returns the old name of `key`, if it was renamed. `path` is the section name followed by a dot, as in
/// `engine.`.
pub(crate) fn old_key(path: &str, key: &str) -> Option<&'static str> {
    let section = path.strip_suffix('.')?;
    OLD_KEYS.iter().find(|entry| (entry.0, entry.2) == (section, key)).map(|entry| entry.1)
}

/// Returns the error for a setting whose old and current names have different values.
pub(crate) fn conflict((old, old_value): (&str, &Value), (new, new_value): (&str, &Value)) -> String {
    format!("{old} = {old_value} conflicts with {new} = {new_value}: remove {old}, which is the old name")
}

/// Replaces the old names in a parsed file with the current ones.
pub(crate) fn resolve(file_keys: &mut Table, errors: &mut Vec<String>) {
    for (old, new) in OLD_SECTIONS {
        rename_section(file_keys, old, new);
    }
    for (section, old, new) in OLD_KEYS {
        let Some(Value::Table(keys)) = find_key(file_keys, section).and_then(|name| file_keys.get_mut(&name))
        else {
            continue;
        };
        let Some(value) = find_key(keys, old).and_then(|name| keys.remove(&name)) else { continue };
        let name = find_key(keys, new).unwrap_or_else(|| new.to_owned());
        let current = keys.entry(name).or_insert_with(|| value.clone());
        if *current != value {
            let (old, new) = (format!("{section}.{old}"), format!("{section}.{new}"));
            errors.push(conflict((&old, &value), (&new, current)));
        }
    }
}

/// Finds the key `name` in `table`, ignoring case, and returns it as it is spelled there.
fn find_key(table: &Table, name: &str) -> Option<String> {
    table.keys().find(|key| key.eq_ignore_ascii_case(name)).cloned()
}

/// Renames a section. If the file has both names, keys under the new name take precedence.
fn rename_section(file_keys: &mut Table, old: &str, new: &str) {
    let Some(section) = find_key(file_keys, old).and_then(|name| file_keys.remove(&name)) else { return };
    match (file_keys.get_mut(new), section) {
        (Some(Value::Table(new_section)), Value::Table(section)) => {
            for (key, value) in section {
                new_section.entry(key).or_insert(value);
            }
        }
        (_, section) => {
            file_keys.insert(new.to_owned(), section);
        }
    }
}
