//! The merged configuration before it is deserialized into [`Config`]. `tidemarkd config` prints it.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;

use toml::{Table, Value};

use super::layers::{merge, non_default_keys};
use super::outline::{self, Section};
use super::secrets::{REDACTED, Secrets, is_secret};
use super::{Config, ConfigError, Result, aliases, environment, layers, text};

/// Settings used when there is no configuration file: store data under `./data` and listen on loopback.
const NO_FILE_CONFIG: &str = r#"
[meta]
dir = "data/meta"
[data]
dir = "data"
[http]
bind-address = "127.0.0.1:8086"
"#;

/// The service's file is a default for every user of the machine, but only root and the service may read it.
const UNREADABLE_FILE_ADVICE: &str = "This user may not read the configuration file. To work with the \
    service, run tools with sudo, and start the server with systemctl. For a server of your own, name its \
    file with -config, or use `-config /dev/null` for the defaults.";

/// Keys and sections in `defaults.toml` that are accepted but ignored.
const IGNORED_KEYS: [&str; 2] = ["hinted-handoff.enabled", "anti-entropy."];

/// InfluxDB security settings that are not implemented, as (section, key, feature). Enabling one prevents
/// startup.
const UNSUPPORTED_SECURITY_KEYS: [(&str, &str, &str); 6] = [
    ("meta", "ldap-allowed", "LDAP authentication"),
    ("meta", "ensure-fips", "FIPS 140"),
    ("meta", "meta-tls-enabled", "TLS between nodes (use [nodes] certificate instead)"),
    ("meta", "data-use-tls", "TLS between nodes (use [nodes] certificate instead)"),
    ("coordinator", "https-enabled", "TLS between nodes (use [nodes] certificate instead)"),
    ("authentication", "enabled", "authentication (use [http] auth-enabled instead)"),
];

/// The defaults, the configuration file and the environment, merged into TOML tables.
pub struct EffectiveConfig {
    /// The keys of `defaults.toml`, with their effective values.
    keys: Table,
    /// The keys of `ignored.toml` (InfluxDB keys that are accepted but unused), with their effective values.
    legacy: Table,
    /// The names of all environment variables that would set a key.
    variables: BTreeSet<String>,
}

impl EffectiveConfig {
    /// Merges the file and the environment over the defaults. Without a file, data is stored under `./data`.
    pub fn load(file: Option<&Path>, environment: impl Fn(&str) -> Option<String>) -> Result<Self> {
        // The null device is the customary way to ask for defaults.
        let Some(path) = file.filter(|path| *path != Path::new("/dev/null")) else {
            return Self::from_text(NO_FILE_CONFIG, environment);
        };
        let with_path = |message: String| ConfigError(format!("{}: {message}", path.display()));
        let bytes = std::fs::read(path).map_err(|error| match error.kind() {
            ErrorKind::PermissionDenied => with_path(format!("{error}\n{UNREADABLE_FILE_ADVICE}")),
            _ => with_path(error.to_string()),
        })?;
        let text = text::decode(&bytes).map_err(|error| with_path(error.0))?;
        Self::from_text(&text, environment).map_err(|error| with_path(error.0))
    }

