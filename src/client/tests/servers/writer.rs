//! Tests of the writer's batching, buffer limits and failure reporting.

use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

use futures_lite::future::block_on;
use tidemark_client::{Client, Error, Point, Writer, WriterOptions, asynchronous};

use crate::mock::{Mock, http_response};

fn point(number: i64) -> Point {
    Point::new("m").field("v", number).time_ns(number)
}

fn success_response() -> String {
    http_response(204, "", "")
}

/// Returns options that send a batch only when it is full or flushed.
fn options_with_batch_size(points: usize) -> WriterOptions {
    WriterOptions { points, interval: Duration::MAX, ..WriterOptions::default() }
}

#[test]
fn close_sends_the_last_partial_batch() {
    let mock = Mock::new(vec![success_response(), success_response(), success_response()]);
    let writer = Writer::new(Client::new(&mock.url), options_with_batch_size(2));
    for number in 0..5 {
        writer.write(&point(number)).unwrap();
    }
    writer.close().unwrap();
    let bodies: Vec<String> = mock.requests().into_iter().map(|request| request.body).collect();
    assert_eq!(bodies, ["m v=0i 0\nm v=1i 1\n", "m v=2i 2\nm v=3i 3\n", "m v=4i 4\n"]);
}

#[test]
fn partial_batch_is_sent_after_the_interval() {
    let mock = Mock::new(vec![success_response()]);
    let options = WriterOptions { interval: Duration::from_millis(1), ..options_with_batch_size(100) };
    let writer = Writer::new(Client::new(&mock.url), options);
    writer.write(&point(1)).unwrap();
    // The request arrives without a flush.
    assert_eq!(mock.requests()[0].body, "m v=1i 1\n");
    writer.close().unwrap();
}

