//! Behavior with few file descriptors or a wrong system clock.

use std::net::TcpStream;
use std::os::unix::process::CommandExt;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::support::{Node, wait_until};

const DAY_NS: i64 = 86_400 * 1_000_000_000;
/// Lower than any system's default limit for a service.
const DESCRIPTORS: usize = 96;

/// Each core has more files than the process has descriptors.
#[test]
fn few_descriptors_are_enough_for_many_files_and_health_tells_when_they_run_out() {
    let mut node = Node::start_prepared("[engine]\ncores = 2\n", |command| {
        let limit = libc::rlimit { rlim_cur: DESCRIPTORS as u64, rlim_max: DESCRIPTORS as u64 };
        // SAFETY: `setrlimit` is safe to call between fork and exec.
        unsafe {
            command.pre_exec(move || match libc::setrlimit(libc::RLIMIT_NOFILE, &limit) {
                0 => Ok(()),
                _ => Err(std::io::Error::last_os_error()),
            });
        }
    });
    let client = node.client();
    client.query("", "CREATE DATABASE db WITH SHARD DURATION 1d");
    let lines = |value: i64| -> String {
        let hosts = (0..8).flat_map(|host| (0..DESCRIPTORS as i64).map(move |day| (host, day * DAY_NS)));
        hosts.map(|(host, time)| format!("m,host=h{host} v={value}i {time}\n")).collect()
    };
    for value in 1..=2 {
        assert_eq!(client.write("db=db", &lines(value)).body, "");
        // A clean shutdown flushes the cache to files.
        node.stop();
        node.start_again();
        let answer = client.query("db", "SELECT count(v), sum(v) FROM m");
        assert!(
            answer.contains(&format!("[0,{},{}]", 8 * DESCRIPTORS, 8 * DESCRIPTORS as i64 * value)),
            "{answer}"
        );
    }
    let health = || client.request("GET", "/health", &[], b"");
    assert_eq!(health().status, 200, "{}", health().body);
    let mut held = Vec::new();
    // The server may close files in the meantime, so keep opening connections.
    wait_until("/health reports descriptor exhaustion", || {
        while node.descriptors() < DESCRIPTORS - 4 {
            let open = node.descriptors();
            held.push(TcpStream::connect(&client.address).expect("a connection"));
            // The count may not rise, because the server may close a file as it accepts the connection.
            let begun = Instant::now();
            while node.descriptors() <= open && begun.elapsed() < Duration::from_secs(1) {
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        let short = health();
        short.status == 503 && short.body.contains("ulimit -n")
    });
    // A new shard group needs more files. This write may fail, but it must not disable writes permanently.
    let late = format!("m,host=late v=1i {}", 1_000 * DAY_NS);
    client.write("db=db", &late);
    drop(held);
    wait_until("descriptors are available again", || health().status == 200);
    assert_eq!(client.write("db=db", &late).body, "");
}

/// If the clock jumps ten years ahead, all data appears to have expired.
#[test]
fn a_clock_far_ahead_of_the_time_that_was_saved_costs_no_data() {
    let mut node = Node::start("[retention]\ncheck-interval = \"1s\"\n");
    let now_ns = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_nanos() as i64;
    node.stop();
    // Simulate the jump by setting the persisted time ten years back.
    let saved_ns = now_ns - 3_650 * DAY_NS;
    std::fs::write(node.data().join("data/clock"), format!("{saved_ns} 0\n"))
        .expect("the clock file is writable");
    node.start_again();
    wait_until("the clock jump is logged", || node.log().contains("the clock is ahead"));
    let client = node.client();
    client.query("", "CREATE DATABASE kept WITH DURATION 7d");
    client.query("", "CREATE DATABASE old");
    assert_eq!(client.write("db=kept", &format!("m v=1 {}", saved_ns - DAY_NS)).status, 204);
    assert_eq!(client.write("db=old", &format!("m v=1 {}", saved_ns - 30 * DAY_NS)).status, 204);
    client.query("", "ALTER RETENTION POLICY autogen ON old DURATION 7d");
    // Retention drops only data that has expired according to the retention clock.
    wait_until("retention drops the expired data", || {
        !client.query("old", "SELECT v FROM m").contains("values")
    });
    assert!(client.query("kept", "SELECT v FROM m").contains("values"));
}
