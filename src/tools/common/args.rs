//! Command lines: `-name value` or `-name=value`, with one dash or two, switches, and places without a name.

use std::collections::HashMap;
use std::path::PathBuf;

use tidemark_shell::connection::{Address, Connection, Target};
use tidemark_shell::socket::WaitHooks;

use crate::Result;

#[derive(Debug, Default)]
pub struct Flags {
    values: HashMap<&'static str, String>,
    pub places: Vec<PathBuf>,
}

impl Flags {
    /// Reads arguments; `None`: help was asked for.
    pub fn read(
        arguments: &[String],
        with_value: &[&'static str],
        switches: &[&'static str],
    ) -> Result<Option<Self>> {
        let mut flags = Self::default();
        let mut arguments = arguments.iter();
        while let Some(argument) = arguments.next() {
            let Some(flag) = argument.strip_prefix("--").or_else(|| argument.strip_prefix('-')) else {
                flags.places.push(argument.into());
                continue;
            };
            let (name, given) = match flag.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (flag, None),
            };
            if matches!(name, "h" | "help") {
                return Ok(None);
            }
            if let Some(known) = switches.iter().find(|known| **known == name) {
                flags.values.insert(*known, given.unwrap_or_else(|| "true".to_owned()));
                continue;
            }
            let known = with_value.iter().find(|known| **known == name);
            let known = known.ok_or_else(|| format!("flag provided but not defined: -{name}"))?;
            let value = given.or_else(|| arguments.next().cloned());
            flags.values.insert(*known, value.ok_or_else(|| format!("flag needs an argument: -{name}"))?);
        }
        Ok(Some(flags))
    }

    /// Empty when it was not given.
    pub fn text(&self, name: &str) -> String {
        self.values.get(name).cloned().unwrap_or_default()
    }

    /// The flag under its one name or its other.
    pub fn either(&self, name: &str, other: &str) -> String {
        self.values.get(name).or_else(|| self.values.get(other)).cloned().unwrap_or_default()
    }

    pub fn path(&self, name: &str) -> Option<PathBuf> {
        self.values.get(name).map(PathBuf::from)
    }

    pub fn is_on(&self, name: &str) -> bool {
        self.values.get(name).is_some_and(|value| value == "true")
    }
}

/// How a server that runs is reached.
#[derive(Debug, Default)]
pub struct Login {
    /// Empty: none was named.
    pub host: String,
    username: String,
    password: String,
    unsafe_ssl: bool,
}

impl Login {
    pub const VALUES: [&'static str; 3] = ["host", "username", "password"];
    pub const SWITCHES: [&'static str; 1] = ["unsafeSsl"];

    pub fn of(flags: &Flags) -> Self {
        let secret = |name: &str, variable: &str| match flags.text(name) {
            text if text.is_empty() => std::env::var(variable).unwrap_or_default(),
            text => text,
        };
        Self {
            host: flags.text("host"),
            username: secret("username", "INFLUX_USERNAME"),
            password: secret("password", "INFLUX_PASSWORD"),
            unsafe_ssl: flags.is_on("unsafeSsl"),
        }
    }

    /// `host`: the one that is meant when none was named.
    pub fn connection(&self, host: &str) -> Result<Connection> {
        let host = if self.host.is_empty() { host } else { &self.host };
        let target = Target {
            address: Address::parse(host, false)?,
            unix: None,
            unsafe_ssl: self.unsafe_ssl,
            username: self.username.clone(),
            password: self.password.clone(),
        };
        Ok(Connection::new(target, WaitHooks::default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_and_places_stand_in_any_order() {
        let read = |arguments: &[&str]| {
            let arguments: Vec<String> = arguments.iter().map(|argument| (*argument).to_owned()).collect();
            Flags::read(&arguments, &["host", "config"], &["finish"])
        };
        let flags =
            read(&["-host", "a:1", "/source", "--config=x", "-finish"]).expect("known").expect("no help");
        assert_eq!((flags.text("host").as_str(), flags.path("config")), ("a:1", Some("x".into())));
        assert!(flags.is_on("finish") && flags.places == [PathBuf::from("/source")]);
        assert!(read(&["-help"]).expect("known").is_none());
        assert_eq!(read(&["-x"]).unwrap_err(), "flag provided but not defined: -x");
        assert_eq!(read(&["-host"]).unwrap_err(), "flag needs an argument: -host");
    }
}
