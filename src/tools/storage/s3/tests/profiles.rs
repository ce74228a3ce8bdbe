//! The AWS CLI's files, and `credential_process`.

use std::fs;

use chrono::{TimeDelta, Utc};
use serde_json::json;
use tempfile::TempDir;

use super::mock::{Fault, MockServer};
use super::{assert_fails, configure, url};
use crate::Result;
use crate::storage::Storage;
use crate::storage::s3::S3Storage;
use crate::storage::s3::config::Config;
use crate::storage::s3::config::locked;

const KEYS: &str = "aws_access_key_id = config\naws_secret_access_key = hunter2\n";

/// A home directory. In its files, `PROCESS` stands for a `credential_process` that prints the issued keys.
struct Home(TempDir);

impl Home {
    fn new(config: &str, credentials: &str) -> Self {
        let home = Self(tempfile::tempdir().unwrap());
        let process = format!("credential_process = cat \"{}/issued keys\"", home.0.path().display());
        fs::create_dir(home.0.path().join(".aws")).unwrap();
        home.write(".aws/config", &config.replace("PROCESS", &process));
        home.write(".aws/credentials", &credentials.replace("PROCESS", &process));
        home.issue("process", None);
        home
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.0.path().join(name), text).unwrap();
    }

    fn issue(&self, name: &str, minutes: Option<i64>) {
        let expiration = minutes.map(|minutes| (Utc::now() + TimeDelta::minutes(minutes)).to_rfc3339());
        let keys = json!({
            "Version": 1, "AccessKeyId": name, "SecretAccessKey": "hunter2", "SessionToken": name,
            "Expiration": expiration,
        });
        self.write("issued keys", &keys.to_string());
    }

    fn load(&self, variables: &[(&str, &str)]) -> Result<Config> {
        let home = self.0.path().to_str().unwrap();
        let defaults = [("HOME", home), ("AWS_ACCESS_KEY_ID", ""), ("AWS_SECRET_ACCESS_KEY", "")];
        configure("bucket", &[variables, &defaults].concat())
    }
}

