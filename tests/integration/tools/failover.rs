//! The shell and the tools with several addresses.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{io, thread};

use tidemark_shell::connection::{Address, Connection, RequestError, Target};
use tidemark_shell::socket::WaitHooks;

use crate::support::points::{assert_points, execute, node_with, write};
use crate::support::repository::{Process, Repository, Run};
use crate::support::{Node, free_port, proxy};

const POINT: &str = "m v=1 1";

fn shell(hosts: &str, statement: &str) -> Run {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidemark"));
    Run::of(command.args(["-host", hosts, "-database", "d", "-execute", statement]))
}

fn unused_address() -> String {
    format!("127.0.0.1:{}", free_port())
}

/// Starts a server that responds to `/ready` with `ready_status`, and to other requests except pings with
/// `status` and `body`.
fn mock(ready_status: u16, status: u16, body: &'static str) -> String {
    mock_with("X-Influxdb-Version: 1\r\n", ready_status, status, body)
}

fn mock_with(headers: &'static str, ready_status: u16, status: u16, body: &'static str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind");
    let address = listener.local_addr().expect("no address").to_string();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut start = [0; 10];
            let _ = stream.read_exact(&mut start);
            let status = match &start {
                b"GET /ready" => ready_status,
                b"GET /ping " => 200,
                _ => status,
            };
            let _ = write!(stream, "HTTP/1.1 {status} X\r\n{headers}Connection: close\r\n\r\n{body}");
            let _ = stream.shutdown(Shutdown::Write);
            let _ = io::copy(&mut stream, &mut io::sink());
        }
    });
    address
}

/// Returns the address of a proxy that kills `node` at the first request that starts with `request`.
fn dies_at(node: Node, request: &'static str) -> String {
    let (address, node) = (node.client().address, Mutex::new(Some(node)));
    let observe = move |bytes: &[u8]| {
        if bytes.starts_with(request.as_bytes()) {
            node.lock().expect("poisoned").take();
        }
    };
    proxy::start(address, observe).to_string()
}

/// Returns the address of a proxy that hangs from the first request that starts with `request`.
fn hangs_at(node: &Node, request: &'static str) -> String {
    let is_hung = AtomicBool::new(false);
    let observe = move |bytes: &[u8]| {
        is_hung.fetch_or(bytes.starts_with(request.as_bytes()), Ordering::Relaxed);
        while is_hung.load(Ordering::Relaxed) {
            thread::park();
        }
    };
    proxy::start(node.client().address, observe).to_string()
}

#[test]
fn shell_resends_only_safe_requests() {
    let node = node_with(&[POINT]);
    let hosts =
        |ready| format!("{},{},{}", unused_address(), mock(ready, 503, "busy"), node.client().address);
    for statement in ["DELETE FROM m", "SELECT v INTO n FROM m", "INSERT m v=3"] {
        shell(&hosts(200), statement).prints("was not resent");
    }
    shell(&hosts(200), "INSERT m v=2 0").succeeds();
    shell(&hosts(200), "SELECT v FROM m").succeeds().prints("3600000000000");
    assert_points(&node, "d", &[POINT, "m v=2 0"]);
    shell(&hosts(503), "DELETE FROM m").succeeds();
    assert_points(&node, "d", &[]);
}

#[test]
fn shell_names_every_unreachable_address() {
    let (first, second) = (unused_address(), unused_address());
    shell(&format!("{first},{second}"), "SHOW DATABASES").fails_with(&first).prints(&second);
}

#[test]
fn shell_leaves_a_node_that_hangs_during_a_query() {
    let node = node_with(&[POINT]);
    let hanging = hangs_at(&node, "POST /query");
    shell(&format!("{hanging},{}", node.client().address), "SELECT v FROM m")
        .succeeds()
        .prints("3600000000000");
}

#[test]
fn json_post_moves_on_only_if_it_was_never_sent() {
    let request = |method, first: String, second: String| {
        let targets = [first, second].map(|host| Target {
            address: Address::parse(&host, false).expect("invalid address"),
            unix: None,
            unsafe_ssl: false,
            username: String::new(),
            password: String::new(),
        });
        match Connection::with_targets(targets.into(), WaitHooks::default()).request_json(method, "x", &[]) {
            Ok(value) => Ok(value.to_string()),
            Err(RequestError::Rejected { status, .. }) => Err(status),
            Err(failure) => panic!("{failure}"),
        }
    };
    assert_eq!(request("GET", mock(200, 503, ""), mock(200, 200, "7")), Ok("7".into()));
    assert_eq!(request("POST", mock(200, 503, ""), mock(200, 200, "7")), Err(503));
    assert_eq!(request("POST", unused_address(), mock(503, 200, "7")), Ok("7".into()));
    assert_eq!(request("GET", mock(200, 200, "<html>"), mock(200, 200, "7")), Err(200));
}

