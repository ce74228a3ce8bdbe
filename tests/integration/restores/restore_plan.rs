//! Tests that a restore names its source and target, and refuses to guess either.

use std::fs;

use crate::backups::backup::command;
use crate::clustering::cluster::three_nodes;
use crate::migration::import_schema_changes::{import, portable_backup};
use crate::support::Node;
use crate::support::points::{QUIET, assert_points, execute, node_with, write};
use crate::support::repository::{Fault, Repository, Run, find_files, path_str, read_tree};

fn cluster_of(repository: &Repository, snapshot: usize) -> String {
    repository.list()[snapshot]["cluster"].as_str().expect("no cluster").to_owned()
}

#[test]
fn dry_run_prints_the_plan_of_the_real_run() {
    let (node, repository) = (node_with(&["m v=1 1"]), Repository::new());
    execute(&node, "CREATE USER u WITH PASSWORD 'secret'; GRANT READ ON d TO u");
    let id = repository.snapshot(&node, "");
    execute(&node, "DROP DATABASE d; DROP USER u");
    let (cluster, dry_run) = (cluster_of(&repository, 0), repository.restore(&node, "-dry-run").succeeds());
    let dry_run = dry_run
        .prints(&format!("source: cluster {cluster}, snapshot {id}"))
        .prints(&format!("target: cluster {cluster} at http://{}", node.client().address))
        .prints("create: retention policy d.autogen\n")
        .prints("create: user u\n")
        .prints("add: 1 shard groups of d.autogen");
    let (plan, _) = dry_run.text.split_once("nothing was changed").expect("no last line");
    let text = repository.restore(&node, "").succeeds().text;
    assert!(text.starts_with(plan), "{text}");
    repository.restore(&node, "-replace").succeeds().prints("replace: 1 shard groups of d.autogen");
}

#[test]
fn output_ends_with_the_statement_that_makes_the_history_visible() {
    let (node, repository) = (Node::start(QUIET), Repository::new());
    execute(&node, "CREATE DATABASE d WITH NAME \"all time\"");
    write(&node, "d", &["m v=1 1"]);
    repository.snapshot(&node, "");
    let portable = portable_backup(&node);
    let commands: [&dyn Fn() -> Run; 3] =
        [&|| repository.restore(&node, ""), &|| portable.restore(&node, ""), &|| {
            import(&portable, &node, "")
        }];
    for command in commands {
        execute(&node, "DROP DATABASE d; CREATE DATABASE d");
        let text = command().succeeds().prints("use d.autogen, but").text;
        let statement = "ALTER RETENTION POLICY \"all time\" ON d DEFAULT";
        assert_eq!(text.lines().last(), Some(statement), "{text}");
        assert_points(&node, "d", &[]);
        execute(&node, statement);
        assert_points(&node, "d", &["m v=1 1"]);
        assert!(!command().succeeds().text.contains("ALTER RETENTION POLICY"));
    }
}

#[test]
fn output_ends_with_the_dropped_users_that_have_returned() {
    let (node, repository) = (node_with(&["m v=1 1"]), Repository::new());
    execute(&node, "CREATE USER boss WITH PASSWORD 'secret' WITH ALL PRIVILEGES");
    execute(&node, "CREATE USER fired WITH PASSWORD 'secret'; CREATE USER kept WITH PASSWORD 'secret'");
    repository.snapshot(&node, "");
    execute(&node, "DROP USER boss; DROP USER fired");
    let text = repository.restore(&node, "").succeeds().text;
    let ending = "note: the dropped administrator boss can log in again; to undo that, run: DROP USER boss\n\
                  note: the dropped user fired can log in again; to undo that, run: DROP USER fired\n";
    assert!(text.ends_with(ending) && !text.contains("DROP USER kept"), "{text}");
    for target in [&node, &Node::start(QUIET)] {
        assert!(!repository.restore(target, "").succeeds().text.contains("DROP USER"));
    }
}

#[test]
fn shared_repository_never_supplies_another_cluster_on_a_guess() {
    let (ours, other, repository) = (node_with(&["m v=1 1"]), node_with(&["m v=2 1"]), Repository::new());
    execute(&other, "CREATE DATABASE e");
    write(&other, "e", &["m v=3 1"]);
    repository.snapshot(&ours, "");
    let hint = format!("e.autogen; to read them, add -snapshot {}", repository.snapshot(&other, ""));
    let [own_flag, other_flag] = [0, 1].map(|at| format!("-cluster {}", cluster_of(&repository, at)));

    repository.restore(&ours, "-replace").succeeds().prints(&other_flag).prints(&hint);
    assert_points(&ours, "d", &["m v=1 1"]);
    repository.restore(&ours, "-db e").fails_with("only the snapshots of other clusters").prints(&other_flag);
    repository.restore(&ours, &format!("-db e {other_flag}")).succeeds();
    assert_points(&ours, "e", &["m v=3 1"]);

    let new = Node::start(QUIET);
    let export = |flags: &str| {
        Run::of(
            repository.command(&format!("export-influxdb {flags} -backup")).arg(repository.sibling("out")),
        )
    };
    for run in [repository.restore(&new, ""), repository.run("inspect export"), export("")] {
        run.fails_with("several clusters").prints(&own_flag).prints(&other_flag);
    }
    repository.restore(&new, "-cluster 1").fails_with("no snapshot matches -cluster");
    repository.restore(&new, "-db e").succeeds();
    repository.restore(&new, &own_flag).succeeds();
    assert_points(&new, "d", &["m v=1 1"]);
    repository.run(&format!("inspect export {own_flag}")).succeeds().prints("m v=1 ");
    export(&own_flag).succeeds();
}

