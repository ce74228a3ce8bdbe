//! The keys and values in effect before they are read into [`Config`]: what `tidemarkd config` prints.

use std::path::Path;

use toml::{Table, Value};

use super::layers::{lay_over, names_set};
use super::secrets::{REDACTED, Secrets, is_secret};
use super::{Config, ConfigError, Result, environment, layers, text};

/// Where things are when there is no configuration file: all under `./data`, for this machine only.
const WITHOUT_FILE: &str = r#"
[meta]
dir = "data/meta"
[data]
dir = "data"
[http]
bind-address = "127.0.0.1:8086"
"#;

/// Sections that were called otherwise once.
pub const OLD_SECTIONS: [(&str, &str); 1] = [("cluster", "coordinator")];

/// Keys of the table of defaults, or sections of it, that change nothing.
const WITHOUT_EFFECT: [&str; 2] = ["hinted-handoff.enabled", "anti-entropy."];

/// Former keys that promise a protection this server does not give: it does not start while they are on.
const PROTECTIONS: [(&str, &str, &str); 6] = [
    ("meta", "ldap-allowed", "users of an LDAP server"),
    ("meta", "ensure-fips", "FIPS 140"),
    ("meta", "meta-tls-enabled", "TLS between nodes, which [nodes] certificate switches on"),
    ("meta", "data-use-tls", "TLS between nodes, which [nodes] certificate switches on"),
    ("coordinator", "https-enabled", "TLS between nodes, which [nodes] certificate switches on"),
    ("authentication", "enabled", "authentication, which [http] auth-enabled switches on"),
];

pub struct Effective {
    keys: Table,
    /// Keys of other releases, laid over their defaults there.
    former: Table,
}

impl Effective {
    /// Lays file and environment over the defaults. Without a file, everything is kept under `./data`.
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

    /// As [`load`](Self::load), from a text.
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
        // What else stands in a section that is no more is of no matter.
        unknown.retain(|section, _| known.contains_key(section) || !known_formerly.contains_key(section));
        layers::tell_unknown(&unknown, &known, &known, "", &mut problems);
        environment::lay_over(&mut keys, &known, &environment, &mut problems);
        environment::lay_over(&mut former, &known_formerly, &environment, &mut problems);
        problems.extend(PROTECTIONS.iter().filter_map(|(section, key, what)| {
            let is_on = former.get(*section)?.get(key)?.as_bool()?;
            is_on.then(|| format!("{section}.{key} promises {what}: switch it off to start without"))
        }));
        problems.extend(secret_problems(&keys));
        if !problems.is_empty() {
            return Err(ConfigError(problems.join("; ")));
        }
        Ok(Self { keys, former })
    }

    /// As a file that can be fed back, sections, keys and what is said of them as in the table of defaults.
    /// A redacted secret is refused when it is fed back.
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
                    text += &toml::to_string(table).expect("what was read can be written");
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

    /// Keys that were set to something else than their default and change nothing.
    pub fn without_effect(&self) -> Vec<String> {
        let mut names = names_set(&self.former, &layers::former(), "");
        let known = names_set(&self.keys, &layers::defaults(), "").into_iter();
        names.extend(known.filter(|name| WITHOUT_EFFECT.iter().any(|idle| name.starts_with(idle))));
        names
    }

    /// Reads and checks it.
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
                "{section}.{key} is redacted: set the secret, or print it with `tidemarkd config -show-secrets`"
            )),
            Some(_) => None,
        })
    })
}

fn with_comment(line: &str, comment: &str) -> String {
    if comment.is_empty() { line.to_owned() } else { format!("{line:<38} # {comment}") }
}

/// The section of that name, or the listeners.
fn tables<'a>(table: &'a Table, path: &str) -> Vec<&'a Table> {
    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    match table.get(name) {
        Some(Value::Table(inner)) if rest.is_empty() => vec![inner],
        Some(Value::Table(inner)) => tables(inner, rest),
        Some(Value::Array(elements)) => elements.iter().filter_map(Value::as_table).collect(),
        _ => Vec::new(),
    }
}

/// Gives a section its present name; where both stand in a file the present one's keys win.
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
