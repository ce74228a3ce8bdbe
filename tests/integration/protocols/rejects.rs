//! SHOW REJECTS lists rejected lines from every input for one day.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::support::{Client, Node, Reply, encode, free_port, wait_until};

fn query(client: &Client, headers: &[(&str, &str)], statement: &str) -> Reply {
    client.request("POST", &format!("/query?q={}", encode(statement)), headers, b"")
}

fn now_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("system time is before 1970").as_secs()
}

/// Returns the sorted rows of SHOW REJECTS as reason, line, precision and sender.
fn rejects(client: &Client, headers: &[(&str, &str)], database: &str) -> Vec<[String; 4]> {
    let reply = query(client, headers, &format!("SHOW REJECTS ON {database}"));
    assert_eq!(reply.status, 200, "{}", reply.body);
    let json: serde_json::Value = serde_json::from_str(&reply.body).expect("response is not JSON");
    let rows = json["results"][0]["series"][0]["values"].as_array().cloned().unwrap_or_default();
    let text = |row: &serde_json::Value, at: usize| row[at].as_str().unwrap_or_default().to_owned();
    let mut rejects: Vec<_> =
        rows.iter().map(|row| [text(row, 1), text(row, 2), text(row, 5), text(row, 6)]).collect();
    rejects.sort();
    rejects
}

#[test]
fn rejected_lines_are_listed_and_survive_restart() {
    let mut node = Node::start("");
    let client = node.client();
    client.query("", "CREATE DATABASE db WITH DURATION 1d; CREATE DATABASE other");
    let now = now_seconds();
    assert_eq!(client.write("db=db&precision=s", &format!("m v=1 {now}")).status, 204);
    let lines = format!("m v=\"x\" {now}\nm v=2 {now}\nm v= {now}\nm v=3 5\n\nm,time=a v=1 {now}");
    assert_eq!(client.write("db=db&precision=s&u=eva&p=x", &lines).status, 400);
    let conflict = "field type conflict: input field \"v\" on measurement \"m\" is type string, \
                    already exists as type float";
    let time_tag = "invalid tag key: input tag \"time\" on measurement \"m\" is invalid";
    let expected = [
        (conflict, format!("m v=\"x\" {now}")),
        (time_tag, format!("m,time=a v=1 {now}")),
        ("missing field value", format!("m v= {now}")),
        ("points beyond retention policy", "m v=3 5".to_owned()),
    ];
    let expected =
        expected.map(|(reason, line)| [reason.to_owned(), line, "s".to_owned(), "eva@127.0.0.1".to_owned()]);
    wait_until("the rejected lines are listed", || rejects(&client, &[], "db") == expected);
    assert!(rejects(&client, &[], "other").is_empty());
    node.stop();
    node.restart();
    // Retry, because the query may run just before the journal of rejected lines is open.
    wait_until("the lines are listed after the restart", || rejects(&node.client(), &[], "db") == expected);
}

/// Returns a body that ends with `last`. It is long enough that the server parses it while it is still
/// arriving.
fn long_body(last: &str) -> String {
    let host = "h".repeat(200);
    (0..400).map(|at| format!("m,host={host} v={at} {at}\n")).collect::<String>() + last
}

#[test]
fn streamed_writes_record_rejects_after_a_first_rejection() {
    let node = Node::start("");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    // A streamed write (one that is parsed while it arrives) records its rejected lines only if an earlier
    // write to the database had a line rejected. Retry, because the next write may reach a core that has not
    // yet been notified of that earlier rejection.
    wait_until("the rejected line is listed", || {
        assert_eq!(client.write("db=db", &long_body("m v\n")).status, 400);
        rejects(&client, &[], "db").iter().any(|[_, line, ..]| line == "m v")
    });
}

/// A keep-alive connection, which stays on one core.
struct PersistentConnection(BufReader<TcpStream>);

impl PersistentConnection {
    fn open(client: &Client) -> Self {
        Self(BufReader::new(TcpStream::connect(&client.address).expect("failed to connect")))
    }

