//! A durable subscription on links that are narrow or dead.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpListener;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;

use crate::oracle::Random;
use crate::support::edge::{self, drain, wait_for_error};
use crate::support::link::{Link, Side};
use crate::support::{Node, Receiver};

const ROUND_TRIP: Duration = Duration::from_millis(100);

/// Returns a node that forwards to a mock through a link with this rate.
fn linked_edge(bits_per_second: u64, cores: usize, configuration: &str) -> (Node, Link, Receiver) {
    let (link, receiver) = (Link::default(), Receiver::start(204));
    let address = link.relay("127.0.0.1:0", &format!("127.0.0.1:{}", receiver.port), Side::Far);
    link.shape(bits_per_second, ROUND_TRIP);
    (edge::start(cores, configuration, &[format!("http://{address}")]), link, receiver)
}

/// Returns lines of about 110 bytes, which gzip reduces to about 16.
fn sensor_lines(count: u64) -> Vec<String> {
    let mut random = Random::new(1);
    let line = |at: u64| {
        let (sensor, time) = (at % 500, 1_700_000_000 + at / 500);
        let [a, b, c] = [400, 1000, 100].map(|bound| random.below(bound));
        format!(
            "climate,sensor=s{sensor},site=north temperature={},humidity={},battery={c}i {time}000000000\n",
            a as f64 / 10.0,
            b as f64 / 10.0
        )
    };
    (0..count).map(line).collect()
}

fn gzip_bytes(text: &str) -> u64 {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(text.as_bytes()).expect("failed to compress");
    encoder.finish().expect("failed to compress").len() as u64
}

/// The time is derived from the bytes and the round trips, because the machine may be busy.
fn check_drain(bits_per_second: u64, cores: usize, lines_per_write: usize, count: u64) {
    let (edge, link, receiver) = linked_edge(bits_per_second, cores, "memory = \"1g\"");
    link.set_down(true);
    let lines = sensor_lines(count);
    lines.chunks(lines_per_write).for_each(|lines| edge::write(&edge, &lines.concat()));
    let before = link.bytes_sent_to(Side::Far);
    link.set_down(false);
    assert_eq!(drain(&edge), [count, 0, 0]);

    let (requests, text) = (receiver.requests(), lines.concat());
    assert!(String::from_iter(requests.iter().map(|request| &*request.body)) == text);
    let sending = |bytes: u64| Duration::from_micros(bytes * 8_000_000 / bits_per_second);
    let taken = sending(link.bytes_sent_to(Side::Far) - before) + ROUND_TRIP * requests.len() as u32;
    let needed = sending(gzip_bytes(&text));
    assert!(taken < needed * 3 / 2, "{taken:?} for {} requests instead of {needed:?}", requests.len());
}

#[test]
fn small_writes_drain_at_the_rate_of_a_narrow_link() {
    check_drain(256_000, 8, 30, 15_000);
}

#[test]
fn large_writes_drain_at_the_rate_of_a_link() {
    check_drain(2_000_000, 1, 5000, 150_000);
}

#[test]
fn dead_connection_times_out_and_is_reset() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind");
    let url = format!("http://{}", listener.local_addr().expect("no address"));
    let edge = edge::start(1, "[subscriber]\nhttp-timeout = \"1s\"", &[url]);
    edge::write(&edge, "m v=1 1");
    let (mut connection, _) = listener.accept().expect("failed to accept");
    wait_for_error(&edge, "no progress");
    let error = connection.read_to_end(&mut Vec::new()).expect_err("the connection was closed in order");
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

#[test]
fn exchange_outlasts_the_timeout_while_bytes_move() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind");
    let url = format!("http://{}", listener.local_addr().expect("no address"));
    let edge = edge::start(1, "[subscriber]\nhttp-timeout = \"2s\"", &[url]);
    edge::write(&edge, "m v=1 1");
    let (mut connection, _) = listener.accept().expect("failed to accept");
    connection.read_exact(&mut [0]).expect("failed to read");
    for byte in b"HTTP/1.1 204 No Content\r\n\r\n" {
        std::thread::sleep(Duration::from_millis(200));
        connection.write_all(&[*byte]).expect("failed to write");
    }
    assert_eq!(drain(&edge), [1, 0, 0]);
}

#[test]
fn writes_that_outrun_the_link_are_sent_in_order_or_counted() {
    let (edge, _link, receiver) = linked_edge(2_000_000, 1, "[subscriber]\ndurable-queue-size = 1048576");
    let mut random = Random::new(1);
    let mut noise = || String::from_iter((0..100).map(|_| format!("{:x}", random.next())));
    for first in (0..8000).step_by(100) {
        let lines = (first..first + 100).map(|time| format!("m s=\"{}\" {time}\n", noise()));
        edge::write(&edge, &String::from_iter(lines));
    }
    let [sent, dropped, rejected] = drain(&edge);
    let requests = receiver.requests();
    let lines = requests.iter().flat_map(|request| request.body.lines());
    let times = Vec::from_iter(lines.flat_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()));
    assert!(times.is_sorted_by(|a, b| a < b) && times.last() == Some(&7999));
    assert_eq!((sent, sent + dropped, rejected), (times.len() as u64, 8000, 0));
    assert!(dropped > 0, "the link kept up");
}
