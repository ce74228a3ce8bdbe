//! `tidemark -export -format parquet` writes exact values, and publishes only what it has finished.
//! `scripts/checks/test-parquet` reads the files with DuckDB and pyarrow.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;

use parquet::file::reader::{FileReader, SerializedFileReader};
use parquet::record::Field;

use super::export::{LIMITS, node_with_lines, read_query, write_series};
use crate::support::Node;
use crate::tools::shell::{ShellOutput, shell};

pub fn export(node: &Node, path: &Path, flags: &[&str]) -> ShellOutput {
    let path = path.to_str().expect("the path is not UTF-8");
    shell(node, &[&["-export", "-format", "parquet", "-path", path], flags].concat())
}

fn temporary_directory() -> tempfile::TempDir {
    tempfile::tempdir().expect("failed to create a temporary directory")
}

/// Returns all files below a directory, in order.
fn files(directory: &Path) -> Vec<PathBuf> {
    let entries =
        fs::read_dir(directory).expect("failed to list the directory").flatten().map(|it| it.path());
    let mut paths = Vec::from_iter(entries.flat_map(|it| if it.is_dir() { files(&it) } else { vec![it] }));
    paths.sort();
    paths
}

/// Returns the rows of a measurement's files, as their times and the cells that are not null.
pub fn rows(directory: &Path) -> Vec<String> {
    let cell = |(name, value): (&String, &Field)| match value {
        Field::Null => None,
        Field::Long(time) if name == "time" => Some(time.to_string()),
        Field::Long(value) => Some(format!("{name}={value}i")),
        Field::ULong(value) => Some(format!("{name}={value}u")),
        Field::Double(value) => Some(format!("{name}={value:?}")),
        value => Some(format!("{name}={value}")),
    };
    let mut rows = Vec::new();
    for path in files(directory) {
        let reader = SerializedFileReader::new(File::open(path).expect("failed to open the file"));
        for row in reader.expect("invalid footer").get_row_iter(None).expect("invalid schema") {
            rows.push(Vec::from_iter(row.expect("invalid row").get_column_iter().filter_map(cell)).join(" "));
        }
    }
    rows
}

#[test]
fn values_keep_their_types_and_names_are_made_unique() {
    let node = node_with_lines(
        "",
        b"m,a=x a=1i,u=2u,f=0,s=\"\",b=true 1\nm Time=9007199254740993i 2\n../x v=1 3\nCPU v=1 4\ncpu v=2 5",
    );
    let root = temporary_directory();
    let run = export(&node, root.path(), &[]);
    assert_eq!(run.out, "Exported 5 points in 4 measurements, 1 retention policies and 1 databases\n");
    assert!(run.status == 0 && run.err.contains("a::tag is in the column a_tag"), "{}", run.err);
    let rows = |measurement| rows(&root.path().join("d/autogen").join(measurement));
    assert_eq!(rows("m"), ["2 Time_2=9007199254740993i", "1 a_tag=\"x\" a=1i b=true f=0.0 s=\"\" u=2u"]);
    assert_eq!([rows("%2E.%2Fx"), rows("CPU"), rows("cpu")], [["3 v=1.0"], ["4 v=1.0"], ["5 v=2.0"]]);

    let before = files(root.path());
    let run = export(&node, root.path(), &[]);
    assert!(run.status == 1 && run.err.contains("is not empty"), "{}", run.err);
    assert_eq!(files(root.path()), before);
}

#[test]
fn reader_without_admin_privileges_gets_a_column_for_each_type() {
    let node = Node::start("auth-enabled = true");
    let client = node.client();
    client.query("", "CREATE USER a WITH PASSWORD 'secret' WITH ALL PRIVILEGES");
    client.query("&u=a&p=secret", "CREATE DATABASE d; CREATE USER r WITH PASSWORD 'r'; GRANT READ ON d TO r");
    let lines = "m v=9007199254740993i 1\nm v=1.5 1000000000000000\nm v=2u 2000000000000000";
    assert_eq!(client.write("db=d&u=a&p=secret&unsigned=true", lines).status, 204);
    let root = temporary_directory();
    let run = export(&node, root.path(), &["-username", "r", "-password", "r"]);
    assert_eq!(run.status, 0, "{}", run.err);
    assert_eq!(
        rows(&root.path().join("d/autogen/m")),
        ["1 v_integer=9007199254740993i", "1000000000000000 v_float=1.5", "2000000000000000 v_unsigned=2u"]
    );
}