    /// Writes `lines` and returns the status line of the response.
    fn write(&mut self, database: &str, lines: &str) -> String {
        let length = lines.len();
        let head =
            format!("POST /write?db={database} HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n");
        self.0.get_mut().write_all((head + lines).as_bytes()).expect("failed to write to the socket");
        let (mut status_line, mut line, mut length) = (String::new(), String::new(), 0);
        self.0.read_line(&mut status_line).expect("failed to read the response");
        while line != "\r\n" {
            line.clear();
            assert_ne!(
                self.0.read_line(&mut line).expect("failed to read the response"),
                0,
                "connection closed mid-response"
            );
            if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
                length = value.trim().parse().expect("invalid number");
            }
        }
        self.0.read_exact(&mut vec![0; length]).expect("failed to read the response");
        status_line
    }
}

#[test]
fn rejection_on_one_core_enables_recording_on_all() {
    const CORES: usize = 4;
    let node = Node::start(&format!("[engine]\ncores = {CORES}"));
    let client = node.client();
    let mut attempts = 0;
    wait_until("every other core records its first rejected line", || {
        attempts += 1;
        let database = format!("db{attempts}");
        client.query("", &format!("CREATE DATABASE {database}"));
        // A new connection goes to the core with the fewest connections, so each core gets one.
        let mut connections = Vec::new();
        for at in 0..CORES {
            connections.push(PersistentConnection::open(&client));
            let response = connections[at].write(&database, &long_body(&format!("m v{at}\n")));
            assert!(response.starts_with("HTTP/1.1 400"), "{response}");
            // Allow time for the notification to reach the other cores.
            std::thread::sleep(Duration::from_millis(20 * attempts));
        }
        let listed = rejects(&client, &[], &database);
        (1..CORES).all(|at| listed.iter().any(|[_, line, ..]| *line == format!("m v{at}")))
    });
}

#[test]
fn show_rejects_requires_write_privilege() {
    let node = Node::start("auth-enabled = true");
    let client = node.client();
    query(&client, &[], "CREATE USER root WITH PASSWORD 'x' WITH ALL PRIVILEGES");
    let users = "CREATE DATABASE db; CREATE USER r WITH PASSWORD 'r'; CREATE USER w WITH PASSWORD 'w'; \
                 GRANT READ ON db TO r; GRANT WRITE ON db TO w";
    query(&client, &[("Authorization", "Token root:x")], users);
    assert_eq!(query(&client, &[("Authorization", "Token r:r")], "SHOW REJECTS ON db").status, 403);
    assert!(rejects(&client, &[("Authorization", "Token w:w")], "db").is_empty());
}

/// Returns whether the node's on-disk journal of rejected lines contains `text`.
fn is_on_disk(node: &Node, text: &str) -> bool {
    let files = std::fs::read_dir(node.data_root().join("data/rejects")).into_iter().flatten().flatten();
    let mut contents = files.filter_map(|file| std::fs::read(file.path()).ok());
    contents.any(|bytes| bytes.windows(text.len()).any(|window| window == text.as_bytes()))
}

#[test]
fn rejected_lines_are_dropped_with_their_database_on_every_node() {
    let first = Node::start_member("");
    let mut second = Node::start_member(&first.bind_address);
    let client = first.client();
    client.query("", "CREATE DATABASE db; CREATE DATABASE other");
    for (node, database, line) in
        [(&first, "db", "Q1zX7"), (&second, "db", "W2yV8"), (&first, "other", "E3uT9")]
    {
        assert_eq!(node.client().write(&format!("db={database}"), line).status, 400);
        wait_until("the line is stored", || is_on_disk(node, line));
    }

    // The second node is down during both statements, so it sees only a new database with the same name.
    second.stop();
    let response = client.query("", "DROP DATABASE db; CREATE DATABASE db");
    assert!(!response.contains("error"), "{response}");
    assert_eq!(rejects(&client, &[], "db"), Vec::<[String; 4]>::new());
    second.restart();

    wait_until("the lines are erased", || !is_on_disk(&first, "Q1zX7") && !is_on_disk(&second, "W2yV8"));
    assert_eq!(rejects(&second.client(), &[], "db"), Vec::<[String; 4]>::new());
    assert_eq!(rejects(&client, &[], "other").len(), 1);
}

