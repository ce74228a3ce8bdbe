//! Tests of the async client, run without an async runtime.

use std::io::{BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::thread;
use std::time::Duration;

use futures_lite::future::{block_on, poll_once, zip};
use tidemark_client::asynchronous::Writer;
use tidemark_client::{Client, Error, Point, WriterOptions};

use crate::mock::{Listener, Mock, http_response, read_request};

fn point(number: i64) -> Point {
    Point::new("m").field("v", number).time_ns(number)
}

/// Runs a future and checks that it is `Send`, as multi-threaded runtimes require.
fn run<T>(task: impl Future<Output = T> + Send) -> T {
    block_on(task)
}

#[test]
fn async_client_writes_and_queries() {
    let rows =
        r#"{"results":[{"series":[{"name":"m","columns":["time","v"],"values":[[1,1],[2,"x"],[3,3]]}]}]}"#;
    let rejection = http_response(400, "", r#"{"error":"no"}"#);
    let mock = Mock::new(vec![
        http_response(204, "", ""),
        http_response(200, "", rows),
        rejection.clone(),
        rejection,
    ]);
    let client = Client::new(&mock.url).asynchronous();
    run(async {
        client.write([point(1)]).await.unwrap();
        let mut rows =
            client.query("SELECT v FROM m WHERE k = $k").bind("k", 1).rows::<(i64, i64)>().await.unwrap();
        assert_eq!(rows.next().await, Some(Ok((1, 1))));
        assert!(matches!(rows.next().await, Some(Err(Error::Answer(_)))));
        assert_eq!(rows.next().await, Some(Ok((3, 3))));
        assert_eq!(rows.next().await, None);
        let no = Error::Refused { status: 400, message: "no".into() };
        assert_eq!(client.write([point(1)]).await, Err(no.clone()));
        assert_eq!(client.query("SELECT").rows::<(i64, i64)>().await.unwrap_err(), no);
    });
    assert_eq!(mock.requests()[0].body, "m v=1i 1\n");
}

#[test]
fn tasks_sharing_a_writer_wait_for_buffer_space() {
    // The buffer holds one point, so each write waits for the previous one.
    let mut responses = vec![http_response(204, "", ""); 5];
    responses.push(http_response(400, "", ""));
    let mock = Mock::new(responses);
    let options = WriterOptions { points: 100, interval: Duration::MAX, buffer_bytes: 10 };
    let writer = Writer::new(Client::new(&mock.url).asynchronous(), options);
    run(async {
        let write = async |numbers: std::ops::Range<i64>| {
            for number in numbers {
                writer.write(&point(number)).await.unwrap();
            }
        };
        zip(write(0..3), write(3..5)).await;
        writer.flush().await.unwrap();
        writer.write(&point(9)).await.unwrap();
        assert_eq!(writer.close().await.unwrap_err().points(), 1);
    });
    let mut bodies: Vec<String> = mock.requests().into_iter().map(|request| request.body).collect();
    bodies.sort();
    assert_eq!(bodies.concat(), "m v=0i 0\nm v=1i 1\nm v=2i 2\nm v=3i 3\nm v=4i 4\nm v=9i 9\n");
}

/// Polls a future once, which starts its request.
fn start<'f, T>(future: impl Future<Output = T> + 'f) -> Pin<Box<dyn Future<Output = T> + 'f>> {
    let mut future = Box::pin(future);
    assert!(block_on(poll_once(&mut future)).is_none());
    future
}

fn assert_closed(mut stream: TcpStream) {
    match stream.read(&mut [0]).map_err(|error| error.kind()) {
        Ok(0) | Err(ErrorKind::ConnectionReset) => {}
        other => panic!("the connection is still open: {other:?}"),
    }
}

/// The head of a response whose body ends when the connection closes.
const STREAMING: &str = "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n";

