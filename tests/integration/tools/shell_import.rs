//! `tidemark -import` writes each line once, to the database that the user has named.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};

use flate2::write::GzEncoder;

use crate::support::points::{QUIET, assert_points, execute, node_with, points};
use crate::support::repository::{Process, Run};
use crate::support::{Node, wait_until};
use crate::tools::shell::{ShellOutput, import, shell, shell_with_input};

const POINT: &str = "m v=1 1";

/// Imports `content` with a precision of hours. In `flags`, `-rejects` needs no value.
fn import_file(node: &Node, content: impl AsRef<[u8]>, flags: &str) -> ShellOutput {
    let [path, rejects] = ["file", "rejects"].map(|name| node.data_root().join(name));
    fs::write(&path, content).expect("failed to write the file");
    let flags = flags.replace("-rejects", &format!("-rejects={}", rejects.display())) + " -precision h";
    import(node, &path, &Vec::from_iter(flags.split_whitespace()))
}

fn rejected_lines(node: &Node) -> Vec<String> {
    let text = fs::read_to_string(node.data_root().join("rejects")).expect("failed to read the rejects");
    text.lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect()
}

#[track_caller]
fn assert_counts(run: &ShellOutput, inserted: usize, failed: usize) {
    let counts = [format!("Processed {inserted} inserts"), format!("Failed {failed} inserts")];
    assert!(counts.iter().all(|count| run.out.contains(count)), "{}{}", run.out, run.err);
    assert_eq!(run.status, i32::from(failed > 0), "{}", run.err);
}

/// Returns enough lines for more than one batch.
fn many_lines() -> String {
    (0..6_000).map(|at| format!("many,id={at} v=1 1\n")).collect()
}

#[test]
fn file_that_contradicts_the_flags_changes_nothing() {
    let node = node_with(&[POINT]);
    execute(&node, "CREATE DATABASE scratch");
    let first = "CREATE DATABASE scratch\n# CONTEXT-DATABASE: scratch\n";
    let late = format!("{first}{}# CONTEXT-DATABASE: d\nm v=2 1\n", many_lines());
    let mut gzip = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(late.as_bytes()).expect("failed to compress");
    let from_pipe =
        |path| shell_with_input(&node, &["-import", "-path", path, "-database", "scratch"], &late);
    for run in [
        import_file(&node, &late, "-database scratch -rejects"),
        import_file(&node, gzip.finish().expect("failed to compress"), "-database scratch -resume"),
        import_file(&node, &late, "-newdb created"),
        import_file(
            &node,
            "CREATE DATABASE created\n# CONTEXT-DATABASE: created\nm v=2 1\n",
            "-database scratch",
        ),
        import_file(&node, "DROP DATABASE d\n", "-database scratch"),
        import_file(&node, "# DML\nno point\n# CONTEXT-DATABASE: d\nm v=2 1\n", "-database scratch"),
        from_pipe("-"),
        from_pipe("/dev/stdin"),
    ] {
        assert!(run.status == 1 && run.err.contains("nothing was imported"), "{}", run.err);
    }
    assert_points(&node, "d", &[POINT]);
    assert_points(&node, "scratch", &[]);
    assert!(!execute(&node, "SHOW DATABASES").contains("created"));
    assert!(!node.data_root().join("rejects").exists());
}

#[test]
fn database_flag_may_name_the_files_own_database() {
    let node = node_with(&[POINT]);
    let text =
        "CREATE DATABASE d\nm v=2 2\nlog s=\"\n# CONTEXT-DATABASE: e\n\" 2\n# CONTEXT-DATABASE: d\nm v=3 3\n";
    assert_counts(&import_file(&node, text, "-database d"), 3, 0);
    assert_counts(&shell_with_input(&node, &["-import", "-path", "-", "-database", "d"], text), 3, 0);
}