/// Returns the configuration section for a listener.
fn listener(kind: &str, port: u16, rest: &str) -> String {
    format!(
        "[[{kind}]]\nenabled = true\nbind-address = \"127.0.0.1:{port}\"\nbatch-timeout = \"20ms\"\n{rest}\n"
    )
}

/// Builds an expected row of SHOW REJECTS.
fn reject(reason: &str, line: &str, precision: &str, sender: &str) -> [String; 4] {
    [reason, line, precision, sender].map(str::to_owned)
}

fn conflict(field: &str, measurement: &str, input_type: &str, existing_type: &str) -> String {
    format!(
        "field type conflict: input field \"{field}\" on measurement \"{measurement}\" is type {input_type}, \
         already exists as type {existing_type}"
    )
}

/// Waits until the listener has created its database, then sets the retention to one day.
fn set_one_day_retention(client: &Client, database: &str) {
    let alter = format!("ALTER RETENTION POLICY autogen ON {database} DURATION 1d SHARD DURATION 1h");
    wait_until("the database exists", || !client.query("", &alter).contains("error"));
}

#[test]
fn udp_and_tcp_rejects_list_senders_and_survive_restart() {
    let (udp, tcp) = (free_port(), free_port());
    let to_db = "database = \"db\"\nprecision = \"s\"";
    let mut node = Node::start(&(listener("udp", udp, to_db) + &listener("tcp", tcp, to_db)));
    let client = node.client();
    set_one_day_retention(&client, "db");
    let now = now_seconds();
    assert_eq!(client.write("db=db&precision=s", &format!("m v=1 {now}")).status, 204);

    // One batch may hold datagrams of several senders.
    for (sender, lines) in [
        ("127.0.0.1", format!("m v=\"x\" {now}\nm v=2 {now}")),
        ("127.0.0.2", format!("m v=3 5\nm v= {now}\n")),
        ("127.0.0.1", "m s=\"open".to_owned()),
    ] {
        let socket = UdpSocket::bind((sender, 0)).expect("failed to bind a socket");
        socket.send_to(lines.as_bytes(), ("127.0.0.1", udp)).expect("failed to write to the socket");
    }
    let mut stream = BufReader::new(TcpStream::connect(("127.0.0.1", tcp)).expect("failed to connect"));
    stream
        .get_mut()
        .write_all(format!("m v=4 {now}\nm v=t {now}\nn\n\n").as_bytes())
        .expect("failed to write to the socket");
    let mut response = String::new();
    while !response.contains("ok 3\n") {
        assert_ne!(stream.read_line(&mut response).expect("failed to read the response"), 0, "{response}");
    }

    let mut expected = [
        reject(&conflict("v", "m", "string", "float"), &format!("m v=\"x\" {now}"), "s", "127.0.0.1"),
        reject("points beyond retention policy", "m v=3 5", "s", "127.0.0.2"),
        reject("missing field value", &format!("m v= {now}"), "s", "127.0.0.2"),
        reject("unbalanced quotes", "m s=\"open", "s", "127.0.0.1"),
        reject(&conflict("v", "m", "boolean", "float"), &format!("m v=t {now}"), "s", "127.0.0.1"),
        reject("missing fields", "n", "s", "127.0.0.1"),
    ];
    expected.sort();
    wait_until("the rejected lines are listed", || rejects(&client, &[], "db") == expected);
    node.stop();
    node.restart();
    wait_until("the lines are listed after the restart", || rejects(&node.client(), &[], "db") == expected);
}

