//! Runs the `tidemark` binary and checks its output and exit status. For features that InfluxDB's `influx`
//! also has, the expected output was recorded from `influx`.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::support::terminal::Terminal;
use crate::support::{Node, wait_until};

pub struct ShellOutput {
    pub out: String,
    pub err: String,
    pub status: i32,
}

/// Runs the shell against a node, with `input` as its standard input.
pub fn shell_with_input(node: &Node, arguments: &[&str], input: &str) -> ShellOutput {
    let address = node.client().address;
    let (host, port) = address.split_once(':').expect("address has no port");
    let mut child = Command::new(env!("CARGO_BIN_EXE_tidemark"))
        .args(["-host", host, "-port", port])
        .args(arguments)
        .env_remove("INFLUX_USERNAME")
        .env_remove("INFLUX_PASSWORD")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("failed to start the shell");
    let mut stdin = child.stdin.take().expect("stdin is not piped");
    // The shell may already have exited if it reads no input.
    let _ = stdin.write_all(input.as_bytes());
    drop(stdin);
    let output = child.wait_with_output().expect("failed to wait for the shell");
    ShellOutput {
        out: String::from_utf8(output.stdout).expect("output is not UTF-8"),
        err: String::from_utf8(output.stderr).expect("output is not UTF-8"),
        status: output.status.code().expect("the shell was killed by a signal"),
    }
}

pub fn shell(node: &Node, arguments: &[&str]) -> ShellOutput {
    shell_with_input(node, arguments, "")
}

/// Starts a node with a few points that cover the float, integer, string and boolean types.
fn node_with_points() -> Node {
    let node = Node::start("");
    let client = node.client();
    client.query("", "CREATE DATABASE d");
    let lines = "cpu,host=a,region=eu\\ west v=1.5,n=3i,s=\"x, \\\"y\\\"\",ok=true 1000000000\n\
                 cpu,host=b v=20,n=-7i 2000000000\ncpu,host=a v=1e21,s=\"<é&>\" 3000000000\n";
    assert_eq!(client.write("db=d", lines).status, 204);
    node
}

#[test]
fn output_matches_influx_byte_for_byte() {
    let node = node_with_points();
    let parse_error = "error parsing query: found selec, expected SELECT, DELETE, SHOW, CREATE, DROP, \
                       EXPLAIN, GRANT, REVOKE, ALTER, SET, KILL at line 1, char 1";
    for (arguments, out, err) in [
        (
            &["-database", "d", "-execute", "select * from cpu"][..],
            "name: cpu\n\
             time       host n  ok   region  s      v\n\
             ----       ---- -  --   ------  -      -\n\
             1000000000 a    3  true eu west x, \"y\" 1.5\n\
             2000000000 b    -7                     20\n\
             3000000000 a                    <é&>   1e+21\n",
            "",
        ),
        (
            &["-database", "d", "-execute", "select count(v) from cpu group by host; show databases"],
            "name: cpu\ntags: host=a\ntime count\n---- -----\n0    2\n\n\
             name: cpu\ntags: host=b\ntime count\n---- -----\n0    1\n\nname: databases\nname\n----\nd\n",
            "",
        ),
        (
            &["--database=d", "--format=csv", "-execute", "select * from cpu"],
            "name,time,host,n,ok,region,s,v\n\
             cpu,1000000000,a,3,true,eu west,\"x, \"\"y\"\"\",1.5\n\
             cpu,2000000000,b,-7,,,,20\n\
             cpu,3000000000,a,,,,<é&>,1e+21\n",
            "",
        ),
        (
            &["-database", "d", "-format", "csv", "-execute", "select count(v) from cpu group by host"],
            "name,tags,time,count\ncpu,host=a,0,2\nname,tags,time,count\ncpu,host=b,0,1\n",
            "",
        ),
        (
            &["-database", "d", "-format", "json", "-execute", "select v, s from cpu group by host"],
            "{\"results\":[{\"series\":[{\"name\":\"cpu\",\"tags\":{\"host\":\"a\"},\"columns\":[\"time\",\
             \"v\",\"s\"],\"values\":\
             [[1000000000,1.5,\"x, \\\"y\\\"\"],[3000000000,1e+21,\"\\u003cé\\u0026\\u003e\"]]}]},\
             {\"series\":[{\"name\":\"cpu\",\"tags\":{\"host\":\"b\"},\"columns\":[\"time\",\"v\",\"s\"],\
             \"values\":[[2000000000,20,null]]}]}]}\n",
            "",
        ),
        (
            &["-format", "json", "-pretty", "-execute", "show databases"],
            "{\n    \"results\": [\n        {\n            \"series\": [\n                \
             {\n                    \"name\": \"databases\",\n                    \
             \"columns\": [\n                        \"name\"\n                    ],\n                    \
             \"values\": [\n                        \
             [\n                            \"d\"\n                        ]\n                    \
             ]\n                }\n            ]\n        }\n    ]\n}\n",
            "",
        ),
        (
            &["-database", "d", "-precision", "rfc3339", "-execute", "select n from cpu where host = 'b'"],
            "name: cpu\ntime                 n\n----                 -\n1970-01-01T00:00:02Z -7\n",
            "",
        ),
        (
            &["-database", "d", "-execute", "selec x"],
            &format!("ERR: {parse_error}\n"),
            &format!("{parse_error}\n"),
        ),
        (
            &["-format", "json", "-execute", "select v from cpu"],
            "{\"results\":[{\"error\":\"database name required\"}]}\nERR: database name required\n\
             Warning: It is possible this error is due to not setting a database.\n\
             Please set a database with the command \"use <database>\".\n",
            "database name required\n",
        ),
    ] {
        let run = shell(&node, arguments);
        assert_eq!((run.out.as_str(), run.err.as_str()), (out, err), "{arguments:?}");
        assert_eq!(run.status, i32::from(!err.is_empty()), "{arguments:?}");
    }
}

