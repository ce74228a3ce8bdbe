//! The memory that writes expand into: the parser's caches, error texts and batches.
//!
//! It is counted after each step of parsing. A write never waits or fails for it. If the pool is exceeded,
//! the write frees its caches and sends its batches early, so that it holds only the output of one step.
//!
//! A write starts a step with at most 3/8 of its allowance, because the step may double every buffer. The
//! remaining quarter is for what the step adds, which the parser and the router limit.
//!
//! A write returns its buffers before it waits for its last batches. Any number of small writes therefore
//! share one set, in which their series and fields are already cached.

use std::cell::RefCell;

use tidemark_line_protocol::{Limits, Parser, Points, Scratch, Sink, Step};
use tidemark_net::pool::{Pool, Reservation};

use super::router::Router;

/// Bytes parsed before yielding. This takes well under a millisecond, even on the parser's slow path.
pub(super) const BYTES_PER_YIELD: usize = 64 << 10;
/// Points from other protocols that are routed before yielding.
const POINTS_PER_YIELD: usize = 1_000;
/// Sets of write buffers that each core retains for reuse.
pub(super) const POOLED_BUFFERS_MAX: usize = 4;
/// What a new shard group counts against the allowance of the request that creates it.
const GROUP_BYTES: u64 = 1 << 10;

/// Buffers that are reused across writes.
pub(super) struct WriteBuffers {
    pub scratch: Scratch,
    pub router: Router,
    pub memory: Reservation,
}

/// One core's write buffers.
pub(crate) struct BufferPool {
    /// Counts the buffers, whether they are in use or idle.
    pub memory: Pool,
    pub limits: Limits,
    /// The number of shard groups that one request may create.
    pub(crate) groups_max: u64,
    /// Batches that exceed `memory` are charged here, which makes new requests wait.
    pub(super) bodies: Pool,
    idle: RefCell<Vec<WriteBuffers>>,
}

impl BufferPool {
    pub(super) fn new(bodies: Pool) -> Self {
        let allowance = bodies.allowance();
        Self {
            memory: Pool::new(allowance / 4),
            limits: Limits::within(usize::try_from(allowance).unwrap_or(usize::MAX)),
            groups_max: allowance / GROUP_BYTES,
            bodies,
            idle: RefCell::default(),
        }
    }

    pub(super) fn take(&self) -> WriteBuffers {
        self.idle.borrow_mut().pop().unwrap_or_else(|| WriteBuffers {
            scratch: Scratch::new(self.limits),
            router: Router::default(),
            memory: self.memory.empty(),
        })
    }

    /// Keeps buffers for reuse if there is room for them.
    pub(super) fn put(&self, scratch: Scratch, router: Router) {
        let (mut idle, mut memory) = (self.idle.borrow_mut(), self.memory.empty());
        memory.set((scratch.allocated_bytes() + router.allocated_bytes()) as u64);
        if idle.len() < POOLED_BUFFERS_MAX && self.memory.used() <= self.memory.limit() {
            idle.push(WriteBuffers { scratch, router, memory });
        }
    }

    /// Frees the idle buffers, and with them the cached keys of series that are no longer written.
    pub(crate) fn clear(&self) {
        self.idle.take();
    }

    /// Records that a write holds `bytes`. Returns whether it may keep them, after evicting idle buffers.
    pub(super) fn charge(&self, memory: &mut Reservation, bytes: usize) -> bool {
        memory.set(bytes as u64);
        while self.memory.used() > self.memory.limit() {
            if self.idle.borrow_mut().pop().is_none() {
                return false;
            }
        }
        true
    }

    /// Moves a write's charge to the pool for bodies, if half of that stays free and no request waits for it.
    /// Sending early would cost a disk sync for each step. Refuses a write that has no room for another step.
    #[cold]
    pub(super) fn move_to_bodies(&self, memory: &mut Reservation) -> Option<Reservation> {
        if memory.bytes() > self.bodies.allowance() / 8 * 3 {
            return None;
        }
        let mut loan = self.bodies.empty();
        if !loan.try_grow_to(memory.bytes(), memory.bytes() + self.bodies.limit() / 2) {
            return None;
        }
        memory.set(0);
        Some(loan)
    }
}

/// The input of a write, and how far it has been read.
pub(super) enum Input<'a> {
    Lines(&'a [u8], &'a mut Parser),
    /// The parser's state is unused, but stays charged.
    Points(&'a Points, usize, &'a mut Scratch),
}

impl Input<'_> {
    /// Passes a bounded number of points to `sink`.
    pub(super) fn step(&mut self, sink: &mut impl Sink) -> Step {
        match self {
            Self::Lines(body, parser) => parser.step(body, sink, BYTES_PER_YIELD),
            Self::Points(points, at, _) => points.step(at, sink, POINTS_PER_YIELD),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Lines(body, _) => body.len(),
            Self::Points(points, ..) => points.bytes(),
        }
    }

    /// Returns the memory that reading has allocated.
    pub(super) fn allocated_bytes(&self) -> usize {
        match self {
            Self::Lines(_, parser) => parser.allocated_bytes(),
            Self::Points(.., scratch) => scratch.allocated_bytes(),
        }
    }

    /// Takes the parser's state, at the end of the input.
    pub(super) fn take_scratch(&mut self) -> Scratch {
        match self {
            Self::Lines(_, parser) => parser.take_scratch(),
            Self::Points(.., scratch) => std::mem::take(*scratch),
        }
    }

    /// See [`Parser::release_memory`].
    pub(super) fn release_memory(&mut self) {
        match self {
            Self::Lines(_, parser) => parser.release_memory(),
            Self::Points(.., scratch) => scratch.release_memory(),
        }
    }
}
