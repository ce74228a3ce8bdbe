//! Tests that tokens, `APPEND` grants and series limits survive restarts, renames, backups and restores.

use serde_json::Value;

use crate::support::Node;
use crate::support::points::{execute, node_with};
use crate::support::repository::{Repository, Run};
use crate::tools::shell::shell;

/// Returns the secret of a new token.
fn create_token(node: &Node, clauses: &str) -> String {
    let response = execute(node, &format!("CREATE TOKEN {clauses}"));
    let response: Value = serde_json::from_str(&response).expect("invalid JSON");
    response["results"][0]["series"][0]["values"][0][0].as_str().expect("no token").to_owned()
}

/// Returns a node with a limited database `d`, and the token of the user `sensor`, who may append to it.
fn shared_node() -> (Node, String) {
    let node = node_with(&["m v=1 1"]);
    execute(&node, "CREATE USER root WITH PASSWORD 'p' WITH ALL PRIVILEGES");
    execute(&node, "CREATE USER sensor WITH PASSWORD 'p'; GRANT APPEND ON d TO sensor");
    execute(&node, "ALTER DATABASE d SERIES LIMIT 100");
    let token = create_token(&node, "t FOR sensor WITH DURATION 30d");
    (node, token)
}

fn restart_with_authentication(node: &mut Node) {
    node.configuration = format!("auth-enabled = true\n{}", node.configuration);
    node.kill();
    node.restart();
}

/// Returns the status of a write with a token.
fn write_status(node: &Node, database: &str, token: &str) -> u16 {
    let (path, authorization) = (format!("/write?db={database}"), format!("Token {token}"));
    node.client().request("POST", &path, &[("Authorization", &authorization)], b"m v=2").status
}

#[track_caller]
fn assert_shows(node: &Node, statement: &str, expected: &str) {
    let response = execute(node, statement);
    assert!(response.contains(expected), "{statement}: {response}");
}

