//! Graceful shutdown of a core's listeners: everything that they received is written before the store closes.
//!
//! Listeners stop only between reads, so no data is abandoned halfway. Each listener empties its socket
//! buffer before it stops.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::or;
use tidemark_runtime::Runtime;

use super::batch::Batcher;

/// During shutdown, a socket that yields nothing for this long is considered empty.
const QUIET_PERIOD: Duration = Duration::from_millis(50);

/// Reading ends this long after shutdown begins, even if a sender never pauses. This leaves most of the
/// server's drain timeout for the writes.
const READ_TIME_MAX: Duration = Duration::from_secs(2);

/// Interval between checks for unfinished work during shutdown.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Coordinates the shutdown of one core's listeners.
pub struct Shutdown {
    runtime: Runtime,
    /// Dropped to wake all readers. Nothing is ever sent.
    trigger: Cell<Option<flume::Sender<()>>>,
    triggered: flume::Receiver<()>,
    /// The monotonic time at which reading ends. Set when shutdown begins.
    deadline_ns: Cell<Option<u64>>,
    /// The number of live [`ShutdownGuard`]s.
    readers: Cell<usize>,
    batchers: RefCell<Vec<Rc<Batcher>>>,
}

impl Shutdown {
    pub fn new(runtime: Runtime) -> Rc<Self> {
        let (trigger, triggered) = flume::bounded(0);
        Rc::new(Self {
            runtime,
            trigger: Cell::new(Some(trigger)),
            triggered,
            deadline_ns: Cell::default(),
            readers: Cell::default(),
            batchers: RefCell::default(),
        })
    }

    /// Registers a task that reads from a socket. Shutdown waits until the returned guard is dropped.
    pub fn guard(&self) -> ShutdownGuard<'_> {
        self.readers.set(self.readers.get() + 1);
        ShutdownGuard { shutdown: self, triggered: self.triggered.recv_async() }
    }

    /// Registers a batcher, whose points are then written at shutdown, and returns it.
    pub fn register(&self, batcher: Rc<Batcher>) -> Rc<Batcher> {
        self.batchers.borrow_mut().push(Rc::clone(&batcher));
        batcher
    }

    /// Stops the listeners and waits until they have written what they received.
    pub async fn finish(&self) {
        self.deadline_ns.set(Some(self.runtime.monotonic_ns() + READ_TIME_MAX.as_nanos() as u64));
        self.trigger.take();
        let batchers = self.batchers.take();
        while self.readers.get() > 0 || !batchers.iter().all(|batcher| batcher.is_idle()) {
            // Flush without waiting for the readers, because one may be stuck on a client that does not read.
            for batcher in &batchers {
                batcher.flush().await;
            }
            self.runtime.sleep(POLL_INTERVAL).await;
        }
    }
}

/// One task's registration with [`Shutdown`].
pub struct ShutdownGuard<'a> {
    shutdown: &'a Shutdown,
    /// Kept across reads, so that the task joins the channel's wait list only once.
    triggered: flume::r#async::RecvFut<'a, ()>,
}

impl ShutdownGuard<'_> {
    /// Waits for `input`. During shutdown, cancels it and returns `None` once it has been pending for
    /// [`QUIET_PERIOD`]. Returns `None` immediately if [`READ_TIME_MAX`] has passed since shutdown began.
    pub async fn run_until_shutdown<T>(&mut self, input: impl Future<Output = T>) -> Option<T> {
        let Shutdown { runtime, deadline_ns, .. } = self.shutdown;
        if deadline_ns.get().is_some_and(|deadline_ns| runtime.monotonic_ns() >= deadline_ns) {
            return None;
        }
        let stopped = async {
            if deadline_ns.get().is_none() {
                let _ = (&mut self.triggered).await;
            }
            runtime.sleep(QUIET_PERIOD).await;
            None
        };
        or(async { Some(input.await) }, stopped).await
    }

    /// Like [`Self::run_until_shutdown`], but reports shutdown as an error.
    pub async fn run_io<T>(&mut self, input: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let stopped = || Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the server is shutting down"));
        self.run_until_shutdown(input).await.unwrap_or_else(stopped)
    }
}

impl Drop for ShutdownGuard<'_> {
    fn drop(&mut self) {
        self.shutdown.readers.set(self.shutdown.readers.get() - 1);
    }
}
