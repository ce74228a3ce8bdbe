//! One core's threads for blocking file system calls.
//!
//! Each [`IoClass`] has its own queue and threads, so a call never waits for a call of another class. On a
//! core with a ring, no thread transfers data, and the kernel's workers need the rest of the thread limit.
//! Such a core has one thread for read-only files, and one for everything else.
//!
//! The threads inherit the core's CPU, which avoids waking a second CPU for each call. A busy core must
//! therefore yield the CPU to them; see [`IoThreads::is_busy`].

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use async_task::{Runnable, Task};
use tidemark_ring::Ring;

/// The capacity of each queue. Further callers wait.
const QUEUED_CALLS_MAX: usize = 1024;

thread_local! {
    static CURRENT: RefCell<Weak<IoThreads>> = const { RefCell::new(Weak::new()) };
}

#[derive(Debug, Clone, Copy)]
pub(super) enum IoClass {
    /// Changes to directories, and listings. These run in order, so a canceled call cannot take effect after
    /// a later one.
    Namespace,
    /// Read-only files.
    Read,
    /// The WAL, other files with durable writes, and directory syncs.
    Durable,
    /// Files that are synced once they are complete, such as the output of a compaction.
    Bulk,
}

/// The file I/O threads of one core. They exit when this value is dropped.
pub struct IoThreads(Vec<Pool>);

impl IoThreads {
    /// Starts one thread per queue. Disks that the calling thread creates from now on use them.
    pub fn install() -> io::Result<Rc<Self>> {
        // In the order of `IoClass`. The limits are the queue depths that a core can reach on the device.
        let pools: &[_] = match Ring::current() {
            Some(_) => &[("io-namespace", 1), ("io-read", 1)],
            None => &[("io-namespace", 1), ("io-read", 8), ("io-durable", 8), ("io-bulk", 4)],
        };
        let pools = pools.iter().map(|&(name, threads_max)| Pool::start(name, threads_max));
        let threads = Rc::new(Self(pools.collect::<io::Result<_>>()?));
        CURRENT.set(Rc::downgrade(&threads));
        Ok(threads)
    }

    pub(crate) fn current() -> Option<Rc<Self>> {
        CURRENT.with_borrow(Weak::upgrade)
    }

    fn pool(&self, class: IoClass) -> &Pool {
        self.0.get(class as usize).unwrap_or(&self.0[IoClass::Namespace as usize])
    }

    /// Returns whether any call is queued or running.
    pub fn is_busy(&self) -> bool {
        self.0.iter().any(|pool| pool.calls() > 0)
    }

    /// Blocks until no call is queued or running. A core does this last, so that no call outlives the lock on
    /// the data directory.
    pub fn finish_calls(&self) {
        while self.is_busy() {
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Runs `call` on a thread. If the future is dropped, the call either never starts or runs to its end.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        class: IoClass,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let pool = self.pool(class);
        let (runnable, task) = pool.prepare(call);
        if let Err(full) = pool.sender.try_send(runnable) {
            // Boxed, because this is rare and would enlarge every future that does file I/O.
            Box::pin(pool.sender.send_async(full.into_inner())).await.expect("BUG: the pool has no receiver");
        }
        task.await
    }

    /// Drops `value` on a thread, or immediately if the queue is full.
    pub(super) fn drop_in_background(&self, class: IoClass, value: impl Send + 'static) {
        let pool = self.pool(class);
        let (runnable, task) = pool.prepare(move || drop(value));
        task.detach();
        let _ = pool.sender.try_send(runnable);
    }
}

/// The queue and threads of one class.
struct Pool {
    name: &'static str,
    sender: flume::Sender<Runnable>,
    receiver: flume::Receiver<Runnable>,
    threads: Cell<usize>,
    threads_max: usize,
    /// Every unfinished call holds a clone, even if its caller is gone.
    call_token: Arc<()>,
}

impl Pool {
    fn start(name: &'static str, threads_max: usize) -> io::Result<Self> {
        let (sender, receiver) = flume::bounded(QUEUED_CALLS_MAX);
        let pool =
            Self { name, sender, receiver, threads: Cell::new(0), threads_max, call_token: Arc::new(()) };
        pool.add_thread()?;
        Ok(pool)
    }

    fn add_thread(&self) -> io::Result<()> {
        let receiver = self.receiver.clone();
        thread::Builder::new().name(self.name.to_owned()).spawn(move || {
            for call in receiver {
                call.run();
            }
        })?;
        self.threads.set(self.threads.get() + 1);
        Ok(())
    }

    fn calls(&self) -> usize {
        Arc::strong_count(&self.call_token) - 1
    }

    /// Wraps `call` for the queue, and adds a thread if all are occupied.
    fn prepare<T: Send + 'static>(&self, call: impl FnOnce() -> T + Send + 'static) -> (Runnable, Task<T>) {
        let token = Arc::clone(&self.call_token);
        if self.threads.get() < self.calls().min(self.threads_max) {
            // If the process may not have more threads, the call waits for an existing one.
            let _ = self.add_thread();
        }
        let future = async move {
            let _token = token;
            call()
        };
        // The future completes in its first poll, so it is never scheduled again.
        async_task::spawn(future, drop::<Runnable>)
    }
}
