//! Delivers process signals over a channel, so that the control thread can wait for them along with other
//! events.

use std::io;
use std::time::Instant;

use flume::RecvTimeoutError;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use tidemark_cli::errln;

/// The action that a signal requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wish {
    /// SIGTERM or SIGINT.
    End,
    /// SIGHUP: reopen logs and reload certificates.
    Reopen,
}

/// The process's signal receiver.
#[derive(Clone)]
pub struct Signals(flume::Receiver<Wish>);

impl Signals {
    /// Installs handlers for SIGINT, SIGTERM and SIGHUP, which then no longer terminate the process.
    pub fn watch() -> io::Result<Self> {
        let mut signals = signal_hook::iterator::Signals::new([SIGINT, SIGTERM, SIGHUP])?;
        let (wish, wishes) = flume::unbounded();
        std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
            for signal in signals.forever() {
                let asked = if signal == SIGHUP { Wish::Reopen } else { Wish::End };
                if wish.send(asked).is_err() {
                    break;
                }
            }
        })?;
        Ok(Self(wishes))
    }

    /// Waits for the next signal.
    pub async fn next(&self) -> Wish {
        match self.0.recv_async().await {
            Ok(wish) => wish,
            // The signal thread runs until the process exits.
            Err(_) => std::future::pending().await,
        }
    }

    /// Waits for a shutdown signal.
    pub async fn end(&self) {
        while self.next().await != Wish::End {}
    }

    /// Starts a watchdog that exits the process at `deadline` or on a second shutdown signal.
    pub fn end_hard_at(self, deadline: Instant) {
        let watch = std::thread::Builder::new().name("hard-stop".to_owned()).spawn(move || {
            let why = loop {
                let left = deadline.saturating_duration_since(Instant::now());
                match self.0.recv_timeout(left) {
                    Ok(Wish::End) => break "second signal received",
                    Ok(Wish::Reopen) => {}
                    Err(RecvTimeoutError::Disconnected) if !left.is_zero() => std::thread::sleep(left),
                    Err(_) => break "time limit reached",
                }
            };
            errln!("{why}, initializing hard shutdown");
            std::process::exit(1);
        });
        // Without the watchdog, a hung shutdown requires SIGKILL.
        if let Err(error) = watch {
            tracing::warn!(%error, "failed to start the shutdown watchdog");
        }
    }
}
