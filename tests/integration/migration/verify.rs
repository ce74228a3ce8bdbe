//! Tests `import-influxdb -verify`. A Tidemark node behind a proxy stands in for a running InfluxDB; see
//! `guide.rs` for the real one.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use tidemark_engine::data::ColumnData;

use super::import_metadata::continuous_query;
use super::import_schema_changes::{import, portable_backup};
use super::import_sources::{Format, create_source, metadata, write_file};
use super::move_in::{HOUR, WEEK, group, write_tsm};
use crate::support::points::{QUIET, assert_points, execute, node_with, write};
use crate::support::repository::{Repository, Run};
use crate::support::{Client, Node};

/// Names and values that are easily lost or confused on their way through a query.
pub const AWKWARD: &[u8] = b"m,v=x v=0.1,s=\"a\xff\\\"\\\\\n\",n=-9223372036854775808i,b=true 1\n\
    m,t=a\\ \\,\\=\xfe v=-0,a\\ b=1e308 2\n\
    m v=9007199254740993i 700000000000000\n\
    return\r/ v=1 1\n\
    ends v=1 -9223372036854775806\nends v=2 9223372036854775806";
pub const AWKWARD_VALUES: usize = 10;

pub fn write_bytes(client: &Client, lines: &[u8]) {
    let reply = client.request("POST", "/write?db=d&unsigned=true", &[], lines);
    assert_eq!(reply.status, 204, "{}", reply.body);
}

pub fn verify(source: &str, target: &Node, flags: &str) -> Run {
    let mut command = Repository::new();
    command.path = source.into();
    import(&command, target, &format!("-verify {flags}"))
}

fn empty_node(configuration: &str) -> Node {
    let node = Node::start(&format!("{QUIET}\n{configuration}"));
    execute(&node, "CREATE DATABASE d");
    node
}

/// Returns the URL of a proxy that hides Tidemark's own routes. `edit` may change the response to a `SELECT`.
fn as_influxdb(node: &Node, edit: impl Fn(&mut Vec<u8>) + Send + 'static) -> String {
    let (listener, client) = (TcpListener::bind("127.0.0.1:0").expect("failed to bind"), node.client());
    let url = format!("http://{}", listener.local_addr().expect("no address"));
    let serve = move |mut stream: TcpStream| {
        let mut request = BufReader::new(&stream);
        let lines = request.by_ref().lines().map_while(Result::ok);
        let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        let path = head.first()?.split(' ').nth(1)?;
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        request.read_exact(&mut body).ok()?;
        let headers =
            [("Accept", "application/x-msgpack"), ("Content-Type", "application/x-www-form-urlencoded")];
        let (reply, mut bytes) = client.request_bytes("POST", &path.replace("move", "none"), &headers, &body);
        if body.starts_with(b"q=SELECT") {
            edit(&mut bytes);
        }
        let head = format!(
            "HTTP/1.1 {} \r\nContent-Type: {}\r\nConnection: close\r\n\r\n",
            reply.status, headers[0].1
        );
        stream.write_all(&[head.as_bytes(), &bytes].concat()).ok()
    };
    thread::spawn(move || listener.incoming().flatten().for_each(|stream| _ = serve(stream)));
    url
}

#[test]
fn files_are_compared_by_series_field_type_time_and_value() {
    const DIFFERENT: &str = "0 missing, 1 different, 0 only in Tidemark";
    const MOVED: &str = "1 missing, 0 different, 1 only in Tidemark";
    let cases = [
        (" v=1 1", " v=1i 1", DIFFERENT),
        (" v=1u 1", " v=1i 1", DIFFERENT),
        (" v=0 1", " v=-0 1", DIFFERENT),
        (" v=0.1 1", " v=0.10000000000000002 1", DIFFERENT),
        (" v=true 1", " v=\"true\" 1", DIFFERENT),
        (" v=1 1", " w=1 1", MOVED),
        (" v=1 1", " v=1 2", MOVED),
        (",t=a v=1 1", " v=1 1", MOVED),
    ];
    let (source, target) = (empty_node(""), empty_node(""));
    for node in [&source, &target] {
        write_bytes(&node.client(), AWKWARD);
        write_bytes(&node.client(), b"bad\xff v=1 1\nbad\xfe v=2i 1");
        write_bytes(&node.client(), b"u v=1u,w=18446744073709551615u 1\nu v=1i 700000000000000");
    }
    let verified = format!("has all {} values", AWKWARD_VALUES + 5);
    import(&portable_backup(&source), &target, "-verify").succeeds().prints(&verified);

    for (at, (old, new, _)) in cases.iter().enumerate() {
        write_bytes(&source.client(), format!("case{at}{old}").as_bytes());
        write_bytes(&target.client(), format!("case{at}{new}").as_bytes());
    }
    write_bytes(&target.client(), b"later v=1 9000000000000000\nbad\xff v=3 1");
    let run = import(&portable_backup(&source), &target, "-verify")
        .fails_with("3 missing, 6 different, 4 only in Tidemark; 0 errors")
        .prints("case0 v at 1970-01-01T00:00:00.000000001Z is 1 in InfluxDB and 1i in Tidemark")
        .prints("add -replace")
        .prints("DELETE");
    for (at, (.., expected)) in cases.iter().enumerate() {
        let start = format!("MISSING: d.autogen case{at} from 1970");
        assert!(
            run.text.lines().any(|it| it.starts_with(&start) && it.contains(expected)),
            "{at}: {}",
            run.text
        );
    }
}

