//! The tools fail at once, with the cause and the remedy, if waiting cannot help. They announce a retry.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use crate::backups::backup::{command, stdout_of_success, tidemarkd};
use crate::support::receiver::SELF_SIGNED_PEM;
use crate::support::{Node, Receiver, free_port, wait_until};

fn start_with_tls() -> Node {
    let mut node = Node::start("");
    node.kill();
    let pem = node.data_root().join("localhost.pem");
    std::fs::write(&pem, SELF_SIGNED_PEM).expect("failed to write the certificate");
    node.configuration = format!("https-enabled = true\nhttps-certificate = {pem:?}");
    node.spawn();
    wait_until("the node responds", || node.client().try_request("GET", "/ping", &[], b"").is_some());
    node
}

#[test]
fn wrong_address_or_login_fails_without_retries() {
    let node = Node::start("auth-enabled = true");
    node.client().query("", "CREATE USER root WITH PASSWORD 'p' WITH ALL PRIVILEGES");
    let (member, tls_node) = (Node::start_member(""), start_with_tls());
    let (plain, tls) = (node.client().address, tls_node.client().address);
    let local = |port| format!("127.0.0.1:{port}");
    for (host, expected) in [
        (local(free_port()), "check that the server is running"),
        (member.bind_address.clone(), "not its RPC or backup port"),
        (local(Receiver::start(404).port), "is not the HTTP API of a Tidemark server"),
        (local(Receiver::start(200).port), "is not the HTTP API of a Tidemark server"),
        (format!("https://{plain}"), "the server does not use TLS"),
        (tls.clone(), "requires TLS"),
        (format!("https://{tls}"), "SSL_CERT_FILE"),
        (format!("https://{tls}"), "is self-signed or from an unknown authority"),
        (plain.clone(), "refused access: authorization failed"),
    ] {
        let output =
            tidemarkd(&node, &["backup", "-host", &host, "-username", "root", "-password", "x", "backup"]);
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{host}: {error}");
        assert!(error.contains(expected) && !error.contains("retrying"), "{host}: {error}");
    }
}

#[test]
fn self_signed_certificate_is_trusted_if_it_is_named() {
    let node = start_with_tls();
    let host = format!("https://{}", node.client().address);
    let pem = node.data_root().join("localhost.pem");
    let mut shell = Command::new(env!("CARGO_BIN_EXE_tidemark"));
    shell.args(["-host", &host, "-execute", "CREATE DATABASE db"]).env("SSL_CERT_FILE", &pem);
    wait_until("the shell succeeds", || shell.output().is_ok_and(|output| output.status.success()));
    let backup = command(&node, &["backup", "-host", &host, "backup"]).env("SSL_CERT_FILE", &pem).output();
    stdout_of_success(&backup.expect("failed to run the backup"));
}

#[test]
fn retry_prints_a_note_before_waiting() {
    let (node, overloaded) = (Node::start(""), Receiver::start(503));
    let host = format!("127.0.0.1:{}", overloaded.port);
    let mut backup = command(&node, &["backup", "-host", &host, "backup"]);
    let mut child = backup.stderr(Stdio::piped()).spawn().expect("failed to start the backup");
    let line = BufReader::new(child.stderr.take().expect("stderr is not piped")).lines().next();
    child.kill().and_then(|()| child.wait()).expect("failed to stop the backup");
    let line = line.expect("no output").expect("failed to read the output");
    assert_eq!(line, "note: the server responded with status 503; retrying for up to 51 s");
}
