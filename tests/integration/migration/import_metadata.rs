//! Checks that `import-influxdb` applies each metadata object separately, so that a rerun completes the job.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Stdio;
use std::sync::mpsc;

use tidemark_tools::tsm1::meta::{ContinuousQuery, InfluxMeta, Privilege, User};

use crate::backups::backup::command;
use crate::migration::import_sources::{Format, create_source, metadata};
use crate::migration::move_in::{HOUR, WEEK, policy};
use crate::support::Node;
use crate::tools::foreign_files::ONE_CORE;
use crate::tools::reruns::import_influxdb;

/// Returns metadata that also has a finite policy, and a user with a grant.
pub fn full_metadata() -> InfluxMeta {
    let mut metadata = metadata();
    metadata.databases[0].policies.push(policy("month", 4 * WEEK, Vec::new()));
    let hash = bcrypt::hash_with_salt("secret", 4, [9; 16]).expect("failed to hash the password").to_string();
    let privileges = vec![Privilege { database: "d".to_owned(), privilege: 1 }];
    metadata.users.push(User { name: "u".to_owned(), hash, admin: false, privileges });
    metadata
}

pub fn continuous_query(name: &str, select: &str) -> ContinuousQuery {
    ContinuousQuery {
        name: name.to_owned(),
        query: format!("CREATE CONTINUOUS QUERY {name} ON d BEGIN {select} END"),
    }
}

#[track_caller]
pub fn assert_shows(node: &Node, statement: &str, expected: &str) {
    let response = node.client().query("", statement);
    assert!(response.contains(expected), "{statement}: {response}, not {expected}");
}

#[track_caller]
fn import(node: &Node, flags: &[&str]) -> String {
    let (status, output) = import_influxdb(node, flags);
    assert_eq!(status, Some(0), "{output}");
    output
}

/// Forwards the requests of one client to `server`. After the server has responded to `commands` metadata
/// commands, withholds the last response and sends a message.
fn relay(client: TcpStream, server: &str, commands: &mut usize, reached: &mpsc::Sender<()>) -> Option<()> {
    let read_message = |reader: &mut BufReader<TcpStream>| {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            reader.read_line(&mut head).ok().filter(|count| *count > 0)?;
        }
        let length =
            head.lines().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        reader.read_exact(&mut body).ok()?;
        Some([head.into_bytes(), body].concat())
    };
    let (mut client, mut server) = (BufReader::new(client), BufReader::new(TcpStream::connect(server).ok()?));
    loop {
        let request = read_message(&mut client)?;
        server.get_mut().write_all(&request).ok()?;
        let response = read_message(&mut server)?;
        *commands -= usize::from(request.starts_with(b"POST /move/"));
        if *commands == 0 {
            reached.send(()).ok()?;
            return read_message(&mut client).map(drop);
        }
        client.get_mut().write_all(&response).ok()?;
    }
}

/// Runs `import-influxdb -meta-only`, and kills it after the server has applied this many commands.
fn kill_import_after(node: &Node, mut commands: usize) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("failed to listen");
    let address = listener.local_addr().expect("failed to get the address").to_string();
    let ((reached, has_reached), server) = (mpsc::channel(), node.client().address);
    std::thread::spawn(move || {
        while commands > 0 {
            let (client, _) = listener.accept().expect("failed to accept a connection");
            relay(client, &server, &mut commands, &reached);
        }
    });
    let mut import = command(node, &["import-influxdb", "-host", &address, "-meta-only", "source"]);
    let mut child = import.stdout(Stdio::null()).spawn().expect("failed to start the import");
    let result = has_reached.recv_timeout(std::time::Duration::from_secs(60));
    child.kill().and_then(|()| child.wait()).expect("failed to kill the import");
    result.expect("the import sent too few commands");
}

