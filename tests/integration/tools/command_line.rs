//! Command-line behavior: configuration values, aliases, version output, and unwritable output streams.

use std::fs::File;
use std::io::PipeWriter;
use std::process::Command;

use crate::backups::backup::stdout_of_success;
use crate::support::Node;
use crate::tools::foreign_files::ONE_CORE;

fn tidemarkd(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidemarkd"));
    command.args(arguments);
    command
}

#[test]
fn config_accepts_values_that_influxdb_accepts() {
    let file = tempfile::NamedTempFile::new().expect("failed to create a temporary file");
    // `setting` is a line in the configuration file's `section`. If `section` is "", it is an environment
    // variable instead.
    let check = |section: &str, setting: &str, expected: &str| {
        let mut command = tidemarkd(&["config", "-config"]);
        let mut text = "[meta]\ndir = \"m\"\n[data]\ndir = \"d\"\n".to_owned();
        match section {
            "" => _ = command.envs(setting.split_once('=')),
            _ => text += &format!("[{section}]\n{setting}\n"),
        }
        std::fs::write(file.path(), text).expect("failed to write the configuration");
        let output =
            stdout_of_success(&command.arg(file.path()).output().expect("failed to run the command"));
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

fn closed_pipe() -> PipeWriter {
    std::io::pipe().expect("failed to create a pipe").1
}

#[test]
fn closed_pipe_does_not_change_exit_code() {
    let check = |mut command: Command, expected| {
        let status =
            command.stdout(closed_pipe()).stderr(closed_pipe()).status().expect("failed to run the command");
        assert_eq!(status.code(), Some(expected), "{command:?}");
    };
    check(tidemarkd(&["help"]), 0);
    check(tidemarkd(&["config", "-config", "/dev/null"]), 0);
    check(tidemarkd(&["unknown"]), 1);
    let mut shell = Command::new(env!("CARGO_BIN_EXE_tidemark"));
    shell.arg("-unknown");
    check(shell, 2);

    let mut node =
        Node::start_prepared(ONE_CORE, |command| _ = command.stdout(closed_pipe()).stderr(closed_pipe()));
    node.client().query("", "CREATE DATABASE d");
    assert_eq!(node.client().write("db=d", "m v=1 1").status, 204);
    let command = |arguments: &[&str]| crate::backups::backup::command(&node, arguments);
    check(command(&["backup", "-host", &node.client().address, "backup"]), 0);
    check(command(&["inspect", "backup"]), 0);
    check(command(&["inspect", "verify", "backup"]), 0);
    node.stop();
}

#[test]
fn output_to_a_full_disk_is_an_error() {
    let full = File::options().write(true).open("/dev/full").expect("failed to open /dev/full");
    let output = tidemarkd(&["config", "-config", "/dev/null"])
        .stdout(full)
        .output()
        .expect("failed to run the command");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
}

#[test]
fn every_spelling_of_version_prints_the_commit() {
    let expected = format!("(git: {} {})", env!("TIDEMARK_BRANCH"), env!("TIDEMARK_COMMIT"));
    for argument in ["version", "-version", "--version"] {
        let output = stdout_of_success(&tidemarkd(&[argument]).output().expect("failed to run the command"));
        assert!(output.starts_with("Tidemark v") && output.contains(&expected), "{output}");
    }
    let mut git = Command::new("git");
    git.args(["--git-dir=.git", "rev-parse", "HEAD"]).current_dir(env!("CARGO_MANIFEST_DIR"));
    let is_checkout = git.output().is_ok_and(|output| output.status.success());
    assert_eq!(env!("TIDEMARK_COMMIT") != "unknown", is_checkout);
}

#[test]
fn old_command_names_run_the_new_commands() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let run = |line: &str| {
        let output = tidemarkd(&Vec::from_iter(line.split(' ')))
            .current_dir(&dir)
            .output()
            .expect("failed to run the command");
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    for (old, new) in [
        ("move-in -plan absent", "import-influxdb -dry-run absent"),
        ("move-out -backup absent out", "export-influxdb -backup absent out"),
    ] {
        let (code, error) = run(old);
        assert!(code == Some(1) && error.contains("absent"), "{old}: {error}");
        assert_eq!(run(new), (code, error));
    }
}

#[test]
fn octal_integer_socket_mode_is_rejected() {
    let file = tempfile::NamedTempFile::new().expect("failed to create a temporary file");
    let text = "[meta]\ndir = \"m\"\n[data]\ndir = \"d\"\n[http]\nunix-socket-permissions = 0o660\n";
    std::fs::write(file.path(), text).expect("failed to write the configuration");
    let output =
        tidemarkd(&["config", "-config"]).arg(file.path()).output().expect("failed to run the command");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains("unix-socket-permissions"), "{error}");
}
