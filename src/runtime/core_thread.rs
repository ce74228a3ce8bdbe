//! The handle to a core's thread, for either backend.

/// A core's thread.
pub struct CoreThread<T> {
    pub(crate) join: Box<dyn FnOnce() -> std::io::Result<T>>,
    /// Receives one message once the executor runs.
    pub(crate) started: flume::Receiver<()>,
}

impl<T> CoreThread<T> {
    /// Waits until the core is running. Returns its error if it failed to start, which would otherwise go
    /// unnoticed.
    pub fn wait_until_started(self) -> std::io::Result<Self> {
        match self.started.recv() {
            Ok(()) => Ok(self),
            Err(_) => match self.join() {
                Ok(_) => Err(std::io::Error::other("the thread exited immediately")),
                Err(error) => Err(error),
            },
        }
    }

    /// Waits for the core to exit.
    pub fn join(self) -> std::io::Result<T> {
        (self.join)()
    }
}
