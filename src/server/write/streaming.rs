//! Parses a request body while it is still arriving. Each chunk is parsed while it is in the CPU cache, and
//! is not copied into one buffer first.
//!
//! No points are written until the body is complete, but the first few shard groups are created as soon as a
//! parsed line needs them. Streaming stops when it needs more, when the batches are full, or when a line that
//! spans chunks does not end at the next newline (a multi-line string). The remaining input is then buffered
//! until the body is complete.

use tidemark_line_protocol::{Parser, Step};
use tidemark_memory::Reservation;

use super::buffers::WriteBuffers;
use super::durable::Collector;
use super::forward_path::ForwardPath;
use super::new_groups::UNCOUNTED_GROUPS_MAX;
use super::router::Router;
use super::stream_queue::{STREAMS_MAX, StreamTicket};
use super::workspace::{BYTES_PER_YIELD, Input, Workspace};
use super::{Backend, WriteError, WriteRequest, WriteSummary, Writer};

/// A write whose body is still arriving. If it is dropped before `finish`, no points are stored.
pub(crate) struct StreamingWrite<'w, 'r, B: Backend> {
    writer: &'w Writer<B>,
    request: WriteRequest<'r>,
    parser: Parser,
    router: Router,
    memory: Reservation,
    /// Whether the parser has freed its caches. The batches must then be sent before it continues.
    is_released: bool,
    /// Unparsed input: the start of a line, or everything received since streaming stopped.
    unparsed: Vec<u8>,
    /// Whether streaming has stopped, so that further input is only buffered.
    is_stopped: bool,
    /// This body's position in the core's queue of streaming writes.
    ticket: StreamTicket,
}

impl<B: Backend> Writer<B> {
    /// Starts a streaming write. Returns `None` if the body must be buffered instead, which is the case if:
    /// - it may be parsed again, for a plain subscription or to track late writes for a continuous query;
    /// - the retention policy is unknown;
    /// - it must wait for the known series of a stopped measurement; or
    /// - too many streaming writes are active.
    pub(crate) fn begin_streaming<'w, 'r>(
        &'w self,
        request: WriteRequest<'r>,
        path: &ForwardPath,
    ) -> Option<StreamingWrite<'w, 'r, B>> {
        if !self.late_tracker.is_empty() || !self.taps.is_empty() {
            return None;
        }
        let request = request.resolved(&self.backend.metadata()).ok()?;
        let (policy, gate) = self.policy_and_gate(&request).ok()?;
        if gate.as_ref().is_some_and(|gate| gate.may_defer()) {
            return None;
        }
        let ticket = self.streams.enter()?;
        let WriteBuffers { scratch, mut router, memory } = self.buffers.take();
        let collector = Collector::new(&policy, path);
        router.begin(policy, self.backend.now_at(request.now));
        (router.gate, router.collector) = (gate, collector);
        router.has_large_input = true;
        let parser = Parser::new(request.options(), scratch);
        let (unparsed, is_stopped) = (Vec::new(), false);
        Some(StreamingWrite {
            writer: self,
            request,
            parser,
            router,
            memory,
            is_released: false,
            unparsed,
            is_stopped,
            ticket,
        })
    }
}

impl<B: Backend> StreamingWrite<'_, '_, B> {
    /// Waits until no earlier streaming write on this core has priority, then awaits this body's next chunk.
    pub(crate) async fn next<T>(&self, chunk: impl Future<Output = T>) -> T {
        self.ticket.await_in_turn(chunk).await
    }

    /// Parses or buffers the next bytes of the body.
    pub(crate) async fn push(&mut self, mut bytes: &[u8]) {
        self.ticket.record_bytes(bytes.len());
        if !self.is_stopped && !self.unparsed.is_empty() {
            // Complete the line that the previous chunk started. Try only up to the next newline, because a
            // multi-line string would otherwise be parsed again for each of its lines.
            let Some(newline) = memchr::memchr(b'\n', bytes) else {
                self.buffer(bytes);
                return;
            };
            self.unparsed.extend_from_slice(&bytes[..=newline]);
            bytes = &bytes[newline + 1..];
            let mut unparsed = std::mem::take(&mut self.unparsed);
            let consumed = self.parse(&unparsed).await;
            self.is_stopped |= consumed < unparsed.len();
            unparsed.drain(..consumed);
            self.unparsed = unparsed;
        }
        if !self.is_stopped
            && let Some(newline) = memchr::memrchr(b'\n', bytes)
        {
            let consumed = self.parse(&bytes[..=newline]).await;
            bytes = &bytes[consumed..];
        }
        self.buffer(bytes);
    }

