//! Counts the input that listeners fail to store. Most senders get no response, so an alert has to show it.

use std::cell::Cell;
use std::rc::Rc;

use tidemark_net::socket::udp::Datagrams;

use crate::cores::counters::add;

/// The counters that all listeners of a core share.
#[derive(Debug, Clone, Default)]
pub(crate) struct ErrorCount {
    errors: Rc<Cell<u64>>,
    losses: Rc<Cell<u64>>,
}

impl ErrorCount {
    /// Records input that is invalid, or whose sender gets the error.
    pub(crate) fn record(&self) {
        add(&self.errors, 1);
    }

    /// Records that input was dropped although it may have been valid.
    pub(crate) fn record_loss(&self) {
        self.record();
        add(&self.losses, 1);
    }

    /// Records and returns the datagrams that the kernel has dropped since its count was `seen`.
    pub(crate) fn record_kernel_drops(&self, datagrams: &Datagrams, seen: &mut u32) -> u64 {
        let dropped = datagrams.dropped().wrapping_sub(std::mem::replace(seen, datagrams.dropped()));
        if dropped > 0 {
            self.record_loss();
        }
        dropped.into()
    }

    /// Includes the losses.
    pub(crate) fn get(&self) -> u64 {
        self.errors.get()
    }

    pub(crate) fn losses(&self) -> u64 {
        self.losses.get()
    }
}
