//! Which nodes a cluster admits, and the runbooks for changing their secret and certificates.

use std::process::Command;

use crate::clustering::cluster::{all_nodes_up, wait_for_three_voters};
use crate::support::receiver::LOCALHOST_PEM;
use crate::support::{Client, Node, free_port, manual_page, wait_until};

/// Like `LOCALHOST_PEM`, a key and a certificate for 127.0.0.1 that is its own CA.
const RENEWED_PEM: &str = include_str!("../support/renewed.pem");

const OLD_SECRET: &str = "the secret from before the rotation";
const NEW_SECRET: &str = "the secret from after the rotation";
const UNENCRYPTED: &str = "traffic between nodes is not encrypted";

fn one_core(configuration: &str) -> String {
    format!("{configuration}\n[engine]\ncores = 1\n")
}

fn start(join: &str, configuration: &str) -> Node {
    Node::start_member_at("127.0.0.1", free_port(), join, &one_core(configuration), |_| {})
}

/// Returns the log of a node on `host` that `member` refuses.
fn refusal(member: &Node, host: &str, configuration: &str) -> String {
    let (join, address) = (member.bind_address.clone(), format!("{host}:{}", free_port()));
    Node::startup_error_with_command(&one_core(configuration), move |command| {
        command.env("TIDEMARK_JOIN", &join).env("TIDEMARK_BIND_ADDRESS", &address);
    })
}

fn wait_for_log(node: &Node, text: &str) {
    wait_until(&format!("the log has {text:?}"), || node.log().contains(text));
}

/// A node's certificate file and CA file.
struct Files(tempfile::TempDir);

impl Files {
    fn new(pem: &str) -> Self {
        let files = Self(tempfile::tempdir().expect("failed to create a temporary directory"));
        files.write(pem, pem);
        files
    }

    fn write(&self, certificate: &str, ca: &str) {
        for (name, text) in [("node.pem", certificate), ("ca.pem", ca)] {
            std::fs::write(self.0.path().join(name), text).expect("failed to write the file");
        }
    }

    fn section(&self) -> String {
        format!("[nodes]\ncertificate = \"{0}/node.pem\"\nca = \"{0}/ca.pem\"", self.0.path().display())
    }
}

/// Sends SIGHUP and waits until the node logs `outcome` once more.
fn reload(node: &Node, outcome: &str) {
    let count = || node.log().matches(outcome).count();
    let before = count();
    node.signal(libc::SIGHUP);
    wait_until(&format!("the log has {outcome:?}"), || count() > before);
}

/// Returns the settings of each step in the manual.
fn secret_runbook() -> Vec<String> {
    let mut sections = manual_page("security.md").split("\n### ");
    let runbook = sections.find(|text| text.starts_with("Rotate the shared secret")).expect("no runbook");
    let blocks = runbook.split("```").filter_map(|block| block.strip_prefix("toml"));
    blocks.map(|block| block.replace("OLD SECRET", OLD_SECRET).replace("NEW SECRET", NEW_SECRET)).collect()
}

#[test]
fn secret_runbook_keeps_quorum_writes_available() {
    let old = format!("[nodes]\nshared-secret = \"{OLD_SECRET}\"");
    let first = start("", &old);
    let join = first.bind_address.clone();
    let mut nodes = [first, start(&join, &old), start(&join, &old)];
    wait_for_three_voters(&nodes);
    nodes[0].client().query("", "CREATE DATABASE d WITH REPLICATION 3");
    let mut points = 0;
    let mut write = |client: &Client| {
        points += 1;
        let reply = client.write("db=d&consistency=quorum", &format!("m v=1 {points}"));
        assert_eq!(reply.status, 204, "{}", reply.body);
    };
    nodes.iter().for_each(|node| write(&node.client()));

    for settings in secret_runbook() {
        for at in 0..nodes.len() {
            let other = nodes[(at + 1) % nodes.len()].client();
            std::thread::scope(|scope| {
                let restart = scope.spawn(|| {
                    nodes[at].configuration = one_core(&settings);
                    nodes[at].stop();
                    nodes[at].restart();
                    wait_until("all nodes are up", || all_nodes_up(&nodes));
                });
                wait_until("the node has restarted", || {
                    write(&other);
                    restart.is_finished()
                });
            });
        }
    }

    for node in &nodes {
        node.client().query_until("d", "SELECT count(v) FROM m", &format!(",{points}]"));
        for text in ["different secrets", OLD_SECRET, NEW_SECRET, UNENCRYPTED] {
            assert!(!node.log().contains(text), "the log has {text:?}");
        }
    }
    nodes[2].kill();
    nodes[2].configuration = one_core(&old);
    nodes[2].spawn();
    wait_for_log(&nodes[2], "different secrets");
}

