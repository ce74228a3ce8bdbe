//! `tidemark -export` keeps field types, ends with totals, and succeeds only if it exported everything.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;

use super::export_parquet::proxy;
use crate::support::Node;
use crate::tools::shell::{import, shell};

fn points(export: &str) -> Vec<&str> {
    export.lines().skip_while(|line| *line != "# DML").filter(|line| !line.starts_with('#')).collect()
}

#[test]
fn fields_keep_their_type_in_every_policy() {
    let node = Node::start("max-row-limit = 1");
    let client = node.client();
    client.query("", "CREATE DATABASE d; CREATE RETENTION POLICY year ON d DURATION INF REPLICATION 1");
    let default = ["disk,free=a free=1i 1", "net bytes=5i 1"];
    let year = [
        "meter total=9007199254740993i 1",
        "mixed v=1i 1",
        "mixed other=1i 1000000000000000",
        "mixed v=2 2000000000000000",
        "net bytes=4 1",
    ];
    assert_eq!(client.write("db=d", &default.join("\n")).status, 204);
    assert_eq!(client.write("db=d&rp=year", &year.join("\n")).status, 204);
    let run = shell(&node, &["-export", "-database", "d"]);
    assert_eq!(points(&run.out), [&default[..], &year].concat(), "{}", run.err);
    assert_eq!(run.err, "Exported 7 points in 4 measurements, 2 retention policies and 1 databases\n");
    assert_eq!(run.status, 0);
    let older = shell(&node, &["-export", "-database", "d", "-port", &proxy(&node, |_| None)]);
    assert_eq!((older.status, older.out), (0, run.out), "{}", older.err);

    let run = shell(&node, &["-format", "line", "-execute", "SELECT * FROM d.year.meter"]);
    assert_eq!(run.out, format!("{}\n", year[0]));
}

#[test]
fn measurement_that_cannot_be_queried_fails_the_export() {
    let node = Node::start("");
    node.client().query("", "CREATE DATABASE d");
    assert_eq!(node.client().request("POST", "/write?db=d", &[], b"caf\xe9 v=1 1").status, 204);
    let run = shell(&node, &["-export", "-database", "d"]);
    assert!(run.status == 1 && run.err.contains("MISSING: d: "), "{}{}", run.out, run.err);
}

#[test]
fn invalid_utf8_is_reported_but_a_stored_replacement_character_is_not() {
    let exact = "exact,k\u{fffd}=\u{fffd} s\u{fffd}=\"\u{fffd}\" 1";
    let invalid = b"\na,room=\xe4 v=1 1\nb r=\"\",s=\"\xe4\" 1\nc,\xe4=x v=1 1\nd \xf6=1 1";
    let node = node_with_lines("", &[exact.as_bytes(), invalid].concat());
    let run = shell(&node, &["-export", "-measurement", "exact"]);
    assert_eq!((run.status, points(&run.out)), (0, vec![exact]), "{}", run.err);
    let run = shell(&node, &["-export"]);
    assert_eq!((run.status, run.err.matches("MISSING: ").count()), (1, 4), "{}", run.err);
    for expected in [
        "d.autogen.a: the tag room has bytes that are not valid UTF-8",
        "d.autogen.b: the field s has bytes that are not valid UTF-8",
        "d.autogen.c: no query can name the tag \\xe4",
        "d.autogen.d: no query can name the field \\xf6",
    ] {
        assert!(run.err.contains(expected), "{expected}: {}", run.err);
    }
}

/// Returns a response with one series, for [`proxy`].
fn json_response(series: &str) -> &'static [u8] {
    let head = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Type: application/json\r\n\r\n";
    format!(r#"{head}{{"results":[{{"series":[{series}]}}]}}"#).leak().as_bytes()
}

