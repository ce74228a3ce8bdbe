//! `tidemark -import -format csv`, and the times of an import. The crate `tidemark-csv` tests how cells are
//! read.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use flate2::write::GzEncoder;

use crate::support::points::{assert_points, execute, node_with, points};
use crate::support::{Node, wait_until};
use crate::tools::shell::{ShellOutput, import, shell, shell_with_input};

const POINT: &str = "m v=1 1";

fn words(flags: &str) -> Vec<&str> {
    flags.split_whitespace().map(|word| word.trim_matches('\'')).collect()
}

fn import_file(node: &Node, content: impl AsRef<[u8]>, flags: &str) -> ShellOutput {
    let path = node.data_root().join("file");
    fs::write(&path, content).expect("failed to write the file");
    import(node, &path, &words(flags))
}

#[track_caller]
fn check(run: &ShellOutput, status: i32, expected: &[&str]) {
    let text = format!("{}{}", run.out, run.err);
    assert!(
        run.status == status && expected.iter().all(|part| text.contains(part)),
        "{}: {text}",
        run.status
    );
}

#[test]
fn own_csv_returns_the_same_points() {
    let lines =
        ["a,t=x\\,y v=1.5,s=\"one, \\\"two\\\"\",ok=true 400000", "a,t=z v=2 400001", "b,u=1 w=-3 400002"];
    let node = node_with(&lines);
    for (database, precision) in [("nanoseconds", "ns"), ("seconds", "s"), ("text", "rfc3339")] {
        let query = "SELECT * FROM a GROUP BY *; SELECT * FROM b GROUP BY *";
        let csv =
            shell(&node, &["-database", "d", "-format", "csv", "-precision", precision, "-execute", query]);
        let flags = format!("-import -format csv -path - -newdb {database}");
        check(&shell_with_input(&node, &words(&flags), &csv.out), 0, &["Processed 3 inserts"]);
        assert_eq!(points(&node, database), points(&node, "d"));
    }
}

#[test]
fn encodings_and_compression_give_the_same_points() {
    let node = node_with(&[POINT]);
    let text = "Tag;Ort;Höhe\r\n25.01.2024 01:00;Zürich;1,5\r\n";
    let mut gzip = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(text.as_bytes()).expect("failed to compress");
    let files = [
        gzip.finish().expect("failed to compress"),
        format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        text.chars().map(|char| char as u8).collect(),
    ];
    let flags = "-format csv -measurement m -tags Ort -zone Europe/Zurich -decimal-comma";
    for (at, file) in files.iter().enumerate() {
        let run = import_file(&node, file, &format!("{flags} -newdb d{at}"));
        check(
            &run,
            0,
            &["\"Höhe\": float field", "Time range: 2024-01-25T00:00:00Z to 2024-01-25T00:00:00Z"],
        );
        assert_points(&node, &format!("d{at}"), &["m,Ort=Zürich Höhe=1.5 473928"]);
    }
    let cut = &files[0][..files[0].len() - 4];
    check(&import_file(&node, cut, &format!("{flags} -database d")), 1, &["nothing was imported"]);
}

#[test]
fn existing_tags_and_types_are_used() {
    let node = node_with(&["m,id=1 n=1i,s=\"a\" 1"]);
    let run =
        import_file(&node, "time,id,n,s\n2,7,2,007\n", "-format csv -database d -measurement m -precision h");
    check(&run, 0, &["\"n\": integer field, as on the server"]);
    assert_points(&node, "d", &["m,id=1 n=1,s=\"a\" 1", "m,id=7 n=2,s=\"007\" 2"]);
}

#[test]
fn user_who_may_only_write_can_import() {
    let node = Node::start("auth-enabled = true");
    node.client().query("", "CREATE USER root WITH PASSWORD 'p' WITH ALL PRIVILEGES");
    let setup = "CREATE DATABASE d; CREATE USER w WITH PASSWORD 'p'; GRANT WRITE ON d TO w";
    check(&shell(&node, &["-username", "root", "-password", "p", "-execute", setup]), 0, &[]);
    let flags = "-username w -password p -format csv -database d";
    check(
        &import_file(&node, "name,time,v\nm,1700000000,1\n", flags),
        0,
        &["without READ", "Processed 1 inserts"],
    );
    let flags = "-username w -password p -format csv -newdb other";
    check(&import_file(&node, "name,time,v\nm,1700000000,1\n", flags), 1, &["failed to create the database"]);
}

