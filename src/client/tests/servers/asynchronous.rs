//! The client for tasks, without a runtime.

use std::time::Duration;

use futures_lite::future::{block_on, zip};
use tidemark_client::asynchronous::Writer;
use tidemark_client::{Batching, Client, Error, Point};

use crate::mock::{Mock, answer};

fn point(number: i64) -> Point {
    Point::new("m").field("v", number).time_ns(number)
}

/// Runtimes with many threads move their tasks between them.
fn run<T>(task: impl Future<Output = T> + Send) -> T {
    block_on(task)
}

#[test]
fn tasks_write_and_ask() {
    let rows =
        r#"{"results":[{"series":[{"name":"m","columns":["time","v"],"values":[[1,1],[2,"x"],[3,3]]}]}]}"#;
    let refused = answer(400, "", r#"{"error":"no"}"#);
    let mock = Mock::new(vec![answer(204, "", ""), answer(200, "", rows), refused.clone(), refused]);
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
    assert_eq!(mock.asked()[0].body, "m v=1i 1\n");
}

#[test]
fn tasks_that_share_a_writer_wait_for_room() {
    // Room for one point: each waits for the one before it.
    let mut answers = vec![answer(204, "", ""); 5];
    answers.push(answer(400, "", ""));
    let mock = Mock::new(answers);
    let batching = Batching { points: 100, interval: Duration::MAX, buffer_bytes: 10 };
    let writer = Writer::new(Client::new(&mock.url).asynchronous(), batching);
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
    let mut bodies: Vec<String> = mock.asked().into_iter().map(|asked| asked.body).collect();
    bodies.sort();
    assert_eq!(bodies.concat(), "m v=0i 0\nm v=1i 1\nm v=2i 2\nm v=3i 3\nm v=4i 4\nm v=9i 9\n");
}
