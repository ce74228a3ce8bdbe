//! Readers for scans of so many files that they cannot hold a top level and an index page of each.
//!
//! A *narrowed* reader serves one measurement, and its cursors hold slices of pages. The file caches the last
//! slice, which usually also serves the next lookup and the next measurements.

use std::rc::Rc;

use tidemark_model::series_key;

use super::{FileIndex, TsmReader};
use crate::disk::Disk;
use crate::error::Result;
use crate::tsm::evictable::Charged;
use crate::tsm::index::{IndexPage, TopLevel};

/// The most top-level entries that are copied. For a larger measurement, scans share the whole top level.
const COPIED_PAGES_MAX: usize = 4;

impl<D: Disk> TsmReader<D> {
    /// Narrows the reader, and returns whether it now has a top level of its own. Neither that nor its slices
    /// are charged to the block cache.
    pub(crate) fn narrow(&mut self, measurement: &[u8], slice_bytes: usize) -> bool {
        self.slice_bytes = slice_bytes;
        let (top, mut key) = (&self.index.top, series_key::escape_measurement(measurement));
        let rest = &top.pages[top.page_for_key(&key)..];
        key.push(b',' + 1);
        let pages = &rest[..rest.partition_point(|page| page.key < key)];
        if pages.len() > COPIED_PAGES_MAX {
            return false;
        }
        self.index = Charged::exempt(FileIndex::new(TopLevel { pages: pages.to_vec() }));
        true
    }

    /// Returns a part of page `at` that omits, at its start, only series before `key` or before `position`.
    pub(super) async fn page_slice(&self, at: usize, key: &[u8], position: u32) -> Result<Rc<IndexPage>> {
        let offset = self.index.top.pages[at].offset;
        if let Some(slice) = self.inner.last_slice.get()
            && slice.offset == offset
            && slice.can_start_at(key, position)
        {
            return Ok(Rc::clone(&**slice));
        }
        let page = self.page(at).await?;
        if page.bytes.len() <= self.slice_bytes {
            return Ok(page);
        }
        let slice = Rc::new(self.or_corrupt(offset, page.slice(key, position, self.slice_bytes))?);
        self.inner.cache.put_metadata(&self.inner.last_slice, slice.clone(), slice.memory_bytes());
        Ok(slice)
    }
}
