//! Tests commands that run again over the files of an earlier run, which may be edited, corrupt or in use.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::symlink;

use tidemark_shell::export_file::ExportFile;

use crate::backups::backup::{stdout_of_success, tidemarkd};
use crate::migration::move_in::create_weekly_source;
use crate::support::Node;
use crate::tools::foreign_files::{
    backup, export_commands, node_with_point, path_str, read_tree, run_script,
};
use crate::tools::shell::{import, shell};

#[test]
fn redirection_keeps_a_copy_of_anything_but_its_unchanged_output() {
    let node = node_with_point();
    let [path, link] = ["out/data", "link"].map(|name| node.data_root().join(name));
    let directory = node.data_root().join("out");
    fs::create_dir(&directory).expect("failed to create the directory");
    symlink(&path, &link).expect("failed to create the symlink");
    let script = format!("\\o {}\nSHOW DATABASES\nSHOW DATABASES", path_str(&link));
    let redirect = || shell(&node, &["-format", "csv", "-execute", &script]);
    assert_eq!([redirect().err, redirect().err], ["", ""]);
    let results = fs::read_to_string(&path).expect("failed to read the file");
    let contents = ["m v=1 1\n", "name,time,place\nAnn,9,home\n", &format!("{results}my notes\n")];
    for (at, content) in contents.into_iter().enumerate() {
        fs::write(&path, content).expect("failed to write the file");
        let (run, copy) = (redirect(), format!("data.{}", at + 1));
        assert!(run.status == 0 && run.err.contains(&copy), "{content}: {}", run.err);
        assert_eq!(fs::read_to_string(directory.join(copy)).expect("failed to read the copy"), content);
        assert_eq!(fs::read_to_string(&path).expect("failed to read the file"), results);
    }
    assert_eq!(redirect().err, "");
    assert_eq!(read_tree(&directory).len(), contents.len() + 1);
}

#[test]
fn an_import_keeps_a_copy_of_corrected_rejects() {
    let node = node_with_point();
    let [lines, rejects, copy] = ["lines", "rejects", "rejects.1"].map(|name| node.data_root().join(name));
    fs::write(&lines, "m v=2 2\nm v=x 3\n").expect("failed to write the file");
    let run = || import(&node, &lines, &["-database", "d", "-rejects", path_str(&rejects)]);
    run();
    run();
    assert!(!copy.exists());
    let corrected =
        fs::read_to_string(&rejects).expect("failed to read the file").replace("\nm v=x", "\nm v=7");
    fs::write(&rejects, &corrected).expect("failed to write the file");
    assert!(run().err.contains("rejects.1"));
    assert_eq!(fs::read_to_string(copy).expect("failed to read the copy"), corrected);
}

#[test]
fn an_export_removes_only_the_partial_file_of_a_killed_export() {
    let node = node_with_point();
    let lines: String = (2..300).map(|time| format!("m v=1 {time}\n")).collect();
    assert_eq!(node.client().write("db=d", &lines).status, 204);
    for (at, export) in export_commands(&node).iter().enumerate() {
        let directory = node.data_root().join(at.to_string());
        let run = || stdout_of_success(&run_script(&directory, &format!("{export} export")));
        run();
        for name in ["0123456789abcdef", "0123456789abcdef-01234567"] {
            fs::write(directory.join(format!("tidemark-export-{name}.partial")), "keep")
                .expect("failed to write the file");
        }
        let start = || ExportFile::create(&directory.join("export")).expect("failed to start an export");
        let (mut incomplete, running) = (start(), start());
        incomplete.write_all(b"readable data").expect("failed to write the export");
        incomplete.commit_incomplete().expect("failed to commit the export");
        let before = read_tree(&directory);
        assert_eq!(before.len(), 5);
        // The first large write raises SIGXFSZ, which ends the process as abruptly as Ctrl-C.
        run_script(&directory, &format!("ulimit -c 0; ulimit -f 1; {export} export"));
        assert_eq!(read_tree(&directory).len(), before.len() + 1, "{export}");
        run();
        assert_eq!(read_tree(&directory), before, "{export}");
        drop(running);
    }
}