#[test]
fn rerun_completes_an_import_that_was_killed_after_any_command() {
    let node = Node::start(ONE_CORE);
    create_source(&node.data_root().join("source"), Format::Directory, &full_metadata());
    // The database, two policies, the default, the user and the grant.
    for applied in 1..=6 {
        node.client().query("", "DROP DATABASE d; DROP USER u");
        kill_import_after(&node, applied);
        let totals =
            format!("metadata: {} objects created, {applied} already existed, 0 failed", 6 - applied);
        let output = import(&node, &["-meta-only"]);
        assert!(output.contains(&totals) && !output.contains("keep:"), "{output}");
        import(&node, &["-finish", "-ignore-missing"]);
        assert_shows(&node, "SHOW GRANTS FOR u", r#"["d","READ"]"#);
        assert_shows(&node, "SHOW RETENTION POLICIES ON d", r#"1,true],["month","672h0m0s""#);
    }
}

#[test]
fn settings_of_the_target_win_and_grants_return_after_a_drop() {
    let node = Node::start(ONE_CORE);
    create_source(&node.data_root().join("source"), Format::Directory, &full_metadata());
    import(&node, &["-meta-only"]);
    node.client().query("", "REVOKE READ ON d FROM u; ALTER RETENTION POLICY month ON d DURATION 9w DEFAULT");
    let output = import(&node, &["-meta-only"]);
    assert_eq!(output.matches("keep: ").count(), 3, "{output}");
    assert_shows(&node, "SHOW GRANTS FOR u", "NO PRIVILEGES");
    assert_shows(&node, "SHOW RETENTION POLICIES ON d", r#"["month","1512h0m0s","168h0m0s",1,true]"#);
    node.client().query("", "DROP DATABASE d");
    import(&node, &["-meta-only"]);
    assert_shows(&node, "SHOW GRANTS FOR u", r#"["d","READ"]"#);
}

#[test]
fn failed_object_does_not_stop_the_others() {
    let mut node = Node::start(ONE_CORE);
    let mut metadata = full_metadata();
    metadata.users.insert(0, User { name: "unhashed".to_owned(), ..User::default() });
    let database = &mut metadata.databases[0];
    database.policies.insert(0, policy("short", 1, Vec::new()));
    database.continuous_queries = vec![
        ContinuousQuery { name: "other".to_owned(), query: "DROP DATABASE d".to_owned() },
        continuous_query("good", "SELECT max(v) INTO n FROM m GROUP BY time(1h)"),
    ];
    create_source(&node.data_root().join("source"), Format::Directory, &metadata);
    node.stop();
    let output = command(&node, &["import-influxdb", "source"]).output().expect("failed to run the import");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.code() == Some(1) && text.matches("MISSING: ").count() == 3, "{output:?}");
    node.restart();
    assert_shows(&node, "SHOW GRANTS FOR u", r#"["d","READ"]"#);
    assert_shows(&node, "SHOW CONTINUOUS QUERIES", "good");
    assert_shows(&node, "SELECT count(v) FROM d.autogen.m", ",3]]");
}

#[test]
fn finish_computes_the_windows_since_the_source_last_ran() {
    let node = Node::start(ONE_CORE);
    let (source, mut metadata) = (node.data_root().join("source"), metadata());
    let select = "SELECT count(v) AS v INTO n FROM live WHERE v > 0 GROUP BY time(1h, 10m)";
    metadata.databases[0].continuous_queries.push(continuous_query("hourly", select));
    create_source(&source, Format::Legacy, &metadata);
    // The backup is from the middle of a window, 300 windows ago.
    let window = (chrono::Utc::now().timestamp() / 3_600 - 300) * HOUR + HOUR / 6;
    let backed_up_at = std::time::UNIX_EPOCH + std::time::Duration::from_nanos((window + HOUR / 2) as u64);
    let file = std::fs::File::open(source.join("meta.00"));
    file.and_then(|file| file.set_modified(backed_up_at)).expect("failed to set the time");
    import(&node, &[]);
    let lines: String =
        (-8..4 * 298).map(|at| format!("live v={} {}\n", at & 1, window + at * HOUR / 4)).collect();
    assert_eq!(node.client().write("db=d", &lines).status, 204);
    import(&node, &["-finish"]);
    assert_shows(&node, "SELECT count(v), min(v), max(v) FROM d.autogen.n", ",298,2,2]]");
}