#[test]
fn database_flag_may_serve_only_the_points_before_the_first_heading() {
    let node = node_with(&[]);
    let text =
        b"DROP DATABASE e\nCREATE DATABASE e\nm v=1 1\n# CONTEXT-DATABASE: e\nm v=2 2\nm,t=\xff v=3 3\n";
    let path = node.data_root().join("file");
    fs::write(&path, text).expect("failed to write the file");
    let run = |flags: &str| import(&node, &path, &Vec::from_iter(flags.split(' ')));
    assert!(run("-precision h -database d").err.contains("continue after line 5"));
    assert!(run("-precision h -database other -resume -raw").err.contains("had another -database"));
    assert_counts(&run("-precision h -database d -resume -raw"), 3, 0);
    assert_points(&node, "d", &[POINT]);
    assert!(node.client().query("e", "SELECT count(v) FROM m").contains("[0,2]"));
}

#[test]
fn open_pipe_is_imported_until_it_names_another_database() {
    let node = node_with(&[POINT]);
    execute(&node, "CREATE DATABASE scratch");
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidemark"));
    command.args(["-host", &node.client().address, "-import", "-path", "-", "-database", "scratch"]);
    let command = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut process = Process(command.spawn().expect("failed to start the shell"));
    let mut pipe = process.0.stdin.take().expect("no pipe");
    write!(pipe, "# CONTEXT-DATABASE: scratch\n{}# CONTEXT-DATABASE: scr", many_lines())
        .expect("failed to write");
    wait_until("the first batch is stored", || !points(&node, "scratch").is_empty());
    write!(pipe, "atch\nm v=2 1\n# CONTEXT-DATABASE: d\nm v=3 1\n").expect("failed to write");
    drop(pipe);
    assert_eq!(process.0.wait().expect("failed to wait").code(), Some(1));
    assert_eq!(points(&node, "scratch").len(), 6_001);
    assert_points(&node, "d", &[POINT]);
}

#[test]
fn newdb_redirects_points_policies_and_rejects() {
    let node = node_with(&[POINT]);
    execute(&node, "CREATE RETENTION POLICY week ON d DURATION 7d REPLICATION 1");
    let export = shell(&node, &["-export", "-database", "d"]).out.replace("3600000000000", "2") + "m v= 3\n";
    assert_counts(&import_file(&node, export, "-database d -newdb copy -rejects"), 1, 1);
    assert_points(&node, "d", &[POINT]);
    assert_points(&node, "copy", &["m v=1 2"]);
    let policies = |database| execute(&node, &format!("SHOW RETENTION POLICIES ON {database}"));
    assert_eq!(policies("copy"), policies("d"));
    let rejects = fs::read_to_string(node.data_root().join("rejects")).expect("failed to read the rejects");
    assert!(rejects.contains("# CONTEXT-DATABASE:copy\n"), "{rejects}");
}

#[test]
fn resumed_import_keeps_its_destination_and_repeats_no_line() {
    let node = node_with(&[POINT]);
    let text =
        b"CREATE DATABASE d\n# CONTEXT-DATABASE: d\nm v=2\nm,t=\xff v=3 3\n# CONTEXT-DATABASE: d\nm v=4 1\n";
    let path = node.data_root().join("file");
    fs::write(&path, text).expect("failed to write the file");
    assert!(import(&node, &path, &["-newdb", "copy"]).err.contains("continue after line 3"));
    for flags in [&["-resume", "-raw"][..], &["-resume", "-raw", "-newdb", "other"]] {
        assert!(import(&node, &path, flags).err.contains("had another -database or -newdb"));
    }
    assert_counts(&import(&node, &path, &["-resume", "-raw", "-newdb", "copy"]), 3, 0);
    assert!(node.client().query("copy", "SELECT count(v) FROM m").contains("[0,3]"));
    assert_points(&node, "d", &[POINT]);
}

