//! Points sent to the Graphite, OpenTSDB, collectd and TCP listeners can be queried.

use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};

use crate::support::{Client, Node, free_port, wait_until};

/// An unsigned collectd packet with a load of 1.5 for host h.
const COLLECTD_LOAD: &str =
    "0000000668000001000c0000000059682f00000200096c6f616400000400096c6f6164000006000f000101000000000000f83f";

fn send(port: u16, text: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("failed to connect");
    stream.write_all(text.as_bytes()).expect("failed to send");
    stream.shutdown(std::net::Shutdown::Write).expect("failed to half-close the connection");
    let mut response = String::new();
    let _ = stream.read_to_string(&mut response);
    response
}

#[test]
fn points_wait_for_the_database_at_startup() {
    let (udp, tcp) = (free_port(), free_port());
    let keys = "enabled = true\ndatabase = \"db\"\nbatch-size = 1\nbind-address = \"127.0.0.1";
    let mut node = Node::start(&format!("[[udp]]\n{keys}:{udp}\"\n[[graphite]]\n{keys}:{tcp}\"\n"));
    node.client().query_until("", "SHOW DATABASES", r#"["db"]"#);
    node.client().query("", "DROP DATABASE db");
    node.stop();
    node.spawn();
    // The sockets are bound before the cores start, and UDP is first.
    wait_until("the sockets are bound", || TcpStream::connect(("127.0.0.1", tcp)).is_ok());
    let socket = UdpSocket::bind("127.0.0.1:0").expect("failed to bind a UDP socket");
    socket.send_to(b"m value=1", ("127.0.0.1", udp)).expect("failed to send");
    send(tcp, "m 2 1500000000\n");
    wait_until("the node is ready", || {
        node.client().try_request("GET", "/ready", &[], b"").is_some_and(|reply| reply.status == 200)
    });
    node.client().query_until("db", "SELECT sum(value) FROM m", "[[0,3]]");
}

#[test]
fn datagram_from_during_the_startup_does_not_replace_a_later_write() {
    let (first, udp) = (Node::start_member(""), free_port());
    let keys = "enabled = true\ndatabase = \"db\"\nbatch-size = 1\nbind-address = \"127.0.0.1";
    let configuration = format!("[engine]\ncores = 2\n[[udp]]\n{keys}:{udp}\"\n");
    let mut second =
        Node::start_member_at("127.0.0.1", free_port(), &first.bind_address, &configuration, |_| {});
    first.client().query_until("", "SHOW DATABASES", r#"["db"]"#);
    second.stop();
    let socket = UdpSocket::bind("127.0.0.1:0").expect("failed to bind a UDP socket");
    socket.connect(("127.0.0.1", udp)).expect("failed to connect");
    // A peer that does not respond holds up the startup.
    first.signal(libc::SIGSTOP);
    second.spawn();
    wait_until("a datagram is queued", || {
        socket.send(b"m v=1 1").is_ok() && matches!(socket.take_error(), Ok(None))
    });
    second.signal(libc::SIGSTOP);
    first.signal(libc::SIGCONT);
    let status = |node: &Node, method, path, body| {
        node.client().try_request(method, path, &[], body).map(|it| it.status)
    };
    assert_eq!(status(&first, "POST", "/write?db=db&consistency=any", &b"m v=20 1"[..]), Some(204));
    second.signal(libc::SIGCONT);
    wait_until("the node is ready", || status(&second, "GET", "/ready", b"") == Some(200));
    socket.send(b"m v=300 2").expect("failed to send");
    second.client().query_until("db", "SELECT sum(v) FROM m", "[[0,320]]");
    let metrics = second.client().request("GET", "/metrics", &[], b"").body;
    let is_loss = |line: &str| line.starts_with("tidemark_listener_losses_total") && line.ends_with(" 1");
    assert!(metrics.lines().any(is_loss), "the dropped datagrams are not counted");
}

#[test]
fn graphite_accepts_tcp_and_udp() {
    let (tcp, udp) = (free_port(), free_port());
    let node = Node::start(&format!(
        "[[graphite]]\nenabled = true\nbind-address = \"127.0.0.1:{tcp}\"\ndatabase = \"g\"\n\
         batch-timeout = \"50ms\"\n\
         tags = [\"dc=x\"]\ntemplates = [\"servers.* .host.measurement*\", \"measurement*\"]\n\
         [[graphite]]\nenabled = true\nbind-address = \"127.0.0.1:{udp}\"\ndatabase = \"u\"\n\
         protocol = \"udp\"\nbatch-timeout = \"50ms\"\n"
    ));
    let client = node.client();
    send(
        tcp,
        "servers.a.cpu.load 1.5 1500000000\nbad\nother.x 2 1500000000.5\nservers.b.cpu.load NaN 1500000000\n",
    );
    client.query_until(
        "g",
        "SELECT * FROM \"cpu.load\"",
        r#""columns":["time","dc","host","value"],"values":[[1500000000000000000,"x","a",1.5]]"#,
    );
    client.query_until("g", "SELECT * FROM \"other.x\"", r#"[[1500000000500000000,"x",2]]"#);
    let stats = client.query("", "SHOW STATS FOR 'graphite'");
    assert!(stats.contains("\"pointsParseFail\"") && stats.contains("\"proto\":\"udp\""), "{stats}");
    let socket = UdpSocket::bind("127.0.0.1:0").expect("failed to bind a UDP socket");
    socket.send_to(b"a.b 7 1500000000", ("127.0.0.1", udp)).expect("failed to send");
    client.query_until("u", "SELECT * FROM \"a.b\"", "[[1500000000000000000,7]]");
}

#[test]
fn opentsdb_accepts_telnet_and_http_on_one_port() {
    let port = free_port();
    let node = Node::start(&format!(
        "[[opentsdb]]\nenabled = true\nbind-address = \"127.0.0.1:{port}\"\ndatabase = \"o\"\n\
         batch-timeout = \"50ms\"\n"
    ));
    let client = node.client();
    assert_eq!(
        send(port, "put sys.cpu 1500000000 1.5 host=a\nput sys.cpu 15 1\nversion\n"),
        "InfluxDB TSDB proxy"
    );
    client.query_until("o", "SELECT * FROM \"sys.cpu\"", r#"[[1500000000000000000,"a",1.5]]"#);
    let http = Client { address: format!("127.0.0.1:{port}") };
    let put = |path: &str, body: &str| http.request("POST", path, &[], body.as_bytes()).status;
    let point = r#"{"metric":"m","timestamp":1500000000123,"value":2,"tags":{"host":"b"}}"#;
    assert_eq!(put("/api/put", point), 204);
    assert_eq!(put("/api/put", &format!("[{point}]")), 204);
    assert_eq!(put("/api/put", "nothing"), 400);
    assert_eq!(put("/api/put", "[1]"), 400);
    assert_eq!(put("/api/put", "[}"), 400);
    assert_eq!(put("/api/metadata/put", "{}"), 204);
    assert_eq!(put("/other", ""), 404);
    assert_eq!(http.request("GET", "/api/put", &[], b"").status, 405);
    client.query_until("o", "SELECT * FROM m", r#"[[1500000000123000000,"b",2]]"#);
    let stats = client.query("", "SHOW STATS FOR 'opentsdb'");
    assert!(stats.contains("tlBadTime"), "{stats}");
}

#[test]
fn opentsdb_http_put_is_durable_when_acknowledged() {
    let port = free_port();
    // With this batch timeout, the kill would lose the points if HTTP puts were batched like telnet lines.
    let mut node = Node::start(&format!(
        "[[opentsdb]]\nenabled = true\nbind-address = \"127.0.0.1:{port}\"\ndatabase = \"o\"\n\
         batch-timeout = \"1h\"\n"
    ));
    node.client().query_until("", "SHOW DATABASES", "[\"o\"]");
    let http = Client { address: format!("127.0.0.1:{port}") };
    let point = |metric: &str, value: &str| {
        format!(
            r#"{{"metric":"{metric}","timestamp":1500000000,"value":{value},"tags":{{"volume":"C:\\"}}}}"#
        )
    };
    let put = |query: &str, body: &str| {
        let reply = http.request("POST", &format!("/api/put{query}"), &[], body.as_bytes());
        (reply.status, reply.body)
    };
    assert_eq!(put("", &point("a", "\"1.5\"")), (204, String::new()));
    let mixed = format!("[{},{},{}]", point("b", "2"), point("b", "\"much\""), point("c", "3"));
    let (status, response) = put("", &mixed);
    assert!(status == 400 && response.contains("1 of 3 data points had errors"), "{response}");
    assert_eq!(put("?summary", &mixed), (400, r#"{"success":2,"failed":1}"#.to_owned()));
    let (status, response) = put("?details", &mixed);
    assert!(status == 400 && response.contains(r#""error":"the value is not a number""#), "{response}");
    assert_eq!(
        put("?details=true", &point("a", "4")),
        (200, r#"{"success":1,"failed":0,"errors":[]}"#.to_owned())
    );
    node.kill();
    node.restart();
    let all =
        node.client().query("o", "SELECT volume, value FROM a; SELECT value FROM b; SELECT value FROM c");
    for expected in
        [r#"[[1500000000000000000,"C:",4]]"#, "[[1500000000000000000,2]]", "[[1500000000000000000,3]]"]
    {
        assert!(all.contains(expected), "{all}");
    }
}

#[test]
fn opentsdb_http_put_says_why_it_rejects_a_body() {
    let port = free_port();
    let node = Node::start(&format!("[[opentsdb]]\nenabled = true\nbind-address = \"127.0.0.1:{port}\"\n"));
    node.client().query_until("", "SHOW DATABASES", "[\"opentsdb\"]");
    let http = Client { address: format!("127.0.0.1:{port}") };
    let check = |headers: &[(&str, &str)], body: &str, status: u16, expected: &str| {
        let reply = http.request("POST", "/api/put", headers, body.as_bytes());
        assert!(reply.status == status && reply.body.starts_with(expected), "{reply:?}");
    };
    let point = r#"{"metric":"a","timestamp":1500000000,"value":1}"#;
    check(
        &[("Content-Encoding", "gzip")],
        point,
        400,
        "failed to read the request body: gzip: invalid header",
    );
    check(&[], &format!("[{point},]"), 400, "json array decode error");
    check(&[], &format!(r#"[{point},"{}"]"#, "x".repeat(300_000)), 413, "a data point exceeds 262144 bytes");
    assert!(!node.client().query("opentsdb", "SELECT value FROM a").contains("values"));
}

#[test]
fn collectd_accepts_only_validly_signed_packets() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).expect("failed to write the file");
        path.display().to_string()
    };
    let (types, users) = (file("types", "load v:GAUGE:0:U\n"), file("users", "# all\nalice: w0nderl4nd\n"));
    let port = free_port();
    let node = Node::start(&format!(
        "[[collectd]]\nenabled = true\nbind-address = \"127.0.0.1:{port}\"\ntypesdb = \"{types}\"\n\
         security-level = \"sign\"\nauth-file = \"{users}\"\nbatch-timeout = \"50ms\"\n"
    ));
    let client = node.client();
    // `unsigned` is a packet with a load of 1.5 for host h. The signature was generated with Python. The
    // packet is sent unsigned, then with one signature bit flipped, then with the valid signature.
    let unsigned = COLLECTD_LOAD;
    let signature = "ea63387bc52ad8f76247abba6c31f83a0f7832d68f2538d54bc37847d9b7f92a616c696365";
    let socket = UdpSocket::bind("127.0.0.1:0").expect("failed to bind a UDP socket");
    for datagram in [unsigned.to_owned(), format!("02000029{}{unsigned}", signature.replacen("ea", "eb", 1))]
    {
        socket.send_to(&decode_hex(&datagram), ("127.0.0.1", port)).expect("failed to send");
    }
    // 143 bytes received, one value dropped, one invalid packet, and no points written.
    client.query_until("", "SHOW STATS FOR 'collectd'", r#""values":[[0,0,143,1,1,0,0,0]]"#);
    socket
        .send_to(&decode_hex(&format!("02000029{signature}{unsigned}")), ("127.0.0.1", port))
        .expect("failed to send");
    client.query_until("collectd", "SELECT * FROM load_v", r#"[[1500000000000000000,"h","load",1.5]]"#);
    // The auth file is reloaded when it changes, at most once per second.
    let (rejected_column, points_column) = (4, 5);
    let count = |at: usize| -> u64 {
        let stats = client.query("", "SHOW STATS FOR 'collectd'");
        let values = stats.split_once("\"values\":[[").expect("no collectd statistics").1;
        values.split(',').nth(at).and_then(|value| value.parse().ok()).expect("statistic is not a number")
    };
    for (users, is_known) in [("bob: bu1lder\n", false), ("alice: w0nderl4nd\n", true)] {
        file("users", users);
        wait_until("the auth file is reloaded", || {
            let before = [rejected_column, points_column].map(count);
            socket
                .send_to(&decode_hex(&format!("02000029{signature}{unsigned}")), ("127.0.0.1", port))
                .expect("failed to send");
            wait_until("the packet is received", || [rejected_column, points_column].map(count) != before);
            (count(rejected_column) == before[0]) == is_known
        });
    }
}

fn decode_hex(hex: &str) -> Vec<u8> {
    (0..hex.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).expect("invalid hex digit"))
        .collect()
}

#[test]
fn unknown_graphite_protocol_prevents_startup() {
    assert_startup_fails(
        "[[graphite]]\nprotocol = \"pigeon\"\n",
        "unrecognized Graphite input protocol pigeon",
    );
}

#[test]
fn invalid_collectd_security_config_prevents_startup() {
    let section = |level: &str, file: &str| {
        format!(
            "[[collectd]]\ntypesdb = \"/dev/null\"\nsecurity-level = \"{level}\"\nauth-file = \"{file}\"\n"
        )
    };
    assert_startup_fails(
        &section("Sign", "/dev/null"),
        "collectd.security-level must be \"none\", \"sign\" or \"encrypt\"",
    );
    assert_startup_fails(
        &section("sign", "/nowhere"),
        "collectd.auth-file /nowhere: No such file or directory",
    );
    assert_startup_fails(
        &section("encrypt", "/dev/null"),
        "collectd.auth-file /dev/null: the file contains no users",
    );
}

/// Asserts that a node with this listener enabled fails to start and prints `expected`.
fn assert_startup_fails(section: &str, expected: &str) {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let config = dir.path().join("config");
    let text = format!(
        "bind-address = \"127.0.0.1:0\"\n[meta]\ndir = \"{0}/m\"\n[data]\ndir = \"{0}/d\"\n[http]\n\
         bind-address = \"127.0.0.1:0\"\n\
         {section}enabled = true\n",
        dir.path().display()
    );
    std::fs::write(&config, text).expect("failed to write the file");
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_tidemarkd"))
        .args(["run", "-config"])
        .arg(&config)
        .output()
        .expect("failed to run the server");
    let all = [output.stdout, output.stderr].concat();
    let all = String::from_utf8_lossy(&all);
    assert!(all.contains(expected), "{all}");
}

#[test]
fn concatenated_files_with_byte_order_marks_lose_no_line() {
    let (tcp, opentsdb) = (free_port(), free_port());
    let node = Node::start(&format!(
        "[[tcp]]\nenabled = true\nbind-address = \"127.0.0.1:{tcp}\"\ndatabase = \"db\"\n\
         [[opentsdb]]\nenabled = true\nbind-address = \"127.0.0.1:{opentsdb}\"\ndatabase = \"db\"\n\
         batch-timeout = \"50ms\"\n"
    ));
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    assert_eq!(client.write("db=db", "\u{feff}m value=1 1\n\u{feff}m value=1 2\n").status, 204);
    send(tcp, "\u{feff}m value=1 3\n\u{feff}m value=1 4\n");
    send(opentsdb, "\u{feff}put m 1500000000 1\n\u{feff}put m 1500000001 1\n");
    client.query_until("db", "SELECT count(value) FROM m", "[[0,6]]");
}

#[test]
fn graceful_shutdown_flushes_every_listener() {
    let load = decode_hex(COLLECTD_LOAD);
    // Each entry is (section, extra keys, whether it uses TCP, data). The TCP connections stay open and end
    // in an incomplete line, which must not be stored.
    let listeners: [(&str, &str, bool, &[u8]); 6] = [
        ("tcp", "", true, b"m v=1.5 1\nm v=2 2"),
        ("udp", "", false, b"m v=1.5 1"),
        ("graphite", "", true, b"m 1.5 1500000000\nm 2 15"),
        ("graphite", "protocol = \"udp\"", false, b"m 1.5 1500000000"),
        ("opentsdb", "", true, b"put m 1500000000 1.5\nput m 1500000001 2"),
        ("collectd", "typesdb = \"/dev/null\"", false, &load),
    ];
    let ports = listeners.map(|_| free_port());
    let sections = listeners.iter().zip(ports).map(|((section, keys, ..), port)| {
        format!(
            "[[{section}]]\nenabled = true\nbind-address = \"127.0.0.1:{port}\"\ndatabase = \"d{port}\"\n\
             batch-timeout = \"1h\"\n{keys}\n"
        )
    });
    let mut node = Node::start(&sections.collect::<String>());
    for port in ports {
        node.client().query("", &format!("CREATE DATABASE d{port}"));
    }
    let (socket, mut streams) =
        (UdpSocket::bind("127.0.0.1:0").expect("failed to bind a UDP socket"), Vec::new());
    for ((_, _, is_stream, bytes), port) in listeners.into_iter().zip(ports) {
        if is_stream {
            let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("failed to connect");
            stream.write_all(bytes).expect("failed to send");
            streams.push(stream);
        } else {
            socket.send_to(bytes, ("127.0.0.1", port)).expect("failed to send");
        }
    }
    node.stop();
    assert!(!node.log().contains("timed out"), "{}", node.log());
    node.restart();
    let stored = ports.map(|port| node.client().query(&format!("d{port}"), "SELECT * FROM /.*/"));
    assert!(stored.iter().all(|rows| rows.contains(",1.5]]") && !rows.contains("],[")), "{stored:#?}");
}

/// The point has no shard group yet, so the node needs Raft, and therefore its RPC server, while it stops.
#[test]
fn graceful_shutdown_of_a_cluster_node_writes_what_its_listeners_received() {
    let start = |join_address: &str| {
        let port = free_port();
        let configuration = format!(
            "[engine]\ncores = 1\n[[graphite]]\nenabled = true\nbind-address = \"127.0.0.1:{port}\"\n\
             database = \"db\"\nbatch-timeout = \"1h\"\n"
        );
        (Node::start_member_at("127.0.0.1", free_port(), join_address, &configuration, |_| {}), port)
    };
    let first = start("");
    let second = start(&first.0.bind_address);
    let mut nodes = [second, first];
    for (index, (node, port)) in nodes.iter_mut().enumerate() {
        node.client().query_until("", "SHOW RETENTION POLICIES ON db", "autogen");
        // The points are years apart, so that each needs a new shard group. They stay in the listener's
        // batch after the connection closes.
        send(*port, &format!("m 1 {}\n", 1_500_000_000 + index * 100_000_000));
        node.stop();
        assert!(!node.log().contains("timed out"), "{}", node.log());
        node.restart();
        node.client().query_until("db", "SELECT count(value) FROM m", &format!("[0,{}]", index + 1));
    }
}