#[test]
fn commands_and_inserts_work_in_scripts() {
    let node = node_with_points();
    for (execute, out, status) in [
        (
            "use d\nselect n from cpu limit 1",
            "Using database d\nname: cpu\ntime       n\n----       -\n1000000000 3\n",
            0,
        ),
        (
            "use d.autogen\nselect n from cpu limit 1",
            "Using database d\nUsing retention policy autogen\nname: cpu\ntime       n\n----       -\n\
             1000000000 3\n",
            0,
        ),
        (
            "use nothere",
            "ERR: Database nothere doesn't exist. Run SHOW DATABASES for a list of existing databases.\n\
             DB does not exist!\n",
            0,
        ),
        ("insert into d.autogen w v=1i 5", "", 0),
        ("use d\nselect * from w", "Using database d\nname: w\ntime v\n---- -\n5    1\n", 0),
        (
            "use d\ninsert w v=",
            "Using database d\nERR: {\"error\":\"unable to parse 'w v=': missing field value\"}\n\n",
            0,
        ),
        ("chunk size 10", "chunk size set to 10\n", 0),
        ("pretty", "Pretty print enabled\n", 0),
        ("format csv\nshow databases", "name,name\ndatabases,d\n", 0),
        ("clear db", "database context cleared\n", 0),
        // Multiline input. The statement is complete after `from cpu`, so `limit 1;` is an error.
        (
            "use d\nselect n\nfrom cpu\n\nlimit 1;",
            "Using database d\nname: cpu\ntime       n\n----       -\n1000000000 3\n2000000000 -7\n",
            1,
        ),
        (" ", "", 1),
    ] {
        let run = shell(&node, &["-execute", execute]);
        if status == 0 {
            assert_eq!((run.out.as_str(), run.status), (out, 0), "{execute:?}: {}", run.err);
        } else {
            assert_ne!(run.status, 0, "{execute:?}");
        }
    }
    let run = shell(&node, &["-database", "d", "-execute", "settings"]);
    for line in [
        "Setting           Value\n",
        "Database          d\n",
        "Format            column\n",
        "Chunk Size        0\n\n",
    ] {
        assert!(run.out.contains(line), "{}", run.out);
    }
}

#[test]
fn standard_input_runs_as_a_script() {
    let node = node_with_points();
    let run = shell_with_input(&node, &["-database", "d"], "select n\nfrom cpu;\nshow databases\n");
    assert_eq!(
        run.out,
        "name: cpu\ntime       n\n----       -\n1000000000 3\n2000000000 -7\n\nname: databases\nname\n\
         ----\nd\n"
    );
    let run = shell_with_input(&node, &[], "use d\n\\f csv\nselect n from cpu;\n\\d cpu\nexit\nnever\n");
    assert_eq!(
        run.out,
        "Using database d\nname,time,n\ncpu,1000000000,3\ncpu,2000000000,-7\n\
         host    tag\nregion  tag\nn       integer field\nok      boolean field\ns       string field\n\
         v       float field\n"
    );
    assert_eq!((run.status, run.err.as_str()), (0, ""));
    let run = shell_with_input(&node, &[], "\\nonsense\nshow databases\n");
    assert_eq!((run.status, run.out.as_str()), (1, ""));
    assert!(run.err.contains("unknown command"), "{}", run.err);
}