#[test]
fn values_outside_their_group_are_compared_and_corruption_is_reported() {
    let (source, target) =
        (Repository::new(), node_with(&["m v=1 1", "m v=3 170", "m v=4 171", "m v=5 900"]));
    let file = |shard: u64| source.path.join(format!("data/d/autogen/{shard}/000000001-000000001.tsm"));
    let times = [1, 170, 171, 900].map(|hour| hour * HOUR).to_vec();
    write_tsm(&file(1), &[("m#!~#v", times, ColumnData::Float(vec![1.0, 2.0, 4.0, 5.0]))]);
    write_tsm(&file(2), &[("m#!~#v", vec![170 * HOUR], ColumnData::Float(vec![3.0]))]);
    write_file(&source.path.join("meta/meta.db"), &metadata().to_bytes());
    import(&source, &target, "-verify").succeeds().prints("has all 4 values");

    let mut bytes = fs::read(file(2)).expect("failed to read the file");
    bytes[12] ^= 1;
    write_file(&file(2), &bytes);
    import(&source, &target, "-verify").fails_with("autogen/2/000000001-000000001.tsm");
}

#[test]
fn source_with_a_missing_shard_is_not_called_verified() {
    let (source, target) = (Repository::new(), Node::start(QUIET));
    create_source(&source.path, Format::Directory, &metadata());
    fs::remove_dir_all(source.path.join("data/d/autogen/2")).expect("failed to delete the directory");
    import(&source, &target, "-ignore-missing").succeeds();
    let run = import(&source, &target, "-verify").fails_with("\nincomplete: ");
    assert!(!run.text.contains("verified"), "{}", run.text);
    import(&source, &target, "-verify -ignore-missing").succeeds().prints("\nverified: ");
}

#[test]
fn finish_advises_adding_values_only_if_some_are_missing() {
    let (source, target) = (Repository::new(), Node::start(QUIET));
    create_source(&source.path, Format::Directory, &metadata());
    import(&source, &target, "").succeeds();
    let file = source.path.join("data/d/autogen/2/000000001-000000001.tsm");
    let mut bytes = fs::read(&file).expect("failed to read the file");
    bytes[12] ^= 1;
    write_file(&file, &bytes);
    let run = import(&source, &target, "-finish -verify").fails_with("some values were not compared");
    assert!(!run.text.contains("add missing values"), "{}", run.text);
    execute(&target, "DELETE FROM m WHERE time = 1");
    import(&source, &target, "-finish -verify").fails_with("add missing values");
}

#[test]
fn queries_are_split_to_stay_within_the_limits() {
    let lines = Vec::from_iter((0..60).map(|at| format!("m,dc=x,host=h{} v={at} {at}", at % 12)));
    let lines = Vec::from_iter(lines.iter().map(String::as_str));
    let target = empty_node("[coordinator]\nmax-select-series = 5\nmax-select-point = 10");
    write(&target, "d", &lines[1..]);
    import(&portable_backup(&node_with(&lines)), &target, "-verify")
        .fails_with("60 values compared, 1 missing, 0 different, 0 only in Tidemark; 0 errors");
}

#[test]
fn finish_tolerates_new_values_and_results_that_it_recomputes() {
    let now = chrono::Utc::now().timestamp_nanos_opt().expect("invalid time");
    let (source, mut metadata, target) = (Repository::new(), metadata(), node_with(&["new v=1 1"]));
    let query = continuous_query("q", "SELECT sum(v) AS v INTO sums FROM m GROUP BY time(1h)");
    metadata.databases[0].continuous_queries.push(query);
    metadata.databases[0].policies[0].groups = vec![group(1, now - WEEK / 2)];
    write_file(&source.path.join("meta/meta.db"), &metadata.to_bytes());
    let results = ("sums#!~#v", vec![now - 3 * HOUR, now], ColumnData::Float(vec![1.0, 2.0]));
    write_tsm(&source.path.join("data/d/autogen/1/000000001-000000001.tsm"), &[results]);
    let run = import(&source, &target, "-finish -verify").fails_with("1 missing, 0 different, 0 only");
    assert!(!run.text.contains("-replace"), "{}", run.text);
    import(&source, &target, "-finish -verify -ignore-missing").fails_with("1 missing");
    import(&source, &Node::start(QUIET), "-finish -ignore-missing")
        .fails_with("none of the source's databases");

    write_bytes(&target.client(), format!("sums v=1 {}", now - 3 * HOUR).as_bytes());
    import(&source, &target, "-finish -verify").succeeds().prints("1 values are only in Tidemark");
}