#[test]
fn address_comes_from_the_variables_and_then_the_profile() {
    let config = "\u{feff}[default]\r\nRegion: eu-west-1\r\ns3 =\r\n  region = nested\r\n\
                  [path]\nregion = not-a-profile\n\
                  [profile path] ; comment\n# region = x\ns3 =\n  addressing_style = path\n\
                  region = eu-north-1\n\
                  [profile \"my minio\"]\n  output =\n  endpoint_url = http://s3.test:9000\n\
                  [profile virtual]\nendpoint_url = http://other\nservices = s\n\
                  s3 =\n\taddressing_style = virtual\n\
                  [services s]\nsts =\n  endpoint_url = http://sts\ns3 =\n  endpoint_url = https://s3.test\n";
    let home = Home::new(config, "");
    home.write("other", "[profile default]\nregion = sa-east-1");
    let check = |profile, variable, expected: &str| {
        let keys = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")];
        assert_eq!(
            url(&home.load(&[("AWS_PROFILE", profile), variable, keys[0], keys[1]]).unwrap()),
            expected
        );
    };
    let none = ("", "");
    check("", none, "https://bucket.s3.eu-west-1.amazonaws.com/k");
    check("", ("AWS_DEFAULT_REGION", "us-west-2"), "https://bucket.s3.us-west-2.amazonaws.com/k");
    check("", ("AWS_CONFIG_FILE", "~/other"), "https://bucket.s3.sa-east-1.amazonaws.com/k");
    check("path", none, "https://s3.eu-north-1.amazonaws.com/bucket/k");
    check("my minio", none, "http://s3.test:9000/bucket/k");
    let ignore = ("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "true");
    check("my minio", ignore, "https://bucket.s3.us-east-1.amazonaws.com/k");
    check("virtual", none, "https://bucket.s3.test/k");
    check("virtual", ("AWS_ENDPOINT_URL", "http://127.0.0.1:9000"), "http://127.0.0.1:9000/bucket/k");
}

#[test]
fn credentials_come_from_the_first_source_that_has_them() {
    let check = |config: &str, credentials: &str, variables: &[(&str, &str)], expected: &str| {
        let found = locked(&Home::new(config, credentials).load(variables).unwrap().credentials).clone();
        assert_eq!(format!("{} {}", found.key_id, found.token.unwrap_or_default()), expected);
    };
    let file = "[default]\naws_access_key_id=a\naws_secret_access_key=b\n\n\
                [nightly] # backups\n# aws_access_key_id = old\n\
                aws_access_key_id = c\naws_secret_access_key = d\naws_session_token = e==\n";
    let variables = [("AWS_ACCESS_KEY_ID", "variable"), ("AWS_SECRET_ACCESS_KEY", "b")];
    check("[default]\nsso_session = s", file, &variables, "variable ");
    check("[default]\nPROCESS", file, &[], "a ");
    check("", file, &[("AWS_PROFILE", "nightly")], "c e==");
    check(&format!("[default]\n{KEYS}PROCESS"), "", &[], "process process");
    check("", "[default]\nPROCESS", &[("AWS_WEB_IDENTITY_TOKEN_FILE", "t")], "process process");
    check(&format!("[default]\n{KEYS}"), "", &[], "config ");
}

#[test]
fn static_keys_and_endpoint_work_despite_an_unusable_profile() {
    let endpoint = ("AWS_ENDPOINT_URL", "http://s3.test");
    let variables = [("AWS_ACCESS_KEY_ID", "config"), ("AWS_SECRET_ACCESS_KEY", "b")];
    for (line, variable) in [
        ("role_arn = arn:aws:iam::1:role/r", ("", "")),
        ("sso_session = s", ("", "")),
        ("stray line", ("", "")),
        ("services = absent", ("", "")),
        ("", ("AWS_WEB_IDENTITY_TOKEN_FILE", "t")),
        ("", ("AWS_CONFIG_FILE", "~/.aws")),
    ] {
        let config = format!("[default]\n{line}");
        let from_file = Home::new(&config, &format!("[default]\n{line}\n{KEYS}")).load(&[variable, endpoint]);
        let from_variables = Home::new(&config, "").load(&[variable, endpoint, variables[0], variables[1]]);
        for loaded in [from_file, from_variables] {
            assert_eq!(locked(&loaded.unwrap().credentials).key_id, "config", "{line} {variable:?}");
        }
    }
}

#[test]
fn unreadable_setting_never_changes_the_endpoint() {
    let check = |line: &str, variable, expected| {
        let home = Home::new(&format!("[default]\n{line}"), &format!("[default]\n{KEYS}"));
        assert_fails(home.load(&[variable]), expected);
    };
    check("endpoint_url = http://other\nservices = typo", ("", ""), "[services typo], which is missing");
    check("endpoint_url s3.test", ("", ""), "line 2 of ");
    check("", ("AWS_CONFIG_FILE", "~/.aws"), "failed to read");
}

#[test]
fn unusable_profile_is_refused_without_quoting_secrets() {
    let check = |line: &str, variable, expected| {
        let result = Home::new(&format!("[default]\n{KEYS}{line}"), "").load(&[variable]);
        assert!(!result.as_ref().is_err_and(|error| error.message().contains("hunter2")));
        assert_fails(result, expected);
    };
    let none = ("", "");
    let advice = "`credential_process = aws configure export-credentials --profile default`";
    check("role_arn = arn:aws:iam::1:role/r", none, advice);
    check("sso_start_url = x", none, advice);
    check("", ("AWS_WEB_IDENTITY_TOKEN_FILE", "t"), "AWS_WEB_IDENTITY_TOKEN_FILE is not supported");
    check("", ("AWS_PROFILE", "typo"), "add them to profile typo");
    check("hunter2", none, "line 4 of ");
    check("services = s", none, "[services s], which is missing");
    check("ca_bundle = /dev/null", none, "ca_bundle in profile default: /dev/null contains no certificate");
    check("s3 =\n addressing_style = dns", none, "must be auto, path or virtual");
    check("credential_process = false hunter2", none, "credential_process false failed");
    check("credential_process = echo 'hunter2", none, "not a valid command");
    check("credential_process = echo hunter2", none, "did not print JSON");
    check(r#"credential_process = echo '{"Version": 1}'"#, none, "printed no AccessKeyId");
}

#[test]
fn process_is_asked_again_before_the_keys_expire() {
    let home = Home::new("[default]\nPROCESS", "");
    home.issue("first", Some(60));
    let config = home.load(&[]).unwrap();
    let key_after = |minutes| {
        let mut credentials = locked(&config.credentials);
        credentials.keep_fresh(Utc::now() + TimeDelta::minutes(minutes)).map(|()| credentials.key_id.clone())
    };
    home.issue("second", Some(60));
    assert_eq!(key_after(29).unwrap(), "first");
    assert_eq!(key_after(31).unwrap(), "second");
    home.write("issued keys", "");
    assert_eq!(key_after(59).unwrap(), "second");
    assert_fails(key_after(61), "did not print JSON");
}

#[test]
fn request_is_repeated_with_renewed_keys() {
    let server = MockServer::start();
    let home = Home::new(&format!("[default]\nPROCESS\nendpoint_url = http://{}", server.address), "");
    home.issue("expired", Some(-1));
    let storage = S3Storage::with_config(home.load(&[]).unwrap());
    home.issue("revoked", Some(60));
    storage.put("k", b"").unwrap();
    home.issue("renewed", Some(60));
    server.inject("PUT", 1, Fault::Error(400, "ExpiredToken"));
    storage.put("k", b"").unwrap();
    let tokens: Vec<_> = server.state().headers.iter().map(|it| it["x-amz-security-token"].clone()).collect();
    assert_eq!(tokens, ["revoked", "revoked", "renewed"]);
    server.inject("PUT", 2, Fault::Error(400, "ExpiredToken"));
    assert_fails(storage.put("k", b""), "ExpiredToken");
}

#[test]
fn virtual_host_is_reached_through_the_proxy() {
    let server = MockServer::start();
    let profile =
        format!("[default]\n{KEYS}endpoint_url = http://localhost\ns3 =\n addressing_style = virtual");
    let proxy = format!("http://user:hunter2@{}", server.address);
    let storage = S3Storage::with_config(
        Home::new(&profile, "").load(&[("HTTP_PROXY", &proxy), ("AWS_MAX_ATTEMPTS", "1")]).unwrap(),
    );
    server.inject("CONNECT", 1, Fault::Error(407, ""));
    assert_fails(
        storage.put("k", b""),
        &format!("bucket.localhost through the proxy {} failed", server.address),
    );
    storage.put("k", b"").unwrap();
    assert_eq!(storage.top_level_names().unwrap(), ["k"]);
    assert_eq!((server.count("CONNECT bucket.localhost:80"), server.count("PUT /k")), (2, 1));
}