#[test]
fn additional_formats_render_correctly() {
    let node = node_with_points();
    let render = |format: &str, query: &str| {
        shell(&node, &["-database", "d", "-format", format, "-execute", query]).out
    };
    assert_eq!(
        render("ndjson", "select n from cpu"),
        "{\"name\":\"cpu\",\"time\":1000000000,\"n\":3}\n{\"name\":\"cpu\",\"time\":2000000000,\"n\":-7}\n"
    );
    assert_eq!(
        render("markdown", "select n from cpu"),
        "**cpu**\n\n| time | n |\n|---|---|\n| 1000000000 | 3 |\n| 2000000000 | -7 |\n"
    );
    assert_eq!(
        render("vertical", "select n from cpu where host = 'b'"),
        "-[ 1 ]- cpu\ntime | 2000000000\nn    | -7\n"
    );
    assert!(render("table", "select count(v) from cpu group by host").contains("    0 | a    |     2\n"));
    assert!(!render("table", "select * from cpu").contains('\x1b'));
    // Writing the `line` output back must reproduce the same data.
    let lines = render("line", "select * from cpu");
    assert_eq!(
        lines,
        "cpu,host=a,region=eu\\ west n=3i,ok=true,s=\"x, \\\"y\\\"\",v=1.5 1000000000\n\
         cpu,host=b n=-7i,v=20 2000000000\ncpu,host=a s=\"<é&>\",v=1e+21 3000000000\n"
    );
    node.client().query("", "CREATE DATABASE copy");
    assert_eq!(node.client().write("db=copy", &lines).status, 204);
    let select_all =
        |database: &str| shell(&node, &["-database", database, "-execute", "select * from cpu"]).out;
    assert_eq!(select_all("d"), select_all("copy"));
    assert!(render("table", "\\chart select n from cpu").contains('┤'));
}

#[test]
fn invalid_arguments_exit_with_influx_status_codes() {
    let node = Node::start("");
    for (arguments, err, status) in [
        (&["-nope"][..], "flag provided but not defined: -nope\n", 2),
        (&["-port", "x"], "invalid value \"x\" for flag -port: parse error\n", 2),
        (&["stray", "words"], "unknown arguments: stray words\n", 1),
        (&["-password", ""], "unable to prompt for a password with no TTY\n", 1),
        (&["-import"], "ERROR: file argument required\n", 1),
        (&["-type", "flux"], "invalid value \"flux\" for flag -type: Flux is not supported\n", 2),
    ] {
        let run = shell(&node, arguments);
        assert_eq!((run.err.as_str(), run.status), (err, status), "{arguments:?}");
    }
    let run = shell(&node, &["-version"]);
    assert!(run.out.starts_with("InfluxDB shell version: 1.8.10"), "{}", run.out);
    assert_eq!(run.status, 0);
    let run = shell(&node, &["-port", "1", "-execute", "show databases"]);
    assert!(run.err.starts_with("Failed to connect to http://127.0.0.1:1: "), "{}", run.err);
    assert!(run.err.contains("\nPlease check your connection settings"), "{}", run.err);
    assert_eq!((run.out.as_str(), run.status), ("", 1));
}

/// Returns the lines of a log without their timestamps.
fn strip_timestamps(text: &str) -> Vec<String> {
    text.lines().map(|line| line.splitn(3, ' ').nth(2).unwrap_or(line).to_owned()).collect()
}

pub fn import(node: &Node, path: &Path, extra_args: &[&str]) -> ShellOutput {
    let mut arguments = vec!["-import", "-path", path.to_str().expect("path is not UTF-8")];
    arguments.extend(extra_args);
    shell(node, &arguments)
}

