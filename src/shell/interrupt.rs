//! A process-wide Ctrl-C flag that blocking operations poll.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Debug, Clone, Default)]
pub struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// Installs a SIGINT handler that sets the flag instead of terminating the process.
    pub(crate) fn listen(&self) -> std::io::Result<()> {
        signal_hook::flag::register(signal_hook::consts::SIGINT, self.0.clone()).map(|_| ())
    }

    /// Like [`listen`](Self::listen), but only the second Ctrl-C sets this flag. The first sets the returned
    /// one, and calls `on_first`.
    pub(crate) fn listen_for_second(&self, on_first: fn()) -> std::io::Result<Self> {
        let (first, second) = (Self::default(), self.clone());
        let mut signals = signal_hook::iterator::Signals::new([signal_hook::consts::SIGINT])?;
        first.listen()?;
        std::thread::Builder::new().spawn(move || {
            for (earlier, _) in signals.forever().enumerate() {
                if earlier == 0 { on_first() } else { second.set() }
            }
        })?;
        Ok(first)
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(crate) fn clear(&self) {
        self.0.store(false, Ordering::Relaxed);
    }
}