#[test]
fn export_and_inspect_combine_snapshots_as_restore_does() {
    let (node, repository) = (node_with(&["m v=1 1", "m v=2 100"]), Repository::new());
    execute(&node, "CREATE DATABASE e");
    let first = repository.snapshot(&node, "");
    write(&node, "e", &["n v=3 1"]);
    write(&node, "d", &["m v=4 300"]);
    repository.snapshot(&node, "-db e");
    repository.snapshot(&node, "-db d -start 1970-01-12T00:00:00Z");
    let out = repository.sibling("out");
    let export =
        |flags: &str| Run::of(repository.command(&format!("export-influxdb {flags} -backup")).arg(&out));

    export("-dry-run").succeeds().prints("create: retention policy d.autogen, with 3 shard groups");
    export("-dry-run -config unused").succeeds().prints("-config is not used");
    assert!(!out.exists());
    export("").succeeds().prints("d.autogen: 3 values").prints("e.autogen: 1 values");
    repository.run("inspect export").succeeds().prints("m v=2 ").prints("n v=3 ").prints("m v=4 ");
    let text = repository.run(&format!("inspect export -snapshot {first}")).succeeds().prints("m v=2 ").text;
    assert!(!text.contains("m v=4 "), "{text}");
}

#[test]
fn subscriptions_are_created_in_another_cluster_only_on_request() {
    let (live, test, repository) = (node_with(&["m v=1 1"]), Node::start(QUIET), Repository::new());
    execute(&live, "CREATE SUBSCRIPTION s ON d.autogen DESTINATIONS ALL 'http://user:secret@127.0.0.1:9'");
    repository.snapshot(&live, "");
    let has_subscription = |node: &Node| execute(node, "SHOW SUBSCRIPTIONS").contains("127.0.0.1:9");

    let run = repository.restore(&test, "").fails_with("MISSING: subscription s of d.autogen to 127.0.0.1:9");
    assert!(!run.prints("-subscriptions create").text.contains("secret"));
    assert_points(&test, "d", &["m v=1 1"]);
    repository.restore(&test, "-subscriptions skip").succeeds().prints("left out: subscription s");
    assert!(!has_subscription(&test));
    repository.restore(&test, "-subscriptions create").succeeds();
    assert!(has_subscription(&test));

    execute(&live, "DROP DATABASE d");
    repository.restore(&live, "").succeeds();
    assert!(has_subscription(&live));
}

#[test]
fn restore_without_a_named_target_changes_nothing() {
    let (node, repository) = (node_with(&["m v=1 1"]), Repository::new());
    repository.snapshot(&node, "");
    execute(&node, "DROP MEASUREMENT m");
    for (flags, expected) in [
        ("-newdb=", "under the name \"\""),
        ("-db d -rp autogen -newrp=a/b -dry-run", "under the name \"a/b\""),
        ("-db= -replace", "the selected name is empty"),
    ] {
        repository.restore(&node, flags).fails_with(expected);
    }
    assert_points(&node, "d", &[]);

    let data = repository.sibling("data");
    let restore = || Run::of(repository.command("restore -dry-run").env("HOME", repository.sibling("home")));
    // The machine's own configuration would name a target.
    if !fs::exists("/etc/tidemark/tidemark.conf").unwrap_or(true) {
        restore().fails_with("no target: add -host");
        assert!(!data.exists());
        fs::create_dir(&data).expect("failed to create the directory");
        restore().succeeds().prints(&format!("target: a new server in {}", data.display()));
    }
}

#[test]
fn stopped_node_of_a_cluster_is_refused_as_a_target() {
    let (mut nodes, repository) = (three_nodes(), Repository::new());
    repository.snapshot(&nodes[0], "");
    nodes.iter_mut().for_each(|node| node.kill());
    repository.restore_stopped(&nodes[0], "").fails_with("start the cluster, and use -host");
}

#[test]
fn dry_run_refuses_a_target_that_cannot_start() {
    let (mut node, repository) = (node_with(&["m v=1 1"]), Repository::new());
    repository.snapshot(&node, "");
    repository.restore_stopped(&node, "-dry-run").fails_with("a server is running on");
    node.stop();
    Fault::FlipEarly.apply(&find_files(&node.data_root().join("meta"), "snap")[0]);
    repository.restore_stopped(&node, "-dry-run").fails_with("inspect verify");
}

#[test]
fn export_only_reads_a_stopped_server_and_survives_a_corrupt_group() {
    let (mut node, repository) = (node_with(&["m v=1 1"]), Repository::new());
    repository.snapshot(&node, "");
    write(&node, "d", &["m v=2 1000"]);
    node.kill();
    let export =
        |name: &str| Run::of(&mut command(&node, &["export-influxdb", path_str(&repository.sibling(name))]));
    let before = read_tree(node.data_root());
    export("whole").succeeds().prints("d.autogen: 2 values");
    assert!(read_tree(node.data_root()) == before, "the export has changed the server's files");
    Fault::FlipEarly.apply(&find_files(node.data_root(), "tsm")[0]);
    export("partial").fails_with("MISSING: d.autogen, group 1").prints("d.autogen: 1 values");
    let data = node.data_root().join("data");
    for dir in [data.join("wal").canonicalize().expect("no WAL"), data] {
        fs::remove_dir_all(&dir).and_then(|()| fs::create_dir(&dir)).expect("failed to empty the directory");
        export("nothing").fails_with("has no WAL").prints("nothing was changed");
    }
}