#[test]
fn import_prints_a_summary() {
    let node = Node::start("");
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let path = dir.path().join("export");
    let text = "# DDL\nCREATE DATABASE imp\n\n# DML\n# CONTEXT-DATABASE: imp\n\
        # CONTEXT-RETENTION-POLICY: autogen\n\
                m,t=a v=1 1\nm,t=b v=2 2\n\n# a comment\nm,t=c v=3 3\n";
    std::fs::write(&path, text).expect("failed to write the file");
    let run = import(&node, &path, &[]);
    assert_eq!((run.err.as_str(), run.status), ("", 0));
    assert_eq!(
        strip_timestamps(&run.out),
        ["Processed 1 commands", "Processed 3 inserts", "Failed 0 inserts"]
    );
    let gzip = dir.path().join("export.gz");
    let mut encoder = flate2::write::GzEncoder::new(
        std::fs::File::create(&gzip).expect("failed to create the file"),
        flate2::Compression::fast(),
    );
    encoder.write_all(text.replace(" v=", " w=").as_bytes()).expect("failed to write the file");
    encoder.finish().expect("failed to write the file");
    let run = import(&node, &gzip, &["-compressed"]);
    assert_eq!(
        strip_timestamps(&run.out),
        ["Processed 1 commands", "Processed 3 inserts", "Failed 0 inserts"]
    );
    assert!(node.client().query("imp", "SELECT count(v), count(w) FROM m").contains("[0,3,3]"));
    let run = import(&node, &dir.path().join("nothere"), &[]);
    assert!(
        run.err.starts_with("ERROR: open ") && run.err.ends_with("no such file or directory\n"),
        "{}",
        run.err
    );
}

/// Imports `bytes` into a new node. Returns the shell's output and the contents of the databases `imp` and
/// `other`.
fn import_bytes(bytes: &[u8], extra_args: &[&str]) -> (ShellOutput, String) {
    let node = Node::start("");
    node.client().query("", "CREATE DATABASE imp; CREATE DATABASE other");
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let path = dir.path().join("file");
    std::fs::write(&path, bytes).expect("failed to write the file");
    let run = import(&node, &path, extra_args);
    let select_all = |database| node.client().query(database, "SELECT * FROM /.*/");
    (run, select_all("imp") + &select_all("other"))
}

#[test]
fn multiline_strings_are_imported_unchanged() {
    let text = "# DML\n# CONTEXT-DATABASE: imp\nlog s=\"one\n\ntwo\r\n# three\nfour\" 1\n\
                log s=\"see\n# CONTEXT-DATABASE: other\nend\" 2\nlog s=\"never closed 3\nlog s=\"last\" 4\n";
    let (run, contents) = import_bytes(text.as_bytes(), &[]);
    assert_eq!(
        (run.err.ends_with("ERROR: 1 point was not inserted\n"), run.status),
        (true, 1),
        "{}",
        run.err
    );
    let rows = r#"[[1,"one\n\ntwo\r\n# three\nfour"],[2,"see\n# CONTEXT-DATABASE: other\nend"],[4,"last"]]"#;
    assert!(contents.contains(rows), "{contents}");
    // Each point spans 13 lines of the file, so the file has more lines than fit in one batch. No point may
    // be split between batches.
    let text = (0..501).map(|at| format!("log s=\"{}\" {at}\n", "a line\n".repeat(12))).collect::<String>();
    let (run, _) = import_bytes(text.as_bytes(), &["-database", "imp"]);
    assert_eq!(
        strip_timestamps(&run.out),
        ["Processed 0 commands", "Processed 501 inserts", "Failed 0 inserts"],
        "{}",
        run.err
    );
}