#[test]
fn replace_copies_what_differs_and_never_deletes() {
    let (source, target) =
        (node_with(&["m v=1 1", "m v=2 2", "m u=3i 3"]), node_with(&["m v=9 2", "m v=4 4"]));
    let url = as_influxdb(&source, |_| {});
    verify(&url, &target, "-replace").fails_with("copied 3 values").prints("0 missing, 0 different, 1 only");
    assert_points(&target, "d", &["m v=1 1", "m v=2 2", "m u=3 3", "m v=4 4"]);
    execute(&target, &format!("DELETE FROM m WHERE time = {}", 4 * HOUR));
    verify(&url, &target, "").succeeds().prints("has all 3 values");
    execute(&target, &continuous_query("q", "SELECT sum(v) INTO n FROM m GROUP BY time(1h)").query);
    verify(&url, &target, "-replace").fails_with("-finish seems to have run");
    execute(&source, "DROP DATABASE d");
    verify(&url, &target, "").fails_with("the source has no databases");
}

#[test]
fn comparison_without_values_warns() {
    let (source, target) = (node_with(&["m v=1 1"]), node_with(&["m v=1 1"]));
    [&source, &target].into_iter().for_each(|node| _ = execute(node, "DELETE FROM m"));
    verify(&as_influxdb(&source, |_| {}), &target, "").succeeds().prints("warning: no value was compared");
}

#[test]
fn writes_in_flight_neither_fail_the_comparison_nor_hide_a_difference() {
    let (source, target) = (node_with(&["m lost=1,v=0 0"]), node_with(&["m v=0 0"]));
    // Each query is followed by a new point, which reaches the target two queries later.
    let (old, new, queries) = (source.client(), target.client(), AtomicU64::new(2));
    let url = as_influxdb(&source, move |_| {
        let at = queries.fetch_add(1, Ordering::Relaxed);
        write_bytes(&old, format!("m v=0 {at}").as_bytes());
        if at >= 4 {
            write_bytes(&new, format!("m v=0 {}", at - 2).as_bytes());
        }
    });
    verify(&url, &target, "")
        .fails_with("compared, 1 missing, 0 different, 0 only in Tidemark; 0 errors")
        .prints("m lost at");
}

#[test]
fn points_that_have_expired_in_the_source_are_not_differences() {
    let (source, target) = (empty_node(""), node_with(&["m v=1 1"]));
    execute(&source, "ALTER RETENTION POLICY autogen ON d DURATION 1000h");
    verify(&as_influxdb(&source, |_| {}), &target, "").succeeds().prints("1 values are only in Tidemark");
}

#[test]
fn finish_lists_what_the_source_has_dropped_since_the_import() {
    let (source, target) = (node_with(&["m v=1 1"]), Node::start(QUIET));
    execute(&source, "CREATE DATABASE gone WITH DURATION 7d; CREATE USER fired WITH PASSWORD 'secret'");
    let first = portable_backup(&source);
    import(&first, &target, "").succeeds();
    execute(&source, "DROP DATABASE gone; DROP USER fired");
    let flags = format!("-finish -verify -work {}", first.sibling("tidemark-move-in").display());
    let run = import(&portable_backup(&source), &target, &flags).succeeds();
    run.prints("keep: gone.autogen, which this source lacks").prints("keep: user fired");
}

#[test]
fn incomplete_response_is_never_a_match() {
    let node = node_with(&["m v=1 1"]);
    for (ending, expected) in [
        (&b"\x81\xa7results\x91\x81\xa7partial\xc3"[..], "incomplete"),
        (b"\x81\xa7results\x91\x81\xa5error\xa4oops", "oops"),
        (b"\x81\xa7results\x91\x81\xa8messages\x91\x81\xa4text\xa5stale", "stale"),
    ] {
        let url = as_influxdb(&node, move |bytes| {
            // Only the response with the float, because each failure is retried.
            if bytes.contains(&0xcb) {
                bytes.extend(ending);
            }
        });
        verify(&url, &node, "").fails_with("not compared").prints(expected);
    }
    // A connection that is lost within a document is retried.
    let is_first = AtomicBool::new(true);
    let url = as_influxdb(&node, move |bytes| {
        if is_first.swap(false, Ordering::Relaxed) {
            bytes.pop();
        }
    });
    verify(&url, &node, "").succeeds().prints("a server was unreachable");
}

#[test]
fn tidemark_is_refused_as_the_source_without_showing_the_password() {
    let node = node_with(&["m v=1 1"]);
    let url = format!("http://admin:se/c@ret@{}", node.client().address);
    let run = verify(&url, &node, "-replace").fails_with("is a Tidemark server");
    assert!(!run.text.contains("se/c") && !run.text.contains("ret@"), "{}", run.text);
}
