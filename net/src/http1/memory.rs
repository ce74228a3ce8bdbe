//! The charges for the buffers of one HTTP connection. hyper owns them, so their sizes are inferred from its
//! reads and writes.

use std::cell::{Cell, RefCell};

use tidemark_memory::Reservation;

use crate::budget::{Budget, ConnectionAccount, Usage};
use crate::limits::READ_BUFFER_BYTES_MAX;

/// The initial size of hyper's read buffer and of its buffer for response heads.
const INITIAL_BUFFER_BYTES: usize = 8 << 10;

/// Those two buffers, the read buffer that a request's head keeps alive, hyper's state and the header maps.
const BASE_BYTES: usize = 3 * INITIAL_BUFFER_BYTES + (4 << 10);

/// A longer request head is rejected when memory is short. Waiting with half a head could deadlock.
const SHORT_HEAD_BYTES_MAX: usize = 8 << 10;

/// The window, hash tables and unsent output of a gzip encoder.
const ENCODER_BYTES: u64 = 512 << 10;

pub(super) struct ConnectionMemory {
    buffers: RefCell<Reservation<ConnectionAccount>>,
    /// The usage that admitted this instance of hyper. Each request starts in it.
    admitted_as: Cell<Usage>,
    /// Output that the socket has not accepted.
    unsent: RefCell<Reservation<ConnectionAccount>>,
    encoder: RefCell<Reservation<ConnectionAccount>>,
    /// The largest size that hyper's read buffer has had.
    read_buffer_bytes: Cell<usize>,
    /// Bytes of the next request's head that hyper has received.
    head_bytes: Cell<usize>,
}

impl ConnectionMemory {
    pub(super) fn new(budget: &Budget) -> Self {
        Self {
            buffers: budget.charge(Usage::Request, 0).into(),
            admitted_as: Cell::new(Usage::Request),
            unsent: budget.charge(Usage::Refusable, 0).into(),
            encoder: budget.charge(Usage::Refusable, 0).into(),
            read_buffer_bytes: Cell::new(INITIAL_BUFFER_BYTES),
            head_bytes: Cell::new(0),
        }
    }

    /// Charges for a new instance of hyper, and `extra_bytes` for the stream and the handler.
    pub(super) fn allocate(&self, usage: Usage, extra_bytes: usize) {
        self.admitted_as.set(usage);
        self.move_to(usage);
        self.buffers.borrow_mut().set((BASE_BYTES + extra_bytes) as u64);
        self.read_buffer_bytes.set(INITIAL_BUFFER_BYTES);
        self.head_bytes.set(0);
    }

    /// Changes the usage of the buffers, even if the new one has no room.
    fn move_to(&self, usage: Usage) {
        let mut buffers = self.buffers.borrow_mut();
        if buffers.account().usage() != usage {
            *buffers = buffers.account().budget().charge(usage, buffers.bytes() as usize);
        }
    }

    pub(super) fn release(&self) {
        self.buffers.borrow_mut().set(0);
    }

    /// Returns whether the connection may keep its buffers for another request, which may be a write.
    pub(super) fn may_keep_buffers(&self) -> bool {
        self.admitted_as.get() == Usage::Request && self.buffers.borrow().account().budget().is_ample()
    }

    pub(super) fn is_contended(&self) -> bool {
        self.buffers.borrow().account().is_contended()
    }

    /// Frees the connection's place among the writes. Returns false if there is no room elsewhere.
    pub(super) fn admit_refusable(&self) -> bool {
        let has_room = self.buffers.borrow().account().budget().has_room(Usage::Refusable);
        if has_room {
            self.move_to(Usage::Refusable);
        }
        has_room
    }

    /// Returns how many bytes to read into the `spare_bytes` of hyper's buffer, or `None` if there is no
    /// memory for the rest of a long head.
    pub(super) fn plan_read(&self, spare_bytes: usize) -> Option<usize> {
        let (head_bytes, known_bytes) = (self.head_bytes.get(), self.read_buffer_bytes.get());
        if head_bytes + spare_bytes > known_bytes {
            // The handler may still hold the previous buffer.
            let Ok(()) = self.buffers.borrow_mut().grow(2 * (head_bytes + spare_bytes - known_bytes) as u64);
            self.read_buffer_bytes.set(head_bytes + spare_bytes);
        }
        if head_bytes > SHORT_HEAD_BYTES_MAX && !self.admit_refusable() {
            return None;
        }
        Some(match self.buffers.borrow().account().budget().is_ample() {
            true => spare_bytes,
            // hyper doubles its buffer, a power of two, whenever a read fills it.
            false => spare_bytes.min((1 << self.read_buffer_bytes.get().ilog2()) - 1),
        })
    }

    pub(super) fn add_head_bytes(&self, count: usize) {
        self.head_bytes.update(|bytes| bytes + count);
    }

    /// Charges for blocked output, up to what hyper queues. A larger chunk is charged by its producer.
    pub(super) fn set_unsent(&self, bytes: usize) {
        self.unsent.borrow_mut().set(bytes.min(READ_BUFFER_BYTES_MAX) as u64);
    }

    pub(super) fn begin_request(&self) {
        self.head_bytes.set(0);
        self.move_to(self.admitted_as.get());
    }

    pub(super) fn begin_compressing(&self) {
        self.encoder.borrow_mut().set(ENCODER_BYTES);
    }

    pub(super) fn end_response(&self) {
        self.encoder.borrow_mut().set(0);
    }
}