/// Resumes with `-database d` an import that release 0.2.0 left in the database `e`, after the text `done`.
fn resume_earlier_release(node: &Node, done: &str, rest: &str) -> ShellOutput {
    execute(node, "CREATE DATABASE e");
    let path = node.data_root().join("file");
    fs::write(&path, [done, rest].concat()).expect("failed to write the file");
    let file = fs::metadata(&path).expect("the file is missing");
    let saved = serde_json::json!({
        "identity": {"bytes": file.len(), "modified_s": file.mtime(), "modified_ns": file.mtime_nsec()},
        "offset": done.len(), "acknowledged_lines": done.lines().count(), "is_dml": !done.is_empty(),
        "database": "e", "retention_policy": "",
        "commands": 0, "inserted": done.matches("v=").count(), "failed": 0,
    });
    fs::write(path.with_extension("resume"), saved.to_string()).expect("failed to save the position");
    import(node, &path, &["-resume", "-database", "d", "-precision", "h"])
}

#[test]
fn import_that_stored_nothing_resumes_with_its_new_flags() {
    let node = node_with(&[]);
    assert_counts(&resume_earlier_release(&node, "", "m v=1 1\n"), 1, 0);
    assert_points(&node, "d", &[POINT]);
}

#[test]
fn import_of_an_earlier_release_resumes_in_the_database_that_the_file_names() {
    let node = node_with(&[]);
    let done = "# DML\nm v=2 2\n# CONTEXT-DATABASE: e\n";
    assert_counts(&resume_earlier_release(&node, done, "m v=1 1\n"), 2, 0);
    assert_points(&node, "d", &[]);
    assert_points(&node, "e", &[POINT]);
}

#[test]
fn rejected_line_does_not_repeat_or_reorder_the_others() {
    let node = node_with(&[POINT]);
    let text = "m v=2 1\nm v=NaN 1\nnow v=1\nm v=3 1\nlog s=\"a\nb\" 1\nm v=\"text\" 2\nm u=4u 1\n";
    assert_counts(&import_file(&node, text, "-database d -rejects"), 5, 2);
    assert_eq!(rejected_lines(&node), ["m v=NaN 1", "m v=\"text\" 2"]);
    assert!(execute(&node, "SELECT v, u FROM m").contains(",3,4]]"));

    let run = import_file(&node, text, "-database d");
    assert_counts(&run, 5, 2);
    assert_eq!(run.err.lines().count(), 3, "{}", run.err);
    assert!(run.err.contains("line 2: invalid number: m v=NaN 1\n"), "{}", run.err);
    assert!(run.err.contains("line 7: field type conflict"), "{}", run.err);
}

#[test]
fn every_rejected_line_of_a_large_batch_is_found() {
    let node = node_with(&[POINT]);
    execute(&node, "CREATE DATABASE week WITH DURATION 7d");
    let padding = "x".repeat(400);
    let line = |at| match at % 4 {
        0 => format!("m,id={at} v=1"),
        1 => format!("m,id={at},pad={padding} v=1 1"),
        2 => format!("m,id={at},pad={padding} v="),
        _ => format!("m,id={at},time={padding} v=1"),
    };
    let text = Vec::from_iter((0..6_000).map(line)).join("\n");
    assert_counts(&import_file(&node, text, "-database week -rejects"), 1_500, 4_500);
    assert!(rejected_lines(&node) == Vec::from_iter((0..6_000).filter(|at| at % 4 != 0).map(line)));
}

#[test]
fn report_omits_a_list_that_would_be_incomplete() {
    let node = node_with(&[POINT]);
    let report = |parameters: &str, count| {
        let reply = node.client().write(&format!("{parameters}&report=true"), &"m v=\n".repeat(count));
        let report: serde_json::Value = serde_json::from_str(&reply.body).expect("invalid JSON");
        (
            reply.status,
            report["may_be_stored"].as_bool(),
            report["rejected"][0]["lines"].as_array().map(Vec::len),
        )
    };
    assert_eq!(report("db=d", 10_000), (400, Some(false), Some(10_000)));
    assert_eq!(report("db=d", 10_001), (400, Some(false), None));
    assert_eq!(report("db=absent", 1), (404, Some(false), None));
}

#[test]
fn missing_database_fails_only_its_own_lines() {
    let node = node_with(&[POINT]);
    let text = format!("# CONTEXT-DATABASE: absent\n{}# CONTEXT-DATABASE: d\nm v=2 2\n", many_lines());
    for flags in ["", "-rejects"] {
        let run = import_file(&node, &text, flags);
        assert_counts(&run, 1, 6_000);
        assert!(run.err.lines().count() == 2 && run.err.contains("database not found"), "{}", run.err);
    }
    assert_eq!(rejected_lines(&node).len(), 6_000);
}