#[test]
fn refusal_and_dry_run_leave_nothing_behind() {
    let node = node_with(&[POINT]);
    let rejects = node.data_root().join("rejects");
    let flags = format!("-format csv -newdb created -measurement m -rejects {}", rejects.display());
    let rows = String::from_iter((0..12_000).map(|at| format!("{},1\n", 1_700_000_000 + at)));
    let (good, mixed) = (format!("time,v\n{rows}"), format!("time,v\n{rows}1700020000,n/a\n"));
    let from_pipe = shell_with_input(&node, &words(&format!("-import -path - {flags}")), &mixed);
    for run in [import_file(&node, &mixed, &format!("{flags} -resume")), from_pipe] {
        check(&run, 1, &["nothing was imported", "line 12002", "-types v=float"]);
    }
    let flags = format!("{flags} -dry-run -resume -types v=float");
    check(&import_file(&node, good, &flags), 0, &["Point: m v=1 1700000000000000000", "Would import 12000"]);
    check(&import_file(&node, mixed, &flags), 1, &["line 12002, column \"v\""]);
    assert!(!execute(&node, "SHOW DATABASES").contains("created"));
    assert!(!rejects.exists() && !node.data_root().join("file.resume").exists());
}

#[test]
fn rejects_are_imported_again_with_the_printed_flags() {
    let node = node_with(&[POINT]);
    execute(&node, "CREATE RETENTION POLICY week ON d DURATION 1w REPLICATION 1 DEFAULT");
    let rejects = node.data_root().join("rejects");
    let text = "Title\nday;v\n01/02/2100;x\n01/02/2000;2,5\n25/01/2100;1\n02/02/2100;y\n";
    let flags = "-format csv -database d -measurement m -skip 1 -zone UTC -decimal-comma -types v=float";
    let flags = format!("{flags} -rejects {}", rejects.display());
    import_file(&node, text, &flags);
    let run = import_file(&node, text, &flags);
    check(&run, 1, &["Processed 1 inserts", "Failed 3 inserts", "Time range: 2100-01-25T00:00:00Z to"]);
    let saved = fs::read_to_string(&rejects).expect("failed to read the rejects");
    let rows = Vec::from_iter(saved.lines().filter(|line| !line.starts_with('#')));
    assert_eq!(rows, ["sep=;", "day;v", "01/02/2100;x", "01/02/2000;2,5", "02/02/2100;y"]);
    let corrected = saved.replace(";x", ";3").replace(";y", ";4").replace("2000", "2101");
    fs::write(&rejects, corrected).expect("failed to write the rejects");
    let command = run.err.lines().find_map(|line| line.split_once("import them with ")).expect("no advice").1;
    check(&shell(&node, &words(command)), 0, &["Time range: 2100-02-01T00:00:00Z to 2101-02-01T00:00:00Z"]);
}

fn interrupt_after_a_batch(node: &Node, path: &Path, flags: &str) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidemark"));
    command.args(["-host", &node.client().address, "-import", "-pps", "2500", "-path"]).arg(path);
    let command = command.args(words(flags)).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut child = command.spawn().expect("failed to start the shell");
    wait_until("a position is saved", || path.with_added_extension("resume").exists());
    // SAFETY: The child has not been reaped, so its PID is still valid.
    unsafe { libc::kill(child.id() as i32, libc::SIGINT) };
    assert_eq!(child.wait().expect("failed to wait for the shell").code(), Some(1));
}

#[test]
fn import_resumes_exactly_inside_a_repeated_hour() {
    let node = node_with(&[POINT]);
    let hour = |hour| (0..3600).map(move |at| format!("2023-10-29 {hour:02}:{:02}:{:02}", at / 60, at % 60));
    let times = [1, 2, 2, 3, 4, 5].into_iter().flat_map(hour).enumerate();
    let rows =
        times.map(|(at, time)| format!("{time},{at}\n{}", if at % 4_000 == 0 { "oops\n" } else { "" }));
    let [path, rejects] = ["file", "rejects"].map(|name| node.data_root().join(name));
    fs::write(&path, format!("time,v\n{}", String::from_iter(rows))).expect("failed to write the file");
    let flags = format!("-format csv -database d -measurement n -resume -rejects {}", rejects.display());
    interrupt_after_a_batch(&node, &path, &format!("{flags} -zone Europe/Berlin"));
    check(&import(&node, &path, &words(&format!("{flags} -zone Europe/Paris"))), 1, &["repeat its flags"]);
    check(&import(&node, &path, &words("-database d -resume")), 1, &["had -format csv"]);
    let run = import(&node, &path, &words(&format!("{flags} -zone Europe/Berlin")));
    let span = "2023-10-28T23:00:00Z to 2023-10-29T04:59:59Z";
    check(&run, 1, &["Resuming after", "Processed 21600 inserts", "Failed 6 inserts", span]);
    let steps = execute(&node, "SELECT count(d) FROM (SELECT derivative(v, 1s) AS d FROM n) WHERE d = 1");
    assert!(steps.contains(",21599]"), "{steps}");
    assert_eq!(fs::read_to_string(rejects).expect("failed to read the rejects").matches("oops").count(), 6);
}

