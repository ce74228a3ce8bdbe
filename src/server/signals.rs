//! Signals to the process, as messages: the control thread hears them whatever else it waits for.

use std::io;
use std::time::Instant;

use flume::RecvTimeoutError;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

/// What a person, or whoever runs the process, asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wish {
    /// SIGTERM or SIGINT.
    End,
    /// SIGHUP: open logs and certificates anew.
    Reopen,
}

/// One per process.
#[derive(Clone)]
pub struct Signals(flume::Receiver<Wish>);

impl Signals {
    /// From here on no signal ends the process by itself.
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

    /// The next one.
    pub async fn next(&self) -> Wish {
        match self.0.recv_async().await {
            Ok(wish) => wish,
            // The thread that hears them lives as long as the process.
            Err(_) => std::future::pending().await,
        }
    }

    /// Waits until the process is asked to end.
    pub async fn end(&self) {
        while self.next().await != Wish::End {}
    }

    /// Another signal from now on, or too long a stop, ends the process at once.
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
        // Without the watch a stop that hangs needs a SIGKILL.
        if let Err(error) = watch {
            tracing::warn!(%error, "no watch over the shutdown");
        }
    }
}
