//! Starts a core's thread on either backend.

pub use tidemark_ring::Features;

use crate::executor::Executor;
pub use crate::executor::Io;
use crate::host::pin_thread;
use crate::{Runtime, backend, recent_blocks};

/// A core's thread.
pub struct CoreThread<T> {
    handle: std::thread::JoinHandle<std::io::Result<T>>,
    /// Receives one message once the executor runs.
    started: flume::Receiver<()>,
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

/// Spawns a thread that runs the future returned by `main` to completion. The thread is pinned to `cpu`, if
/// set.
pub fn start_core<F, T>(
    io: Io,
    core: usize,
    cpu: Option<usize>,
    seed: u64,
    main: impl FnOnce(Runtime) -> F + Send + 'static,
) -> std::io::Result<CoreThread<T>>
where
    F: Future<Output = T> + 'static,
    T: Send + 'static,
{
    let (started_sender, started) = flume::bounded(1);
    let builder = std::thread::Builder::new().name(format!("core-{core}")).stack_size(STACK_BYTES);
    let handle = builder.spawn(move || {
        if let Some(cpu) = cpu {
            pin_thread(cpu);
        }
        let executor = Executor::install(io, cpu.is_some())?;
        let _ = started_sender.send(());
        Ok(recent_blocks::with_lists(|| backend::run(&executor, seed, main)))
    })?;
    Ok(CoreThread { handle, started })
}
