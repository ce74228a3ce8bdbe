//! The rows that an unreadable part of a file may have held.

use crate::compact::manifest::FileEntry;
use crate::model::TimeRange;

#[derive(Clone)]
pub(crate) struct Gap {
    pub file: FileEntry,
    /// The first and the last series key, both inclusive. There is no upper bound without a last key.
    pub(super) first_key: Vec<u8>,
    pub(super) last_key: Option<Vec<u8>>,
    pub time: TimeRange,
}

impl Gap {
    pub(crate) fn has_key(&self, key: &[u8]) -> bool {
        self.first_key.as_slice() <= key && self.last_key.as_deref().is_none_or(|last| key <= last)
    }

    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.time.overlaps(&other.time) && (self.has_key(&other.first_key) || other.has_key(&self.first_key))
    }
}