#[test]
fn overlapping_shard_groups_fail_the_export_only_if_a_value_has_changed() {
    const GROUPS: &str = r#"{"values":[[1,"d","autogen","1970-01-01T00:00:00Z","1970-01-01T01:00:00Z"],
        [2,"d","autogen","1970-01-01T00:00:00Z","1970-01-02T00:00:00Z"],
        [3,"d","autogen","1970-01-12T00:00:00Z","1970-01-19T00:00:00Z"]]}"#;
    let lines = ["m v=2 1", "m v=7i 1000000000000000"];
    let node = node_with_lines("", lines.join("\n").as_bytes());
    // `large` is what InfluxDB returns when it is asked for integers beyond 2^53.
    let check = |large: &str, status, expected: &str| {
        let large = json_response(&format!(r#"{{"values":[{large}]}}"#));
        let port = proxy(&node, move |query| match query.contains("GROUPS") {
            true => Some(json_response(GROUPS)),
            false => query.contains("9007199254740992").then_some(large),
        });
        let run = shell(&node, &["-export", "-database", "d", "-port", &port]);
        assert_eq!((run.status, points(&run.out)), (status, lines.to_vec()), "{}", run.err);
        assert!(run.err.contains(expected), "{}", run.err);
    };
    let warning = "warning: d.autogen.m: where shard groups overlap";
    check("", 0, warning);
    check("[1,9007199254740994],[2,-9223372036854775808],[3,9223372036854775807]", 0, warning);
    check("[1,9007199254740993]", 1, "MISSING: d.autogen.m: this server cannot separate the integer");
}

#[test]
fn server_without_message_pack_can_store_a_replacement_character() {
    let node = node_with_lines("", b"m,t=a s=\"a\" 1");
    // The arguments are JSON text. InfluxDB escapes U+FFFD only where it has replaced a byte.
    let export = |tag: &str, value: &str| {
        let rows = json_response(&format!(
            r#"{{"name":"m","tags":{{"t":"{tag}"}},"columns":["time","s"],"values":[[1,"{value}"]]}}"#
        ));
        let port = proxy(&node, move |query| {
            let listings = [
                ("POLICIES", r#"{"values":[["autogen","0s","168h0m0s",1,true]]}"#),
                ("KEYS", r#"{"values":[["s","string"]]}"#),
            ];
            let listing = listings.into_iter().find(|(word, _)| query.contains(word));
            listing.map(|(_, series)| json_response(series)).or(query.contains("SELECT").then_some(rows))
        });
        shell(&node, &["-export", "-database", "d", "-port", &port])
    };
    let run = export("\u{fffd}", "\u{fffd}");
    assert_eq!((run.status, points(&run.out)), (0, vec!["m,t=\u{fffd} s=\"\u{fffd}\" 1"]), "{}", run.err);
    for run in [export(r"\ufffd", "a"), export("\u{fffd}", r"\ufffd")] {
        let expected = "MISSING: d.autogen.m: a tag or field has bytes that are not valid UTF-8";
        assert!(run.status == 1 && run.err.contains(expected), "{}", run.err);
    }
}

#[test]
fn import_of_an_empty_file_prints_totals() {
    let node = Node::start("");
    let run = import(&node, "/dev/null".as_ref(), &[]);
    assert!(run.status == 0 && run.out.contains("Processed 0 inserts"), "{}{}", run.out, run.err);
}

pub(super) fn node_with_lines(configuration: &str, lines: &[u8]) -> Node {
    let node = Node::start(configuration);
    node.client().query("", "CREATE DATABASE d");
    assert_eq!(node.client().request("POST", "/write?db=d&unsigned=true", &[], lines).status, 204);
    node
}

#[test]
fn filters_are_exact_to_the_nanosecond() {
    let node =
        node_with_lines("", b"m v=1i 1\nm v=2i 2\nm v=3 1000000000000000\nm v=4 1000000000000001\nn v=1 2");
    let range = ["-start", "1970-01-01T00:00:00.000000002Z", "-end", "1970-01-12T13:46:40.000000001Z"];
    let run = shell(&node, &[&["-export", "-measurement", "m"], &range[..]].concat());
    assert_eq!(points(&run.out), ["m v=2i 2", "m v=3 1000000000000000"], "{}", run.err);
    let run = shell(&node, &["-export", "-measurement", "absent"]);
    assert!(run.status == 1 && run.out.is_empty() && run.err.contains("not found"), "{}", run.err);
    let run = shell(&node, &["-export", "-format", "csv"]);
    assert!(run.status == 0 && run.err.starts_with("warning: -export ignores this -format"), "{}", run.err);
    let run = shell(&node, &["-export", "-format", "parquet", "-execute", "SHOW DATABASES"]);
    assert!(run.status == 1 && run.out.is_empty(), "{}", run.out);
}

/// Settings under which one query cannot read the points of [`write_series`].
pub(super) const LIMITS: [&str; 2] =
    ["[coordinator]\nmax-select-point = 5000", "[coordinator]\nmax-select-series = 2"];

/// Returns the written lines, sorted.
pub(super) fn write_series(node: &Node) -> Vec<String> {
    let mut lines = Vec::from_iter((0..15_000).map(|at| format!("m,host=h{} v={at}i {at}", at % 5)));
    node.client().query("", "CREATE DATABASE d");
    assert_eq!(node.client().write("db=d", &lines.join("\n")).status, 204);
    lines.sort();
    lines
}

#[test]
fn limits_of_the_server_do_not_change_the_points() {
    for limit in LIMITS {
        let node = Node::start(limit);
        let (expected, path) = (write_series(&node), node.data_root().join("export.gz"));
        assert!(node.client().query("d", "SELECT * FROM m GROUP BY *").contains("max-select-"), "{limit}");
        let run = shell(&node, &["-export", "-compressed", "-path", &path.to_string_lossy()]);
        assert_eq!((run.status, run.err.as_str()), (0, ""), "{limit}");
        let file = fs::File::open(path).expect("failed to open the export");
        let text = std::io::read_to_string(flate2::read::GzDecoder::new(file)).expect("invalid gzip");
        for text in [text, shell(&node, &["-export"]).out] {
            let mut points = points(&text);
            points.sort_unstable();
            assert!(points == expected, "{limit}: {} points", points.len());
        }
    }
}

/// Returns the lines of a request's head, and its body.
pub(super) fn read_query(stream: &TcpStream) -> (Vec<String>, String) {
    let mut reader = BufReader::new(stream);
    let head: Vec<_> =
        (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut query = String::new();
    let _ = reader.take(length.unwrap_or(0)).read_to_string(&mut query);
    (head, query)
}

/// Starts a server with one point. Its result for statements that contain `keyword` also has the JSON members
/// `extra`. Returns its port.
fn mock_server(keyword: &'static str, extra: &'static str) -> u16 {
    const SERIES: [(&str, &str); 4] = [
        ("POLICIES", r#"{"values":[["autogen","0s","168h0m0s",1,true]]}"#),
        ("MEASUREMENTS", r#"{"values":[["m"]]}"#),
        ("KEYS", r#"{"values":[["v","integer"]]}"#),
        ("SELECT", r#"{"name":"m","columns":["time","v"],"values":[[1,2]]}"#),
    ];
    let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind a socket");
    let port = listener.local_addr().expect("failed to get the local address").port();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let (_, query) = read_query(&stream);
            let series =
                SERIES.iter().find(|(word, _)| query.contains(word)).map_or("", |(_, series)| series);
            let extra = if query.contains(keyword) { extra } else { "" };
            let body = format!(r#"{{"results":[{{{extra}"series":[{series}]}}]}}"#);
            let _ = write!(stream, "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{body}");
        }
    });
    port
}

#[test]
fn incomplete_export_fails_and_keeps_the_previous_one() {
    const WARNING: &str = r#""messages":[{"level":"warning","text":"rows may be missing"}],"#;
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let path = dir.path().join("export");
    let export = |port: u16, path: &std::path::Path| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tidemark"));
        command.args([
            "-host",
            "127.0.0.1",
            "-port",
            &port.to_string(),
            "-export",
            "-database",
            "d",
            "-path",
        ]);
        let output = command.arg(path).output().expect("failed to run the shell");
        (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    };
    let (code, text) = export(mock_server("", ""), &path);
    assert!(code == Some(0) && text.starts_with("Exported 1 points"), "{text}");
    let modified = || fs::metadata(&path).and_then(|file| file.modified()).expect("the export is missing");
    let first_modified = modified();
    for (keyword, extra, expected) in [
        ("SELECT", WARNING, "MISSING: rows may be missing"),
        ("MEASUREMENTS", WARNING, "MISSING: rows may be missing"),
        ("SELECT", r#""partial":true,"#, "ended before its last chunk"),
        ("MEASUREMENTS", r#""partial":true,"#, "ended before its last chunk"),
        ("KEYS", r#""error":"timeout","#, "timeout"),
    ] {
        let (code, text) = export(mock_server(keyword, extra), &path);
        assert!(code == Some(1) && text.contains(expected), "{keyword} {extra}: {text}");
        assert_eq!(modified(), first_modified, "{keyword} {extra}");
    }
    let (code, text) = export(mock_server("", ""), "/dev/full".as_ref());
    assert!(code == Some(1) && text.contains("No space left"), "{text}");
}

#[test]
fn field_with_two_types_keeps_its_points_at_the_ends_of_time() {
    let lines = [
        "m v=0.5 -9223372036854775806",
        "m v=1i 1",
        "m v=2.5 9223372036000000001",
        "m v=1.5 9223372036854775806",
    ];
    let node = node_with_lines("", lines.join("\n").as_bytes());
    let run = shell(&node, &["-export", "-database", "d"]);
    assert_eq!((run.status, points(&run.out)), (0, lines.to_vec()), "{}", run.err);
}

#[test]
fn series_limit_is_avoided_for_any_tag_values() {
    let mut lines = Vec::from_iter((0..8).map(|at| format!("m,path=/srv/{at}/var/log/syslog.txt v=1 1")));
    lines.extend(["東京", "大阪", "京都"].map(|city| format!("m,city={city} v=1 1")));
    lines.extend(["m v=1 1", "m,v=a v=1 1", "m,v=b v=1 1"].map(String::from));
    lines.sort();
    let node = node_with_lines("[coordinator]\nmax-select-series = 1", lines.join("\n").as_bytes());
    let run = shell(&node, &["-export", "-database", "d"]);
    let mut points = points(&run.out);
    points.sort_unstable();
    assert_eq!(points, lines, "{}", run.err);
}

#[test]
fn line_format_keeps_tags_whose_names_clash_with_fields() {
    let node = node_with_lines("", b"p,t=a v=1 1\nq t=\"s\",v=2 1\nsame,v=t v=1,v_1=\"z\" 1");
    let run = |query| shell(&node, &["-database", "d", "-format", "line", "-execute", query]).out;
    assert_eq!(run("SELECT * FROM p, q"), "p,t=a v=1 1\nq t=\"s\",v=2 1\n");
    assert_eq!(run("SELECT * FROM same"), "same,v=t v=1,v_1=\"z\" 1\n");
    assert_eq!(run("SELECT v_1 FROM same"), "same v_1=\"z\" 1\n");
}

#[test]
fn flatcsv_keeps_errors_and_warnings_out_of_its_rows() {
    let node = node_with_lines("", b"m a=1,b=2 0");
    let query = "SELECT a FROM d..m; SELECT b FROM d..m";
    let run = shell(&node, &["-format", "flatcsv", "-precision", "s", "-execute", query]);
    assert!(run.status == 1 && !run.out.contains("ERR"), "{}", run.out);
    assert!(run.err.contains("ignores -precision") && run.err.contains("one header"), "{}", run.err);
}
