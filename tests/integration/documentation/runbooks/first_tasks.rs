//! Pastes the commands for a new operator's first tasks into one shell, as a reader would.

use std::net::Ipv4Addr;

use super::bash;
use crate::support::{Node, manual_page};

/// Returns the `sh` blocks between a heading and the next one.
fn blocks(page: &str, heading: &str) -> Vec<&'static str> {
    let (_, rest) = manual_page(page).split_once(&format!("# {heading}\n")).expect("no such heading");
    let section = rest.split("\n##").next().unwrap_or(rest);
    section.split("```").filter_map(|block| block.strip_prefix("sh\n")).collect()
}

/// Runs `script` in an empty home directory, and returns its output. Every command must succeed.
fn paste(script: &str) -> String {
    const PRELUDE: &str = "set -eu -o pipefail; trap 'kill $(jobs -p) || true; wait' EXIT";
    let home = tempfile::tempdir().expect("failed to create a temporary directory");
    bash::run(PRELUDE, script, |command| command.env("HOME", home.path()).current_dir(home.path()))
}

#[test]
fn three_nodes_on_one_machine_survive_a_kill() {
    // The guide's ports are fixed, so each run of the tests takes a loopback address of its own.
    let address = Ipv4Addr::from(0x7f40_0000 + std::process::id()).to_string();
    let script = blocks("cluster.md", "Try three nodes on one machine").concat();
    let output = paste(&script.replace("127.0.0.1", &address));
    assert!(output.contains(" a    0.5\n"), "{output}");
    assert_eq!(output.matches("the cluster is healthy: 3 nodes").count(), 2, "{output}");
}

#[test]
fn device_token_writes_until_it_is_revoked_even_after_an_undone_drop() {
    let node = Node::start("auth-enabled = true");
    let token = blocks("security.md", "Give a device a token");
    let undo = blocks("backup.md", "Undo an accidental drop or delete");
    let [create_user, create_token, write, revoke] = token[..] else { panic!("other steps: {token:?}") };
    let [list, restore, count] = undo[..] else { panic!("other steps: {undo:?}") };
    let back_up = blocks("backup.md", "Back up").concat();
    let steps = [
        "tidemark() { command tidemark -host localhost:8086 \"$@\"; }",
        &blocks("security.md", "Users and privileges").concat(),
        &create_user.replace("$(openssl rand -hex 16)", "random"),
        create_token,
        write,
        &blocks("backup.md", "Backup and restore").concat(),
        &back_up,
        "tidemark -execute 'DROP DATABASE metrics'",
        &back_up,
        &format!("ID=$({} | awk 'NR == 2 {{ print $1 }}')", list.trim()),
        restore,
        count,
        write,
        revoke,
        write,
    ];
    let output = paste(&steps.join("\n").replace("localhost:8086", &node.client().address));
    let statuses = output.lines().filter_map(|line| line.strip_prefix("HTTP/1.1 ")?.get(..3));
    assert_eq!(Vec::from_iter(statuses), ["204", "204", "401"], "{output}");
    assert!(output.contains("count_pressure\n---- --------------\n0    1\n"), "{output}");
}