#[test]
fn flags_are_refused_where_they_would_have_no_effect() {
    let node = node_with(&[POINT]);
    check(&import_file(&node, "m v=2 2", "-database d -dry-run"), 1, &["-dry-run needs -import -format csv"]);
    check(&shell(&node, &words("-format csv -zone UTC")), 1, &["-zone needs"]);
    check(&shell(&node, &words("-rp p")), 1, &["-rp applies only"]);
    check(&import_file(&node, "time,v\n", "-database d -format csv -raw"), 1, &["-raw"]);
    check(&import_file(&node, "time,v\n", "-database e -format csv"), 1, &["not found", "-newdb"]);
    check(&import_file(&node, "time,v\n", "-database d -rp p -format csv"), 1, &["policy not found"]);
    let run =
        shell_with_input(&node, &words("-import -path - -database d -format csv -precision h"), "m v=2 2\n");
    check(&run, 0, &["ignoring -format csv"]);
    assert_points(&node, "d", &[POINT, "m v=2 2"]);
}

#[test]
fn other_formats_are_named() {
    let node = node_with(&[POINT]);
    check(&import_file(&node, "#datatype,long\n,v\n,1\n", "-database d"), 1, &["add -format csv"]);
    for flags in ["-database d", "-database d -format csv"] {
        check(&import_file(&node, b"PK\x03\x04\x14\0\xff\n", flags), 1, &["save it as CSV"]);
        check(&import_file(&node, b"\x16\xd1\x16\xd1\x01", flags), 1, &["import-influxdb"]);
    }
}

#[test]
fn rp_selects_the_retention_policy() {
    let node = node_with(&[POINT]);
    check(&import_file(&node, "m v=2 2\n", "-database e"), 1, &["create it, or use -newdb"]);
    check(&import_file(&node, "m v=2 2\n", "-newdb e -rp p"), 0, &[]);
    execute(&node, "CREATE RETENTION POLICY q ON e DURATION INF REPLICATION 1");
    check(&import_file(&node, "name,time,v\nm,3,3\n", "-database e -rp q -format csv -precision ns"), 0, &[]);
    let other = "m v=4 4\n# CONTEXT-RETENTION-POLICY: q\nm v=5 5\n";
    check(&import_file(&node, other, "-database e -rp p"), 1, &["nothing was imported", "-rp is"]);
    assert!(execute(&node, "SELECT v FROM e.p.m").contains("[[2,2]]"));
    assert!(execute(&node, "SELECT v FROM e.q.m").contains("[[3,3]]"));
}

#[test]
fn line_protocol_does_not_land_in_1970_unnoticed() {
    let node = node_with(&[POINT]);
    let summary = "Processed 0 commands";
    check(&import_file(&node, "a v=1 1700000000000000\n", "-database d -precision us"), 0, &[summary]);
    check(
        &import_file(&node, "b v=1 1700000000\nb w=1 1700000000000\n", "-database d -precision auto"),
        0,
        &[summary],
    );
    check(&import_file(&node, "c v=1 1700000000\nc v= 5\n", "-database d -precision s"), 1, &[summary]);
    check(&import_file(&node, "d v=1 1\n", "-database d -precision sec"), 1, &["unknown precision"]);
    assert_points(&node, "d", &[POINT, "a v=1 472222", "b v=1,w=1 472222", "c v=1 472222"]);
    check(&import_file(&node, "e v=1 1700000000\n", "-database d"), 0, &["1970", "-precision s"]);
    check(&import_file(&node, "nano v=1\n", "-database d -precision nanoseconds"), 0, &[]);
}

#[test]
fn last_line_that_is_cut_off_is_not_written() {
    let lines = ["m v=1 400000", "m v=25 400001"];
    let node = node_with(&lines);
    let export = shell(&node, &words("-export -database d")).out;
    let plain = "m v=1 1440000000000000000\nm v=25 1440003600000000000\n";
    // The export is cut in its last value, and the other file in its last timestamp.
    for (database, file, lost_bytes) in [("export", export.as_str(), 22), ("plain", plain, 2)] {
        let flags = format!("-newdb {database}");
        let run = import_file(&node, &file[..file.len() - lost_bytes], &flags);
        check(&run, 1, &["is cut off", "Processed 1 inserts", "Failed 1 inserts"]);
        assert_points(&node, database, &lines[..1]);
        check(&import_file(&node, file.trim_end(), &flags), 0, &[]);
        assert_points(&node, database, &lines);
    }
}

#[test]
fn whole_export_that_ends_near_1970_needs_no_line_break() {
    let lines = ["m v=1 1", "m v=2 2"];
    let node = node_with(&lines);
    let export = shell(&node, &words("-export -database d")).out;
    check(&import_file(&node, export.trim_end(), "-newdb e"), 0, &["may be cut off"]);
    assert_points(&node, "e", &lines);
}

#[test]
fn cut_off_timestamp_is_found_at_the_start_of_a_batch() {
    let node = node_with(&[POINT]);
    let points = String::from_iter((0..5_001).map(|at| format!("m v=1 144000000000000{at:04}\n")));
    let export = format!("# INFLUXDB EXPORT: all\n# DML\n{points}");
    let run = import_file(&node, &export[..export.len() - 2], "-database d");
    check(&run, 1, &["is cut off", "Processed 5000 inserts", "Failed 1 inserts"]);
}