#[test]
fn tcp_rejects_name_the_authenticated_user() {
    let port = free_port();
    let section = listener("tcp", port, "database = \"db\"");
    let node = Node::start(&format!("auth-enabled = true\n{section}"));
    let (client, root) = (node.client(), [("Authorization", "Token root:x")]);
    query(&client, &[], "CREATE USER root WITH PASSWORD 'x' WITH ALL PRIVILEGES");
    query(&client, &root, "CREATE DATABASE db; CREATE USER eva WITH PASSWORD 'y'; GRANT WRITE ON db TO eva");
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("failed to connect");
    stream.write_all(b"# auth eva:y\nm v\n").expect("failed to write to the socket");
    let expected = [reject("invalid field format", "m v", "ns", "eva@127.0.0.1")];
    wait_until("the rejected line is listed", || rejects(&client, &root, "db") == expected);
}

#[test]
fn graphite_opentsdb_and_collectd_rejects_are_listed() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let types = dir.path().join("types.db");
    std::fs::write(&types, "load v:GAUGE:0:U\n").expect("failed to write the file");
    let (graphite, opentsdb, collectd) = (free_port(), free_port(), free_port());
    let node = Node::start(
        &(listener("graphite", graphite, "database = \"g\"")
            + &listener("opentsdb", opentsdb, "database = \"o\"")
            + &listener("collectd", collectd, &format!("database = \"c\"\ntypesdb = {types:?}"))),
    );
    let client = node.client();
    for database in ["g", "o", "c"] {
        set_one_day_retention(&client, database);
    }
    let now = now_seconds();
    assert_eq!(client.write("db=g&precision=s", &format!("text value=\"x\" {now}")).status, 204);

    let send = |port: u16, lines: &str| {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("failed to connect");
        stream.write_all(lines.as_bytes()).expect("failed to write to the socket");
    };
    send(graphite, &format!("good 1 {now}\nbad\nold 2 5\ntext 3 {now}\n"));
    let wait_for_rejects = |database, mut expected: Vec<[String; 4]>| {
        expected.sort();
        let description = format!("the rejected lines of {database} are listed");
        wait_until(&description, || rejects(&client, &[], database) == expected);
    };
    let (localhost, beyond_retention) = ("127.0.0.1", "points beyond retention policy");
    wait_for_rejects(
        "g",
        vec![
            reject("received \"bad\" which doesn't have required fields", "bad", "s", localhost),
            reject(beyond_retention, "old value=2 5000000000", "ns", localhost),
            reject(
                &conflict("value", "text", "float", "string"),
                &format!("text value=3 {now}000000000"),
                "ns",
                localhost,
            ),
        ],
    );

    send(opentsdb, "put old 1000000000 1 host=a\nput m 15 1\n");
    let http = Client { address: format!("127.0.0.1:{opentsdb}") };
    let point = r#"{"metric":"m","timestamp":1000000000,"value":"much"}"#;
    assert_eq!(http.request("POST", "/api/put", &[], point.as_bytes()).status, 400);
    let point = r#"{"metric":"m","timestamp":1000000000,"value":2}"#;
    assert_eq!(http.request("POST", "/api/put", &[], point.as_bytes()).status, 400);
    wait_for_rejects(
        "o",
        vec![
            reject(beyond_retention, "old,host=a value=1 1000000000000000000", "ns", localhost),
            reject("the timestamp must have 10 or 13 digits", "put m 15 1", "s", localhost),
            reject(
                "the value is not a number",
                r#"{"metric":"m","timestamp":1000000000,"value":"much"}"#,
                "s",
                localhost,
            ),
            reject(beyond_retention, "m value=2 1000000000000000000", "ns", localhost),
        ],
    );

    // A collectd packet with a load of 1.5 for host h, dated 2017.
    let load = b"\0\0\0\x06h\0\0\x01\0\x0c\0\0\0\0\x59\x68\x2f\0\0\x02\0\x09load\0\0\x04\0\x09load\0\
                 \0\x06\0\x0f\0\x01\x01\0\0\0\0\0\0\xf8\x3f";
    UdpSocket::bind("127.0.0.1:0")
        .expect("failed to bind a socket")
        .send_to(load, ("127.0.0.1", collectd))
        .expect("failed to write to the socket");
    wait_for_rejects(
        "c",
        vec![reject(
            beyond_retention,
            "load_v,host=h,type=load value=1.5 1500000000000000000",
            "ns",
            localhost,
        )],
    );
}
