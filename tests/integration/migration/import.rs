//! `tidemark -import` reports every failure and leaves the target's retention policies unchanged.

use crate::support::Node;
use crate::tools::foreign_files::node_with_point;
use crate::tools::shell::{ShellOutput, import, shell};

fn import_text(node: &Node, text: &str) -> ShellOutput {
    import_text_with(node, text, &["-database", "d"])
}

fn import_text_with(node: &Node, text: &str, flags: &[&str]) -> ShellOutput {
    let path = node.data_root().join("import");
    std::fs::write(&path, text).expect("failed to write the import file");
    import(node, &path, flags)
}

#[test]
fn import_fails_with_the_cause_of_a_skipped_line() {
    let node = node_with_point();
    for (text, cause) in [
        ("name,time,depth\npond,1700000000,1.5\n", "If the file is CSV"),
        ("#datatype measurement,double\nname;depth\npond;1,5\n", "line 2 is neither"),
        ("[{\"m\": 1}]\n", "If the file is JSON"),
        ("m v= 2\nm v=3 3\n", "line 1 is neither line protocol (missing field value)"),
        ("# DDL\nCREATE DATABSE e\n# DML\n", "line 2: error parsing query"),
        ("CREATE DATABASE e\nm v=\n", "1 statement failed"),
        ("CREATE RETENTION POLICY p ON absent DURATION 1d REPLICATION 1\n", "database not found"),
    ] {
        let run = import_text(&node, text);
        assert!(run.status == 1 && run.err.contains(cause), "{text:?}: {} {}", run.status, run.err);
    }
    assert!(node.client().query("d", "SELECT v FROM m").contains("[[1,1]]"));
}

#[test]
fn import_sets_policies_only_on_new_databases() {
    let node = node_with_point();
    let export = |database: &str| {
        format!(
            "# DDL\nCREATE DATABASE {database}\n\
             ALTER RETENTION POLICY autogen ON {database} DURATION 720h REPLICATION 1 SHARD DURATION 24h\n\
             CREATE RETENTION POLICY p ON {database} DURATION 48h REPLICATION 1 SHARD DURATION 24h DEFAULT\n\
             CREATE USER u WITH PASSWORD '{database}'; CREATE DATABASE {database} WITH NAME autogen\n# DML\n"
        )
    };
    let policies = |database| {
        shell(&node, &["-format", "csv", "-database", database, "-execute", "SHOW RETENTION POLICIES"]).out
    };
    import_text(&node, &export("fresh"));
    assert!(policies("fresh").ends_with("autogen,720h0m0s,24h0m0s,1,false\np,48h0m0s,24h0m0s,1,true\n"));
    let run = import_text(&node, &export("d"));
    assert!(
        policies("d").ends_with("autogen,0s,168h0m0s,1,true\np,48h0m0s,24h0m0s,1,false\n"),
        "{}",
        policies("d")
    );
    assert!(run.status == 0 && run.err.contains("note: line 3: "), "{}", run.err);
}

#[test]
fn context_comment_after_byte_order_mark_is_recognized() {
    let node = node_with_point();
    node.client().query("", "CREATE DATABASE e");
    let run = import_text_with(
        &node,
        "\u{feff}# CONTEXT-DATABASE: d\nm v=2 2\n\u{feff}# CONTEXT-DATABASE: e\nm v=3 3\n",
        &[],
    );
    assert_eq!(run.status, 0, "{}", run.err);
    assert!(node.client().query("e", "SELECT v FROM m").contains("[[3,3]]"));
}

#[test]
fn import_can_replace_default_policy_of_new_database() {
    let node = node_with_point();
    let run = import_text_with(
        &node,
        "CREATE DATABASE e\nCREATE RETENTION POLICY p ON e DURATION 48h REPLICATION 1\n\
         DROP RETENTION POLICY autogen ON e\nALTER RETENTION POLICY p ON e DEFAULT\n\
         # CONTEXT-DATABASE: e\nm v=1\n",
        &[],
    );
    assert_eq!((run.status, run.err.as_str()), (0, ""));
}

#[test]
fn write_only_user_can_import_into_existing_database() {
    let mut node = node_with_point();
    let path = node.data_root().join("export");
    let path_arg = path.to_str().expect("path is not UTF-8");
    assert_eq!(shell(&node, &["-export", "-database", "d", "-path", path_arg]).err, "");
    node.client().query(
        "",
        "CREATE USER root WITH PASSWORD 'p' WITH ALL PRIVILEGES; CREATE USER w WITH PASSWORD 'p'; \
         GRANT WRITE ON d TO w",
    );
    node.stop();
    node.configuration = format!("auth-enabled = true\n{}", node.configuration);
    node.restart();
    let run = import(&node, &path, &["-username", "w", "-password", "p"]);
    assert_eq!(run.status, 0, "{}", run.err);
    std::fs::write(&path, "CREATE DATABASE other\n").expect("failed to write the file");
    assert_eq!(import(&node, &path, &["-username", "w", "-password", "p"]).status, 1);
}
