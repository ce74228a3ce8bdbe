//! A safe interface to one thread's io_uring, which carries its sockets' events, file I/O, timers and
//! wakeups.
//!
//! Starting an [`Operation`] only queues it. The thread's executor calls [`Ring::poll`] or [`Ring::wait`],
//! which submit the queued operations and wake the tasks whose operations have completed.
//!
//! Invariant: whatever the kernel may access belongs to the ring, from the start of an operation until its
//! completion has been received. Every operation has exactly one completion. An operation can therefore be
//! dropped or leaked at any time.
//!
//! This crate knows nothing about tasks, protocols or file formats.

mod buffer;
mod kernel;
mod probe;
#[cfg(test)]
mod ring_tests;
mod slots;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use io_uring::types::{Fd, FsyncFlags, Timespec};
use io_uring::{opcode, squeue};

use self::kernel::{Kernel, Wait};
use self::slots::{Key, Resources, Slots};

pub use buffer::{AlignedBuffer, BLOCK_BYTES};
pub use kernel::{COMPLETION_QUEUE_BYTES, Features, SUBMISSION_QUEUE_BYTES};
pub use probe::{Unavailable, probe};

/// The most that one read or write transfers. Its result must fit in an `i32`.
const TRANSFER_BYTES_MAX: usize = 1 << 30;

thread_local! {
    static CURRENT: RefCell<Weak<Ring>> = const { RefCell::new(Weak::new()) };
}

/// A descriptor that stays open while an operation uses it.
pub type Descriptor = Rc<dyn AsFd>;

/// The event that [`Ring::ready`] waits for. An error or a hangup also ends the wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    Read,
    Write,
}

/// One thread's ring. Dropping it waits for its operations; see [`Ring::finish`].
pub struct Ring {
    kernel: RefCell<Kernel>,
    /// Entries that are not yet in the kernel's queue, oldest first. An operation has at most two.
    backlog: RefCell<VecDeque<squeue::Entry>>,
    slots: RefCell<Slots>,
    writes_in_flight: Cell<usize>,
}

impl Ring {
    /// Creates the calling thread's ring, with as many of `features` as the kernel has.
    pub fn install(features: Features) -> io::Result<Rc<Self>> {
        let kernel = RefCell::new(Kernel::new(features)?);
        let (backlog, slots, writes_in_flight) = Default::default();
        let ring = Rc::new(Self { kernel, backlog, slots, writes_in_flight });
        CURRENT.set(Rc::downgrade(&ring));
        Ok(ring)
    }

    /// Returns the calling thread's ring, if it has one.
    pub fn current() -> Option<Rc<Self>> {
        CURRENT.with_borrow(Weak::upgrade)
    }

    /// Waits until `socket` is ready. Completes at once if it already is.
    pub fn ready(self: &Rc<Self>, socket: Descriptor, direction: Direction) -> Operation {
        let events = match direction {
            Direction::Read => libc::POLLIN,
            Direction::Write => libc::POLLOUT,
        };
        let entry = opcode::PollAdd::new(raw(&socket), events as u32).build();
        self.start(entry, Resources::Wait { _descriptor: socket, _counter: None })
    }

    /// Waits until the counter of a blocking eventfd is not zero, and resets it.
    pub fn notified(self: &Rc<Self>, eventfd: Descriptor) -> Operation {
        let mut counter = vec![0; size_of::<u64>()];
        let entry = opcode::Read::new(raw(&eventfd), counter.as_mut_ptr(), counter.len() as u32).build();
        self.start(entry, Resources::Wait { _descriptor: eventfd, _counter: Some(counter) })
    }

    /// Waits for `delay`, counted from the next submission, and then fails with `ETIME`.
    pub fn timeout(self: &Rc<Self>, delay: Duration) -> Operation {
        // The kernel rejects a negative number of seconds.
        let delay = Rc::new(Timespec::from(delay.min(Duration::from_secs(i32::MAX as u64))));
        self.start(opcode::Timeout::new(Rc::as_ptr(&delay)).build(), Resources::Timer { _delay: delay })
    }

    /// Reads up to `length` bytes at `offset` into a new buffer.
    pub fn read(self: &Rc<Self>, file: Descriptor, offset: u64, length: usize) -> Operation {
        let length = length.min(TRANSFER_BYTES_MAX);
        let mut buffer = AlignedBuffer::with_capacity(length);
        let entry = opcode::Read::new(raw(&file), buffer.as_mut_ptr(), length as u32).offset(offset).build();
        self.start(entry, Resources::Read { _file: file, buffer })
    }

    /// Writes `buffer`, without its first `skipped` bytes, at `offset`. The write may be short.
    pub fn write(
        self: &Rc<Self>,
        file: Descriptor,
        offset: u64,
        buffer: AlignedBuffer,
        skipped: usize,
    ) -> Operation {
        let bytes = &buffer.as_slice()[skipped..];
        let length = bytes.len().min(TRANSFER_BYTES_MAX) as u32;
        let entry = opcode::Write::new(raw(&file), bytes.as_ptr(), length).offset(offset).build();
        self.start(entry, Resources::Write { _file: file, buffer })
    }

