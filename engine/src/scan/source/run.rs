//! Consecutive series of a scan, stored without an allocation for each.

use crate::data::StringColumn;
use crate::tsm::LazyBlockList;

/// Identifies a series within one source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SeriesInSource {
    /// The source's number.
    pub source: u32,
    /// The series' index among the series of that source.
    pub position: u32,
}

/// The location of a series in one source.
#[derive(Debug, Clone)]
pub(crate) struct SeriesLocation {
    pub occurrence: SeriesInSource,
    /// The series' block index, if the lookup returned it. Otherwise it is looked up when needed.
    pub blocks: Option<LazyBlockList>,
}

/// A series and its location in each source, oldest source first.
#[derive(Clone, Copy)]
pub(crate) struct SeriesRef<'a> {
    /// The canonical series key.
    pub key: &'a [u8],
    pub locations: &'a [SeriesLocation],
}

/// Series in key order.
#[derive(Default)]
pub(crate) struct SeriesRun {
    keys: StringColumn,
    locations: Vec<SeriesLocation>,
    /// Where the locations of each series end.
    ends: Vec<u32>,
    /// The series' part of the index pages that they keep in memory.
    page_bytes: usize,
}

impl SeriesRun {
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    #[inline]
    pub(crate) fn get(&self, at: usize) -> SeriesRef<'_> {
        let start = at.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        SeriesRef {
            key: self.keys.get(at),
            locations: &self.locations[start as usize..self.ends[at] as usize],
        }
    }

    #[inline]
    pub(crate) fn push(&mut self, key: &[u8], locations: impl IntoIterator<Item = SeriesLocation>) {
        self.keys.push(key);
        for location in locations {
            self.page_bytes += location.blocks.as_ref().map_or(0, LazyBlockList::memory_bytes);
            self.locations.push(location);
        }
        self.ends.push(self.locations.len() as u32);
    }

    pub(crate) fn clear(&mut self) {
        self.keys.clear();
        self.locations.clear();
        self.ends.clear();
        self.page_bytes = 0;
    }

    /// Moves the series to a run without spare capacity.
    pub(crate) fn take(&mut self) -> Self {
        let mut locations = Vec::with_capacity(self.locations.len());
        locations.append(&mut self.locations);
        let run = Self { keys: self.keys.clone(), locations, ends: self.ends.clone(), ..*self };
        self.clear();
        run
    }

    /// Returns the memory usage in bytes.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.keys.bytes.len() + 8 * self.len() + size_of_val(self.locations.as_slice()) + self.page_bytes
    }

    /// Subtracts the pages that the run holds from `allowance`. If they do not fit, releases them, and each
    /// series is looked up again when it is read.
    pub(crate) fn fit_pages(&mut self, allowance: &mut usize) {
        if self.page_bytes > *allowance {
            self.locations.iter_mut().for_each(|location| location.blocks = None);
            self.page_bytes = 0;
        }
        *allowance -= self.page_bytes;
    }
}
