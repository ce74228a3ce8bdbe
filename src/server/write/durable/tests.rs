//! Tests of what writes hand to the outbox of a durable subscription.

use std::sync::Arc;

use futures_lite::future::{block_on, poll_once, zip};
use proptest::prelude::*;
use tidemark_engine::Error;
use tidemark_line_protocol::{Points, Precision, ROW_FIELDS_MAX};
use tidemark_memory::Pool;
use tidemark_meta::{ClusterMeta, DurableSubscription, SubscriptionId};
use tidemark_model::Value;

use super::*;
use crate::cores::outbox::{Chunk, Outbox, Outboxes, QueueId};
use crate::write::forward_path::ForwardPath;
use crate::write::tests::{FakeBackend, fake_backend, request, stored_rows};
use crate::write::{Body, WriteRequest, WriteSummary, Writer};

/// Gives the first policy of the first database a durable subscription, and returns its outbox.
pub(crate) fn subscribe(meta: &mut Arc<ClusterMeta>, outboxes: &Outboxes) -> Arc<Outbox> {
    let meta = Arc::make_mut(meta);
    meta.index += 1;
    let (id, destinations) = (SubscriptionId(meta.index), vec!["http://center".to_owned()]);
    let policy = Arc::make_mut(&mut Arc::make_mut(&mut meta.databases[0]).retention_policies[0]);
    policy.durable_subscriptions.push(DurableSubscription { id, name: "up".to_owned(), destinations });
    outboxes.follow(meta);
    outboxes.get(QueueId { subscription: id, destination: 0 }).expect("the subscription has no outbox")
}

/// Runs `writes` while acting as the queue. Also returns the chunks that were queued.
pub(crate) async fn with_queue<T>(outbox: &Outbox, writes: impl Future<Output = T>) -> (T, Vec<Chunk>) {
    let mut chunks = Vec::new();
    let queue = async {
        loop {
            let slot = outbox.next().await;
            chunks.extend(slot.stored_chunks().await);
            slot.reply(Ok(()));
        }
    };
    let result = or(writes, queue).await;
    (result, chunks)
}

pub(crate) fn text_of(chunks: &[Chunk]) -> String {
    let text = chunks.iter().flat_map(|chunk| chunk.text.inflate().expect("invalid chunk"));
    String::from_utf8(text.collect()).expect("the lines are not UTF-8")
}

/// Returns a writer that drops rows with the field `bad`, and the outbox of its subscription.
fn subscribed(memory_bytes: u64) -> (Writer<FakeBackend>, Arc<Outbox>) {
    let mut backend = fake_backend(0);
    backend.conflicting_fields.get_mut().push(b"bad".to_vec());
    let outbox = subscribe(backend.meta.get_mut(), backend.outboxes.insert(Outboxes::new(1 << 20)));
    (Writer::with_memory(backend, Pool::new("write bodies", memory_bytes)), outbox)
}

async fn write(writer: &Writer<FakeBackend>, body: &str) -> Result<WriteSummary, WriteError> {
    writer.write_lines(&request(""), body.as_bytes()).await
}

/// Checks that a server that receives `chunks` stores the same rows as `writer`.
fn check_same_rows(writer: &Writer<FakeBackend>, chunks: &[Chunk]) {
    let (destination, text) = (Writer::new(fake_backend(0)), text_of(chunks));
    let points = chunks.iter().map(|chunk| u64::from(chunk.points)).sum();
    let later = WriteRequest { now: 1, ..request("") };
    assert_eq!(block_on(destination.write_lines(&later, text.as_bytes())), Ok(WriteSummary { points }));
    assert!(stored_rows(&destination) == stored_rows(writer), "the destination differs: {text:.1000}");
}

