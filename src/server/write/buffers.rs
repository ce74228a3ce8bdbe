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

use std::cell::{Cell, RefCell};

use tidemark_line_protocol::{Limits, Scratch};
use tidemark_memory::{Pool, Reservation};

use super::router::Router;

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
    has_logged_invalid_utf8: Cell<bool>,
}

impl BufferPool {
    pub(super) fn new(bodies: Pool) -> Self {
        let allowance = bodies.allowance();
        Self {
            memory: Pool::new("write buffers", allowance / 4),
            limits: Limits::within(usize::try_from(allowance).unwrap_or(usize::MAX)),
            groups_max: allowance / GROUP_BYTES,
            bodies,
            idle: RefCell::default(),
            has_logged_invalid_utf8: Cell::new(false),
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
    pub(super) fn put(&self, mut scratch: Scratch, router: Router) {
        if let Some(series) = scratch.take_non_utf8_key()
            && !self.has_logged_invalid_utf8.replace(true)
        {
            tracing::info!(
                series,
                "a name is not valid UTF-8; it is stored unchanged and displayed as shown here; \
                 this message is logged only once"
            );
        }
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

    /// Replaces a write's charge with a loan from the pool for bodies, because sending early would cost a
    /// disk sync for each step. Refuses a write that has no room for another step.
    #[cold]
    pub(super) fn borrow_for(&self, memory: &mut Reservation) -> Option<Reservation> {
        if memory.bytes() > self.bodies.allowance() / 8 * 3 {
            return None;
        }
        self.bodies.try_lend(memory.bytes()).inspect(|_| memory.set(0))
    }
}
