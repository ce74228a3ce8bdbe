//! Iterates over the values of a tag key in a file, one page at a time. The caller may await between values.

use std::ops::Range;
use std::rc::Rc;

use super::TsmReader;
use super::metadata::TagDirectory;
use crate::codec::DecodeError;
use crate::disk::Disk;
use crate::error::Result;
use crate::postings::Positions;
use crate::tsm::catalog::FileMeasurement;
use crate::tsm::tag_key::KEY_PREFIX_BYTES;
use crate::tsm::tag_page::{TagPage, take_entry};

/// A cursor over the values of a tag key, in ascending order. It holds its own handle to the file.
pub struct TagValues<D: Disk> {
    reader: TsmReader<D>,
    directory: TagDirectory,
    /// The prefix shared by all selected entries.
    prefix: Vec<u8>,
    page: Rc<TagPage>,
    /// Index of the page after `page`.
    next_page: usize,
    /// Offset of the next entry within the page.
    at: usize,
    key: Vec<u8>,
    /// Byte range of the current value's posting list within the page.
    positions: Range<usize>,
}

impl<D: Disk> TsmReader<D> {
    /// Returns a cursor over the values of a tag key. It is empty if no series of the measurement has the
    /// key.
    pub async fn tag_values(&self, measurement: &[u8], key: &[u8]) -> Result<TagValues<D>> {
        self.tag_values_of(&*self.measurement(measurement).await?, key).await
    }

    pub(crate) async fn tag_values_of(
        &self,
        measurement: &FileMeasurement,
        key: &[u8],
    ) -> Result<TagValues<D>> {
        let directory = self.tag_directory().await?;
        let (prefix, next_page) = match measurement.tag_prefix(key) {
            Some(prefix) => {
                let after = directory.partition_point(|page| page.first_key[..] <= prefix[..]);
                (prefix, after.saturating_sub(1))
            }
            None => ([0; KEY_PREFIX_BYTES], directory.len()),
        };
        Ok(TagValues {
            reader: self.clone(),
            directory,
            prefix: prefix.to_vec(),
            page: Rc::default(),
            next_page,
            at: 0,
            key: Vec::new(),
            positions: 0..0,
        })
    }
}

impl<D: Disk> TagValues<D> {
    /// Skips the pages that have only smaller values. Must precede the first call of [`next`](Self::next).
    pub(crate) fn skip_pages_before(&mut self, value: &[u8]) {
        let key = [&self.prefix, value].concat();
        let after = self.directory.partition_point(|page| page.first_key <= key);
        self.next_page = self.next_page.max(after.saturating_sub(1));
    }

    /// Restricts an unused cursor to the values that start with `value_prefix`.
    pub(crate) fn starting_with(mut self, value_prefix: &[u8]) -> Self {
        self.skip_pages_before(value_prefix);
        self.prefix.extend_from_slice(value_prefix);
        self
    }

    pub async fn next(&mut self) -> Result<Option<&[u8]>> {
        loop {
            if self.at >= self.page.bytes.len() {
                if self.next_page >= self.directory.len() {
                    return Ok(None);
                }
                let entry = &self.directory[self.next_page];
                self.page = self.reader.tag_page(entry).await?;
                self.next_page += 1;
                let (key, at) = match entry.first_key[..] < self.prefix[..] {
                    true => self.or_corrupt(self.page.seek(&self.prefix))?,
                    false => Default::default(),
                };
                key.clone_into(&mut self.key);
                self.at = at;
                continue;
            }
            let step = self.next_entry();
            if self.or_corrupt(step)? {
                break;
            }
        }
        Ok(Some(&self.key[KEY_PREFIX_BYTES..]))
    }

    /// Appends the positions (indexes in the file) of the series that have the current value, in ascending
    /// order.
    pub(crate) fn positions(&self, out: &mut Positions) -> Result<()> {
        let bytes = &self.page.bytes[self.positions.clone()];
        self.or_corrupt(self.reader.decode_positions(bytes, out))
    }

    /// Advances to the page's next entry and returns whether it is selected. If it comes after the
    /// selected ones, ends the iteration.
    fn next_entry(&mut self) -> Result<bool, DecodeError> {
        let mut rest = &self.page.bytes[self.at..];
        let positions = take_entry(&mut rest, &mut self.key)?;
        self.at = self.page.bytes.len() - rest.len();
        self.positions = self.at - positions.len()..self.at;
        if self.key.len() < KEY_PREFIX_BYTES {
            return Err(DecodeError("tag page: key is too short"));
        }
        let head = self.key.get(..self.prefix.len()).unwrap_or(&self.key);
        if head > &self.prefix[..] {
            (self.at, self.next_page) = (self.page.bytes.len(), self.directory.len());
        }
        Ok(head == self.prefix)
    }

    fn or_corrupt<T>(&self, result: Result<T, DecodeError>) -> Result<T> {
        let page = self.next_page.saturating_sub(1);
        self.reader.or_corrupt(self.directory.get(page).map_or(0, |page| page.offset), result)
    }
}