    fn buffer(&mut self, bytes: &[u8]) {
        // Doubling a large buffer would exceed the body's charge.
        let length = self.unparsed.len();
        if length > 1 << 20 && length + bytes.len() > self.unparsed.capacity() {
            self.unparsed.reserve_exact(bytes.len().max(length / 4));
        }
        self.unparsed.extend_from_slice(bytes);
    }

    /// Counts this write's memory, and returns whether streaming may continue. Streams wait for their
    /// clients, so they must leave room for other writes.
    fn charge(&mut self) -> bool {
        let (buffers, router_bytes) = (&self.writer.buffers, self.router.allocated_bytes());
        if !buffers.charge(&mut self.memory, self.parser.allocated_bytes() + router_bytes) {
            self.parser.release_memory();
            self.memory.set((self.parser.allocated_bytes() + router_bytes) as u64);
            self.is_released = true;
        }
        !self.is_released && self.memory.bytes() <= buffers.memory.limit() / (STREAMS_MAX as u64 + 1)
    }

    /// Parses lines and returns the number of bytes consumed.
    async fn parse(&mut self, lines: &[u8]) -> usize {
        self.parser.begin_chunk(false);
        loop {
            let step = self.parser.step(lines, &mut self.router, BYTES_PER_YIELD);
            self.is_stopped = !self.charge();
            match step {
                _ if self.is_stopped => break,
                Step::Done => break,
                Step::More if !self.router.is_full() => self.writer.backend.yield_now().await,
                // Create the shard group now. Otherwise, whenever a new shard group starts, the first
                // requests for it would stop streaming and be buffered in full.
                Step::Paused if !self.router.is_full() && self.try_create_group().await => {}
                Step::Paused | Step::More => {
                    self.is_stopped = true;
                    break;
                }
            }
        }
        self.parser.consumed()
    }

    /// Creates the shard group that the router needs and returns whether that succeeded. `finish` reports any
    /// error.
    async fn try_create_group(&mut self) -> bool {
        self.router.groups_created < UNCOUNTED_GROUPS_MAX
            && self.writer.create_missing_group(&self.request, None, &mut self.router).await.is_ok()
    }

