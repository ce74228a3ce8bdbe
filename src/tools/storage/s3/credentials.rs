//! Access keys, from the AWS CLI's sources in its order: variables, the credentials file,
//! `credential_process`, the config file. A source that only the AWS CLI supports yields to keys in the
//! variables or the credentials file. Otherwise it is an error, because skipping it would select another
//! identity.

use std::process::{Command, Stdio};
use std::sync::Once;

use chrono::{DateTime, Utc};
use serde_json::Value;
use tidemark_cli::errln;

use super::settings::{Section, Settings};
use crate::{Error, Result};

const UNSUPPORTED_KEY_PREFIXES: [&str; 4] = ["role_arn", "sso_", "web_identity_token_file", "login_session"];

/// Does not implement `Debug`, so that it cannot be printed by accident.
#[derive(Clone, Default)]
pub(super) struct Credentials {
    pub key_id: String,
    pub secret: String,
    pub token: Option<String>,
    /// The `credential_process` that renews the keys.
    process: Option<String>,
    /// When the keys were last requested, and when they expire.
    lifetime: Option<(DateTime<Utc>, DateTime<Utc>)>,
}

impl Credentials {
    pub(super) fn find(settings: &Settings<'_>) -> Result<Self> {
        let profile = &settings.profile;
        let from_section = |section: &Section| {
            Self::from_keys(&|name| section.get(&name.to_lowercase()).cloned())
                .map_err(|error| error.context(format!("profile {profile}")))
        };
        let (mut problems, process) =
            (settings.problems.clone(), settings.find(&[], &["credential_process"]));
        let advice = "select a profile with `credential_process = aws configure export-credentials";
        let mut found = Self::from_keys(&|name| settings.variable(name))?;
        if found.is_none() {
            let mut keys = settings.credentials.keys().chain(settings.config.keys());
            if let Some(key) = keys.find(|key| UNSUPPORTED_KEY_PREFIXES.iter().any(|it| key.starts_with(it)))
            {
                problems.push(format!(
                    "{key} in profile {profile} is not supported; {advice} --profile {profile}`"
                ));
            }
            if process.is_none() && settings.variable("AWS_WEB_IDENTITY_TOKEN_FILE").is_some() {
                problems.push(format!("AWS_WEB_IDENTITY_TOKEN_FILE is not supported; {advice}`"));
            }
            found = from_section(&settings.credentials)?;
        }
        if let Some(credentials) = found {
            // A command may open its storage several times.
            static NOTED: Once = Once::new();
            let note = |problem| errln!("note: {problem}; continuing with the static keys");
            NOTED.call_once(|| problems.iter().for_each(note));
            return Ok(credentials);
        }
        match (problems.into_iter().next(), process) {
            (Some(problem), _) => Err(problem.into()),
            (None, Some((_, command))) => Self::from_process(&command),
            (None, None) => from_section(&settings.config)?.ok_or(
                format!(
                    "no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, add them to profile \
                 {profile}, or {advice} --profile NAME`"
                )
                .into(),
            ),
        }
    }

    fn from_keys(get: &dyn Fn(&str) -> Option<String>) -> Result<Option<Self>> {
        match (get("AWS_ACCESS_KEY_ID"), get("AWS_SECRET_ACCESS_KEY")) {
            (Some(key_id), Some(secret)) => {
                Ok(Some(Self { key_id, secret, token: get("AWS_SESSION_TOKEN"), ..Self::default() }))
            }
            (Some(_), None) => Err("AWS_ACCESS_KEY_ID is set, but AWS_SECRET_ACCESS_KEY is not".into()),
            (None, Some(_)) => Err("AWS_SECRET_ACCESS_KEY is set, but AWS_ACCESS_KEY_ID is not".into()),
            (None, None) => Ok(None),
        }
    }

    /// Runs `command` without a shell. Errors quote neither its arguments nor its output.
    fn from_process(command: &str) -> Result<Self> {
        let words = shlex::split(command).unwrap_or_default();
        let (program, arguments) = words.split_first().ok_or("credential_process is not a valid command")?;
        let error = |problem: &str| Error::from(format!("credential_process {program} {problem}"));
        let output = Command::new(program).args(arguments).stderr(Stdio::inherit()).output();
        let output = output.map_err(|cause| error(&format!("failed to start: {cause}")))?;
        if !output.status.success() {
            return Err(error(&format!("failed ({})", output.status)));
        }
        let json = serde_json::from_slice::<Value>(&output.stdout).ok().filter(|json| json["Version"] == 1);
        let json = json.ok_or_else(|| error("did not print JSON with \"Version\": 1"))?;
        let text = |name: &str| json[name].as_str().filter(|text| !text.is_empty()).map(str::to_owned);
        let required = |name| text(name).ok_or_else(|| error(&format!("printed no {name}")));
        let expiration = text("Expiration").map(|time| time.parse()).transpose();
        let expiration =
            expiration.map_err(|_| error("printed an Expiration that is not in RFC 3339 format"))?;
        Ok(Self {
            key_id: required("AccessKeyId")?,
            secret: required("SecretAccessKey")?,
            token: text("SessionToken"),
            process: Some(command.to_owned()),
            lifetime: expiration.map(|expiration| (Utc::now(), expiration)),
        })
    }

    /// Returns false if the keys are static.
    pub(super) fn renew(&mut self) -> Result<bool> {
        let Some(command) = &self.process else { return Ok(false) };
        *self = Self::from_process(command)?;
        Ok(true)
    }

    /// Renews the keys once half of their remaining lifetime has passed. Fails only if they have expired.
    pub(super) fn keep_fresh(&mut self, now: DateTime<Utc>) -> Result<()> {
        let Some((requested, expiration)) = self.lifetime else { return Ok(()) };
        if now - requested < expiration - now {
            return Ok(());
        }
        self.lifetime = Some((now, expiration));
        self.renew().map(drop).or_else(|error| if now < expiration { Ok(()) } else { Err(error) })
    }
}