#[test]
fn sighup_replaces_the_ca_and_ignores_bad_files() {
    let (files, both) = (Files::new(LOCALHOST_PEM), format!("{LOCALHOST_PEM}{RENEWED_PEM}"));
    let first = start("", &files.section());
    for (certificate, ca) in [(LOCALHOST_PEM, &*both), (RENEWED_PEM, &*both), (RENEWED_PEM, RENEWED_PEM)] {
        files.write(certificate, ca);
        reload(&first, "reloaded the node certificate and CA");
    }
    for (certificate, ca) in [("", RENEWED_PEM), (RENEWED_PEM, ""), (LOCALHOST_PEM, RENEWED_PEM)] {
        files.write(certificate, ca);
        reload(&first, "failed to reload the node certificate and CA");
    }
    // Joining takes a connection in each direction.
    start(&first.bind_address, &Files::new(RENEWED_PEM).section());
}

#[test]
fn node_with_a_certificate_for_another_address_is_refused() {
    let files = Files::new(LOCALHOST_PEM);
    let first = start("", &files.section());
    let log = refusal(&first, "127.0.0.2", &files.section());
    assert!(log.contains("is not valid for its address 127.0.0.2:"), "{log}");
    let servers = first.client().query("", "SHOW SERVERS");
    assert!(servers.contains("127.0.0.1") && !servers.contains("127.0.0.2"), "{servers}");
}

#[test]
fn loopback_node_advertises_its_hostname() {
    let (first, port) = (start("", ""), free_port());
    let named = |command: &mut Command| _ = command.env("TIDEMARK_HOSTNAME", "localhost");
    let _second = Node::start_member_at("127.0.0.1", port, &first.bind_address, &one_core(""), named);
    first.client().query_until("", "SHOW SERVERS", &format!("\"localhost:{port}\""));
}

#[test]
fn server_with_auth_admits_nodes_only_with_a_secret() {
    let mut first = start("", "auth-enabled = true");
    let log = refusal(&first, "127.0.0.1", "");
    assert!(log.contains("admits only authenticated nodes"), "{log}");

    let with_secret = format!("auth-enabled = true\n[nodes]\nshared-secret = \"{NEW_SECRET}\"");
    first.stop();
    first.configuration = one_core(&with_secret);
    first.restart();
    start(&first.bind_address, &with_secret);
}

#[test]
fn cluster_with_auth_and_no_secret_restarts_but_does_not_grow() {
    let first = start("", "");
    let mut nodes = [start(&first.bind_address, ""), first];
    nodes[0].client().query("", "CREATE DATABASE d WITH REPLICATION 2");
    nodes[0].client().query("", "CREATE USER a WITH PASSWORD 'b' WITH ALL PRIVILEGES");
    for node in &mut nodes {
        node.stop();
        node.configuration = one_core("auth-enabled = true");
    }
    nodes.iter_mut().for_each(Node::spawn);
    for node in &nodes {
        wait_for_log(node, "any local process can bypass");
        wait_until("the node serves", || node.client().try_request("GET", "/ping", &[], b"").is_some());
    }
    wait_until("both nodes store a write", || {
        nodes[0].client().write("db=d&consistency=all&u=a&p=b", "m v=1").status == 204
    });
    let log = refusal(&nodes[0], "127.0.0.1", "");
    assert!(log.contains("admits only authenticated nodes"), "{log}");
}

#[test]
fn unencrypted_port_for_other_machines_causes_a_warning() {
    let warns = |section: &str| {
        let open = |command: &mut Command| _ = command.env("TIDEMARK_BIND_ADDRESS", "0.0.0.0:0");
        let node = Node::start_prepared(&one_core(section), open);
        wait_for_log(&node, "listening for other nodes");
        node.log().contains(UNENCRYPTED)
    };
    assert!(warns(&format!("[nodes]\nshared-secret = \"{NEW_SECRET}\"")));
    assert!(!warns(&Files::new(LOCALHOST_PEM).section()));
}