#[test]
fn batch_above_the_body_limit_is_sent_in_parts() {
    let node = Node::start(&format!("max-body-size = 1000\n{QUIET}"));
    execute(&node, "CREATE DATABASE d");
    let long = format!("m s=\"{}\" 1", "x".repeat(1_000));
    let text = (0..300).map(|at| format!("m v={at} 1\n")).collect::<String>() + &long + "\nnow v=1";
    assert_counts(&import_file(&node, text, "-database d -rejects"), 301, 1);
    assert_eq!(rejected_lines(&node), [long]);
    assert!(points(&node, "d").contains(&"m v=299 1".to_owned()));
}

/// Starts a server that answers the first write with the status and body from `respond`, or by closing the
/// connection if the status is 0. Returns its address and the number of writes.
fn start_mock(respond: impl Fn() -> (u16, &'static str) + Send + 'static) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind");
    let address = listener.local_addr().expect("no address").to_string();
    let writes = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&writes);
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut reader = BufReader::new(&stream);
            let head =
                Vec::from_iter((&mut reader).lines().map_while(Result::ok).take_while(|it| !it.is_empty()));
            let length =
                head.iter().find_map(|it| it.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
            let _ = reader.read_exact(&mut vec![0; length.unwrap_or(0)]);
            let is_write = head.first().is_some_and(|line| line.starts_with("POST /write"));
            let is_first = is_write && counter.fetch_add(1, Ordering::SeqCst) == 0;
            let (status, body) = if is_first { respond() } else { (204, "") };
            if status != 0 {
                let _ = write!(stream, "HTTP/1.1 {status} X\r\nConnection: close\r\n\r\n{body}");
            }
        }
    });
    (address, writes)
}

/// Returns a command that imports `file` in `directory`, and saves `rejects` there.
fn import_command(address: &str, directory: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidemark"));
    command.args(["-host", address, "-import", "-database", "d", "-path", "file", "-rejects", "rejects"]);
    command.current_dir(directory);
    command
}

/// Imports `text` into a [mock](start_mock). Returns the run, the number of writes and the rejects file.
fn import_into_mock(text: &str, status: u16, body: &'static str) -> (Run, usize, String) {
    let (address, writes) = start_mock(move || (status, body));
    let directory = tempfile::tempdir().expect("failed to create a temporary directory");
    fs::write(directory.path().join("file"), text).expect("failed to write the file");
    let run = Run::of(&mut import_command(&address, directory.path()));
    let rejects = fs::read_to_string(directory.path().join("rejects")).expect("failed to read the rejects");
    (run, writes.load(Ordering::SeqCst), rejects)
}

