//! The state of one write: its input, its batches and the memory that they take. It decides when the batches
//! must be sent, by the rules in [`buffers`](super::buffers).

use tidemark_engine::data::Batch;
use tidemark_engine::store::WriteOutcome;
use tidemark_line_protocol::{Parser, Points, Scratch, Sink, Step};
use tidemark_memory::Reservation;

use super::buffers::{BufferPool, WriteBuffers};
use super::durable::Collected;
use super::router::{RoutedLines, Router};
use super::{RoutedBatch, WriteError, WriteRequest, WriteSummary};

/// Bytes parsed before yielding. This takes well under a millisecond, even on the parser's slow path.
pub(super) const BYTES_PER_YIELD: usize = 64 << 10;
/// Points from other protocols that are routed before yielding.
const POINTS_PER_YIELD: usize = 1_000;
/// A body of at least this size may be part of a bulk load, like any that is [streamed](super::streaming).
const LARGE_BODY_BYTES: usize = 64 << 10;

/// What a client has sent.
#[derive(Clone, Copy)]
pub(crate) enum Body<'b> {
    Lines(&'b [u8]),
    Points(&'b Points),
    /// The rows of `SELECT … INTO`, to which no series limit applies.
    Results(&'b Points),
}

pub(super) struct Workspace<'b> {
    input: Input<'b>,
    pub router: Router,
    memory: Reservation,
    /// Stands in for `memory` until the next step.
    loan: Option<Reservation>,
    /// Whether the last step exceeded the pool, and got no loan.
    is_short: bool,
    is_done: bool,
}

/// Batches that are ready for their owners, with the lines that each was made from.
pub(super) struct Outgoing {
    pub batches: Vec<RoutedBatch>,
    pub lines: Vec<RoutedLines>,
    /// Set if the policy has a durable subscription.
    pub collected: Option<Box<Collected>>,
    /// Makes new requests wait for batches that exceed the pool for buffers.
    pub _memory: Option<Reservation>,
}

impl<'b> Workspace<'b> {
    pub(super) fn new(pool: &BufferPool, request: &WriteRequest<'_>, body: Body<'b>) -> Self {
        let WriteBuffers { scratch, router, memory } = pool.take();
        Self::resume(Input::new(body, request, scratch), router, memory)
    }

    /// Continues a write that has already routed some points.
    pub(super) fn resume(input: Input<'b>, router: Router, memory: Reservation) -> Self {
        Self { input, router, memory, loan: None, is_short: false, is_done: false }
    }

    /// Routes a bounded number of points, and counts the memory that the write then holds.
    pub(super) fn route_more(&mut self, pool: &BufferPool) -> Step {
        self.loan = None;
        self.router.has_large_input |= self.input.bytes() >= LARGE_BODY_BYTES;
        let step = self.input.step(&mut self.router);
        self.is_done = step == Step::Done;
        let fits =
            pool.charge(&mut self.memory, self.input.allocated_bytes() + self.router.allocated_bytes());
        if !fits && !self.is_done {
            self.loan = pool.borrow_for(&mut self.memory);
        }
        self.is_short = !fits && self.loan.is_none();
        if self.is_short {
            self.input.release_memory();
            self.memory.set(self.input.allocated_bytes() as u64);
        }
        step
    }

    /// Returns the input, which includes all points that have not been routed.
    pub(super) fn body(&self) -> Option<Body<'b>> {
        match self.input {
            Input::Lines(lines, _) => Some(Body::Lines(lines)),
            Input::Points(points, ..) => Some(Body::Points(points)),
            Input::Finished(_) => None,
        }
    }

    pub(super) fn is_short_of_memory(&self) -> bool {
        self.is_short
    }

    /// Returns whether the batches must be sent before the next step.
    pub(super) fn must_send(&self) -> bool {
        self.is_short || self.is_done || self.router.is_full()
    }

    /// Empties the router. After the last step, this also returns the buffers to `pool`. The batches have no
    /// version yet.
    pub(super) fn take_batches(&mut self, pool: &BufferPool) -> Outgoing {
        let (batches, lines) = self.router.take_batches(0, 0);
        let bytes_of = |routed: &RoutedBatch| {
            size_of::<RoutedBatch>() + routed.bytes() + size_of::<u32>() * routed.write.batch.row_count()
        };
        let collected = self.router.collector.as_mut().and_then(|collector| collector.take());
        let batch_bytes = batches.iter().map(bytes_of).sum::<usize>()
            + collected.as_ref().map_or(0, |collected| collected.rows.allocated_bytes());
        let overflow = self.is_short.then(|| {
            self.router.release_memory();
            pool.bodies.charge(self.memory.bytes() + batch_bytes as u64)
        });
        if self.is_done {
            let (scratch, own_bytes) = (self.input.finish(), if self.is_short { 0 } else { batch_bytes });
            self.memory.set((self.input.allocated_bytes() + own_bytes) as u64);
            pool.put(scratch, self.router.take_buffers());
        }
        Outgoing { batches, lines, collected, _memory: overflow }
    }

    /// Applies `compress` to a batch, and counts its second copy until the next step.
    pub(super) fn compress(&mut self, routed: &mut RoutedBatch, compress: fn(&mut Batch)) {
        let before = routed.bytes();
        compress(&mut routed.write.batch);
        self.memory.set(self.memory.bytes() + (routed.bytes() - before) as u64);
    }

    pub(super) fn record_sending(&mut self, batches: &[RoutedBatch], now: i64) {
        if let Some(gate) = &mut self.router.gate {
            gate.report(batches.iter().map(|it| (&*it.group, it.write.batch.row_count() as u64)), now);
        }
        // With several owners, a batch may be stored even if it fails now, because hinted handoff delivers it
        // later.
        self.router.may_be_stored |= batches.iter().any(|routed| routed.shard().owners.len() > 1);
    }

    /// Records what the owners did with each batch. Returns the first error.
    pub(super) fn record_results(
        &mut self,
        results: Vec<Result<WriteOutcome, WriteError>>,
        lines: &[RoutedLines],
        is_cluster: impl Fn() -> bool,
    ) -> Result<(), WriteError> {
        let mut first = Ok(());
        for (result, lines) in results.into_iter().zip(lines) {
            self.router.may_be_stored |= match result {
                Ok(_) | Err(WriteError::ConsistencyNotMet(_) | WriteError::Timeout) => true,
                // In a cluster, oversized batches are split, so the rows within the size limit were stored.
                Err(WriteError::TooLarge(_)) => is_cluster(),
                Err(_) => false,
            };
            first = first.and(result.map(|outcome| self.router.record_outcome(lines, &outcome)));
        }
        first
    }

    /// Returns `false` if it is certain that no point was stored. `sent` is the result of sending.
    pub(super) fn may_be_stored(&self, sent: &Result<(), WriteError>) -> bool {
        // After a disk error, the points may be in the WAL and return at the next start.
        self.router.may_be_stored || matches!(sent, Err(WriteError::Unavailable(_) | WriteError::Failed(_)))
    }

    /// Builds the client's result. As in InfluxDB, dropped points take precedence over parse errors. A
    /// series limit comes before other reasons.
    pub(super) fn into_result(self) -> Result<WriteSummary, WriteError> {
        let (points, drops) = (self.router.points(), &self.router.drops);
        let written = points.saturating_sub(drops.by_owners);
        if let Some((reason, dropped)) = self.router.gate.as_ref().and_then(|gate| gate.drops()) {
            let (reason, dropped) = (reason.to_owned(), dropped + drops.count);
            return Err(WriteError::Partial { reason, dropped, written });
        }
        if let Some(reason) = drops.reason() {
            return Err(WriteError::Partial { reason, dropped: drops.count, written });
        }
        let parse_errors = match self.input {
            Input::Finished(errors) => errors,
            Input::Lines(..) | Input::Points(..) => unreachable!("BUG: a write ended before its input"),
        };
        match parse_errors {
            Some(errors) if points == 0 => Err(WriteError::Unparsable(errors)),
            Some(reason) => Err(WriteError::Partial { reason, dropped: 0, written: points }),
            None => Ok(WriteSummary { points }),
        }
    }
}