    /// Merges TOML text and the environment over the defaults.
    pub fn from_text(text: &str, environment: impl Fn(&str) -> Option<String>) -> Result<Self> {
        let (defaults, legacy_defaults) = (layers::defaults(), layers::legacy_defaults());
        let mut file_keys: Table = text::parse(text)?;
        let mut errors = Vec::new();
        aliases::resolve(&mut file_keys, &mut errors);
        let (mut keys, mut legacy) = (defaults.clone(), legacy_defaults.clone());
        let unknown_keys = merge(&mut keys, file_keys, &defaults, "", &mut errors);
        let mut unknown_keys = merge(&mut legacy, unknown_keys, &legacy_defaults, "", &mut errors);
        // Ignore unknown keys in sections that only `ignored.toml` has, such as `[admin]`.
        unknown_keys
            .retain(|section, _| defaults.contains_key(section) || !legacy_defaults.contains_key(section));
        layers::report_unknown(&unknown_keys, &defaults, &defaults, "", &mut errors);
        let variables = RefCell::new(BTreeSet::new());
        let environment = |name: &str| {
            variables.borrow_mut().insert(name.to_owned());
            environment(name)
        };
        environment::apply_overrides(&mut keys, &defaults, &environment, &mut errors);
        environment::apply_overrides(&mut legacy, &legacy_defaults, &environment, &mut errors);
        errors.extend(UNSUPPORTED_SECURITY_KEYS.iter().filter_map(|(section, key, feature)| {
            let is_enabled = legacy.get(*section)?.get(key)?.as_bool()?;
            is_enabled.then(|| {
                format!("{section}.{key} is not supported and must be disabled: it does not enable {feature}")
            })
        }));
        errors.extend(secret_errors(&keys));
        if !errors.is_empty() {
            return Err(ConfigError(errors.join("; ")));
        }
        Ok(Self { keys, legacy, variables: variables.into_inner() })
    }

    /// Formats the configuration as a loadable file, with the order and comments of `defaults.toml`. Redacted
    /// secrets are rejected when the file is loaded.
    pub fn to_text(&self, secrets: Secrets) -> String {
        let mut text = String::new();
        for Section { header, comment, keys } in outline::parse(layers::DEFAULTS) {
            let tables = match header {
                "" => vec![&self.keys],
                _ => tables(&self.keys, header.trim_matches(['[', ']'])),
            };
            for table in tables {
                if !header.is_empty() {
                    text += &format!("\n{}", with_comment(header, &comment));
                }
                if keys.is_empty() {
                    text += &toml::to_string(table).expect("parsed TOML can be serialized");
                }
                for (key, comment) in &keys {
                    let is_hidden =
                        secrets == Secrets::Redact && is_secret(key) && table[*key].as_str() != Some("");
                    let value = if is_hidden { &Value::from(REDACTED) } else { &table[*key] };
                    text += &with_comment(&format!("{key} = {value}"), comment);
                }
            }
        }
        text
    }

    /// Returns the keys that are set to a non-default value but have no effect.
    pub fn ignored_keys(&self) -> Vec<String> {
        let mut names = non_default_keys(&self.legacy, &layers::legacy_defaults(), "");
        let changed_keys = non_default_keys(&self.keys, &layers::defaults(), "").into_iter();
        names.extend(changed_keys.filter(|name| IGNORED_KEYS.iter().any(|prefix| name.starts_with(prefix))));
        names
    }

    /// Returns what to use in place of these [ignored keys](Self::ignored_keys), if there is something.
    pub fn advice_for_ignored(keys: &[String]) -> Option<&'static str> {
        let limits_series =
            |key: &String| key == "data.max-series-per-database" || key == "data.max-values-per-tag";
        keys.iter()
            .any(limits_series)
            .then_some("to limit series, use ALTER DATABASE <name> SERIES LIMIT <n>")
    }

    /// Returns a warning for each unknown `TIDEMARK_` variable of this process. They are not errors, because
    /// the environment also belongs to other programs.
    pub fn variable_warnings(&self) -> Vec<String> {
        std::env::vars_os()
            .filter_map(|(name, value)| {
                environment::check_name(name.to_str()?, &value.to_string_lossy(), &self.variables)
            })
            .collect()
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

/// Returns an error for each secret that is not a string or is the redaction placeholder. This runs before
/// deserialization, whose error messages would quote the secret.
fn secret_errors(keys: &Table) -> impl Iterator<Item = String> {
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

/// Returns `line` preceded by `comment` as TOML comment lines.
fn with_comment(line: &str, comment: &[&str]) -> String {
    comment.iter().map(|text| format!("# {text}\n")).chain([format!("{line}\n")]).collect()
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