fn line() -> impl Strategy<Value = String> {
    let wide = |last: &str| {
        let fields = Vec::from_iter((0..ROW_FIELDS_MAX).map(|at| format!("f{at}=1")));
        format!("wide {}{last} 7", fields.join(","))
    };
    let fixed = [
        "m,t=a v=1 5",
        "m,z=1,a=2 v=2e-3",
        "m v=3 -9  ",
        "m v=4 \t6",
        "m v=5 \t",
        "m s=\"a 1\"\r",
        "\u{feff} m s=\"two\nlines 2\",v=6i 3600",
        "m,t=a\\ 1 b=t 0",
        "m bad=1 5",
        "n v=1,bad=2",
        "m,time=a v=1",
        "m time=1,v=7 8",
        "m v=",
        "# a comment",
    ];
    prop_oneof![
        20 => prop::sample::select(fixed.to_vec()).prop_map(str::to_owned),
        1 => prop::sample::select(vec![wide(""), wide(",x=1"), wide(",bad=1")]),
        2 => (1..3_000, prop::sample::select(vec!["v", "bad"])).prop_map(|(count, field)| {
            Vec::from_iter((0..count).map(|at| format!("many,host=h{} {field}={at} {at}", at % 9))).join("\n")
        }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn queued_lines_are_the_stored_rows(
        lines in prop::collection::vec(line(), 1..40),
        precision in prop::sample::select(vec![Precision::Nanosecond, Precision::Second]),
        piece_bytes in prop::option::of(1..100_000usize),
        memory_bytes in prop::sample::select(vec![2 << 20, u64::MAX]),
    ) {
        let ((writer, outbox), body) = (subscribed(memory_bytes), lines.join("\n"));
        let (request, path) = (WriteRequest { precision, ..request("") }, ForwardPath::default().through(7));
        let written = async {
            let Some(piece_bytes) = piece_bytes else {
                return writer.write(&request, Body::Lines(body.as_bytes()), path, &mut false).await;
            };
            let mut stream = writer.begin_streaming(request, &path).expect("failed to start a stream");
            for piece in body.as_bytes().chunks(piece_bytes) {
                stream.push(piece).await;
            }
            stream.finish().await
        };
        let (result, chunks) = block_on(with_queue(&outbox, written));
        prop_assert!(result.as_ref().err().is_none_or(|error| error.status() == 400), "{result:?}");
        prop_assert!(chunks.iter().all(|chunk| chunk.path == [7]));
        check_same_rows(&writer, &chunks);
    }
}

#[test]
fn points_of_other_protocols_are_queued_unless_they_look_like_comments() {
    let (writer, outbox) = subscribed(u64::MAX);
    let mut points = Points::new(false);
    for (measurement, field) in [("#m", "v"), ("a b", "v"), ("m", "bad"), ("\tm", "v"), ("m", "w")] {
        let series = points.series(measurement.as_bytes(), [(&b"t"[..], &b"x\ny"[..])]);
        points.add(series, 5, [(field.as_bytes(), Value::Unsigned(1))]);
    }
    let queue = async {
        let slot = outbox.next().await;
        let queued = (text_of(&slot.stored_chunks().await), slot.lines().unsendable_points);
        slot.reply(Ok(()));
        queued
    };
    let (result, queued) = block_on(zip(writer.write_points(&request(""), &points), queue));
    assert!(matches!(result, Err(WriteError::Partial { dropped: 1, written: 4, .. })), "{result:?}");
    assert_eq!(queued, ("a\\ b,t=x\\ny v=1u 5\nm,t=x\\ny w=1u 5\n".to_owned(), 2));
}

#[test]
fn other_policies_and_failed_batches_queue_nothing() {
    let (writer, outbox) = subscribed(u64::MAX);
    let writes = async {
        writer.write_lines(&request("other"), b"m v=1 1").await.expect("write failed");
        writer.backend().injected_error.replace(Some(Error::Full { what: "write pool".into() }));
        write(&writer, "m v=2 2").await.expect_err("the write must fail");
    };
    assert_eq!(block_on(with_queue(&outbox, writes)).1, []);
}

#[test]
fn stalled_write_stays_before_its_overwrite_and_is_kept_if_canceled() {
    let (writer, outbox) = subscribed(u64::MAX);
    let mut stalled = Box::pin(write(&writer, "m v=1 1"));
    assert!(block_on(poll_once(&mut stalled)).is_none());
    let mut overwrite = Box::pin(with_queue(&outbox, write(&writer, "m v=2 1")));
    for _ in 0..10 {
        assert!(block_on(poll_once(&mut overwrite)).is_none(), "the write was acknowledged before its turn");
    }
    drop(stalled);
    let (result, chunks) = block_on(overwrite);
    assert_eq!((result, text_of(&chunks).as_str()), (Ok(WriteSummary { points: 1 }), "m v=1 1\nm v=2 1\n"));
}

#[test]
fn failure_of_the_queue_wins_over_a_partial_write_and_then_nothing_is_stored() {
    let (writer, outbox) = subscribed(u64::MAX);
    let queue = async {
        outbox.next().await.reply(Err(Error::DiskFull { free_bytes: 0 }));
        outbox.set_failing(true);
    };
    let (result, ()) = block_on(zip(write(&writer, "m v=1 1\nm bad=1 1"), queue));
    assert!(matches!(result, Err(WriteError::Unavailable(_))), "{result:?}");
    assert!(matches!(block_on(write(&writer, "m v=2 2")), Err(WriteError::Busy(_))));
    assert_eq!(stored_rows(&writer).len(), 1);
}

#[test]
fn clients_that_give_up_on_a_stalled_queue_cannot_exhaust_the_memory() {
    let (writer, outbox) = subscribed(u64::MAX);
    let body = format!("m s=\"{}\" 1", "x".repeat(20_000));
    let attempt = || block_on(poll_once(write(&writer, &body)));
    assert_eq!((0..1_000).take_while(|_| attempt().is_none()).count(), 51);
    assert!(matches!(attempt(), Some(Err(WriteError::Busy(_)))));
    assert_eq!(outbox.pending_points(), 51);
    drop(outbox.try_next());
    assert_eq!(block_on(with_queue(&outbox, write(&writer, &body))).0, Ok(WriteSummary { points: 1 }));
}

#[test]
fn write_succeeds_if_the_subscription_is_dropped_meanwhile() {
    let (writer, outbox) = subscribed(u64::MAX);
    let mut waiting = Box::pin(write(&writer, "m v=1 1"));
    assert!((0..10).all(|_| block_on(poll_once(&mut waiting)).is_none()));
    let outboxes = writer.backend().outboxes().expect("the backend has no outboxes");
    outboxes.follow(&ClusterMeta { index: 9, ..ClusterMeta::default() });
    assert_eq!(block_on(waiting), Ok(WriteSummary { points: 1 }));
    // This core has yet to learn of the drop.
    assert_eq!(block_on(write(&writer, "m v=2 2")), Ok(WriteSummary { points: 1 }));
    assert_eq!(outbox.pending_points(), 0);
}
