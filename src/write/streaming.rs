//! Parses a request body while it is still arriving. Each chunk is parsed while it is in the CPU cache, and
//! is not copied into one buffer first.
//!
//! No points are written until the body is complete, but shard groups are created as complete lines need
//! them. Streaming stops when the batches are full or when a line is still incomplete after a second chunk's
//! first newline. The remaining input is then buffered until the end.

use tidemark_line_protocol::{Parser, Step};
use tidemark_runtime::retention_clock::settled;

use super::router::Router;
use super::stream_queue::Turn;
use super::{Backend, SLICE_BYTES, Spare, WriteError, WriteRequest, Writer, Written, answer};

/// A write whose body is still arriving. If it is dropped before `finish`, no points are stored.
pub struct Early<'w, 'r, B: Backend> {
    writer: &'w Writer<B>,
    request: WriteRequest<'r>,
    parser: Parser,
    router: Router,
    /// Unparsed input: the start of a line, or everything received since streaming stopped.
    rest: Vec<u8>,
    is_stopped: bool,
    turn: Turn,
}

impl<B: Backend> Writer<B> {
    /// Starts a streaming write. Returns `None` if the body must be buffered instead: a subscription or
    /// late-point watch needs to parse it again, the retention policy is unknown, or too many streaming
    /// writes are active.
    pub fn begin<'w, 'r>(&'w self, request: WriteRequest<'r>) -> Option<Early<'w, 'r, B>> {
        if !self.late.is_empty() || !self.taps.is_empty() {
            return None;
        }
        let policy = self.policy(&request).ok()?;
        let turn = self.turns.enter()?;
        let Spare { scratch, mut router } = self.take_spare();
        router.begin(policy, settled(request.now));
        let parser = Parser::new(request.options(), scratch);
        let (rest, is_stopped) = (Vec::new(), false);
        Some(Early { writer: self, request, parser, router, rest, is_stopped, turn })
    }
}

impl<B: Backend> Early<'_, '_, B> {
    /// Waits for this body's turn, then awaits its next chunk.
    pub async fn next<T>(&self, piece: impl Future<Output = T>) -> T {
        self.turn.take(piece).await
    }

    /// Parses or buffers the next bytes of the body.
    pub async fn push(&mut self, mut bytes: &[u8]) {
        self.turn.note(bytes.len());
        if !self.is_stopped && !self.rest.is_empty() {
            // Complete the line that the previous chunk started. Try only up to the next newline, because a
            // multi-line string would otherwise be parsed again for each of its lines.
            let Some(newline) = memchr::memchr(b'\n', bytes) else {
                self.rest.extend_from_slice(bytes);
                return;
            };
            self.rest.extend_from_slice(&bytes[..=newline]);
            bytes = &bytes[newline + 1..];
            let mut rest = std::mem::take(&mut self.rest);
            let read = self.read(&rest).await;
            self.is_stopped |= read < rest.len();
            rest.drain(..read);
            self.rest = rest;
        }
        if !self.is_stopped
            && let Some(newline) = memchr::memrchr(b'\n', bytes)
        {
            let read = self.read(&bytes[..=newline]).await;
            bytes = &bytes[read..];
        }
        self.rest.extend_from_slice(bytes);
    }

