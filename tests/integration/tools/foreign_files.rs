//! Checks that no command deletes or overwrites a foreign file, that is, one that it did not create.
//!
//! Tidemark recognizes its own directories by a marker file (`.tidemark-work` or `.tidemark-backup`). An
//! "unmarked" directory lacks that file, because an earlier release wrote it. The file `catalogue` holds the
//! metadata of such a backup.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;

use tidemark_meta::codec::{decode_meta, encode_meta};

use crate::backups::backup::{stdout_of_success, tidemarkd};
use crate::migration::move_in::create_weekly_source;
use crate::support::repository::{Repository, Run};
pub use crate::support::repository::{path_str, read_tree};
use crate::support::{Node, wait_until};
use crate::tools::shell::{import, shell};

pub const ONE_CORE: &str = "[engine]\ncores = 1";

/// Returns the error message of a command that must exit with status 1.
#[track_caller]
pub fn stderr_of_failure(output: &Output) -> String {
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{}{error}", String::from_utf8_lossy(&output.stdout));
    error
}

/// Starts a node with one point in the database `d`.
pub fn node_with_point() -> Node {
    let node = Node::start(ONE_CORE);
    node.client().query("", "CREATE DATABASE d");
    assert_eq!(node.client().write("db=d", "m v=1 1").status, 204);
    node
}

/// Creates a file that stands for a user's own data, which no command may modify.
pub fn create_user_file(path: PathBuf) -> PathBuf {
    fs::create_dir_all(path.parent().expect("path has no parent")).expect("failed to create the directory");
    fs::write(&path, "keep").expect("failed to write the file");
    path
}

#[track_caller]
pub fn assert_unchanged(path: &Path) {
    assert_eq!(fs::read_to_string(path).ok().as_deref(), Some("keep"), "{}", path.display());
}

fn run_import(node: &Node, work: &Path, source: &Path) -> Output {
    tidemarkd(
        node,
        &["import-influxdb", "-host", &node.client().address, "-work", path_str(work), path_str(source)],
    )
}

#[test]
fn import_rejects_a_foreign_work_directory() {
    let node = Node::start(ONE_CORE);
    let disk = node.data_root().join("disk");
    create_weekly_source(&disk.join("influxdb"), 1);
    create_user_file(disk.join("notes.txt"));
    create_user_file(disk.join("lock"));
    let before = read_tree(&disk);
    assert!(
        stderr_of_failure(&run_import(&node, &disk, &disk.join("influxdb")))
            .contains("new or empty directory")
    );
    assert_eq!(read_tree(&disk), before);
}

#[test]
fn import_removes_only_a_work_directory_that_it_created() {
    let mut node = Node::start(ONE_CORE);
    node.stop();
    create_weekly_source(&node.data_root().join("source"), 1);
    let work = node.data_root().join("data/move-in");
    stdout_of_success(&tidemarkd(&node, &["import-influxdb", "source"]));
    assert!(!work.exists(), "{:?}", read_tree(&work).keys());
    fs::create_dir(&work).expect("failed to create the directory");
    stdout_of_success(&tidemarkd(&node, &["import-influxdb", "source"]));
    assert_eq!(fs::read_dir(&work).expect("the directory was removed").count(), 0);
}

#[test]
fn import_keeps_other_files_among_unpacked_archives() {
    let node = Node::start(ONE_CORE);
    let [source, work] = ["source", "work"].map(|name| node.data_root().join(name));
    create_weekly_source(&source, 1);
    stdout_of_success(&run_import(&node, &work, &source));
    let user_file = create_user_file(work.join("1-1-0-0000000000000000.unpacked/0/notes.txt"));
    stdout_of_success(&run_import(&node, &work, &source));
    assert_unchanged(&user_file);
}

pub fn backup(node: &Node, flags: &[&str], directory: &Path) -> Output {
    tidemarkd(node, &[&["backup", "-host", &node.client().address], flags, &[path_str(directory)]].concat())
}

#[test]
fn backup_and_prune_reject_a_foreign_directory() {
    let node = node_with_point();
    for name in ["backup.log", "files/a.jpg", "data/photos/2024/a.jpg", "data/2024/10/a.jpg", "catalogue"] {
        let repository = Repository::new();
        let file = create_user_file(repository.path.join(name));
        repository.backup(&node, "").fails_with("choose a new or empty one");
        repository.run("backup prune -keep-last 1").fails_with(path_str(&repository.path));
        assert_eq!(repository.tree(), BTreeMap::from([(file, b"keep".to_vec())]));
    }
}