#[test]
fn flush_returns_failed_batches() {
    let partial = http_response(400, "", r#"{"error":"partial write: no dropped=1"}"#);
    let mock = Mock::new(vec![http_response(400, "", r#"{"error":"no"}"#), partial, success_response()]);
    let writer = Writer::new(Client::new(&mock.url), options_with_batch_size(2));
    for number in 0..5 {
        writer.write(&point(number)).unwrap();
    }
    let unwritten = writer.flush().unwrap_err();
    assert_eq!(unwritten.to_string(), "3 points were not written: no");
    assert_eq!(unwritten.batches[0].lines, "m v=0i 0\nm v=1i 1\n");
    assert_eq!(writer.flush(), Ok(()), "each failure is reported only once");
    mock.requests();
}

#[test]
fn full_buffer_blocks_writes_until_space_is_free() {
    // The buffer holds one point, so each write waits for the previous one.
    let mock = Mock::new((0..5).map(|_| success_response()).collect());
    let writer = Writer::new(
        Client::new(&mock.url),
        WriterOptions { buffer_bytes: 10, ..options_with_batch_size(100) },
    );
    for number in 0..5 {
        writer.write(&point(number)).unwrap();
    }
    writer.close().unwrap();
    assert_eq!(mock.requests()[4].body, "m v=4i 4\n");
}

#[test]
fn buffer_full_of_failures_rejects_writes_until_flush() {
    let mock = Mock::new(vec![http_response(503, "", ""), success_response()]);
    let client = Client::new(&mock.url).retry_for(Duration::ZERO);
    let writer = Writer::new(client, WriterOptions { buffer_bytes: 10, ..options_with_batch_size(1) });
    writer.write(&point(1)).unwrap();
    assert_eq!(writer.write(&point(2)), Err(Error::BufferFull));
    assert_eq!(writer.flush().unwrap_err().points(), 1);
    writer.write(&point(2)).unwrap();
    writer.close().unwrap();
    assert_eq!(mock.requests()[1].body, "m v=2i 2\n");
}

#[test]
fn dropped_writer_sends_buffered_points() {
    let mock = Mock::new(vec![success_response(), success_response()]);
    let writer = Writer::new(Client::new(&mock.url), options_with_batch_size(100));
    writer.write(&point(1)).unwrap();
    drop(writer);
    let writer =
        asynchronous::Writer::new(Client::new(&mock.url).asynchronous(), options_with_batch_size(100));
    block_on(writer.write(&point(2))).unwrap();
    drop(writer);
    assert_eq!(mock.requests()[1].body, "m v=2i 2\n");
}

#[test]
fn rejected_batches_leave_the_buffer() {
    let partial = http_response(400, "", r#"{"error":"partial write: field type conflict dropped=1"}"#);
    let mock = Mock::new(vec![partial.clone(), http_response(404, "", ""), partial, success_response()]);
    let writer =
        Writer::new(Client::new(&mock.url), WriterOptions { buffer_bytes: 10, ..options_with_batch_size(1) });
    for number in 0..4 {
        writer.write(&point(number)).unwrap();
    }
    let lines: Vec<_> = writer.close().unwrap_err().batches.into_iter().map(|batch| batch.lines).collect();
    assert_eq!(lines, ["m v=0i 0\n", "m v=1i 1\n", "m v=2i 2\n"]);
}

#[test]
fn unparsable_points_count_as_unwritten() {
    let partial = r#"{"error":"partial write: unable to parse 'm': time outside range dropped=0"}"#;
    let mock = Mock::new(vec![http_response(400, "", partial)]);
    let writer = Writer::new(Client::new(&mock.url), options_with_batch_size(2));
    writer.write(&point(1)).unwrap();
    writer.write(&point(i64::MAX)).unwrap();
    assert_eq!(writer.close().unwrap_err().points(), 2);
}

#[test]
fn a_batch_that_is_too_large_is_split_between_points() {
    let never_fits = http_response(503, "", "request buffer pool is full: need 9 bytes, limit 8 bytes");
    let old_wording = http_response(503, "", "no room for 9 bytes of a request body; the pool has 8");
    for too_large in [http_response(413, "", ""), never_fits, old_wording] {
        let mock = Mock::new(vec![
            too_large.clone(),
            success_response(),
            too_large.clone(),
            too_large,
            success_response(),
        ]);
        let writer =
            Writer::new(Client::new(&mock.url).retry_for(Duration::ZERO), options_with_batch_size(3));
        for time in 0..3 {
            writer.write(&Point::new("m").field("s", "a\nb").time_ns(time)).unwrap();
        }
        let lines =
            |times: &[i64]| times.iter().map(|time| format!("m s=\"a\nb\" {time}\n")).collect::<String>();
        // A single point that is too large is reported.
        let unwritten = writer.close().unwrap_err();
        assert_eq!((unwritten.points(), &unwritten.batches[0].lines), (1, &lines(&[1])));
        let bodies: Vec<String> = mock.requests().into_iter().map(|request| request.body).collect();
        assert_eq!(bodies, [lines(&[0, 1, 2]), lines(&[0]), lines(&[1, 2]), lines(&[1]), lines(&[2])]);
    }
}

#[test]
fn the_callback_gets_every_failed_batch_without_a_flush() {
    let mock =
        Mock::new(vec![http_response(400, "", "no"), http_response(503, "", "busy"), success_response()]);
    let client = Client::new(&mock.url).retry_for(Duration::ZERO);
    let (sender, failed) = mpsc::channel();
    let writer = Writer::with_error_callback(
        client,
        WriterOptions { buffer_bytes: 10, ..options_with_batch_size(1) },
        move |batch| {
            sender.send(format!("{}: {}", batch.error, batch.lines)).unwrap();
        },
    );
    for number in 0..3 {
        writer.write(&point(number)).unwrap();
    }
    assert_eq!(failed.iter().take(2).collect::<Vec<_>>(), ["no: m v=0i 0\n", "busy: m v=1i 1\n"]);
    let unwritten = writer.close().unwrap_err();
    assert_eq!(unwritten.to_string(), "2 points were not written: 2 batches failed, the last with: busy");
    assert_eq!(mock.requests()[2].body, "m v=2i 2\n");
}

#[test]
fn a_panic_in_the_callback_loses_no_batch() {
    let mock = Mock::new(vec![http_response(400, "", ""), success_response()]);
    let client = Client::new(&mock.url).asynchronous();
    let writer = asynchronous::Writer::with_error_callback(client, options_with_batch_size(1), |_| {
        panic!("in the callback")
    });
    block_on(writer.write(&point(1))).unwrap();
    block_on(writer.write(&point(2))).unwrap();
    assert_eq!(block_on(writer.close()).unwrap_err().batches[0].lines, "m v=1i 1\n");
    assert_eq!(mock.requests()[1].body, "m v=2i 2\n");
}

#[test]
fn a_dropped_writer_reports_failures_on_standard_error() {
    // The test runs itself as a child process to capture its standard error.
    const URL: &str = "TIDEMARK_TEST_MOCK_URL";
    if let Ok(url) = std::env::var(URL) {
        return Writer::new(Client::new(&url), options_with_batch_size(2)).write(&point(1)).unwrap();
    }
    let mock = Mock::new(vec![http_response(400, "", "no")]);
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.arg("a_dropped_writer_reports_failures_on_standard_error").env(URL, &mock.url);
    let stderr = String::from_utf8(child.output().unwrap().stderr).unwrap();
    assert!(stderr.contains("1 points were not written: no"), "{stderr}");
}