#[test]
fn lines_without_timestamps_are_resent_only_if_nothing_was_stored() {
    for (text, status, body, expected) in [
        ("m v=1 1", 0, "", 2),
        ("m v=1 1", 503, r#"{"error":"timeout"}"#, 2),
        ("m v=1", 429, "", 2),
        ("m v=1", 503, r#"{"error":"busy","may_be_stored":false}"#, 2),
        ("m v=1", 503, r#"{"error":"timeout","may_be_stored":true}"#, 1),
        ("m v=1", 503, r#"{"error":"timeout"}"#, 1),
        ("m v=1", 0, "", 1),
        ("m v=1\nm v=2", 413, r#"{"error":"too many shard groups"}"#, 1),
    ] {
        let (run, writes, _) = import_into_mock(text, status, body);
        assert_eq!(writes, expected, "{text}: {status} {body}");
        if expected == 1 {
            run.fails_with("may be stored");
        } else {
            run.succeeds();
        }
    }
}

#[test]
fn server_without_reports_gets_each_line_once() {
    for (status, body, printed, saved) in [
        (
            400,
            r#"{"error":"partial write: unable to parse 'm v=2u 2': invalid number dropped=0"}"#,
            "1 point was",
            "number\nm v=2u 2\n",
        ),
        (
            400,
            r#"{"error":"partial write: field type conflict dropped=1"}"#,
            "does not say",
            "\n#? m v=1 1\n#? m v=2u 2\n",
        ),
        (404, r#"{"error":"database not found"}"#, "database not found", "\nm v=1 1\nm v=2u 2\n"),
        (500, r#"{"error":"engine is closed"}"#, "engine is closed", ""),
    ] {
        let (run, writes, rejects) = import_into_mock("m v=1 1\nm v=2u 2\n", status, body);
        run.fails_with(printed);
        assert!(writes == 1 && rejects.ends_with(saved), "{body}: {writes} writes, {rejects}");
    }
}

#[test]
fn resume_never_repeats_a_batch_without_timestamps() {
    use libc::{SIGINT, SIGKILL};
    // The signals during the first write, its response, and then all writes and the lines in doubt.
    for (signals, status, expected) in [
        (&[SIGINT][..], Some(204), (2, 0)),
        (&[SIGINT, SIGINT], None, (2, 5_000)),
        (&[SIGKILL], None, (2, 5_000)),
        (&[], Some(502), (2, 5_000)),
        (&[], Some(500), (2, 5_000)),
        (&[], Some(401), (3, 0)),
    ] {
        let (respond, response) = mpsc::channel();
        let (address, writes) = start_mock(move || (response.recv().unwrap_or(0), ""));
        let directory = tempfile::tempdir().expect("failed to create a temporary directory");
        let read = |name| fs::read_to_string(directory.path().join(name)).expect("failed to read");
        fs::write(directory.path().join("file"), "m v=1\n".repeat(6_000)).expect("failed to write the file");
        let mut command = import_command(&address, directory.path());
        let log = fs::File::create(directory.path().join("log")).expect("failed to create the log");
        command.args(signals.contains(&SIGKILL).then_some("-resume")).stdout(Stdio::null()).stderr(log);
        let mut process = Process(command.spawn().expect("failed to start the shell"));
        wait_until("the first batch is sent", || writes.load(Ordering::SeqCst) == 1);
        for signal in signals {
            // SAFETY: The child has not been reaped, so its PID is still valid.
            unsafe { libc::kill(process.0.id() as i32, *signal) };
            wait_until("the signal is handled", || *signal == SIGKILL || !read("log").is_empty());
        }
        if let Some(status) = status {
            respond.send(status).expect("the mock has ended");
        }
        assert!(!process.0.wait().expect("failed to wait").success());
        drop(respond);

        let run = Run::of(import_command(&address, directory.path()).arg("-resume"));
        let actual = (writes.load(Ordering::SeqCst), read("rejects").matches("#? m v=1\n").count());
        assert_eq!(actual, expected, "{signals:?} {status:?}: {}", read("log"));
        if expected.1 > 0 {
            run.fails_with("lines 1 to 5000: not sent again");
        } else {
            run.succeeds();
        }
    }
}

#[test]
fn batch_is_not_in_doubt_between_attempts() {
    let (respond, response) = mpsc::channel();
    let (address, _) = start_mock(move || (response.recv().unwrap_or(204), ""));
    let directory = tempfile::tempdir().expect("failed to create a temporary directory");
    let log = directory.path().join("log");
    fs::write(directory.path().join("file"), "m v=1\n".repeat(10)).expect("failed to write the file");
    let mut command = import_command(&address, directory.path());
    command
        .arg("-resume")
        .stdout(Stdio::null())
        .stderr(fs::File::create(&log).expect("failed to create the log"));
    (0..12).for_each(|_| respond.send(429).expect("the mock has ended"));
    let mut process = Process(command.spawn().expect("failed to start the shell"));
    wait_until("the import waits", || fs::read_to_string(&log).is_ok_and(|text| text.contains("retrying")));
    wait_until("no batch is in doubt", || {
        let saved = fs::read(directory.path().join("file.resume")).unwrap_or_default();
        serde_json::from_slice::<serde_json::Value>(&saved).is_ok_and(|saved| saved["in_doubt_offset"] == 0)
    });
    assert!(matches!(process.0.try_wait(), Ok(None)), "the import has ended");
}

#[test]
fn resumed_import_keeps_its_precision() {
    let node = node_with(&[POINT]);
    let (path, resume_path) = (node.data_root().join("file"), node.data_root().join("file.resume"));
    let stop = |hour| {
        let text = [b"m v=1 1\n# \xff\n", format!("m v={hour} {hour}\n").as_bytes()].concat();
        assert!(import_file(&node, text, "-database d").err.contains("continue after line 1"));
    };
    stop(2);
    assert!(import(&node, &path, &["-resume", "-raw", "-precision", "s"]).err.contains("another -precision"));
    assert_counts(&import(&node, &path, &["-resume", "-raw"]), 2, 0);

    // The resume file of 0.2.0 has no precision.
    stop(3);
    let saved = fs::read(&resume_path).expect("failed to read the resume file");
    let mut saved: serde_json::Map<_, _> = serde_json::from_slice(&saved).expect("invalid JSON");
    saved.retain(|key, _| !["precision", "newdb", "in_doubt_offset"].contains(&key.as_str()));
    fs::write(&resume_path, serde_json::Value::Object(saved).to_string()).expect("failed to write");
    assert_counts(&import(&node, &path, &["-resume", "-raw", "-precision", "h"]), 2, 0);
    assert_points(&node, "d", &[POINT, "m v=2 2", "m v=3 3"]);
}

#[test]
fn damaged_gzip_is_imported_up_to_its_last_whole_line() {
    let node = node_with(&[POINT]);
    let mut gzip = GzEncoder::new(Vec::new(), flate2::Compression::none());
    gzip.write_all(b"m v=2 2\nm v=3 33\n").expect("failed to compress");
    gzip.flush().expect("failed to compress");
    let whole = gzip.finish().expect("failed to compress");
    let cut = whole.windows(3).position(|bytes| bytes == b"33\n").expect("the text is compressed") + 1;
    for (content, expected) in [
        (whole[..cut].to_vec(), &[POINT, "m v=2 2"][..]),
        ([&whole[..], &[0; 512]].concat(), &[POINT, "m v=2 2", "m v=3 33"]),
    ] {
        let run = import_file(&node, content, "-database d");
        assert!(run.status == 1 && run.err.contains("failed to read"), "{}", run.err);
        assert_points(&node, "d", expected);
    }
}

#[test]
fn newdb_needs_a_name_and_creates_its_database() {
    let node = node_with(&[POINT]);
    let run = import_file(&node, "# CONTEXT-DATABASE: d\nm v=2 1\n", "-newdb=");
    assert!(run.status == 2 && run.err.contains("-newdb: the name is empty"), "{}", run.err);
    assert_counts(&import_file(&node, "m v=2 1\n", "-newdb fresh"), 1, 0);
    assert_points(&node, "fresh", &["m v=2 1"]);
    assert_points(&node, "d", &[POINT]);
}

#[test]
fn database_flag_allows_creating_other_databases() {
    let node = node_with(&[POINT]);
    let text = "# DDL\nCREATE DATABASE d\nCREATE DATABASE e\nALTER RETENTION POLICY autogen ON e DURATION 9d\n\
                # DML\nm v=2 2\n";
    assert_counts(&import_file(&node, text, "-database d"), 1, 0);
    assert_points(&node, "d", &[POINT, "m v=2 2"]);
    assert!(execute(&node, "SHOW RETENTION POLICIES ON e").contains("216h0m0s"));
}

#[test]
fn dropping_existing_data_is_noted() {
    let node = node_with(&[POINT]);
    for statement in ["DROP RETENTION POLICY autogen ON d", "DROP DATABASE d"] {
        let text = format!("{statement}\nCREATE DATABASE d WITH NAME autogen\nDROP DATABASE absent\n");
        let run = import_file(&node, text, "");
        assert_counts(&run, 0, 0);
        assert!(run.err.contains(&format!("is deleted by: {statement}\n")), "{}", run.err);
        assert!(!run.err.contains("absent"), "{}", run.err);
    }
}
