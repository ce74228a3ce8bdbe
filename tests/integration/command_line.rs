//! The programs' command lines: configuration values, versions, and output that nobody reads.

use std::process::Command;

use crate::backup::printed;

fn tidemarkd(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidemarkd"));
    command.args(arguments);
    command
}

#[test]
fn configuration_values_that_influxdb_accepts_are_accepted() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    // The setting is a line of the section, or an environment variable if the section is empty.
    let check = |section: &str, setting: &str, expected: &str| {
        let mut command = tidemarkd(&["config", "-config"]);
        let mut text = "[meta]\ndir = \"m\"\n[data]\ndir = \"d\"\n".to_owned();
        match section {
            "" => _ = command.envs(setting.split_once('=')),
            _ => text += &format!("[{section}]\n{setting}\n"),
        }
        std::fs::write(file.path(), text).expect("written");
        let output = printed(&command.arg(file.path()).output().expect("it runs"));
        assert!(output.contains(expected), "{setting}: {output}");
    };
    check("", "INFLUXDB_HTTP_ENQUEUED_WRITE_TIMEOUT=30000000000", "\"30000000000ns\"");
    check("", "INFLUXDB_HTTP_MAX_BODY_SIZE=-1", "max-body-size = 0\n");
    check("", "INFLUXDB_HTTP_MAX_ROW_LIMIT=0x10", "max-row-limit = 16\n");
    check("http", "max-connection-limit = -1", "max-connection-limit = 0\n");
    check("http", "unix-socket-permissions = \"\"", "unix-socket-permissions = \"0777\"");
    check("http", "unix-socket-permissions = 770", "unix-socket-permissions = \"770\"");
    check("http", "unix-socket-group = 42", "unix-socket-group = \"42\"");
    check("http", "access-log-status-filters = [404]", "[\"404\"]");
    check("coordinator", "max-select-point = -1", "max-select-point = 0\n");
    check("coordinator", "query-timeout = \"+1m.5s1\u{3bc}s\"", "+1m.5s");
    check("logging", "level = \"fatal\"", "level = \"error\"");
    check("logging", "level = \"\"\nformat = \"\"", "level = \"info\"");
    check("tls", "min-version = \"tls1.0\"", "min-version = \"tls1.2\"");
    check(
        "tls",
        "ciphers = [\"TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305\", \"TLS_RSA_WITH_AES_128_CBC_SHA\"]",
        "ciphers = [\"TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256\"]",
    );
}
