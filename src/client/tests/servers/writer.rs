//! The writer: batches, the limits of its buffer, and what it could not write.

use std::time::Duration;

use futures_lite::future::block_on;
use tidemark_client::{Batching, Client, Error, Point, Writer, asynchronous};

use crate::mock::{Mock, answer};

fn point(number: i64) -> Point {
    Point::new("m").field("v", number).time_ns(number)
}

fn stored() -> String {
    answer(204, "", "")
}

/// Batches are sent when they are full, or when somebody asks for it.
fn batches(points: usize) -> Batching {
    Batching { points, interval: Duration::MAX, ..Batching::default() }
}

#[test]
fn points_are_sent_in_batches_and_the_rest_when_it_is_closed() {
    let mock = Mock::new(vec![stored(), stored(), stored()]);
    let writer = Writer::new(Client::new(&mock.url), batches(2));
    for number in 0..5 {
        writer.write(&point(number)).unwrap();
    }
    writer.close().unwrap();
    let bodies: Vec<String> = mock.asked().into_iter().map(|asked| asked.body).collect();
    assert_eq!(bodies, ["m v=0i 0\nm v=1i 1\n", "m v=2i 2\nm v=3i 3\n", "m v=4i 4\n"]);
}

#[test]
fn a_batch_that_is_not_full_is_sent_after_its_time() {
    let mock = Mock::new(vec![stored()]);
    let batching = Batching { interval: Duration::from_millis(1), ..batches(100) };
    let writer = Writer::new(Client::new(&mock.url), batching);
    writer.write(&point(1)).unwrap();
    // It answers although nobody flushes.
    assert_eq!(mock.asked()[0].body, "m v=1i 1\n");
    writer.close().unwrap();
}

#[test]
fn what_was_not_written_is_handed_over() {
    let partial = answer(400, "", r#"{"error":"partial write: no dropped=1"}"#);
    let mock = Mock::new(vec![answer(400, "", r#"{"error":"no"}"#), partial, stored()]);
    let writer = Writer::new(Client::new(&mock.url), batches(2));
    for number in 0..5 {
        writer.write(&point(number)).unwrap();
    }
    let unwritten = writer.flush().unwrap_err();
    assert_eq!(unwritten.to_string(), "3 points were not written: no");
    assert_eq!(unwritten.batches[0].lines, "m v=0i 0\nm v=1i 1\n");
    assert_eq!(writer.flush(), Ok(()), "it is told once");
    mock.asked();
}

#[test]
fn a_full_buffer_makes_callers_wait_until_there_is_room() {
    // Room for one point: each waits for the one before it.
    let mock = Mock::new((0..5).map(|_| stored()).collect());
    let writer = Writer::new(Client::new(&mock.url), Batching { buffer_bytes: 10, ..batches(100) });
    for number in 0..5 {
        writer.write(&point(number)).unwrap();
    }
    writer.close().unwrap();
    assert_eq!(mock.asked()[4].body, "m v=4i 4\n");
}

#[test]
fn a_buffer_full_of_unwritten_points_takes_no_more_until_it_is_flushed() {
    let mock = Mock::new(vec![answer(400, "", ""), stored()]);
    let writer = Writer::new(Client::new(&mock.url), Batching { buffer_bytes: 10, ..batches(1) });
    writer.write(&point(1)).unwrap();
    assert_eq!(writer.write(&point(2)), Err(Error::BufferFull));
    assert_eq!(writer.flush().unwrap_err().points(), 1);
    writer.write(&point(2)).unwrap();
    writer.close().unwrap();
    assert_eq!(mock.asked()[1].body, "m v=2i 2\n");
}

#[test]
fn a_writer_that_is_dropped_writes_what_waits() {
    let mock = Mock::new(vec![stored(), stored()]);
    let writer = Writer::new(Client::new(&mock.url), batches(100));
    writer.write(&point(1)).unwrap();
    drop(writer);
    let writer = asynchronous::Writer::new(Client::new(&mock.url).asynchronous(), batches(100));
    block_on(writer.write(&point(2))).unwrap();
    drop(writer);
    assert_eq!(mock.asked()[1].body, "m v=2i 2\n");
}