#[test]
fn backup_continues_without_its_marker_and_keeps_other_files() {
    let (node, repository) = (node_with_point(), Repository::new());
    repository.snapshot(&node, "");
    fs::remove_file(repository.path.join(".tidemark-backup")).expect("failed to remove the file");
    let user_files =
        [repository.files("tsm")[0].with_file_name("notes"), repository.path.join("photos/a.jpg")]
            .map(create_user_file);
    repository.backup(&node, "-db d").succeeds().prints("downloaded 0 bytes");
    node.client().query("", "DROP DATABASE d");
    repository.snapshot(&node, "");
    user_files.iter().for_each(|path| assert_unchanged(path));
}

#[test]
fn portable_backup_only_adds_files() {
    let node = node_with_point();
    let directory = node.data_root().join("backup");
    let now = chrono::Utc::now();
    let times = (0..60).map(|seconds| now + chrono::TimeDelta::seconds(seconds));
    let names = times.map(|time| time.format("%Y%m%dT%H%M%SZ.meta").to_string());
    let user_files: Vec<_> =
        names.chain(["copy/a.txt".to_owned()]).map(|name| create_user_file(directory.join(name))).collect();
    stdout_of_success(&backup(&node, &["-portable"], &directory));
    user_files.iter().for_each(|path| assert_unchanged(path));
    assert_eq!(
        read_tree(&directory).len(),
        user_files.len() + 3,
        "a manifest, the metadata and one shard are added"
    );
}

#[test]
fn export_influxdb_does_not_write_outside_its_directory() {
    let repository = Repository::released();
    let path = repository.path.join("catalogue");
    let mut metadata = decode_meta(&fs::read(&path).expect("failed to read the file"))
        .expect("failed to decode the metadata");
    Arc::make_mut(&mut metadata.databases[0]).name = "../../escaped".to_owned();
    fs::write(&path, encode_meta(&metadata)).expect("failed to write the metadata file");
    Run::of(repository.command("export-influxdb -backup").arg("out")).fails_with("invalid name");
    assert!(!repository.sibling("escaped").exists());
}

#[test]
fn a_pid_file_does_not_replace_another_file() {
    let directory = tempfile::tempdir().expect("failed to create a temporary directory");
    let file = create_user_file(directory.path().join("tidemark.conf"));
    let path = file.clone();
    let log =
        Node::startup_error_with_command(ONE_CORE, move |command| _ = command.arg("-pidfile").arg(&path));
    assert!(log.contains("is not a pid file"), "{log}");
    assert_unchanged(&file);
}

#[test]
fn a_unix_socket_is_replaced_only_if_it_is_stale() {
    let directory = tempfile::tempdir().expect("failed to create a temporary directory");
    let path = directory.path().join("socket");
    let configuration = format!("unix-socket-enabled = true\nbind-socket = {path:?}\n{ONE_CORE}");
    let listener = UnixListener::bind(&path).expect("failed to bind a socket");
    assert!(Node::startup_error(&configuration).contains("in use by another process"));
    UnixStream::connect(&path).expect("the listener's socket was replaced");
    drop(listener);
    let _node = Node::start(&configuration);
    UnixStream::connect(&path).expect("failed to connect to the server's socket");
}

#[test]
fn a_server_does_not_start_on_a_backup() {
    let node = node_with_point();
    let directory = node.data_root().join("backup");
    stdout_of_success(&backup(&node, &[], &directory));
    let (before, path) = (read_tree(&directory), directory.clone());
    let log = Node::startup_error_with_command(ONE_CORE, move |command| {
        _ = command.env("TIDEMARK_DATA_DIR", &path)
    });
    assert!(log.contains("tidemarkd restore"), "{log}");
    assert_eq!(read_tree(&directory), before);
}

#[test]
fn a_server_with_metadata_does_not_start_on_a_backup() {
    let mut node = node_with_point();
    let [directory, link] = ["backup", "link"].map(|name| node.data_root().join(name));
    stdout_of_success(&backup(&node, &[], &directory));
    node.stop();
    symlink(&directory, &link).expect("failed to create the symlink");
    let released = Repository::released();
    let backups = || (read_tree(&directory), released.tree());
    let check = |key: &'static str, path: PathBuf| {
        let (before, root) = (backups(), node.data_root().to_owned());
        let log = Node::startup_error_with_command(ONE_CORE, move |command| {
            command.env("TIDEMARK_META_DIR", root.join("meta")).env("TIDEMARK_DATA_DIR", root.join("data"));
            command.env("TIDEMARK_DATA_WAL_DIR", root.join("wal")).env(key, &path);
        });
        assert!(log.contains("tidemarkd restore"), "{key}: {log}");
        assert_eq!(backups(), before, "{key}");
    };
    check("TIDEMARK_DATA_DIR", directory.clone());
    check("TIDEMARK_META_DIR", link);
    check("TIDEMARK_DATA_WAL_DIR", directory.join("files"));
    check("TIDEMARK_DATA_DIR", released.path.clone());
    check("TIDEMARK_DATA_WAL_DIR", released.path.join("data"));
}