    /// Stores all valid points of the completed body. They are durable on success.
    pub(crate) async fn finish(self) -> Result<WriteSummary, WriteError> {
        let Self { writer, request, mut parser, router, memory, is_released, unparsed: rest, ticket, .. } =
            self;
        // Fail if the retention policy was dropped since the write began. Dropped shard groups need no check
        // here, because the shard owners reject their batches.
        writer.policy(&request)?;
        ticket.set_idle();
        parser.begin_chunk(true);
        let mut work = Workspace::resume(Input::Lines(&rest, Box::new(parser)), router, memory);
        let sent =
            if is_released { writer.send(&request, request.consistency, &mut work).await } else { Ok(()) };
        sent.and(writer.route_and_send(&request, &mut work).await).and_then(|()| work.into_result())
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;
    use proptest::prelude::*;

    use super::*;
    use crate::write::tests::{FakeBackend, fake_backend, request, rows, sent_batches};

    const TIME: i64 = 1_000_000_000_000;

    fn push(stream: &mut StreamingWrite<'_, '_, FakeBackend>, bytes: &[u8]) {
        block_on(stream.push(bytes));
    }

    fn write_split(
        writer: &Writer<FakeBackend>,
        body: &[u8],
        split_offsets: &[usize],
    ) -> Result<WriteSummary, WriteError> {
        let mut stream = writer.stream_to_db().expect("failed to start a streaming write");
        let mut at = 0;
        for &cut in split_offsets {
            push(&mut stream, &body[at..cut]);
            at = cut;
        }
        push(&mut stream, &body[at..]);
        block_on(stream.finish())
    }

    fn check(body: &[u8], split_offsets: &[usize]) {
        let (buffered, streamed) = (Writer::new(fake_backend(0)), Writer::new(fake_backend(0)));
        let text = || format!("{:?} cut at {split_offsets:?}", String::from_utf8_lossy(body));
        // Write twice, because the second body uses state cached from the first.
        for _ in 0..2 {
            let expected = block_on(buffered.write_lines(&request(""), body));
            assert_eq!(write_split(&streamed, body, split_offsets), expected, "{}", text());
        }
        assert_eq!(sent_batches(&streamed), sent_batches(&buffered), "{}", text());
    }

    #[test]
    fn multiline_strings_and_escapes_survive_any_split() {
        let body = b"m s=\"a\nb\nc\nd\" 1\nm v=1 2\nm\\\n,t=a\\\nb v=3 3\n# \"\\\nm v=4\\\n 4\nm v=5 5";
        for first in 0..body.len() {
            check(body, &[first]);
            for second in first..body.len() {
                check(body, &[first, second]);
            }
        }
    }

    proptest! {
        #[test]
        fn streamed_body_parses_like_buffered_body(
            lines in prop::collection::vec(prop::sample::select(vec![
                "cpu,host=a,region=eu user=1i,system=2i 1000000000001",
                "cpu,host=b,region=eu user=12345i,system=20000i 1000000000002",
                "cpu,host=a,region=eu user=3i,system=4i",
                "m s=\"a b\",v=1 1000000000003",
                "m s=\"two\nlines\",v=1 1000000000004",
                "m s=\"never closed",
                "m,t=a\\ b v=t 1000000000005",
                "m v=1\\",
                "# a comment",
                "",
                "  m v=2.5\r",
                "\u{feff}m s=\"a\"\r",
                "m v=",
                "far v=1 9000000000000000",
            ]), 1..40),
            newline in "\n?",
            split_offsets in prop::collection::vec(any::<prop::sample::Index>(), 0..6),
        ) {
            let body = lines.join("\n") + &newline;
            let mut split_offsets: Vec<_> =
                split_offsets.iter().map(|cut| cut.index(body.len() + 1)).collect();
            split_offsets.sort_unstable();
            check(body.as_bytes(), &split_offsets);
        }
    }

    #[test]
    fn group_is_created_early_but_points_wait_for_finish() {
        let writer = Writer::new(fake_backend(0));
        let body: String =
            (0..600_000).map(|at| format!("cpu,host=h{} v={at}i {}\n", at % 100, TIME + at)).collect();
        for round in 1..3 {
            let before = rows(&writer).len();
            let mut stream = writer.stream_to_db().expect("failed to start a streaming write");
            let mut chunks = body.as_bytes().chunks(200_000);
            push(&mut stream, chunks.next().expect("the body is empty"));
            assert_eq!(
                writer.backend().groups_created(),
                1,
                "round {round}: the first line must create the shard group"
            );
            assert!(
                stream.unparsed.len() < 100,
                "the chunk was not fully parsed: {} bytes are left",
                stream.unparsed.len()
            );
            // The batches fill up, which stops streaming.
            chunks.for_each(|chunk| push(&mut stream, chunk));
            assert!(stream.unparsed.len() > 200_000);
            assert_eq!(
                rows(&writer).len(),
                before,
                "round {round}: points were sent before the body was complete"
            );
            assert_eq!(block_on(stream.finish()), Ok(WriteSummary { points: 600_000 }));
            assert_eq!(rows(&writer).len(), before + 600_000);
            assert_eq!(writer.backend().groups_created(), 1);
        }
    }

    #[test]
    fn dropped_write_stores_nothing_and_frees_its_slot() {
        let writer = Writer::new(fake_backend(0));
        for _ in 0..2 * STREAMS_MAX {
            push(
                &mut writer.stream_to_db().expect("failed to start a streaming write"),
                b"m v=1\nm v=2\nm v=",
            );
        }
        let mut streams: Vec<_> = (0..STREAMS_MAX)
            .map(|_| writer.stream_to_db().expect("failed to start a streaming write"))
            .collect();
        assert!(writer.stream_to_db().is_none(), "the limit on streaming writes must apply");
        streams.pop();
        assert!(writer.stream_to_db().is_some());
        assert!(rows(&writer).is_empty());
    }

    #[test]
    fn database_dropped_during_write_is_not_found() {
        let writer = Writer::new(fake_backend(0));
        block_on(writer.write_lines(&request(""), b"m v=1")).expect("failed to write");
        let mut stream = writer.stream_to_db().expect("failed to start a streaming write");
        push(&mut stream, b"m v=2\n");
        writer.backend().drop_all();
        // One line for an existing shard group, and one for a group that can no longer be created.
        push(&mut stream, format!("m v=3\nm v=4 {TIME}\n").as_bytes());
        let error = block_on(stream.finish()).expect_err("a write to a dropped database must fail");
        assert_eq!((error.status(), error.to_string().as_str()), (404, "database not found: \"db\""));
        assert!(writer.stream_to_db().is_none(), "an unknown database must not be streamed");
        assert_eq!(rows(&writer).len(), 1);
    }
}
