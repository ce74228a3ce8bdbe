//! One core's threads for blocking file system calls.
//!
//! Each [`IoClass`] has its own queue and threads, so a call never waits for a call of another class. The
//! threads inherit the core's CPU, which avoids waking a second CPU for each call. A busy core must therefore
//! yield the CPU to them; see [`IoThreads::is_busy`].

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use async_task::{Runnable, Task};

/// The capacity of each queue. Further callers wait.
const QUEUED_CALLS_MAX: usize = 1024;

thread_local! {
    static CURRENT: RefCell<Weak<IoThreads>> = const { RefCell::new(Weak::new()) };
}

#[derive(Debug, Clone, Copy)]
pub(super) enum IoClass {
    /// The WAL, other files with durable writes, and directory syncs.
    Durable,
    /// Read-only files.
    Read,
    /// Files that are synced once they are complete, such as the output of a compaction.
    Bulk,
    /// Changes to directories, and listings. These run in order, so a canceled call cannot take effect after
    /// a later one.
    Namespace,
}

/// The file I/O threads of one core. They exit when this value is dropped.
pub struct IoThreads([Pool; 4]);

impl IoThreads {
    /// Starts one thread per class. Disks that the calling thread creates from now on use them.
    pub fn install() -> io::Result<Rc<Self>> {
        // In the order of `IoClass`. The limits are the queue depths that a core can reach on the device.
        let threads = Rc::new(Self([
            Pool::start("io-durable", 8)?,
            Pool::start("io-read", 8)?,
            Pool::start("io-bulk", 4)?,
            Pool::start("io-namespace", 1)?,
        ]));
        CURRENT.set(Rc::downgrade(&threads));
        Ok(threads)
    }

    pub(crate) fn current() -> Option<Rc<Self>> {
        CURRENT.with_borrow(Weak::upgrade)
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
        let pool = &self.0[class as usize];
        let (runnable, task) = pool.prepare(call);
        if let Err(full) = pool.sender.try_send(runnable) {
            // Boxed, because this is rare and would enlarge every future that does file I/O.
            Box::pin(pool.sender.send_async(full.into_inner())).await.expect("BUG: the pool has no receiver");
        }
        task.await
    }

    /// Drops `value` on a thread, or immediately if the queue is full.
    pub(super) fn drop_in_background(&self, class: IoClass, value: impl Send + 'static) {
        let pool = &self.0[class as usize];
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
