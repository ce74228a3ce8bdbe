//! The two queues that a thread shares with the kernel, and the system calls on them.

use std::collections::VecDeque;
use std::io;
use std::os::fd::AsRawFd;
use std::time::Duration;

use io_uring::{EnterFlags, IoUring, cqueue, squeue};

/// Neither size limits the number of operations. Further entries wait in the ring's backlog, and further
/// completions in the kernel. The queues are small because they count as locked memory.
pub(crate) const SUBMISSIONS_MAX: usize = 128;
pub(crate) const COMPLETIONS_MAX: usize = 512;

pub const SUBMISSION_QUEUE_BYTES: usize = SUBMISSIONS_MAX * size_of::<squeue::Entry>();
/// The queue also has a header, and some kernels round its size up to a power of two.
pub const COMPLETION_QUEUE_BYTES: usize = 2 * COMPLETIONS_MAX * size_of::<cqueue::Entry>();

/// How long a thread pauses if the kernel has no memory for another operation.
const OUT_OF_MEMORY_PAUSE: Duration = Duration::from_millis(1);

/// The optional features that a ring uses. Each level replaces the one before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Features {
    /// Linux 5.11. A completion interrupts the thread.
    Basic,
    /// Linux 5.19. A completion waits for the thread's next system call.
    Cooperative,
    /// Linux 6.15. A completion waits until the thread asks for it, and an idle thread can sleep in
    /// `io_uring_enter`. Earlier kernels count that as iowait, so the thread sleeps in `poll` there, which a
    /// deferred completion would not end.
    Deferred,
}

impl Features {
    pub const ALL: [Self; 3] = [Self::Basic, Self::Cooperative, Self::Deferred];
}

/// Whether and why a thread sleeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    No,
    /// Counts as iowait.
    ForDisk,
    Idle,
}

pub(crate) struct Kernel {
    ring: IoUring,
    pub features: Features,
}

impl Kernel {
    /// Creates a ring at the highest level, up to `wanted`, that the kernel accepts.
    pub(crate) fn new(wanted: Features) -> io::Result<Self> {
        for features in [Features::Deferred, Features::Cooperative].into_iter().filter(|&it| it <= wanted) {
            match Self::with_exactly(features) {
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {}
                created => return created,
            }
        }
        Self::with_exactly(Features::Basic)
    }

    fn with_exactly(features: Features) -> io::Result<Self> {
        let mut builder = IoUring::builder();
        match features {
            Features::Basic => &mut builder,
            Features::Cooperative => builder.setup_coop_taskrun().setup_taskrun_flag(),
            Features::Deferred => builder.setup_single_issuer().setup_defer_taskrun().setup_taskrun_flag(),
        };
        let ring = builder.setup_cqsize(COMPLETIONS_MAX as u32).build(SUBMISSIONS_MAX as u32)?;
        let kernel = Self { ring, features };
        if features == Features::Deferred {
            kernel.call(0, 0, EnterFlags::NO_IOWAIT)?;
        }
        Ok(kernel)
    }

    /// Moves as many entries from `backlog` to the submission queue as fit.
    ///
    /// # Safety
    ///
    /// The memory and descriptors of each entry must stay valid until its completion has been received.
    pub(crate) unsafe fn queue(&mut self, backlog: &mut VecDeque<squeue::Entry>) {
        let mut queue = self.ring.submission();
        // SAFETY: guaranteed by the caller.
        while backlog.front().is_some_and(|entry| unsafe { queue.push(entry) }.is_ok()) {
            backlog.pop_front();
        }
    }

    /// Returns whether there are entries to submit, or completions that only a system call delivers.
    pub(crate) fn has_work(&mut self) -> bool {
        let queue = self.ring.submission();
        !queue.is_empty() || queue.taskrun() || queue.cq_overflow()
    }

    /// Submits the queued entries, waits as requested, and returns the number submitted. The rest stay
    /// queued. A signal ends the wait.
    pub(crate) fn enter(&mut self, wait: Wait) -> usize {
        let queued = self.ring.submission().len();
        let result = match wait {
            Wait::ForDisk => self.call(queued, 1, EnterFlags::empty()),
            Wait::Idle if self.features == Features::Deferred => self.call(queued, 1, EnterFlags::NO_IOWAIT),
            Wait::Idle | Wait::No if self.has_work() => self.call(queued, 0, EnterFlags::empty()),
            Wait::Idle | Wait::No => Ok(()),
        };
        match result.map_err(|error| (error.raw_os_error(), error)) {
            // `EBUSY` asks for room in the completion queue, which the caller makes next.
            Ok(()) | Err((Some(libc::EINTR | libc::EBUSY), _)) => {}
            Err((Some(libc::EAGAIN | libc::ENOMEM), _)) => std::thread::sleep(OUT_OF_MEMORY_PAUSE),
            Err((_, error)) => panic!("io_uring_enter failed: {error}"),
        }
        let unsubmitted = self.ring.submission().len();
        let must_poll = wait == Wait::Idle && self.features != Features::Deferred;
        if must_poll && unsubmitted == 0 && self.ring.completion().is_empty() {
            // The descriptor is readable once there is a completion. An error only ends the wait early.
            let mut readable = libc::pollfd { fd: self.ring.as_raw_fd(), events: libc::POLLIN, revents: 0 };
            // SAFETY: the pointer refers to one valid `pollfd`.
            unsafe { libc::poll(&mut readable, 1, -1) };
        }
        queued - unsubmitted
    }

    fn call(&self, submissions: usize, completions: u32, flags: EnterFlags) -> io::Result<()> {
        let flags = (flags | EnterFlags::GETEVENTS).bits();
        // SAFETY: the call has no further argument, and the callers of `queue` vouch for the entries.
        unsafe { self.ring.submitter().enter::<libc::sigset_t>(submissions as u32, completions, flags, None) }
            .map(drop)
    }

    /// Passes the `user_data` and result of each completion to `complete`, and returns their number.
    pub(crate) fn receive(&mut self, mut complete: impl FnMut(u64, i32)) -> usize {
        self.ring.completion().map(|entry| complete(entry.user_data(), entry.result())).count()
    }
}
