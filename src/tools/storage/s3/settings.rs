//! Looks up settings where the AWS CLI does: in variables, and then in a profile of `~/.aws/credentials` and
//! `~/.aws/config`. An empty value counts as unset.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::failed_to;

/// Returns the value of an environment variable.
pub(super) type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// A section of an INI file. A key that is indented below `s3 =` is named `s3.KEY`.
pub(super) type Section = BTreeMap<String, String>;

pub(super) struct Settings<'a> {
    variables: Variables<'a>,
    pub profile: String,
    /// The profile in the credentials file. It overrides `config`.
    pub credentials: Section,
    /// The profile in the config file, and its `services` section under names that start with `services.`.
    pub config: Section,
    /// What could not be read. It may name the endpoint, so only a command with static keys and an endpoint
    /// in the variables can do without it.
    pub problems: Vec<String>,
}

impl<'a> Settings<'a> {
    pub(super) fn load(variables: Variables<'a>) -> Self {
        let profile = variables("AWS_PROFILE").or_else(|| variables("AWS_DEFAULT_PROFILE"));
        let profile = profile.unwrap_or_else(|| "default".to_owned());
        let problems = RefCell::new(Vec::new());
        let read = |variable, default: &str, is_wanted: &dyn Fn(&str) -> bool| {
            let path = variables(variable).unwrap_or_else(|| default.to_owned());
            let in_home = || Some(Path::new(&variables("HOME")?).join(path.strip_prefix("~/")?));
            read_section(
                &in_home().unwrap_or_else(|| PathBuf::from(&path)),
                is_wanted,
                &mut problems.borrow_mut(),
            )
        };
        let read_config = |kind: &str, name: &str| {
            read("AWS_CONFIG_FILE", "~/.aws/config", &|header| {
                shlex::split(header).is_some_and(|words| words == [kind, name])
                    || (kind, name, header) == ("profile", "default", "default")
            })
        };
        let credentials = read("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials", &|name| name == profile);
        let mut config = read_config("profile", &profile);
        if let Some(name) = config.get("services") {
            let services = read_config("services", name);
            if services.is_empty() {
                let problem = format!("profile {profile} uses [services {name}], which is missing or empty");
                problems.borrow_mut().push(problem);
            }
            config.extend(services.into_iter().map(|(key, value)| (format!("services.{key}"), value)));
        }
        Self { variables, profile, credentials, config, problems: problems.take() }
    }

    /// Returns the first of `variables`, or else of the profile's `keys`, that is set: its name for messages,
    /// and its value.
    pub(super) fn find(&self, variables: &[&str], keys: &[&str]) -> Option<(String, String)> {
        let in_profile = |key: &&str| {
            let value = self.credentials.get(*key).or(self.config.get(*key))?;
            Some((format!("{key} in profile {}", self.profile), value.clone()))
        };
        let variable = variables.iter().find_map(|name| Some((name.to_string(), (self.variables)(name)?)));
        variable.or_else(|| keys.iter().find_map(in_profile))
    }

    pub(super) fn variable(&self, name: &str) -> Option<String> {
        (self.variables)(name)
    }
}

/// A missing file counts as empty. A file or line that cannot be read is skipped, and added to `problems`.
fn read_section(path: &Path, is_wanted: &dyn Fn(&str) -> bool, problems: &mut Vec<String>) -> Section {
    let bytes = if path.exists() { fs::read(path).map_err(failed_to("read", path)) } else { Ok(Vec::new()) };
    let bytes = bytes.map_err(|problem| problems.push(problem.to_string())).unwrap_or_default();
    let (mut section, mut is_inside) = (Section::new(), false);
    // The indentation and name of the last key without a value.
    let mut parent: Option<(usize, String)> = None;
    for (line, number) in String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').lines().zip(1..) {
        let (indent, line) = (line.len() - line.trim_start().len(), line.trim());
        if let Some((header, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            (is_inside, parent) = (is_wanted(header.trim()), None);
        } else if is_inside && !line.is_empty() && !line.starts_with(['#', ';']) {
            let Some((key, value)) = line.split_once(['=', ':']) else {
                // The line is not quoted, because it may contain a secret.
                problems.push(format!("line {number} of {} is not KEY = VALUE", path.display()));
                continue;
            };
            parent = parent.filter(|(parent_indent, _)| indent > *parent_indent);
            let scope = parent.as_ref().map_or("", |(_, name)| name);
            let key = format!("{scope}{}", key.trim().to_lowercase());
            if !value.is_empty() {
                section.entry(key).or_insert_with(|| value.trim().to_owned());
            } else if parent.is_none() {
                parent = Some((indent, format!("{key}.")));
            }
        }
    }
    section
}
