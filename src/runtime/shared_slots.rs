//! State that each core changes for itself, and that other cores read without waking it.

use std::sync::{Arc, Mutex, PoisonError};

/// One value per core, each behind its own lock. Cheap to clone.
pub struct SharedSlots<T>(Arc<[Mutex<T>]>);

impl<T> Clone for SharedSlots<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T: Default> SharedSlots<T> {
    pub fn new(cores: usize) -> Self {
        Self((0..cores).map(|_| Mutex::default()).collect())
    }

    /// Calls `access` with the value of `core`. It must be brief, because other cores may be waiting, and
    /// must not use any slot itself.
    pub fn with<R>(&self, core: usize, access: impl FnOnce(&mut T) -> R) -> R {
        access(&mut self.0[core].lock().unwrap_or_else(PoisonError::into_inner))
    }
}