#[test]
fn an_import_does_not_truncate_rejects_that_feed_its_pipe() {
    let node = node_with_point();
    let directory = node.data_root().join("import");
    let address = node.client().address.replace(':', " -port ");
    let import = format!(
        "'{}' -host {address} -database d -import -path - -rejects rejects",
        env!("CARGO_BIN_EXE_tidemark")
    );
    run_script(&directory, &format!("printf 'm v=1 1\\nm v=x 2\\n' | {import}"));
    let read = |name| fs::read_to_string(directory.join(name)).expect("failed to read the file");
    let rejected = read("rejects");
    // Stands for a `sed` that has not reached the end of the file when the import starts.
    let mut reader = File::open(directory.join("rejects")).expect("failed to open the file");
    stdout_of_success(&run_script(&directory, &format!("sed s/v=x/v=2/ rejects | {import}")));
    let mut unread = String::new();
    reader.read_to_string(&mut unread).expect("failed to read the file");
    assert!(rejected.ends_with("m v=x 2\n") && unread == rejected, "{unread}");
    assert_eq!([read("rejects"), read("rejects.1")], ["", &rejected]);
}

#[test]
fn an_export_keeps_a_copy_of_an_edited_export() {
    let node = node_with_point();
    let lines: String = (2..2000).map(|at| format!("m v={at} {at}\n")).collect();
    assert_eq!(node.client().write("db=d", &lines).status, 204);
    for (at, export) in export_commands(&node).iter().enumerate() {
        let directory = node.data_root().join(at.to_string());
        let run = || stdout_of_success(&run_script(&directory, &format!("{export} export")));
        run();
        run();
        assert_eq!(read_tree(&directory).len(), 1, "{export}");
        let read = |name| fs::read_to_string(directory.join(name)).expect("failed to read the file");
        let original = read("export");
        let edited = original.replace("v=1999 ", "v=7777 ");
        fs::write(directory.join("export"), &edited).expect("failed to write the file");
        run();
        assert!(read("export.1") == edited && read("export") == original, "{export}");
    }
}

