//! Behavior with scarce resources, an unsuitable file system, a mistyped variable or a wrong system clock.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::support::seccomp::Filter;
use crate::support::{Node, free_port, wait_until};

const DAY_NS: i64 = 86_400 * 1_000_000_000;
/// Lower than any system's default limit for a service.
const FD_LIMIT: usize = 96;

pub(super) fn set_limit(command: &mut Command, resource: libc::__rlimit_resource_t, value: u64) {
    let limit = libc::rlimit { rlim_cur: value, rlim_max: value };
    // SAFETY: `setrlimit` is safe to call between fork and exec.
    unsafe {
        command.pre_exec(move || match libc::setrlimit(resource, &limit) {
            0 => Ok(()),
            _ => Err(std::io::Error::last_os_error()),
        });
    }
}

#[test]
fn too_few_descriptors_prevent_startup_with_advice() {
    for io in ["auto", "epoll"] {
        let config = format!("[engine]\ncores = 2\nio = \"{io}\"\n");
        let log = Node::startup_error_with_command(&config, |command| {
            set_limit(command, libc::RLIMIT_NOFILE, 20);
        });
        assert!(log.contains("ulimit -n") && !log.contains("panicked"), "{log}");
    }
}

#[test]
fn default_core_count_fits_the_memory_budget() {
    let node = Node::start_prepared("", |command| {
        command.env("TIDEMARK_ENGINE_CORES", "0").env("TIDEMARK_ENGINE_MEMORY", "100m");
    });
    wait_until("one core has the whole budget", || node.log().contains("memory_per_core_mib=100"));
}

#[test]
fn file_system_without_directory_syncs_is_named_as_the_cause() {
    let log = Node::startup_error_with_command("", |command| {
        Filter::argument(libc::SYS_fsync, 0, u32::MAX, libc::EINVAL).apply_to(command);
    });
    assert!(log.contains("cannot sync directories"), "{log}");
}

#[test]
fn misspelled_variable_is_logged_without_its_value() {
    let node = Node::start_prepared("", |command| {
        let names = ["HTTP_SHARED_SECRT", "UDP_0_DATABASE", "SERVICE_HOST", "HISTORY"];
        command.envs(names.map(|name| (format!("TIDEMARK_{name}"), "hunter2")));
    });
    wait_until("the warning is logged", || node.log().contains("did you mean TIDEMARK_HTTP_SHARED_SECRET?"));
    let log = node.log();
    assert!(!["UDP_0", "SERVICE_HOST", "HISTORY", "hunter2"].iter().any(|text| log.contains(text)), "{log}");
}

#[test]
fn idle_connections_give_up_their_descriptors() {
    let node = Node::start_prepared("[engine]\ncores = 1\n", |command| {
        set_limit(command, libc::RLIMIT_NOFILE, FD_LIMIT as u64);
    });
    let client = node.client();
    let connect = |_| TcpStream::connect(&client.address).expect("failed to connect");
    let _idle: Vec<_> = (0..FD_LIMIT).map(connect).collect();
    client.query("", "CREATE DATABASE db");
    assert_eq!(client.write("db=db", "m v=1").body, "");
}

#[test]
fn shutdown_answers_the_requests_that_wait_for_a_descriptor() {
    let mut node = Node::start_prepared("[engine]\ncores = 1\n", |command| {
        set_limit(command, libc::RLIMIT_NOFILE, FD_LIMIT as u64);
    });
    // These requests arrive together with the signal, and only some of them fit.
    node.signal(libc::SIGSTOP);
    let send = |_| {
        let mut stream = TcpStream::connect(node.client().address).expect("failed to connect");
        stream.write_all(b"GET /ping HTTP/1.1\r\nHost: test\r\n\r\n").expect("failed to send");
        stream
    };
    let streams: Vec<_> = (0..FD_LIMIT).map(send).collect();
    node.signal(libc::SIGTERM);
    node.signal(libc::SIGCONT);
    for mut stream in streams {
        let mut status = [0; 12];
        stream.read_exact(&mut status).expect("no response");
        assert_eq!(&status, b"HTTP/1.1 204");
    }
    node.wait();
}