    /// Parses lines and returns the number of bytes consumed.
    async fn read(&mut self, lines: &[u8]) -> usize {
        self.parser.begin_piece(false);
        loop {
            match self.parser.step(lines, &mut self.router, SLICE_BYTES) {
                Step::Done => break,
                Step::More if !self.router.is_full() => self.writer.backend.give_way().await,
                // Create the shard group now. Otherwise the first bodies in its time range would all be
                // buffered in full.
                Step::Paused if !self.router.is_full() && self.make_group().await => {}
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
    async fn make_group(&mut self) -> bool {
        self.writer.make_group(&self.request, &mut self.router).await.is_ok()
    }

    /// Stores all valid points of the completed body. They are durable on success.
    pub async fn finish(self) -> Result<Written, WriteError> {
        let Self { writer, request, mut parser, mut router, rest, turn, .. } = self;
        // The retention policy may have been dropped since the write began. The owners detect dropped shard
        // groups.
        writer.policy(&request)?;
        turn.pass();
        parser.begin_piece(true);
        let step = |router: &mut Router| parser.step(&rest, router, SLICE_BYTES);
        let read = writer.read_to_end(&request, &mut router, step).await;
        let (errors, scratch) = parser.into_errors();
        let result = read.and_then(|()| answer(router.points(), &router.drops, errors));
        writer.keep_spare(Spare { scratch, router });
        result
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;
    use proptest::prelude::*;

    use super::*;
    use crate::write::stream_queue::TURNS_MAX;
    use crate::write::tests::{Fake, fake, request, rows, sent};

    const TIME: i64 = 1_000_000_000_000;

    fn push(early: &mut Early<'_, '_, Fake>, bytes: &[u8]) {
        block_on(early.push(bytes));
    }

    fn write_cut(writer: &Writer<Fake>, body: &[u8], cuts: &[usize]) -> Result<Written, WriteError> {
        let mut early = writer.begin(request("")).expect("a free slot");
        let mut at = 0;
        for &cut in cuts {
            push(&mut early, &body[at..cut]);
            at = cut;
        }
        push(&mut early, &body[at..]);
        block_on(early.finish())
    }

    fn check(body: &[u8], cuts: &[usize]) {
        let (whole, cut) = (Writer::new(fake(0)), Writer::new(fake(0)));
        let text = || format!("{:?} cut at {cuts:?}", String::from_utf8_lossy(body));
        // Write twice, because the second body uses state cached from the first.
        for _ in 0..2 {
            let wanted = block_on(whole.write_lines(&request(""), body));
            assert_eq!(write_cut(&cut, body, cuts), wanted, "{}", text());
        }
        assert_eq!(sent(&cut), sent(&whole), "{}", text());
    }

    #[test]
    fn a_text_of_many_lines_and_a_backslash_before_a_cut_are_read_as_one() {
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
        fn a_body_in_pieces_is_read_as_the_whole(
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
            cuts in prop::collection::vec(any::<prop::sample::Index>(), 0..6),
        ) {
            let body = lines.join("\n") + &newline;
            let mut cuts: Vec<_> = cuts.iter().map(|cut| cut.index(body.len() + 1)).collect();
            cuts.sort_unstable();
            check(body.as_bytes(), &cuts);
        }
    }

    #[test]
    fn the_group_is_made_at_once_and_nothing_sent_before_the_body_is_whole() {
        let writer = Writer::new(fake(0));
        let body: String =
            (0..600_000).map(|at| format!("cpu,host=h{} v={at}i {}\n", at % 100, TIME + at)).collect();
        for round in 1..3 {
            let before = rows(&writer).len();
            let mut early = writer.begin(request("")).expect("a free slot");
            let mut pieces = body.as_bytes().chunks(200_000);
            push(&mut early, pieces.next().expect("a chunk"));
            assert_eq!(writer.backend().groups_made(), 1, "needed by the first line of round {round}");
            assert!(
                early.rest.len() < 100,
                "the chunk was not fully parsed: {} bytes are left",
                early.rest.len()
            );
            // The batches fill up, which stops streaming.
            pieces.for_each(|piece| push(&mut early, piece));
            assert!(early.rest.len() > 200_000);
            assert_eq!(rows(&writer).len(), before, "sent in round {round}");
            assert_eq!(block_on(early.finish()), Ok(Written { points: 600_000 }));
            assert_eq!(rows(&writer).len(), before + 600_000);
            assert_eq!(writer.backend().groups_made(), 1);
        }
    }

    #[test]
    fn a_body_that_is_given_up_leaves_nothing_and_its_place() {
        let writer = Writer::new(fake(0));
        for _ in 0..2 * TURNS_MAX {
            push(&mut writer.begin(request("")).expect("a free slot"), b"m v=1\nm v=2\nm v=");
        }
        let mut all: Vec<_> =
            (0..TURNS_MAX).map(|_| writer.begin(request("")).expect("a free slot")).collect();
        assert!(writer.begin(request("")).is_none(), "the limit on streaming writes must apply");
        all.pop();
        assert!(writer.begin(request("")).is_some());
        assert!(rows(&writer).is_empty());
    }

    #[test]
    fn a_database_dropped_meanwhile_is_not_found() {
        let writer = Writer::new(fake(0));
        block_on(writer.write_lines(&request(""), b"m v=1")).expect("written");
        let mut early = writer.begin(request("")).expect("a free slot");
        push(&mut early, b"m v=2\n");
        writer.backend().drop_all();
        // One line for an existing shard group, and one for a group that can no longer be created.
        push(&mut early, format!("m v=3\nm v=4 {TIME}\n").as_bytes());
        let error = block_on(early.finish()).expect_err("the database was dropped");
        assert_eq!((error.status(), error.to_string().as_str()), (404, "database not found: \"db\""));
        assert!(writer.begin(request("")).is_none(), "an unknown database must not be streamed");
        assert_eq!(rows(&writer).len(), 1);
    }
}
