//! Selects the I/O backend and starts the cores on it.

use std::time::{SystemTime, UNIX_EPOCH};

use tidemark_config::Config;
use tidemark_runtime::core_thread::{CoreThread, Io, start_core};
use tidemark_runtime::host::{self, Host};
use tidemark_runtime::{LocalFuture, PlainError, Runtime, headroom};

/// Creates a core's main task on that core.
pub(crate) type CoreEntry = Box<dyn FnOnce(Runtime) -> LocalFuture<()> + Send>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IoBackend {
    IoUring,
    Epoll,
}

impl IoBackend {
    /// Applies `[engine] io`. With `"epoll"`, it makes no io_uring call, because some sandboxes kill a
    /// process that does.
    pub(crate) fn select(config: &Config, host: &Host) -> Result<Self, PlainError> {
        if config.engine.io == "epoll" {
            return Ok(Self::Epoll);
        }
        // The default core count adapts to the locked memory limit, so one core is enough in that case.
        match host::check_io_uring(host, config.engine.cores.max(1)) {
            Ok(()) => Ok(Self::IoUring),
            Err(reason) => Self::fall_back(config, &reason),
        }
    }

    fn fall_back(config: &Config, reason: &PlainError) -> Result<Self, PlainError> {
        if config.engine.io == "io_uring" {
            return Err(format!("{reason}. To run without io_uring, set [engine] io = \"auto\"").into());
        }
        tracing::info!(reason = reason.to_string(), "io_uring is unavailable; using epoll");
        Ok(Self::Epoll)
    }

    fn name(self) -> &'static str {
        match self {
            Self::IoUring => "io_uring",
            Self::Epoll => "epoll",
        }
    }

    /// Starts one core for each of `cpus`, and runs `entries` on them.
    ///
    /// io_uring can still fail here, because a user's processes share the locked memory limit. No entry runs
    /// until all cores have started, so that falling back is still possible.
    pub(crate) fn start_cores(
        self,
        config: &Config,
        host: &Host,
        cpus: &[Option<usize>],
        entries: impl Iterator<Item = CoreEntry>,
    ) -> Result<Vec<CoreThread<()>>, PlainError> {
        let (backend, cores) = match self.start_idle_cores(host, cpus) {
            Err(reason) if self == Self::IoUring => {
                let fallback = Self::fall_back(config, &reason)?;
                (fallback, fallback.start_idle_cores(host, cpus)?)
            }
            started => (self, started?),
        };
        tracing::info!(io = backend.name(), "cores started");
        let threads = cores.into_iter().zip(entries).map(|((thread, sender), entry)| {
            let _ = sender.send(entry);
            thread
        });
        Ok(threads.collect())
    }

    /// Starts cores that wait for their entry. A core exits if its sender is dropped instead.
    fn start_idle_cores(
        self,
        host: &Host,
        cpus: &[Option<usize>],
    ) -> Result<Vec<(CoreThread<()>, flume::Sender<CoreEntry>)>, PlainError> {
        let io = match self {
            Self::IoUring => headroom::ring_io(host, cpus.len()),
            Self::Epoll => Io::Epoll,
        };
        headroom::check_descriptors(io, cpus.len())?;
        let spawn = |(core, &cpu)| {
            let (sender, receiver) = flume::bounded::<CoreEntry>(1);
            let main = move |runtime| async move {
                if let Ok(entry) = receiver.recv_async().await {
                    entry(runtime).await;
                }
            };
            (core, start_core(io, core, cpu, seed(core), main), sender)
        };
        let spawned: Vec<_> = cpus.iter().enumerate().map(spawn).collect();
        let started = spawned.into_iter().map(|(core, thread, sender)| {
            match thread.and_then(CoreThread::wait_until_started) {
                Ok(thread) => Ok((thread, sender)),
                Err(error) if self == Self::IoUring => Err(host::core_start_error(host, core, &error).into()),
                Err(error) => Err(format!("failed to start core {core}: {error}").into()),
            }
        });
        started.collect()
    }
}

fn seed(core: usize) -> u64 {
    let now_ns = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as u64);
    u64::from(std::process::id()) << 32 ^ core as u64 ^ now_ns
}