#[test]
fn a_server_starts_if_a_backup_was_written_into_its_own_directory() {
    let mut node = node_with_point();
    // An earlier release accepted the server's data directory as the backup destination. Simulate that by
    // copying the backup's metadata file there.
    fs::copy(Repository::released().path.join("catalogue"), node.data_root().join("data/catalogue"))
        .expect("failed to copy the file");
    assert!(
        stderr_of_failure(&backup(&node, &[], &node.data_root().join("data")))
            .contains("data directory of a server")
    );
    node.stop();
    node.restart();
}

#[test]
fn removing_a_hint_journal_keeps_other_files() {
    let mut node = Node::start_member("");
    let mut peer = Node::start_member(&node.bind_address);
    node.client().query("", "CREATE DATABASE d WITH REPLICATION 2");
    let write = |level: &str| node.client().write(&format!("db=d&consistency={level}"), "m v=1 1").status;
    wait_until("both replicas accept a write", || write("all") == 204);
    peer.stop();
    assert_eq!(write("one"), 204);
    node.stop();
    // Each core has its own queue in `hints/<node>/<core index>`. There is no core 2024, so the node sends
    // the hints of this queue and then removes it.
    let hints = fs::read_dir(node.data_root().join("data/hints")).expect("failed to list the hints");
    let queues = hints.flatten().next().expect("no hint queue").path();
    let queue = queues.join("2024");
    fs::rename(queues.join("0"), &queue).expect("failed to rename the queue");
    let file = create_user_file(queue.join("a.jpg"));
    node.restart();
    peer.restart();
    wait_until("the queue is removed", || fs::read_dir(&queue).map_or(0, Iterator::count) <= 1);
    node.stop();
    assert_unchanged(&file);
}

#[test]
fn output_files_replace_only_earlier_output() {
    let node = node_with_point();
    stdout_of_success(&backup(&node, &[], &node.data_root().join("backup")));
    let lines = node.data_root().join("lines");
    fs::write(&lines, "m v=2 2\nm v= 3\n").expect("failed to write the file");
    // Each closure returns the command's standard error.
    let commands: [&dyn Fn(&str) -> String; 4] = [
        &|path| shell(&node, &["-export", "-path", path]).err,
        &|path| shell(&node, &["-export", "-compressed", "-path", path]).err,
        &|path| {
            let output = tidemarkd(&node, &["inspect", "export", "-path", path, "backup"]);
            String::from_utf8_lossy(&output.stderr).into_owned()
        },
        &|path| import(&node, &lines, &["-database", "d", "-rejects", path]).err,
    ];
    for (at, command) in commands.into_iter().enumerate() {
        let path = create_user_file(node.data_root().join(at.to_string()));
        assert!(command(path_str(&path)).contains("is not earlier output"), "command {at}");
        assert_unchanged(&path);
        fs::remove_file(&path).expect("failed to remove the file");
        let first = (command(path_str(&path)), fs::read(&path).expect("failed to read the file"));
        assert_eq!(
            (command(path_str(&path)), fs::read(&path).expect("failed to read the file")),
            first,
            "command {at}"
        );
    }
}

#[test]
fn an_import_does_not_overwrite_its_input_or_a_foreign_resume_file() {
    let node = node_with_point();
    let path = node.data_root().join("rejects");
    let content =
        b"# DML\n# CONTEXT-DATABASE:d\n# CONTEXT-RETENTION-POLICY:\n# unable to parse x\nm v=2 2\nm,t=\xff v=3 3\n";
    fs::write(&path, content).expect("failed to write the file");
    assert_eq!(import(&node, &path, &["-rejects", path_str(&path)]).status, 1);
    assert_eq!(fs::read(&path).expect("failed to read the file"), content);
    // The last line is not UTF-8, so the import stops and tries to save its position in a resume file.
    let user_files =
        ["rejects.resume", "rejects.resume.new"].map(|name| create_user_file(node.data_root().join(name)));
    assert!(import(&node, &path, &[]).err.contains("is not UTF-8"));
    user_files.iter().for_each(|path| assert_unchanged(path));
}

