//! Every acknowledged write enters the queue of a durable subscription, in order, and nothing else does.

use std::io::Write;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::support::edge::{self, backlog, drain};
use crate::support::points::execute;
use crate::support::{Node, Receiver, free_port, wait_until};

fn url(receiver: &Receiver) -> [String; 1] {
    [format!("http://127.0.0.1:{}", receiver.port)]
}

fn received(receiver: &Receiver) -> String {
    receiver.requests().iter().map(|request| request.body.as_str()).collect()
}

fn restart_with(node: &mut Node, configuration: &str) {
    node.kill();
    node.configuration = configuration.to_owned();
    node.restart();
}

const PAUSED: &str = "[subscriber]\nenabled = false\n";

#[test]
fn points_of_every_source_are_forwarded_without_the_rejected_ones() {
    let (receiver, port) = (Receiver::start(204), free_port());
    let graphite = format!(
        "[[graphite]]\nenabled = true\nbind-address = \"127.0.0.1:{port}\"\ndatabase = \"d\"\n\
         batch-timeout = \"50ms\"\n"
    );
    let node = edge::start(2, &graphite, &url(&receiver));
    edge::write(&node, "m v=1 1");
    assert_eq!(node.client().write("db=d&precision=s", "m v=2i 2\nm v=3 3\nbad").status, 400);
    assert_eq!(node.client().request("POST", "/api/v2/write?bucket=d", &[], b"m v=4 4").status, 204);
    execute(&node, "SELECT sum(v) INTO d.autogen.total FROM d.autogen.m");
    let streamed = String::from_iter((0..60_000).map(|at| format!("large,host=h{} v={at}i {at}\n", at % 7)));
    edge::write(&node, &streamed);
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("failed to connect");
    stream.write_all(b"#load 1 5\nload 2 5\n").expect("failed to send");
    receiver.wait_for_lines(60_005);
    assert_eq!(drain(&node), [60_005, 0, 1]);
    let expected =
        format!("m v=1 1\nm v=3 3000000000\nm v=4 4\ntotal sum=8 0\n{streamed}load value=2 5000000000\n");
    assert!(received(&receiver) == expected, "{:.200}", received(&receiver));
}

#[test]
fn backlog_keeps_its_order_across_kills_and_numbers_of_cores() {
    let receiver = Receiver::start(204);
    let (mut node, mut expected) = (edge::start(4, PAUSED, &url(&receiver)), String::new());
    for (round, (cores, subscriber)) in [(1, PAUSED), (3, PAUSED), (2, "")].into_iter().enumerate() {
        // Each request has its own connection, which any core may get.
        for line in (0..40).map(|at| format!("m v={} 1\n", round * 40 + at)) {
            edge::write(&node, &line);
            expected += &line;
        }
        assert_eq!(backlog(&node)[0]["state"], "paused");
        restart_with(&mut node, &format!("[engine]\ncores = {cores}\n{subscriber}"));
    }
    receiver.wait_for_lines(120);
    assert_eq!((drain(&node), received(&receiver)), ([120, 0, 0], expected));
}

#[test]
fn full_queue_drops_its_oldest_points_and_reports_them() {
    let is_up = Arc::new(AtomicBool::new(false));
    let status = Arc::clone(&is_up);
    let receiver = Receiver::start_responding(move |_| if status.load(Ordering::SeqCst) { 204 } else { 503 });
    let node = edge::start(2, "[subscriber]\ndurable-queue-size = \"1m\"\n", &url(&receiver));
    for request in 0..100 {
        edge::write(
            &node,
            &String::from_iter((0..1_000).map(|at| format!("m v=1 {}\n", request * 1_000 + at))),
        );
    }
    wait_until("points are dropped", || backlog(&node)[0]["dropped"] != 0);
    wait_until("the drops are logged", || node.log().contains("durable-queue-size"));
    is_up.store(true, Ordering::SeqCst);
    let [sent, dropped, rejected] = drain(&node);
    assert!(sent + dropped == 100_000 && sent > 40_000 && rejected == 0, "{sent} {dropped} {rejected}");
    assert!(received(&receiver).ends_with("m v=1 99999\n"));
}

#[test]
fn dropping_the_database_removes_the_queue() {
    let node = edge::start(2, PAUSED, &["http://127.0.0.1:1".to_owned()]);
    edge::write(&node, "m v=1 1");
    let queues = || std::fs::read_dir(node.data_root().join("data/subscriptions")).map_or(0, Iterator::count);
    assert_eq!(queues(), 1);
    execute(&node, "DROP DATABASE d");
    wait_until("the queue is removed", || queues() == 0);
}

#[test]
fn deleted_queue_is_reported_and_later_writes_are_forwarded() {
    let receiver = Receiver::start(204);
    let mut node = edge::start(2, PAUSED, &url(&receiver));
    edge::write(&node, "m v=1 1\nm v=2 2");
    std::fs::remove_dir_all(node.data_root().join("data/subscriptions")).expect("failed to delete");
    let mut written = 2;
    wait_until("the loss is logged", || {
        edge::write(&node, "m v=3 3");
        written += 1;
        node.log().contains("the queue was deleted")
    });
    edge::write(&node, "m v=4 4");
    restart_with(&mut node, "");
    let [sent, dropped, _] = drain(&node);
    assert!(dropped >= 2 && sent + dropped == written + 1, "{sent} {dropped} {written}");
    assert!(received(&receiver).ends_with("m v=4 4\n"));
}