#[test]
fn tools_refuse_a_list_with_two_clusters() {
    let (first, second, repository) = (node_with(&[POINT]), node_with(&[POINT]), Repository::new());
    let hosts = format!("{},{}", first.client().address, second.client().address);
    repository.run(&format!("backup -host {hosts}")).fails_with("belong to different clusters");
    assert!(!repository.path.exists());
}

#[test]
fn tools_do_not_move_to_another_cluster_that_was_down_at_first() {
    let (first, second, repository) = (node_with(&[POINT]), node_with(&[POINT]), Repository::new());
    let late = proxy::start(second.client().address, |bytes| {
        while bytes.starts_with(b"GET /ping") {
            thread::park();
        }
    });
    let mut command =
        repository.command(&format!("backup -host {},{late}", dies_at(first, "GET /move/moment")));
    let mut backup = Process(command.stderr(Stdio::piped()).spawn().expect("failed to start the backup"));
    let mut notes = BufReader::new(backup.0.stderr.take().expect("no pipe")).lines().map_while(Result::ok);
    assert!(notes.any(|note| note.contains("belong to different clusters")));
}

#[test]
fn backup_continues_on_another_node() {
    let (first, repository) = (Node::start_member(""), Repository::new());
    let second = Node::start_member(&first.bind_address);
    execute(&first, "CREATE DATABASE d WITH REPLICATION 2");
    write(&first, "d", &[POINT]);
    let hosts = format!("{},{}", dies_at(second, "GET /move/files"), first.client().address);
    repository
        .run(&format!("backup -database d -host {hosts}"))
        .succeeds()
        .prints("continuing on another node");

    let target = node_with(&["m v=2 2"]);
    repository.run(&format!("restore -host {},{}", unused_address(), target.client().address)).succeeds();
    assert_points(&target, "d", &[POINT, "m v=2 2"]);
}

#[test]
fn import_stops_at_a_write_that_a_hung_node_may_still_execute() {
    let (node, directory) = (node_with(&[POINT]), Repository::new());
    let path = directory.path.join("points");
    std::fs::create_dir_all(&directory.path).expect("failed to create the directory");
    std::fs::write(&path, "m v=2 0\n").expect("failed to write the points");
    for first in [hangs_at(&node, "POST /write"), mock(200, 504, "")] {
        let hosts = format!("{first},{}", node.client().address);
        let mut command = Command::new(env!("CARGO_BIN_EXE_tidemark"));
        command.args(["-host", &hosts, "-database", "d", "-import", "-path"]).arg(&path);
        Run::of(&mut command).fails_with(&format!("{first} may still execute it"));
    }
    assert_points(&node, "d", &[POINT]);
}

#[test]
fn shell_accepts_one_address_with_a_port() {
    let node = node_with(&[POINT]);
    for scheme in ["", "http://"] {
        shell(&format!("{scheme}{}", node.client().address), "SELECT v FROM m").succeeds();
    }
}

#[test]
fn shell_tries_other_web_servers_last() {
    let (node, other) = (node_with(&[POINT]), mock_with("", 200, 200, ""));
    shell(&format!("{other},{}", node.client().address), "INSERT m v=2 0").succeeds();
    assert_points(&node, "d", &[POINT, "m v=2 0"]);
    shell(&format!("{other},{}", mock(503, 400, "not ready")), "INSERT m v=2 0").prints("not ready");
}

#[test]
fn bad_spare_address_does_not_hide_a_temporary_failure() {
    let spare = mock_with("", 404, 404, "");
    shell(&format!("{spare},{}", unused_address()), "INSERT m v=2 0").prints("no node is available");
    shell(&format!("{spare},{}", mock(200, 503, "busy")), "INSERT m v=2 0").prints("busy");
}

#[test]
fn tools_refuse_a_wrong_address_and_note_an_unreachable_one() {
    let (node, repository) = (node_with(&[POINT]), Repository::new());
    let backup = |first: &str| repository.run(&format!("backup -host {first},{}", node.client().address));
    for status in [400, 401, 403, 404] {
        let wrong = mock(200, status, "");
        backup(&wrong).fails_with(&wrong);
    }
    assert!(!repository.path.exists());
    let down = unused_address();
    backup(&down).succeeds().prints(&format!("note: http://{down} is unreachable"));
}