#[test]
fn an_export_that_cannot_start_keeps_the_previous_one() {
    let node = node_with_point();
    let path = node.data_root().join("export.gz");
    // An earlier release left an empty gzip stream when an export failed.
    let empty = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast()).finish();
    fs::write(&path, empty.expect("failed to compress")).expect("failed to write the file");
    let export =
        |database| shell(&node, &["-export", "-compressed", "-database", database, "-path", path_str(&path)]);
    assert_eq!(export("d").err, "");
    let previous = fs::read(&path).expect("failed to read the file");
    assert!(export("mistyped").err.contains("database not found"));
    assert_eq!(fs::read(&path).expect("failed to read the file"), previous);
}

#[test]
fn an_export_does_not_replace_a_hand_written_import_file() {
    let node = node_with_point();
    let path = node.data_root().join("import");
    for policy in ["", "CREATE RETENTION POLICY p ON e DURATION 1d REPLICATION 1\n"] {
        let content = format!("# DDL\nCREATE DATABASE e\n{policy}# DML\n# CONTEXT-DATABASE: e\nm v=1 1\n");
        fs::write(&path, &content).expect("failed to write the file");
        assert!(shell(&node, &["-export", "-path", path_str(&path)]).err.contains("is not earlier output"));
        assert_eq!(fs::read_to_string(&path).expect("failed to read the file"), content);
    }
}

#[test]
fn shell_output_redirection_replaces_only_query_results() {
    let node = node_with_point();
    let path = node.data_root().join("out.csv");
    let check = |content: &[u8], is_replaced: bool| {
        fs::write(&path, content).expect("failed to write the file");
        let run = shell(
            &node,
            &["-format", "csv", "-execute", &format!("\\o {}\nSHOW DATABASES", path_str(&path))],
        );
        assert_eq!(
            run.err.starts_with("note: the previous content"),
            is_replaced,
            "{content:?}: {}",
            run.err
        );
        assert_eq!(fs::read(&path).expect("failed to read the file") != content, is_replaced, "{content:?}");
    };
    check(b"name,time,v\nm,1,1\n", true);
    check(b"name,name\ndatabases,old\n", true);
    check(b"[meta]\ndir = \"meta\"\n", false);
    check(b"name: app\nversion: 1\n", false);
    check(b"name,email\na,b\n", false);
    check(b"\\o out.csv\nSHOW DATABASES\n", false);
    check(b"1234\n", false);
    check(b"# DDL\nCREATE DATABASE d\n", false);
    check(b"#!/bin/sh\n", false);
    check(b"\x1f\x8b\x08", false);
    check(b"SQLite format 3\0", false);
}

/// Returns the command lines of `tidemark -export` and `tidemarkd inspect export`. Each ends with `-path`,
/// and the caller appends the value.
pub fn export_commands(node: &Node) -> [String; 2] {
    let directory = node.data_root().join("backup");
    stdout_of_success(&backup(node, &[], &directory));
    let address = node.client().address.replace(':', " -port ");
    [
        format!("'{}' -host {address} -export -path", env!("CARGO_BIN_EXE_tidemark")),
        format!("'{}' inspect export '{}' -path", env!("CARGO_BIN_EXE_tidemarkd"), path_str(&directory)),
    ]
}

pub fn run_script(directory: &Path, script: &str) -> Output {
    fs::create_dir_all(directory).expect("failed to create the directory");
    Command::new("sh")
        .args(["-ec", script])
        .current_dir(directory)
        .output()
        .expect("failed to run the command")
}

#[test]
fn an_export_that_fails_midway_keeps_the_previous_one() {
    let node = node_with_point();
    let directory = node.data_root().join("exports");
    for export in export_commands(&node) {
        stdout_of_success(&run_script(&directory, &format!("{export} export")));
        let before = read_tree(&directory);
        for name in ["export", "new"] {
            let output = run_script(&directory, &format!("trap '' XFSZ; ulimit -f 0; {export} {name}"));
            assert!(stderr_of_failure(&output).contains("File too large"), "{export}");
            assert_eq!(read_tree(&directory), before, "{export}");
        }
    }
}

