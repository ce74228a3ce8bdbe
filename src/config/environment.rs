//! Overrides from environment variables. `TIDEMARK_SECTION_KEY` takes precedence over `INFLUXDB_SECTION_KEY`.

use std::collections::BTreeSet;

use toml::{Table, Value};

use super::ConfigError;
use super::aliases::{self, OLD_SECTIONS};
use super::layers::listener_template;
use super::spellings::normalize;
use super::value::parse_size;

/// Environment variable prefixes, lowest precedence first.
const PREFIXES: [&str; 2] = ["INFLUXDB", "TIDEMARK"];

/// How the variables begin, after `TIDEMARK_`, that have another purpose than setting a key.
const OTHER_VARIABLES: [&str; 8] =
    ["CONFIG_PATH", "CONSOLE_DIST", "HISTORY", "INIT_", "NO_AVX2", "S3_SSE", "SHELL_STRICT", "TEST_"];

/// The most edits between a misspelled variable and the suggested one.
const TYPO_DISTANCE_MAX: usize = 3;

/// Returns a warning if `name` looks like one of Tidemark's variables, but has no effect.
pub(crate) fn check_name(name: &str, value: &str, known: &BTreeSet<String>) -> Option<String> {
    let rest = name.strip_prefix("TIDEMARK_")?;
    // Kubernetes sets these for each service whose name starts with `tidemark`.
    let is_service_link = name.contains("_SERVICE_")
        || name.contains("_PORT_")
        || name.ends_with("_PORT") && value.contains("://");
    if known.contains(name) || is_service_link || OTHER_VARIABLES.iter().any(|other| rest.starts_with(other))
    {
        return None;
    }
    let warning = format!("ignoring the unknown environment variable {name}");
    Some(match known.iter().map(|known| (strsim::damerau_levenshtein(known, name), known)).min() {
        Some((..=TYPO_DISTANCE_MAX, closest)) => format!("{warning}, did you mean {closest}?"),
        _ => warning,
    })
}

/// Applies environment overrides to `target`. `INFLUXDB_UDP_0_ENABLED` applies to one listener, and
/// `INFLUXDB_UDP_ENABLED` to all UDP listeners.
pub(crate) fn apply_overrides(
    target: &mut Table,
    defaults: &Table,
    environment: &dyn Fn(&str) -> Option<String>,
    errors: &mut Vec<String>,
) {
    let prefixes = PREFIXES.map(str::to_owned);
    for prefix in prefixes {
        let mut layer = EnvironmentLayer { environment, errors };
        for (old, new) in OLD_SECTIONS {
            if let (Some(Value::Table(target)), Some(Value::Table(defaults))) =
                (target.get_mut(new), defaults.get(new))
            {
                let name = format!("{prefix}_{}", to_variable_name(old));
                layer.apply(target, defaults, &[name], &format!("{new}."));
            }
        }
        layer.apply(target, defaults, &[prefix], "");
    }
}

fn to_variable_name(key: &str) -> String {
    key.to_ascii_uppercase().replace('-', "_")
}

/// Applies environment variables to a table, and collects the errors for invalid values.
struct EnvironmentLayer<'a> {
    environment: &'a dyn Fn(&str) -> Option<String>,
    errors: &'a mut Vec<String>,
}

impl EnvironmentLayer<'_> {
    /// Applies overrides to one table. `names` are its variable name prefixes, such as `TIDEMARK_HTTP`,
    /// lowest precedence first. `path` is its key prefix, such as `http.`.
    fn apply(&mut self, target: &mut Table, defaults: &Table, names: &[String], path: &str) {
        for (key, default) in defaults {
            let names: Vec<String> =
                names.iter().map(|name| format!("{name}_{}", to_variable_name(key))).collect();
            let full_key = format!("{path}{key}");
            match (default, listener_template(default), target.get_mut(key)) {
                (Value::Table(defaults), _, Some(Value::Table(target))) => {
                    self.apply(target, defaults, &names, &format!("{full_key}."));
                }
                (_, Some(template), Some(Value::Array(elements))) => {
                    for (position, element) in elements.iter_mut().enumerate() {
                        let Value::Table(element) = element else { continue };
                        let numbered = names.iter().map(|name| format!("{name}_{position}"));
                        let names: Vec<String> = names.iter().cloned().chain(numbered).collect();
                        self.apply(element, template, &names, &format!("{full_key}."));
                    }
                }
                _ => {
                    for name in &names {
                        if let Some(value) = self.read_with_alias(name, path, key, default) {
                            target.insert(key.clone(), normalize(value, &full_key));
                        }
                    }
                }
            }
        }
    }

    /// Reads the variable `name`, or else the variable for the old name of `key`.
    fn read_with_alias(&mut self, name: &str, path: &str, key: &str, default: &Value) -> Option<Value> {
        let value = self.read(name, key, default);
        let Some(old_key) = aliases::old_key(path, key) else { return value };
        let old_name = format!("{}{}", name.strip_suffix(&to_variable_name(key))?, to_variable_name(old_key));
        let old_value = self.read(&old_name, key, default);
        if let (Some(old_value), Some(value)) = (&old_value, &value)
            && old_value != value
        {
            self.errors.push(aliases::conflict((&old_name, old_value), (name, value)));
        }
        value.or(old_value)
    }

    /// Reads a variable. Returns `None` if it is unset, empty or invalid, and reports an invalid one.
    fn read(&mut self, name: &str, key: &str, default: &Value) -> Option<Value> {
        let text = (self.environment)(name).filter(|text| !text.is_empty())?;
        parse_value(name, key, &text, default).map_err(|error| self.errors.push(error.0)).ok()
    }
}

/// Parses a variable's value as the type of the key's default.
fn parse_value(name: &str, key: &str, text: &str, default: &Value) -> Result<Value, ConfigError> {
    let (kind, value) = match default {
        Value::Boolean(_) => ("bool", parse_bool(text).map(Value::Boolean)),
        Value::Integer(_) => ("int", parse_integer(text).map(Value::Integer)),
        Value::Array(_) => {
            let parts = text.split(',').map(|part| Value::String(part.trim().to_owned()));
            ("array", Some(Value::Array(parts.collect())))
        }
        _ => ("string", Some(Value::String(text.to_owned()))),
    };
    value.ok_or_else(|| {
        ConfigError(format!("failed to apply {name} to {key} using type {kind} and value '{text}'"))
    })
}

/// Parses a signed decimal number, a hexadecimal number with `0x`, or a size such as `25m`.
fn parse_integer(text: &str) -> Option<i64> {
    match text.strip_prefix("0x") {
        Some(digits) => i64::from_str_radix(digits, 16).ok(),
        None => text.parse().ok().or_else(|| parse_size(text).ok()?.try_into().ok()),
    }
}

/// Parses a boolean in Go or YAML syntax. Compose files and Helm charts use both.
fn parse_bool(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "t" | "1" | "yes" | "on" => Some(true),
        "false" | "f" | "0" | "no" | "off" => Some(false),
        _ => None,
    }
}
