//! Counts the input that listeners fail to store. Most senders get no response, so an alert has to show it.

use std::cell::Cell;
use std::rc::Rc;

use crate::cores::counters::add;

/// The counter that all listeners of a core share.
#[derive(Debug, Clone, Default)]
pub(crate) struct ErrorCount(Rc<Cell<u64>>);

impl ErrorCount {
    pub(crate) fn record(&self) {
        add(&self.0, 1);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.get()
    }
}