/// Imports the directory `source` into the running node. Returns the exit status and the standard output.
pub fn import_influxdb(node: &Node, flags: &[&str]) -> (Option<i32>, String) {
    let address = node.client().address;
    let output = tidemarkd(node, &[&["import-influxdb", "-host", &address], flags, &["source"]].concat());
    (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns an InfluxDB WAL entry of this kind.
pub fn wal_entry(kind: u8, content: &[u8]) -> Vec<u8> {
    let block = snap::raw::Encoder::new().compress_vec(content).expect("failed to compress");
    [&[kind][..], &(block.len() as u32).to_be_bytes(), &block].concat()
}

#[test]
fn a_corrupt_shard_group_is_imported_only_after_its_repair() {
    let node = node_with_point();
    let source = node.data_root().join("source");
    // The WAL writes one integer to the field `v` of `m`, and then deletes it.
    let point = [&b"\x02\0\x06m#!~#v\0\0\0\x01"[..], &5i64.to_be_bytes(), &5i64.to_be_bytes()].concat();
    let (write, delete) = (wal_entry(1, &point), wal_entry(2, b"m#!~#v\n"));
    let corrupt_wal = [&write[..], &[0xff; 16], &delete].concat();
    let count = || node.client().query("d", "SELECT count(v) FROM m");
    let tombstone = "data/d/autogen/1/000000001-000000001.tombstone";
    // Each case ends with the number of points after the repair. Each shard group has two in its TSM file.
    let cases: [(&str, &[u8], &[u8], &str); 2] = [
        ("wal/d/autogen/1/_00001.wal", &corrupt_wal, &[write, delete].concat(), ",4]]"),
        (tombstone, b"\0\0\x15\x04corrupt", b"m#!~#v\n", ",2]]"),
    ];
    for (name, corrupt, repaired, expected) in cases {
        node.client().query("", "DROP DATABASE d");
        create_weekly_source(&source, 2);
        fs::create_dir_all(source.join("wal/d/autogen/1")).expect("failed to create the directory");
        fs::write(source.join(name), corrupt).expect("failed to write the file");
        let (status, out) = import_influxdb(&node, &[]);
        assert!(status == Some(1) && out.contains(name), "{name}: {out}");
        assert!(count().contains(",2]]"), "{name}: {}", count());
        fs::write(source.join(name), repaired).expect("failed to write the file");
        assert_eq!(import_influxdb(&node, &[]).0, Some(0), "{name}");
        assert!(count().contains(expected), "{name}: {}", count());
        fs::remove_dir_all(&source).expect("failed to remove the directory");
    }
}

#[test]
fn a_shard_group_with_a_missing_or_corrupt_archive_is_not_imported() {
    let node = node_with_point();
    let source = node.data_root().join("source");
    stdout_of_success(&backup(&node, &["-portable"], &source));
    let first = read_tree(&source);
    stdout_of_success(&backup(&node, &["-portable"], &source));
    let is_second_archive =
        |path: &std::path::PathBuf| !first.contains_key(path) && path_str(path).ends_with(".tar.gz");
    let (archive, mut bytes) =
        read_tree(&source).into_iter().find(|(path, _)| is_second_archive(path)).expect("no archive found");
    node.client().query("", "DROP DATABASE d");
    let check = |is_imported: bool| {
        let (status, out) = import_influxdb(&node, &[]);
        assert_eq!(status == Some(0), is_imported, "{out}");
        assert_eq!(node.client().query("d", "SELECT v FROM m").contains("values"), is_imported, "{out}");
    };
    fs::remove_file(&archive).expect("failed to remove the file");
    check(false);
    // A gzip file ends with its checksum and its length, of four bytes each.
    let checksum_at = bytes.len() - 8;
    for is_intact in [false, true] {
        bytes[checksum_at] ^= 1;
        fs::write(&archive, &bytes).expect("failed to write the file");
        check(is_intact);
    }
}

#[test]
fn finish_and_reruns_report_what_an_earlier_import_missed() {
    let node = node_with_point();
    let source = node.data_root().join("source");
    create_weekly_source(&source, 2);
    node.client().query("", "DROP DATABASE d");
    fs::write(source.join("data/d/autogen/1/000000001-000000001.tsm"), "x")
        .expect("failed to write the file");
    assert_eq!(import_influxdb(&node, &[]).0, Some(1));
    assert_eq!(import_influxdb(&node, &["-meta-only"]).0, Some(0));
    assert_eq!(import_influxdb(&node, &["-finish"]).0, Some(1));

    // The repaired source also deletes the points of the group that is already imported.
    create_weekly_source(&node.data_root().join("intact"), 2);
    let name = "data/d/autogen/1/000000001-000000001.tsm";
    fs::copy(node.data_root().join("intact").join(name), source.join(name)).expect("failed to copy the file");
    fs::write(source.join("data/d/autogen/2/000000001-000000001.tombstone"), "m#!~#v\n")
        .expect("failed to write the file");
    let (status, out) = import_influxdb(&node, &[]);
    assert!(status == Some(0) && out.contains("deletes in the source are not repeated"), "{out}");
    assert_eq!(import_influxdb(&node, &["-finish"]).0, Some(0));
    assert!(node.client().query("d", "SELECT count(v) FROM m").contains(",4]]"));
}

#[test]
fn importing_another_source_does_not_complete_an_incomplete_import() {
    let node = node_with_point();
    node.client().query("", "CREATE DATABASE e");
    assert_eq!(node.client().write("db=e", "m v=1 1").status, 204);
    for name in ["d", "e"] {
        stdout_of_success(&backup(&node, &["-portable", "-db", name], &node.data_root().join(name)));
        node.client().query("", &format!("DROP DATABASE {name}"));
    }
    let check = |args: &[&str], status| {
        let address = node.client().address;
        let output = tidemarkd(&node, &[&["import-influxdb", "-host", &address], args].concat());
        assert_eq!(output.status.code(), Some(status), "{args:?}: {output:?}");
    };
    let mut files = read_tree(&node.data_root().join("d")).into_iter();
    let (archive, bytes) = files.find(|(path, _)| path_str(path).ends_with(".tar.gz")).expect("no archive");
    fs::remove_file(&archive).expect("failed to remove the file");
    check(&["d"], 1);
    check(&["e"], 0);
    check(&["-finish", "e"], 0);
    check(&["-finish", "d"], 1);
    fs::write(&archive, bytes).expect("failed to write the file");
    check(&["d"], 0);
    check(&["-finish", "d"], 0);
}

#[test]
fn restore_removes_only_the_destinations_that_point_at_the_target() {
    let (node, target) = (node_with_point(), node_with_point());
    let (own, other) = (target.client().address, node.client().address);
    let destinations = format!("'http://{own}', 'udp://{own}', 'http://{other}'");
    node.client().query("", "CREATE DATABASE s");
    node.client().query("", &format!("CREATE SUBSCRIPTION a ON s.autogen DESTINATIONS ALL {destinations}"));
    let directory = node.data_root().join("backup");
    stdout_of_success(&backup(&node, &["-db", "s"], &directory));
    stdout_of_success(&tidemarkd(
        &target,
        &["restore", "-host", &own, "-subscriptions", "create", path_str(&directory)],
    ));
    let subscriptions = target.client().query("", "SHOW SUBSCRIPTIONS");
    assert!(subscriptions.contains(&format!(r#"["udp://{own}","http://{other}"]"#)), "{subscriptions}");
}