/// The test writes enough shards that each core has more data files than the process may open at once.
#[test]
fn low_fd_limit_works_and_health_reports_exhaustion() {
    let input = format!("127.0.0.1:{}", free_port());
    let config = format!(
        "[engine]\ncores = 2\n[[tcp]]\nenabled = true\ndatabase = \"db\"\nbind-address = {input:?}\n"
    );
    let mut node = Node::start_prepared(&config, |command| {
        set_limit(command, libc::RLIMIT_NOFILE, FD_LIMIT as u64);
    });
    let client = node.client();
    client.query("", "CREATE DATABASE db WITH SHARD DURATION 1d");
    let lines = |value: i64| -> String {
        let hosts = (0..8).flat_map(|host| (0..FD_LIMIT as i64).map(move |day| (host, day * DAY_NS)));
        hosts.map(|(host, time)| format!("m,host=h{host} v={value}i {time}\n")).collect()
    };
    for value in 1..=2 {
        assert_eq!(client.write("db=db", &lines(value)).body, "");
        // A clean shutdown flushes the cache to files.
        node.stop();
        node.restart();
        let response = client.query("db", "SELECT count(v), sum(v) FROM m");
        assert!(
            response.contains(&format!("[0,{},{}]", 8 * FD_LIMIT, 8 * FD_LIMIT as i64 * value)),
            "{response}"
        );
    }
    let health = || client.request("GET", "/health", &[], b"");
    assert_eq!(health().status, 200, "{}", health().body);
    let mut connections = Vec::new();
    // The server may close files in the meantime, so keep opening connections of a kind that it keeps.
    wait_until("/health reports descriptor exhaustion", || {
        while node.open_descriptors() < FD_LIMIT - 4 {
            let open = node.open_descriptors();
            connections.push(TcpStream::connect(&input).expect("failed to connect"));
            // The count may not rise, because the server may close a file as it accepts the connection.
            let started = Instant::now();
            while node.open_descriptors() <= open && started.elapsed() < Duration::from_secs(1) {
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        let reply = health();
        reply.status == 503 && reply.body.contains("ulimit -n")
    });
    // A new shard group needs more files. This write may fail, but it must not disable writes permanently.
    let new_group_line = format!("m,host=late v=1i {}", 1_000 * DAY_NS);
    client.write("db=db", &new_group_line);
    drop(connections);
    wait_until("descriptors are available again", || health().status == 200);
    assert_eq!(client.write("db=db", &new_group_line).body, "");
}

/// If the clock jumps ten years ahead, all data appears to have expired.
#[test]
fn forward_clock_jump_does_not_expire_data() {
    let mut node = Node::start("[retention]\ncheck-interval = \"1s\"\n");
    let now_ns =
        SystemTime::now().duration_since(UNIX_EPOCH).expect("system time is before 1970").as_nanos() as i64;
    node.stop();
    // Simulate the jump by rewriting the file `clock`, in which the server persists the last time it saw, to
    // ten years ago.
    let saved_ns = now_ns - 3_650 * DAY_NS;
    std::fs::write(node.data_root().join("data/clock"), format!("{saved_ns} 0\n"))
        .expect("failed to write the file");
    node.restart();
    wait_until("the clock jump is logged", || node.log().contains("the clock is ahead"));
    let client = node.client();
    client.query("", "CREATE DATABASE kept WITH DURATION 7d");
    client.query("", "CREATE DATABASE old");
    assert_eq!(client.write("db=kept", &format!("m v=1 {}", saved_ns - DAY_NS)).status, 204);
    assert_eq!(client.write("db=old", &format!("m v=1 {}", saved_ns - 30 * DAY_NS)).status, 204);
    client.query("", "ALTER RETENTION POLICY autogen ON old DURATION 7d");
    // Retention uses its own clock, which continues from the persisted time instead of following the jump.
    // Only `old` has expired by that clock.
    wait_until("retention drops the expired data", || {
        !client.query("old", "SELECT v FROM m").contains("values")
    });
    assert!(client.query("kept", "SELECT v FROM m").contains("values"));
}
