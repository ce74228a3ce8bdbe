//! Delivers process signals over a channel, so that the control thread can wait for them along with other
//! events.

use std::io;
use std::time::Instant;

use flume::RecvTimeoutError;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use tidemark_cli::errln;

/// The action that a signal requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SignalAction {
    /// SIGTERM or SIGINT.
    Shutdown,
    /// SIGHUP: reopen logs and reload certificates.
    Reopen,
}

/// The process's signal receiver.
#[derive(Clone)]
pub(crate) struct Signals(flume::Receiver<SignalAction>);

impl Signals {
    /// Installs handlers for SIGINT, SIGTERM and SIGHUP, which then no longer terminate the process.
    pub(crate) fn watch() -> io::Result<Self> {
        let mut signals = signal_hook::iterator::Signals::new([SIGINT, SIGTERM, SIGHUP])?;
        let (sender, receiver) = flume::unbounded();
        std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
            for signal in signals.forever() {
                let action = if signal == SIGHUP { SignalAction::Reopen } else { SignalAction::Shutdown };
                if sender.send(action).is_err() {
                    break;
                }
            }
        })?;
        Ok(Self(receiver))
    }

    /// Waits for the next signal.
    pub(crate) async fn next(&self) -> SignalAction {
        match self.0.recv_async().await {
            Ok(action) => action,
            // The signal thread runs until the process exits.
            Err(_) => std::future::pending().await,
        }
    }

    /// Waits for a shutdown signal, and calls `on_reopen` for each other one.
    pub(crate) async fn wait_for_shutdown(&self, mut on_reopen: impl FnMut()) {
        while self.next().await == SignalAction::Reopen {
            on_reopen();
        }
    }

    /// Blocks until a shutdown signal arrives or `deadline` passes, and returns whether one arrived.
    pub(crate) fn receives_shutdown_before(&self, deadline: Instant) -> bool {
        std::iter::from_fn(|| self.0.recv_deadline(deadline).ok())
            .any(|action| action == SignalAction::Shutdown)
    }

    /// Starts a watchdog that exits the process at `deadline` or on a second shutdown signal.
    pub(crate) fn force_exit_at(self, deadline: Instant) {
        let watch = std::thread::Builder::new().name("hard-stop".to_owned()).spawn(move || {
            let reason = loop {
                let left = deadline.saturating_duration_since(Instant::now());
                match self.0.recv_timeout(left) {
                    Ok(SignalAction::Shutdown) => break "second signal received",
                    Ok(SignalAction::Reopen) => {}
                    Err(RecvTimeoutError::Disconnected) if !left.is_zero() => std::thread::sleep(left),
                    Err(_) => break "time limit reached",
                }
            };
            errln!("{reason}, initializing hard shutdown");
            std::process::exit(1);
        });
        // Without the watchdog, a hung shutdown requires SIGKILL.
        if let Err(error) = watch {
            tracing::warn!(%error, "failed to start the shutdown watchdog");
        }
    }
}