#[test]
fn import_accepts_common_encodings_and_line_endings() {
    let lines = "m,t=é v=1 1\nm,t=b v=2 2\n";
    let with_headings = format!("# DML\n# CONTEXT-DATABASE: imp\n{lines}");
    let to_utf16 =
        |text: &str, order: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(order).collect::<Vec<_>>();
    let expected = import_bytes(with_headings.as_bytes(), &[]).1;
    assert!(expected.contains(r#"[[1,"é",1],[2,"b",2]]"#), "{expected}");
    for (case, bytes, extra_args) in [
        ("byte order mark", format!("\u{feff}{with_headings}").into_bytes(), &[][..]),
        ("Windows", with_headings.replace('\n', "\r\n").into_bytes(), &[]),
        (
            "lowercase headings",
            with_headings.replace("DML", "dml").replace("CONTEXT-DATABASE", "context-database").into_bytes(),
            &[],
        ),
        ("UTF-16", to_utf16(&format!("\u{feff}{with_headings}"), u16::to_le_bytes), &[]),
        ("UTF-16 without BOM", to_utf16(&with_headings, u16::to_be_bytes), &[]),
        ("no headings", lines.as_bytes().to_vec(), &["-database", "imp"]),
        ("no headings, with BOM", format!("\u{feff}\n{lines}").into_bytes(), &["-database", "imp"]),
    ] {
        let (run, contents) = import_bytes(&bytes, extra_args);
        assert_eq!((run.err.as_str(), run.status), ("", 0), "{case}");
        assert_eq!(contents, expected, "{case}");
    }
    let (run, _) = import_bytes(lines.as_bytes(), &[]);
    assert!(
        run.status == 1 && run.err.contains("line 1 is line protocol") && run.err.contains("-database"),
        "{}",
        run.err
    );
    let (run, _) = import_bytes(with_headings.replace('\n', "\r").as_bytes(), &[]);
    assert!(run.status == 1 && run.err.contains("CR line endings"), "{}", run.err);
    let latin1 = b"# DML\n# CONTEXT-DATABASE: imp\nm v=1 1\nm,t=Z\xfcrich v=2 2\n";
    let (run, _) = import_bytes(latin1, &[]);
    assert!(
        run.status == 1 && run.err.contains("line 4 is not UTF-8") && run.err.contains("-raw"),
        "{}",
        run.err
    );
    assert_eq!(import_bytes(latin1, &["-raw"]).0.status, 0);
}

#[test]
fn scripts_accept_common_encodings() {
    let node = node_with_points();
    let script = "use d\ninsert log s=\"two\n\nlines\" 5\nselect s from log where s = 'two\\n\\nlines'\n";
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let path = dir.path().join("script");
    let utf16 = format!("\u{feff}{script}").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
    for bytes in [script.as_bytes().to_vec(), format!("\u{feff}{script}").into_bytes(), utf16] {
        std::fs::write(&path, bytes).expect("failed to write the file");
        let run = shell(&node, &["-format", "csv", "-execute", &format!("\\i {}", path.display())]);
        assert_eq!((run.err.as_str(), run.status), ("", 0));
        assert_eq!(run.out, "Using database d\nname,time,s\nlog,5,\"two\n\nlines\"\n");
    }
    std::fs::write(&path, b"use d\nselect Z\xfcrich").expect("failed to write the file");
    let run = shell(&node, &["-execute", &format!("\\i {}", path.display())]);
    assert!(run.status == 1 && run.err.contains("line 2 is not UTF-8"), "{}", run.err);
}

#[test]
fn rejected_lines_are_saved_and_the_rest_is_written() {
    let node = Node::start("");
    node.client().query("", "CREATE DATABASE imp");
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let path = dir.path().join("lines");
    let mut text = String::from("# DML\n# CONTEXT-DATABASE: imp\n");
    for at in 0..12_000 {
        match at {
            7 | 11_999 => text.push_str(&format!("m v= {at}\n")),
            6_000 => text.push_str("m v=\"text\" 6000\n"),
            at => text.push_str(&format!("m v={at} {at}\n")),
        }
    }
    std::fs::write(&path, text).expect("failed to write the file");
    let rejects = dir.path().join("rejects");
    let run = import(&node, &path, &["-rejects", rejects.to_str().expect("path is not UTF-8")]);
    assert_eq!((run.err.as_str(), run.status), ("ERROR: 3 points were not inserted\n", 1));
    assert_eq!(
        strip_timestamps(&run.out),
        ["Processed 0 commands", "Processed 11997 inserts", "Failed 3 inserts"]
    );
    assert!(node.client().query("imp", "SELECT count(v) FROM m").contains("[0,11997]"));
    let saved = std::fs::read_to_string(&rejects).expect("failed to read the rejects file");
    let lines: Vec<&str> = saved.lines().filter(|line| !line.starts_with('#')).collect();
    assert_eq!(lines, ["m v= 7", "m v=\"text\" 6000", "m v= 11999"]);
    assert!(saved.contains("field type conflict") && saved.contains("# CONTEXT-DATABASE:imp\n"), "{saved}");
    // The rejects file can be imported once its lines are fixed.
    let fixed = saved.replace("v= ", "v=0 ").replace("\"text\"", "0");
    std::fs::write(&rejects, fixed).expect("failed to write the file");
    assert_eq!(import(&node, &rejects, &[]).status, 0);
    assert!(node.client().query("imp", "SELECT count(v) FROM m").contains("[0,12000]"));
}

/// Interrupts an import, restarts the server, and checks that `-resume` continues from the saved position.
#[test]
fn import_resumes_after_the_last_acknowledged_line() {
    let mut node = Node::start("");
    node.client().query("", "CREATE DATABASE imp");
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let path = dir.path().join("lines");
    let mut text = String::from("# DML\n# CONTEXT-DATABASE: imp\n");
    (0..40_000).for_each(|at| text.push_str(&format!("m v={at} {at}\n")));
    std::fs::write(&path, &text).expect("failed to write the file");
    let address = node.client().address;
    let (host, port) = address.split_once(':').expect("address has no port");
    let resume_file = dir.path().join("lines.resume");
    // Throttle the import so that it can be interrupted partway.
    let mut child = Command::new(env!("CARGO_BIN_EXE_tidemark"))
        .args(["-host", host, "-port", port, "-import", "-resume", "-pps", "5000", "-path"])
        .arg(&path)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("failed to start the shell");
    wait_until("a position is saved", || resume_file.exists());
    // SAFETY: The child has not been reaped, so its PID is still valid.
    unsafe { libc::kill(child.id() as i32, libc::SIGINT) };
    let status = child.wait().expect("failed to wait for the shell");
    let output = child.wait_with_output().expect("failed to read the output");
    let err = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(status.code(), Some(1), "{err}");
    assert!(err.contains("rerun the command with -resume to continue after line"), "{err}");
    let saved_position = std::fs::read_to_string(&resume_file).expect("failed to read the resume file");
    node.kill();
    node.restart();
    let run = import(&node, &path, &["-resume"]);
    assert_eq!((run.err.as_str(), run.status), ("", 0), "{saved_position}");
    let lines = strip_timestamps(&run.out);
    assert!(lines[0].starts_with("Resuming after ") && lines[0] != "Resuming after 0 lines", "{lines:?}");
    assert_eq!(lines[2], "Processed 40000 inserts");
    assert!(!resume_file.exists());
    assert!(node.client().query("imp", "SELECT count(v) FROM m").contains("[0,40000]"));
}

#[test]
fn credential_flags_authenticate_the_user() {
    let node = Node::start("auth-enabled = true");
    let create = "CREATE USER me WITH PASSWORD 'it''s' WITH ALL PRIVILEGES".replace("''", "\\'");
    assert!(node.client().query("", &create).contains("results"));
    let run = shell(&node, &["-execute", "show databases"]);
    assert_eq!((run.status, run.err.as_str()), (1, "unable to parse authentication credentials\n"));
    let run = shell(&node, &["-username", "me", "-password", "it's", "-execute", "show users"]);
    assert_eq!((run.status, run.out.as_str()), (0, "user admin\n---- -----\nme   true\n"));
}

#[test]
fn only_the_interactive_shell_shows_advice() {
    let node = node_with_points();
    let statement = r#"SELECT v FROM cpu WHERE host = "a" OR v = 20"#;
    let (flags, rows) = (["-database", "d", "-format", "json"], ",20]]}]}]}");
    let in_terminal = |arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tidemark"));
        Terminal::start(
            command.env_clear().args(["-host", &node.client().address]).args(flags).args(arguments),
        )
    };

    let mut terminal = in_terminal(&[]);
    terminal.read_until("> ");
    terminal.send(&format!("{statement}\r"));
    terminal.read_until(rows);
    terminal.read_until("Hint: ");
    let hint = terminal.read_until("> ");
    assert!(hint.contains("single quotes") && !hint.contains("ERR"), "{hint}");

    let executed = in_terminal(&["-execute", &format!("{statement}\nuse d")]).read_until("Using database");
    let piped = shell_with_input(&node, &flags, statement);
    for output in [executed, piped.out + &piped.err] {
        assert!(output.trim_end().ends_with(rows), "{output}");
    }
}

#[test]
fn paused_pipe_gets_every_row_under_a_file_size_limit() {
    let node = Node::start("");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    let lines: String = (0..1_000).map(|time| format!("log text=\"{time:01000}\" {time}\n")).collect();
    assert_eq!(client.write("db=db", &lines).status, 204);
    let (host, port) = client.address.split_once(':').unwrap();
    let script = r#"ulimit -f 1; "$@" | (read -r header; sleep 1; wc -l)"#;
    let output = Command::new("sh")
        .args(["-c", script, "sh", env!("CARGO_BIN_EXE_tidemark"), "-host", host, "-port", port])
        .args(["-database", "db", "-format", "csv", "-execute", "SELECT * FROM log"])
        .output()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), "1000");
}