#[test]
fn filters_select_rows_but_keep_the_columns() {
    let node = node_with_lines("", b"m v=1 1\nm v=2 2\nm v=\"s\" 1000000000000000\nother v=1 2");
    let root = temporary_directory();
    let range = ["-start", "1970-01-01T00:00:00.000000002Z", "-end", "1970-01-01T00:00:01Z"];
    assert_eq!(export(&node, root.path(), &[&range[..], &["-measurement", "m"]].concat()).status, 0);
    assert_eq!(rows(root.path()), ["2 v_float=2.0"]);

    let path = root.path().join("none");
    let run = export(&node, &path, &["-measurement", "absent"]);
    assert!(run.status == 1 && run.err.contains("measurement not found") && !path.exists(), "{}", run.err);
    let run = export(&node, &path, &["-start", "2020-01-01T00:00:00Z"]);
    assert_eq!((run.status, run.err.as_str()), (0, "note: the filters select no points\n"));
    assert_eq!(fs::read_dir(path).expect("failed to list the directory").count(), 0);
}

#[test]
fn limits_of_the_server_do_not_change_the_rows() {
    for limit in LIMITS {
        let (node, root) = (Node::start(limit), temporary_directory());
        // These two share a request with the query that fails.
        let count = write_series(&node).len() + 2;
        assert_eq!(node.client().write("db=d", "a v=1 1\nz v=2 2").status, 204);
        let run = export(&node, root.path(), &[]);
        assert_eq!((run.status, run.err.as_str()), (0, ""), "{limit}");
        let mut rows = rows(root.path());
        assert_eq!(rows.len(), count, "{limit}");
        rows.sort();
        rows.dedup();
        assert_eq!(rows.len(), count, "{limit}");
    }
}

#[test]
fn invalid_utf8_is_escaped_and_marks_its_measurement() {
    let node = node_with_lines(
        "",
        b"m,room=\xe4 v=1 1\nm,room=\xf6 v=2 1\nk v=1,\xe4=2 1\n\xe9 v=1 1\nok v=1 1\na\rb v=1 1",
    );
    let root = temporary_directory();
    let run = export(&node, root.path(), &[]);
    assert_eq!((run.status, run.err.matches("MISSING: ").count()), (1, 4), "{}", run.err);
    let rows = |measurement| rows(&root.path().join("d/autogen").join(measurement));
    assert_eq!(rows("m.incomplete"), ["1 room=\"\\xe4\" v=1.0", "1 room=\"\\xf6\" v=2.0"]);
    assert_eq!([rows("k.incomplete"), rows("ok")], [["1 v=1.0"], ["1 v=1.0"]]);
    let problems = fs::read_to_string(root.path().join("_MISSING.txt")).expect("failed to read the problems");
    assert!(problems.contains("the column room"), "{problems}");
}

/// Forwards requests to a node, one for each connection. `intercept` gets the text of each query first, and
/// may return the whole response. Like an older server, it ignores `stored_types`. Returns the port.
pub fn proxy(
    node: &Node,
    mut intercept: impl FnMut(&str) -> Option<&'static [u8]> + Send + 'static,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind a socket");
    let (port, client) = (listener.local_addr().expect("the socket has no address").port(), node.client());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let (head, query) = read_query(&stream);
            let response = intercept(&query).map(<[u8]>::to_vec).unwrap_or_else(|| {
                let mut words = head[0].split(' ');
                let mut headers = Vec::from_iter(head.iter().filter_map(|line| line.split_once(": ")));
                headers.retain(|(name, _)| ["accept", "content-type"].contains(name));
                let (method, path) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
                let path = path.replace("&stored_types=true", "");
                let (reply, body) = client.request_bytes(method, &path, &headers, query.as_bytes());
                let kind = reply.header("content-type").unwrap_or_default();
                let head = format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Type: {kind}\r\n\r\n");
                [head.into_bytes(), body].concat()
            });
            let _ = std::io::Write::write_all(&mut stream, &response);
        }
    });
    port.to_string()
}

#[test]
fn failure_publishes_nothing_and_overload_is_retried() {
    const CUT: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Type: application/x-msgpack\r\n\r\n\x81\xa7results\x91";
    const BUSY: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\n\r\n";
    let (node, root) = (node_with_lines("", b"a v=1 1\nb v=2 2"), temporary_directory());
    let fail_once = |response| {
        let mut response = Some(response);
        let port =
            proxy(&node, move |it| response.take_if(|_| it.contains("SELECT") && it.contains("autogen.b")));
        export(&node, root.path(), &["-port", &port])
    };
    let run = fail_once(CUT);
    assert!(run.status == 1 && run.err.contains("ended before its last chunk"), "{}", run.err);
    assert_eq!(fs::read_dir(&root).expect("failed to list the directory").count(), 0);
    assert_eq!(fail_once(BUSY).status, 0);
    assert_eq!(rows(root.path()), ["1 v=1.0", "2 v=2.0"]);
}

