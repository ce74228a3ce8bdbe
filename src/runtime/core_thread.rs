//! The handle to a core's thread, for either backend.

/// A core's thread.
pub struct CoreThread<T> {
    pub(crate) handle: std::thread::JoinHandle<std::io::Result<T>>,
    /// Receives one message once the executor runs.
    pub(crate) started: flume::Receiver<()>,
}

impl<T> CoreThread<T> {
    /// Waits until the core is running. Returns its error if it failed to start, which would otherwise go
    /// unnoticed.
    pub fn wait_until_started(self) -> std::io::Result<Self> {
        match self.started.recv() {
            Ok(()) => Ok(self),
            Err(_) => self.join().and(Err(std::io::Error::other("the thread exited immediately"))),
        }
    }

    /// Waits for the core to exit.
    pub fn join(self) -> std::io::Result<T> {
        self.handle.join().map_err(|_| std::io::Error::other("the thread panicked"))?
    }
}

/// A query that never waits runs entirely on the stack of its HTTP request, and subqueries nest up to 100
/// deep. Only the pages that are used take memory.
const STACK_BYTES: usize = 16 << 20;

pub(crate) fn thread_builder(core: usize) -> std::thread::Builder {
    std::thread::Builder::new().name(format!("core-{core}")).stack_size(STACK_BYTES)
}
