//! Tests of fields with two types: how they are prevented in a cluster, and their backup, restore and export.

use crate::backup::{stdout_of_success, tidemarkd};
use crate::support::{Node, wait_until};

#[test]
fn both_types_of_a_field_survive_backup_restore_and_export() {
    let mut node = Node::start("[engine]\ncores = 1");
    let client = node.client();
    let directory = tempfile::tempdir().expect("failed to create a temporary directory");
    let path = |name: &str| directory.path().join(name).to_str().expect("invalid UTF-8").to_owned();
    let run = |command: &str, arguments: &[&str]| {
        tidemarkd(&node, &[&[command, "-host", &client.address], arguments].concat())
    };
    client.query("", "CREATE DATABASE old; CREATE DATABASE d");
    assert_eq!(client.write("db=old", "m v=1i 1\nm v=2i 2").status, 204);
    assert_eq!(client.write("db=d", "m v=\"two\" 2\nm v=\"three\" 3").status, 204);

    // Restored values do not overwrite values that the shard already has.
    stdout_of_success(&run("backup", &["-db", "old", &path("integers")]));
    stdout_of_success(&run("restore", &["-db", "old", "-newdb", "d", &path("integers")]));
    stdout_of_success(&run("backup", &["-db", "d", &path("both")]));
    stdout_of_success(&run("restore", &["-db", "d", "-newdb", "copy", &path("both")]));
    for database in ["d", "copy"] {
        for (statement, expected) in [
            ("SHOW FIELD KEYS", r#"[["v","integer"],["v","string"]]"#),
            ("SELECT v FROM m", "[[1,1]]"),
            ("SELECT v::string FROM m", r#"[[2,"two"],[3,"three"]]"#),
        ] {
            let result = client.query(database, statement);
            assert!(result.contains(expected), "{database}: {statement}: {result}");
        }
    }

    let portable = run("backup", &["-portable", "-db", "d", &path("portable")]);
    let error = String::from_utf8_lossy(&portable.stderr);
    assert!(!portable.status.success() && error.contains("InfluxDB allows one type"), "{error}");

    node.stop();
    let export = stdout_of_success(&tidemarkd(&node, &["inspect", "export", "-db", "copy"]));
    let lines: Vec<&str> = export.lines().filter(|line| line.starts_with("m ")).collect();
    assert_eq!(lines, ["m v=1i 1", "m v=\"two\" 2", "m v=\"three\" 3"]);
}

/// Three of five nodes are a majority, but some fields are known only to the other two.
#[test]
fn field_gets_no_second_type_while_all_its_replicas_are_down() {
    const WEEK: u64 = 7 * 86_400;
    let mut nodes = vec![Node::start_member("")];
    let join_address = nodes[0].bind_address.clone();
    nodes.extend((1..5).map(|_| Node::start_member(&join_address)));
    let client = nodes[4].client();
    wait_until("the cluster has five voters", || {
        let metrics = client.request("GET", "/metrics", &[], b"").body;
        metrics.lines().any(|line| line.starts_with("tidemark_meta_voters{") && line.ends_with(" 5"))
    });
    nodes[0].client().query("", "CREATE DATABASE d WITH REPLICATION 2");
    // Each of the five shard groups has a different type authority.
    let lines = |value| (0..60).map(move |index| format!("m{index},s=a v={value} {}\n", index % 5 * WEEK));
    let integers: String = lines("1i").collect();
    wait_until("all replicas have the integers", || {
        nodes[0].client().write("db=d&precision=s&consistency=all", &integers).status == 204
    });
    nodes[..2].iter_mut().for_each(Node::kill);
    wait_until("the majority has a leader", || !client.query("", "CREATE DATABASE other").contains("error"));
    wait_until("the majority accepts new fields", || client.write("db=other", "m v=1").status == 204);

    let write = |line: String| client.write("db=d&precision=s&consistency=any", &line).status;
    let statuses: Vec<u16> = lines("\"text\"").map(write).collect();
    assert!(statuses.contains(&400) && !statuses.contains(&204), "{statuses:?}");
}