#[test]
fn small_measurements_share_a_request() {
    let (node, root) = (node_with_lines("", b"a v=1 1\nb v=2i 9\nc,k=x s=true 3"), temporary_directory());
    let (sender, selects) = mpsc::channel();
    let port = proxy(&node, move |query| {
        let _ = sender.send(query.matches("SELECT").count());
        None
    });
    let run = export(&node, root.path(), &["-port", &port, "-end", "1970-01-01T00:00:00.000000009Z"]);
    assert_eq!(rows(root.path()), ["1 v=1.0", "3 k=\"x\" s=true"], "{}", run.err);
    assert_eq!(Vec::from_iter(selects.try_iter().filter(|count| *count > 0)), [3]);
}

#[test]
fn warning_marks_its_measurement() {
    const WARNING: &[u8] =
        b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Type: application/x-msgpack\r\n\r\n\
        \x81\xa7results\x91\x82\xa8messages\x91\x82\xa5level\xa7warning\xa4text\xa5stale\
        \xa6series\x91\x81\xa6values\x91\x92\x07\xc3\
        \x81\xa7results\x91\x81\xa6series\x91\x81\xa6values\x91\x92\x02\xcb\x40\0\0\0\0\0\0\0";
    let (node, root) = (node_with_lines("", b"a v=true 7\nb v=2 2"), temporary_directory());
    let port = proxy(&node, |query| query.contains("boolean").then_some(WARNING));
    let run = export(&node, root.path(), &["-port", &port]);
    assert!(run.status == 1 && run.err.contains("MISSING: d.autogen.a: stale"), "{}", run.err);
    assert_eq!(rows(&root.path().join("d/autogen/a.incomplete")), ["7 v=true"]);
    assert_eq!(rows(&root.path().join("d/autogen/b")), ["2 v=2.0"]);
}

#[test]
fn server_that_does_not_confirm_stored_types_gives_an_incomplete_export() {
    let (node, root) = (node_with_lines("", b"m v=1i 1\nm v=1.5 1000000000000000"), temporary_directory());
    let run = export(&node, root.path(), &["-port", &proxy(&node, |_| None)]);
    assert!(run.status == 1 && run.err.contains("cannot separate the numeric types"), "{}", run.err);
    let rows = rows(&root.path().join("d/autogen/m.incomplete"));
    assert_eq!(rows, ["1 v_float=1.0", "1000000000000000 v_float=1.5"]);
}

#[test]
fn measurement_that_keeps_gaining_tags_does_not_fail_the_others() {
    for (new_tags, measurement, count) in [(1, "m", 2), (9, "m.incomplete", 3)] {
        let (node, root) = (node_with_lines("", b"m v=1 1\nother v=1 1"), temporary_directory());
        let (client, mut tags) = (node.client(), 0..new_tags);
        let port = proxy(&node, move |query| {
            if query.contains("SELECT")
                && let Some(tag) = tags.next()
            {
                assert_eq!(client.write("db=d", &format!("m,k{tag}=x v=2,new{tag}=3 2")).status, 204);
            }
            None
        });
        let run = export(&node, root.path(), &["-port", &port]);
        assert_eq!(rows(&root.path().join("d/autogen").join(measurement)).len(), count, "{}", run.err);
        assert_eq!(rows(&root.path().join("d/autogen/other")), ["1 v=1.0"]);
    }
}

#[test]
fn killed_export_leaves_no_parquet_file_and_can_be_repeated() {
    let (node, root) = (node_with_lines("", b"a v=1 1"), temporary_directory());
    // Another database has requests of its own.
    node.client().query("", "CREATE DATABASE e");
    assert_eq!(node.client().write("db=e", "b v=2 2").status, 204);
    let (stalled, stall) = mpsc::channel();
    let (_resume, resumed) = mpsc::channel::<()>();
    let port = proxy(&node, move |query| {
        if query.contains("SELECT") && query.contains("autogen.b") {
            let _ = (stalled.send(()), resumed.recv());
        }
        None
    });
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidemark"));
    command.args(["-host", "127.0.0.1", "-port", &port, "-export", "-format", "parquet", "-path"]);
    let mut child = command.arg(root.path()).stdin(Stdio::null()).spawn().expect("failed to start the shell");
    let has_stalled = stall.recv_timeout(std::time::Duration::from_secs(60)).is_ok();
    let second = export(&node, root.path(), &[]);
    child.kill().and_then(|()| child.wait()).expect("failed to kill the shell");
    assert!(has_stalled && second.status == 1 && second.err.contains("another export"), "{}", second.err);
    assert_eq!(files(root.path()), [root.path().join("_tidemark-export.partial/00000.partial")]);
    assert_eq!(export(&node, root.path(), &[]).status, 0);
    assert_eq!(rows(root.path()), ["1 v=1.0", "2 v=2.0"]);
}