/// One chunk of a query result, with the row `(time, 1)`.
fn chunk(time: i64, partial: bool) -> String {
    let series = format!(r#"{{"columns":["time","v"],"values":[[{time},1]]}}"#);
    format!(r#"{{"results":[{{"series":[{series}],"partial":{partial}}}]}}"#)
}

#[test]
fn dropping_a_future_closes_its_connection() {
    let listener = Listener::new();
    let client = Client::new(&listener.url).timeout(Duration::from_secs(600)).asynchronous();
    let other = start(client.ping());
    let (mut other_stream, _) = listener.request();
    let check = |future: Pin<Box<dyn Future<Output = Result<(), Error>> + '_>>| {
        let (stream, _) = listener.request();
        drop(future);
        assert_closed(stream);
    };
    // Make more requests than the client has threads, to check that each cancelled request frees its thread.
    for _ in 0..10 {
        check(start(client.query("SELECT v FROM m").execute()));
        check(start(async { client.query("SELECT v FROM m").rows::<(i64, i64)>().await.map(drop) }));
        check(start(client.write([point(1)])));
        check(start(async { client.ping().await.map(drop) }));
    }
    other_stream.write_all(http_response(204, "", "").as_bytes()).unwrap();
    assert_eq!(block_on(other), Ok(String::new()), "other requests are not affected");
}

#[test]
fn dropping_rows_closes_the_connection_but_dropping_next_loses_no_row() {
    let listener = Listener::new();
    let client = Client::new(&listener.url).asynchronous();
    let rows = start(client.query("SELECT v FROM m").rows::<(i64, i64)>());
    let (mut stream, _) = listener.request();
    stream.write_all(STREAMING.as_bytes()).unwrap();
    let mut rows = block_on(rows).unwrap();
    drop(start(rows.next()));
    stream.write_all(chunk(1, true).as_bytes()).unwrap();
    assert_eq!(run(rows.next()), Some(Ok((1, 1))));
    drop(start(rows.next()));
    drop(rows);
    assert_closed(stream);
}

#[test]
fn unread_rows_do_not_block_other_requests() {
    let listener = Listener::new();
    let client = Client::new(&listener.url).asynchronous();
    let open = |_| {
        let rows = start(client.query("SELECT v FROM m").rows::<(i64, i64)>());
        let (mut stream, _) = listener.request();
        stream.write_all((STREAMING.to_owned() + &chunk(1, true)).as_bytes()).unwrap();
        let mut rows = block_on(rows).unwrap();
        assert_eq!(block_on(rows.next()), Some(Ok((1, 1))));
        (rows, stream)
    };
    // Keep more results open than the client has threads.
    for (mut rows, mut stream) in (0..40).map(open).collect::<Vec<_>>() {
        stream.write_all(chunk(2, false).as_bytes()).unwrap();
        drop(stream);
        assert_eq!(block_on(rows.next()), Some(Ok((2, 1))));
        assert_eq!(block_on(rows.next()), None);
    }
}

#[test]
fn consecutive_requests_share_a_connection() {
    let listener = Listener::new();
    let client = Client::new(&listener.url).retry_for(Duration::ZERO).asynchronous();
    let serving = thread::spawn(move || {
        let mut stream = listener.accept();
        drop(listener);
        for body in ["", &chunk(1, false), &chunk(1, false), ""] {
            read_request(&mut BufReader::new(&stream));
            let response = http_response(200, "", body).replace("Connection: close\r\n", "");
            stream.write_all(response.as_bytes()).unwrap();
        }
    });
    run(async {
        client.write([point(1)]).await.unwrap();
        client.query("SELECT v FROM m").execute().await.unwrap();
        let mut rows = client.query("SELECT v FROM m").rows::<(i64, i64)>().await.unwrap();
        while rows.next().await.is_some() {}
        drop(rows);
        client.ping().await.unwrap();
    });
    serving.join().unwrap();
}

#[test]
fn write_is_retried_after_a_retryable_error() {
    let mock = Mock::new(vec![http_response(503, "", ""), http_response(204, "", "")]);
    run(Client::new(&mock.url).asynchronous().write([point(1)])).unwrap();
    assert_eq!(mock.requests()[1].body, "m v=1i 1\n");
}

#[test]
fn writer_releases_wakers_of_dropped_futures() {
    struct Task;
    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            panic!("a dropped future was woken");
        }
    }
    let listener = Listener::new();
    let client = Client::new(&listener.url).timeout(Duration::from_secs(600)).asynchronous();
    let writer = Writer::new(client, WriterOptions { points: 1, interval: Duration::MAX, buffer_bytes: 10 });
    run(writer.write(&point(1))).unwrap();
    let (mut stream, _) = listener.request();
    let task = Arc::new(Task);
    {
        let waker = Waker::from(Arc::clone(&task));
        let mut context = Context::from_waker(&waker);
        assert!(Box::pin(writer.write(&point(2))).as_mut().poll(&mut context).is_pending());
        assert!(Box::pin(writer.flush()).as_mut().poll(&mut context).is_pending());
    }
    assert_eq!(Arc::strong_count(&task), 1);
    stream.write_all(http_response(204, "", "").as_bytes()).unwrap();
    run(writer.close()).unwrap();
}

#[test]
fn request_queued_too_long_fails_without_being_sent() {
    let listener = Listener::new();
    let client = Client::new(&listener.url);
    let long_timeout = client.clone().timeout(Duration::from_secs(600)).asynchronous();
    let running: Vec<_> = (0..32).map(|_| (start(long_timeout.ping()), listener.request())).collect();
    let short_timeout = client.timeout(Duration::from_nanos(1)).asynchronous();
    let queued = start(short_timeout.query("DROP DATABASE d").execute());
    drop(running);
    let error = block_on(queued).unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("other requests"), "{error:?}");
}