/// The input of a write, and how far it has been read. The parser's state is boxed, because a write would
/// otherwise copy it many times, and hold it while it waits for the disk.
pub(super) enum Input<'a> {
    Lines(&'a [u8], Box<Parser>),
    /// The parser's state is unused, but stays charged.
    Points(&'a Points, usize, Box<Scratch>),
    /// Holds the text of the parse errors, if any.
    Finished(Option<String>),
}

impl<'a> Input<'a> {
    pub(super) fn new(body: Body<'a>, request: &WriteRequest<'_>, scratch: Scratch) -> Self {
        match body {
            Body::Lines(lines) => Self::Lines(lines, Box::new(Parser::new(request.options(), scratch))),
            Body::Points(points) | Body::Results(points) => Self::Points(points, 0, Box::new(scratch)),
        }
    }

    /// Passes a bounded number of points to `sink`.
    pub(super) fn step(&mut self, sink: &mut impl Sink) -> Step {
        match self {
            Self::Lines(body, parser) => parser.step(body, sink, BYTES_PER_YIELD),
            Self::Points(points, at, _) => points.step(at, sink, POINTS_PER_YIELD),
            Self::Finished(_) => Step::Done,
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Lines(body, _) => body.len(),
            Self::Points(points, ..) => points.bytes(),
            Self::Finished(_) => 0,
        }
    }

    /// Returns the memory that reading has allocated.
    pub(super) fn allocated_bytes(&self) -> usize {
        match self {
            Self::Lines(_, parser) => parser.allocated_bytes(),
            Self::Points(.., scratch) => scratch.allocated_bytes(),
            Self::Finished(errors) => errors.as_ref().map_or(0, String::capacity),
        }
    }

    /// Ends the input, and returns the parser's state for reuse.
    pub(super) fn finish(&mut self) -> Scratch {
        let (errors, scratch) = match std::mem::replace(self, Self::Finished(None)) {
            Self::Lines(_, parser) => parser.into_errors(),
            Self::Points(.., scratch) => (None, *scratch),
            Self::Finished(errors) => (errors, Scratch::default()),
        };
        *self = Self::Finished(errors);
        scratch
    }

    /// See [`Parser::release_memory`].
    pub(super) fn release_memory(&mut self) {
        match self {
            Self::Lines(_, parser) => parser.release_memory(),
            Self::Points(.., scratch) => scratch.release_memory(),
            Self::Finished(_) => {}
        }
    }
}