#[test]
fn tokens_grants_and_limits_survive_a_rename_and_a_restart() {
    let (mut node, token) = shared_node();
    execute(&node, "ALTER DATABASE d RENAME TO e");
    node.stop();
    node.restart();
    assert_shows(&node, "SHOW GRANTS FOR sensor", r#"[["e","APPEND"]]"#);
    assert_shows(&node, "SHOW SERIES LIMITS", r#"[["e",100,null,null,null]]"#);
    restart_with_authentication(&mut node);
    assert_eq!(write_status(&node, "e", &token), 204);
}

#[test]
fn new_server_gets_tokens_grants_and_limits() {
    let ((source, token), repository) = (shared_node(), Repository::new());
    // More than one command holds.
    for batch in 0..21 {
        execute(
            &source,
            &String::from_iter((0..10).map(|at| format!("CREATE TOKEN t{batch}_{at} FOR root;"))),
        );
    }
    repository.snapshot(&source, "");
    for is_stopped in [false, true] {
        let mut target = Node::start("");
        if is_stopped {
            target.stop();
            repository.restore_stopped(&target, "").succeeds();
            target.restart();
        } else {
            repository.restore(&target, "").succeeds().prints("create: 210 tokens of user root");
        }
        for statement in ["SHOW TOKENS", "SHOW GRANTS FOR sensor", "SHOW SERIES LIMITS"] {
            assert_eq!(execute(&target, statement), execute(&source, statement));
        }
        assert!(!repository.restore(&target, "").succeeds().text.contains("tokens of user"));
        restart_with_authentication(&mut target);
        assert_eq!(write_status(&target, "d", &token), 204);
    }
}

#[test]
fn existing_user_gets_no_tokens() {
    let ((node, _), repository) = (shared_node(), Repository::new());
    repository.snapshot(&node, "");
    execute(&node, "DROP TOKEN t FOR sensor; CREATE TOKEN rotated FOR sensor");
    let other = Node::start("");
    execute(&other, "CREATE USER sensor WITH PASSWORD 'p'");
    for target in [&node, &other] {
        repository.restore(target, "").succeeds().prints("left out: 1 token of user sensor");
        assert!(!execute(target, "SHOW TOKENS").contains(r#""sensor","t""#));
    }
    execute(&other, "DROP USER sensor");
    repository.restore(&other, "").succeeds();
    assert_shows(&other, "SHOW TOKENS", r#"["sensor","t","#);
}

#[test]
fn same_user_without_any_token_makes_the_restore_incomplete() {
    let ((node, _), repository) = (shared_node(), Repository::new());
    repository.snapshot(&node, "");
    // An interrupted restore leaves the same state.
    execute(&node, "DROP TOKEN t FOR sensor");
    repository.restore(&node, "").fails_with("MISSING: 1 token of user sensor");
    assert!(!execute(&node, "SHOW TOKENS").contains("sensor"));
}

#[test]
fn administrator_is_not_advised_to_drop_itself() {
    let ((source, _), repository, target) = (shared_node(), Repository::new(), Node::start(""));
    create_token(&source, "t FOR root");
    repository.snapshot(&source, "");
    execute(&target, "CREATE USER root WITH PASSWORD 'p' WITH ALL PRIVILEGES");
    repository.restore(&target, "").succeeds().prints("log in as an administrator of another name");
}

#[test]
fn part_of_a_backup_has_the_grants_and_the_limit_but_no_tokens() {
    let (source, _) = shared_node();
    for (backup_flags, restore_flags) in [("-db d", "-newdb e"), ("", "-db d -newdb e")] {
        let (repository, target) = (Repository::new(), Node::start(""));
        repository.snapshot(&source, backup_flags);
        execute(&target, "CREATE USER sensor WITH PASSWORD 'p'");
        assert!(!repository.restore(&target, restore_flags).succeeds().text.contains("token"));
        assert_shows(&target, "SHOW GRANTS FOR sensor", r#"[["e","APPEND"]]"#);
        assert_shows(&target, "SHOW SERIES LIMITS", r#"[["e",100,"#);
    }
}

#[test]
fn restore_keeps_the_limit_and_the_grant_of_the_target() {
    let ((node, _), repository) = (shared_node(), Repository::new());
    repository.snapshot(&node, "");
    execute(&node, "ALTER DATABASE d SERIES LIMIT 200; REVOKE APPEND ON d FROM sensor");
    let run = repository.restore(&node, "").succeeds();
    run.prints("keep: the series limit of d is 200").prints("keep: the privilege of user sensor on d");
    assert_shows(&node, "SHOW GRANTS FOR sensor", "NO PRIVILEGES");
    execute(&node, "ALTER DATABASE d SERIES LIMIT 0");
    repository.restore(&node, "-measurement m").succeeds().prints("left out: the series limit of d");
    assert!(!execute(&node, "SHOW SERIES LIMITS").contains("values"));
}

#[test]
fn influxdb_formats_report_what_they_leave_out() {
    let ((node, _), repository, portable) = (shared_node(), Repository::new(), Repository::new());
    repository.snapshot(&node, "");
    let export = Run::of(repository.command("export-influxdb -backup").arg(repository.sibling("out")));
    for run in [export, portable.backup(&node, "-portable")] {
        run.succeeds()
            .prints("left out: 1 token of user sensor")
            .prints("left out: the APPEND privilege of user sensor on d")
            .prints("left out: the series limit of d");
    }
    let target = Node::start("");
    portable.restore(&target, "-portable").succeeds();
    assert_shows(&target, "SHOW GRANTS FOR sensor", "NO PRIVILEGES");
}

#[test]
fn shell_and_tools_take_a_token_as_the_password() {
    let ((mut node, sensor), repository) = (shared_node(), Repository::new());
    let root = create_token(&node, "t FOR root");
    restart_with_authentication(&mut node);
    repository.backup(&node, &format!("-password {sensor}")).fails_with("refused access");
    let mut backup = repository.command(&format!("backup -host {}", node.client().address));
    Run::of(backup.env_remove("INFLUX_USERNAME").env("INFLUX_PASSWORD", &root)).succeeds();
    let script = format!("auth {root}\nSHOW USERS");
    for arguments in [&["-password", &root, "-execute", "SHOW USERS"][..], &["-execute", &script]] {
        let output = shell(&node, arguments);
        assert!(output.status == 0 && output.out.contains("sensor"), "{}{}", output.out, output.err);
    }
}
