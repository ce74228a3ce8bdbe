//! The merged configuration before it is deserialized into [`Config`]. `tidemarkd config` prints it.

use std::path::Path;

use toml::{Table, Value};

use super::layers::{lay_over, names_set};
use super::secrets::{REDACTED, Secrets, is_secret};
use super::{Config, ConfigError, Result, environment, layers, text};

/// Settings used when there is no configuration file: store data under `./data` and listen on loopback.
const WITHOUT_FILE: &str = r#"
[meta]
dir = "data/meta"
[data]
dir = "data"
[http]
bind-address = "127.0.0.1:8086"
"#;

/// Renamed sections, as (old name, current name).
pub const OLD_SECTIONS: [(&str, &str); 1] = [("cluster", "coordinator")];

/// Keys and sections in `defaults.toml` that are accepted but ignored.
const WITHOUT_EFFECT: [&str; 2] = ["hinted-handoff.enabled", "anti-entropy."];

/// Legacy security settings that are not implemented, as (section, key, feature). Enabling one prevents
/// startup.
const PROTECTIONS: [(&str, &str, &str); 6] = [
    ("meta", "ldap-allowed", "LDAP authentication"),
    ("meta", "ensure-fips", "FIPS 140"),
    ("meta", "meta-tls-enabled", "TLS between nodes (use [nodes] certificate instead)"),
    ("meta", "data-use-tls", "TLS between nodes (use [nodes] certificate instead)"),
    ("coordinator", "https-enabled", "TLS between nodes (use [nodes] certificate instead)"),
    ("authentication", "enabled", "authentication (use [http] auth-enabled instead)"),
];

pub struct Effective {
    keys: Table,
    /// Legacy keys, merged over their defaults from `former.toml`.
    former: Table,
}

impl Effective {
    /// Merges the file and the environment over the defaults. Without a file, data is stored under `./data`.
    pub fn load(file: Option<&Path>, environment: impl Fn(&str) -> Option<String>) -> Result<Self> {
        // The null device is the customary way to ask for defaults.
        let Some(path) = file.filter(|path| *path != Path::new("/dev/null")) else {
            return Self::from_text(WITHOUT_FILE, environment);
        };
        let told = |what: String| ConfigError(format!("{}: {what}", path.display()));
        let bytes = std::fs::read(path).map_err(|error| told(error.to_string()))?;
        let text = text::text_of(&bytes).map_err(told)?;
        Self::from_text(&text, environment).map_err(|error| told(error.0))
    }

    /// Merges TOML text and the environment over the defaults.
    pub fn from_text(text: &str, environment: impl Fn(&str) -> Option<String>) -> Result<Self> {
        let (known, known_formerly) = (layers::defaults(), layers::former());
        let mut given: Table = text::parse(text)?;
        for (old, new) in OLD_SECTIONS {
            rename_section(&mut given, old, new);
        }
        let mut problems = Vec::new();
        let (mut keys, mut former) = (known.clone(), known_formerly.clone());
        let unknown = lay_over(&mut keys, given, &known, "", &mut problems);
        let mut unknown = lay_over(&mut former, unknown, &known_formerly, "", &mut problems);
        // Ignore unknown keys in sections that no longer exist.
        unknown.retain(|section, _| known.contains_key(section) || !known_formerly.contains_key(section));
        layers::tell_unknown(&unknown, &known, &known, "", &mut problems);
        environment::lay_over(&mut keys, &known, &environment, &mut problems);
        environment::lay_over(&mut former, &known_formerly, &environment, &mut problems);
        problems.extend(PROTECTIONS.iter().filter_map(|(section, key, what)| {
            let is_on = former.get(*section)?.get(key)?.as_bool()?;
            is_on.then(|| {
                format!("{section}.{key} is not supported and must be disabled: it does not enable {what}")
            })
        }));
        problems.extend(secret_problems(&keys));
        if !problems.is_empty() {
            return Err(ConfigError(problems.join("; ")));
        }
        Ok(Self { keys, former })
    }

    /// Formats the configuration as a loadable file, with the order and comments of `defaults.toml`. Redacted
    /// secrets are rejected when the file is loaded.
    pub fn to_text(&self, secrets: Secrets) -> String {
        let mut text = String::new();
        for (header, about, keys) in layers::outline() {
            let tables = match header {
                "" => vec![&self.keys],
                _ => tables(&self.keys, header.trim_matches(['[', ']'])),
            };
            for table in tables {
                if !header.is_empty() {
                    text += &format!("\n{}\n", with_comment(header, about));
                }
                if keys.is_empty() {
                    text += &toml::to_string(table).expect("parsed TOML can be serialized");
                }
                for (key, about) in &keys {
                    let is_hidden =
                        secrets == Secrets::Redact && is_secret(key) && table[*key].as_str() != Some("");
                    let value = if is_hidden { &Value::from(REDACTED) } else { &table[*key] };
                    text += &with_comment(&format!("{key} = {value}"), about);
                    text.push('\n');
                }
            }
        }
        text
    }

    /// Returns the keys that are set to a non-default value but have no effect.
    pub fn without_effect(&self) -> Vec<String> {
        let mut names = names_set(&self.former, &layers::former(), "");
        let known = names_set(&self.keys, &layers::defaults(), "").into_iter();
        names.extend(known.filter(|name| WITHOUT_EFFECT.iter().any(|idle| name.starts_with(idle))));
        names
    }

    /// Deserializes and validates the configuration.
    pub fn config(&self) -> Result<Config> {
        let one_line =
            |error: toml::de::Error| error.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
        let config: Config = self.keys.clone().try_into().map_err(|error| ConfigError(one_line(error)))?;
        config.check()?;
        Ok(config)
    }
}

/// Checks secrets before deserialization, whose error messages would quote them.
fn secret_problems(keys: &Table) -> impl Iterator<Item = String> {
    let sections = keys.iter().filter_map(|(name, section)| Some((name, section.as_table()?)));
    sections.flat_map(|(section, keys)| {
        keys.iter().filter(|(key, _)| is_secret(key)).filter_map(move |(key, value)| match value.as_str() {
            None => Some(format!("{section}.{key} must be a string in quotes")),
            Some(REDACTED) => Some(format!(
                "{section}.{key} is redacted: set the secret, or print it with \
                 `tidemarkd config -show-secrets`"
            )),
            Some(_) => None,
        })
    })
}

fn with_comment(line: &str, comment: &str) -> String {
    if comment.is_empty() { line.to_owned() } else { format!("{line:<38} # {comment}") }
}

/// Returns the table at `path`, or all elements if it is an array of tables.
fn tables<'a>(table: &'a Table, path: &str) -> Vec<&'a Table> {
    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    match table.get(name) {
        Some(Value::Table(inner)) if rest.is_empty() => vec![inner],
        Some(Value::Table(inner)) => tables(inner, rest),
        Some(Value::Array(elements)) => elements.iter().filter_map(Value::as_table).collect(),
        _ => Vec::new(),
    }
}

/// Renames a section. If the file has both names, keys under the new name take precedence.
fn rename_section(given: &mut Table, old: &str, new: &str) {
    let Some(name) = given.keys().find(|name| name.eq_ignore_ascii_case(old)).cloned() else { return };
    let Some(section) = given.remove(&name) else { return };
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
