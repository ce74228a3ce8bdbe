//! Tests of the S3 storage against a mock server. `scripts/test-long s3` tests it against a real one.

mod bucket;
mod config;
mod locks;
mod mock;
mod profiles;
mod requests;
mod signals;
mod transfers;

use std::time::Duration;

use self::mock::MockServer;
use super::S3Storage;
use super::config::Config;
use super::signature::sign;
use crate::Result;

const SECRET: &str = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY";
const ATTEMPTS_MAX: usize = 5;

/// Returns the configuration for `variables`, which override the example credentials of the S3 manual.
fn configure(path: &str, variables: &[(&str, &str)]) -> Result<Config> {
    let defaults = [("AWS_ACCESS_KEY_ID", "AKIAIOSFODNN7EXAMPLE"), ("AWS_SECRET_ACCESS_KEY", SECRET)];
    let find = |name: &str| {
        variables.iter().chain(&defaults).find(|(key, _)| *key == name).map(|(_, value)| value.to_string())
    };
    Config::new(path, &find)
}

/// Returns a configuration with short waits and small parts.
fn mock_config(server: &MockServer, path: &str) -> Config {
    mock_config_with(server, path, &[])
}

fn mock_config_with(server: &MockServer, path: &str, variables: &[(&str, &str)]) -> Config {
    let (url, attempts) = (format!("http://{}", server.address), ATTEMPTS_MAX.to_string());
    let defaults =
        [("AWS_ENDPOINT_URL", &*url), ("AWS_MAX_ATTEMPTS", &attempts), ("AWS_SESSION_TOKEN", "t0ken")];
    let config = configure(path, &[variables, &defaults].concat()).unwrap();
    Config { backoff: Duration::from_millis(1), part_bytes: 1 << 20, ..config }
}

/// Returns the URL of the object `k`.
fn url(config: &Config) -> String {
    sign(config, "GET", Some("k"), &[], Vec::new(), "", Default::default()).uri_ref().unwrap().to_string()
}

fn start() -> (MockServer, S3Storage) {
    let server = MockServer::start();
    let storage = S3Storage::with_config(mock_config(&server, "bucket/p"));
    (server, storage)
}

#[track_caller]
fn assert_fails<T>(result: Result<T>, expected: &str) {
    let error = result.err().expect("the operation succeeded").to_string();
    assert!(error.contains(expected), "{error:?} does not contain {expected:?}");
}

#[test]
fn mock_server_fulfills_the_contract() {
    let server = MockServer::start();
    for path in ["bucket", "bucket/a", "bucket/ab//", "bucket/a b+c/é&<%41>"] {
        // Neither the sibling's objects nor a directory marker make a storage non-empty.
        if path == "bucket/a" {
            server.state().insert("ab-sibling/files/x", b"");
            server.state().insert("a/", b"");
        }
        let storage = S3Storage::with_config(mock_config(&server, path));
        crate::storage::tests::check_contract(&storage, 10, (2 << 20) + 1);
    }
}