    /// Makes a file's data durable, like `fdatasync`.
    pub fn sync_data(self: &Rc<Self>, file: Descriptor) -> Operation {
        let entry = opcode::Fsync::new(raw(&file)).flags(FsyncFlags::DATASYNC).build();
        self.start(entry, Resources::Write { _file: file, buffer: AlignedBuffer::new() })
    }

    /// Queues `entry`, which may refer only to what `resources` keeps at a fixed address.
    fn start(self: &Rc<Self>, entry: squeue::Entry, resources: Resources) -> Operation {
        self.writes_in_flight.update(|count| count + usize::from(resources.is_write()));
        let key = self.slots.borrow_mut().insert(resources);
        self.backlog.borrow_mut().push_back(entry.user_data(key.into()));
        Operation { ring: Rc::clone(self), key: Some(key) }
    }

    fn cancel(&self, key: Key) {
        self.backlog
            .borrow_mut()
            .push_back(opcode::AsyncCancel::new(key.into()).build().user_data(Key::NONE));
    }

    /// Returns whether a write or sync is in flight. Kernel threads may need this CPU to complete it.
    #[inline]
    pub fn is_writing(&self) -> bool {
        self.writes_in_flight.get() > 0
    }

    /// Submits the queued operations and receives completions. Makes no system call if there are neither.
    pub fn poll(&self) {
        self.exchange(false);
    }

    /// Like [`Ring::poll`], but sleeps until there is a completion. May return early.
    pub fn wait(&self) {
        self.exchange(true);
    }

    /// Cancels all waits, and blocks until every operation has completed. A core does this last, so that no
    /// write outlives the lock on the data directory.
    pub fn finish(&self) {
        let waits: Vec<_> = self.slots.borrow().cancelable().collect();
        waits.into_iter().for_each(|key| self.cancel(key));
        while self.slots.borrow().in_flight() > 0 {
            self.wait();
        }
    }

    /// Enters the kernel until it has taken all entries and delivered all completions, or makes no progress.
    fn exchange(&self, mut should_sleep: bool) {
        let mut kernel = self.kernel.borrow_mut();
        loop {
            // SAFETY: `start` has stored the resources of each entry, which only its completion releases.
            unsafe { kernel.queue(&mut self.backlog.borrow_mut()) };
            let wait = match should_sleep && self.backlog.borrow().is_empty() {
                false => Wait::No,
                true if self.is_writing() => Wait::ForDisk,
                true => Wait::Idle,
            };
            let submitted = kernel.enter(wait);
            let received = kernel.receive(|user_data, result| self.complete(user_data, result));
            should_sleep &= wait == Wait::No && received == 0;
            if submitted + received == 0 || !kernel.has_work() && self.backlog.borrow().is_empty() {
                return;
            }
        }
    }

    fn complete(&self, user_data: u64, result: i32) {
        let Some(key) = Key::from_user_data(user_data) else { return };
        let mut slots = self.slots.borrow_mut();
        let resources = slots.resources(key);
        self.writes_in_flight.update(|count| count - usize::from(resources.is_write()));
        if let (Resources::Read { buffer, .. }, Ok(count)) = (resources, usize::try_from(result)) {
            // SAFETY: the kernel has written this many bytes at the start of the buffer.
            unsafe { buffer.set_len(count) };
        }
        let (waker, _released) = slots.complete(key, result);
        // Waking and releasing run the caller's code, which may start or drop other operations.
        drop(slots);
        waker.into_iter().for_each(std::task::Waker::wake);
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        // If this panics, the kernel may still use the resources, so `Slots` leaks those in flight.
        self.finish();
    }
}

fn raw(descriptor: &Descriptor) -> Fd {
    Fd(descriptor.as_fd().as_raw_fd())
}

/// A started operation. It resolves to the kernel's result, and to the buffer of a read or write.
///
/// Dropping it cancels a wait. File I/O runs to its end instead.
pub struct Operation {
    ring: Rc<Ring>,
    /// `None` once the result has been returned.
    key: Option<Key>,
}

impl Operation {
    #[inline]
    pub fn is_complete(&self) -> bool {
        self.key.is_none_or(|key| self.ring.slots.borrow().is_complete(key))
    }
}

impl Future for Operation {
    type Output = (io::Result<usize>, AlignedBuffer);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let key = self.key.expect("BUG: an operation was polled after its end");
        let (result, resources) = ready!(self.ring.slots.borrow_mut().poll(key, cx.waker()));
        self.key = None;
        let result = usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result));
        Poll::Ready((result, resources.into_buffer()))
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        let Some(key) = self.key else { return };
        let mut slots = self.ring.slots.borrow_mut();
        if !slots.is_complete(key) && slots.resources(key).is_cancelable() {
            self.ring.cancel(key);
        }
        let _released = slots.abandon(key);
        drop(slots);
    }
}