#[test]
fn an_export_writes_through_links_pipes_and_descriptors() {
    let node = node_with_point();
    for (at, export) in export_commands(&node).iter().enumerate() {
        for script in [
            "mkdir a; ln -s ../file a/link; EXPORT a/link; EXPORT a/link; test -L a/link; cat file",
            "mkfifo pipe; timeout 60 cat pipe & EXPORT pipe; wait; test -p pipe",
            "EXPORT /dev/stdout",
            "touch out; exec 3<out; EXPORT /dev/stdout >out; cat <&3",
        ] {
            let output =
                run_script(&node.data_root().join(at.to_string()), &script.replace("EXPORT", export));
            assert!(stdout_of_success(&output).ends_with("m v=1 1\n"), "{export}: {script}");
        }
    }
}

#[test]
fn an_export_of_corrupt_data_keeps_the_previous_one() {
    let node = node_with_point();
    let (directory, [_, export]) = (node.data_root().join("exports"), export_commands(&node));
    stdout_of_success(&run_script(&directory, &format!("{export} export")));
    let previous = fs::read(directory.join("export")).expect("failed to read the file");
    let mut files = read_tree(&node.data_root().join("backup")).into_keys();
    fs::write(files.find(|path| path_str(path).ends_with(".tsm")).expect("no TSM file found"), "x")
        .expect("failed to write the file");
    assert!(stderr_of_failure(&run_script(&directory, &format!("{export} export"))).contains(".partial"));
    assert_eq!(fs::read(directory.join("export")).expect("failed to read the file"), previous);
    assert_eq!(read_tree(&directory).len(), 2);
}

#[test]
fn redirection_replaces_earlier_results_in_every_format() {
    let node = node_with_point();
    for format in ["column", "csv", "json", "table", "vertical", "markdown", "ndjson", "flatcsv"] {
        for query in ["SELECT * FROM m", "SHOW DATABASES"] {
            let path = node.data_root().join(format);
            let run = |script: &str| shell(&node, &["-database", "d", "-format", format, "-execute", script]);
            let results = run(query).out;
            assert!(!results.is_empty(), "{format}");
            fs::write(&path, results).expect("failed to write the file");
            let rerun = run(&format!("\\o {}\n{query}", path_str(&path)));
            assert!(rerun.status == 0 && rerun.err.starts_with("note: "), "{format}: {query}: {}", rerun.err);
            fs::remove_file(&path).expect("failed to remove the file");
        }
    }
}

#[test]
fn hand_written_files_that_resemble_output_are_kept() {
    let node = node_with_point();
    let [path, lines] = ["by-hand", "lines"].map(|name| node.data_root().join(name));
    fs::write(&lines, "m v=2 2\n").expect("failed to write the file");
    for content in [
        "# DML\n# CONTEXT-DATABASE:d\n# CONTEXT-RETENTION-POLICY:autogen\n# my data\nm v=5 5\n",
        "# DDL\nCREATE DATABASE a\nCREATE DATABASE b\n",
        "# DDL\nCREATE DATABASE a\n# DML\n",
    ] {
        fs::write(&path, content).expect("failed to write the file");
        assert_eq!(shell(&node, &["-export", "-path", path_str(&path)]).status, 1);
        assert_eq!(import(&node, &lines, &["-database", "d", "-rejects", path_str(&path)]).status, 1);
        assert_eq!(fs::read_to_string(&path).expect("failed to read the file"), content);
    }
}

#[test]
fn backup_with_a_wrong_selection_changes_nothing() {
    let node = node_with_point();
    let directory = node.data_root().join("backup");
    stdout_of_success(&backup(&node, &[], &directory));
    let before = read_tree(&directory);
    for (flags, expected) in [
        ("-db typo", "database not found"),
        ("-db d -rp typo", "retention policy not found"),
        ("-start 2030-01-01T00:00:00Z -end 2020-01-01T00:00:00Z", "time range is empty"),
        ("-shard 99", "shard 99 not found"),
    ] {
        let error = stderr_of_failure(&backup(&node, &flags.split(' ').collect::<Vec<_>>(), &directory));
        assert!(error.contains(expected), "{flags}: {error}");
        assert_eq!(read_tree(&directory), before, "{flags}");
    }
}

#[test]
fn backup_rejects_a_target_inside_a_server() {
    let node = node_with_point();
    for name in ["meta", "meta/new", "wal", "wal/new/new", "data/data", "data/new", "new/../wal"] {
        for flags in [&[][..], &["-portable"]] {
            let error = stderr_of_failure(&backup(&node, flags, &node.data_root().join(name)));
            assert!(error.contains("directory of a server"), "{name}: {error}");
        }
    }
    assert!(["meta/new", "wal/new", "data/new"].iter().all(|name| !node.data_root().join(name).exists()));
}
