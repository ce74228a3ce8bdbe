//! Iterates over the values of a tag key in a file, one page at a time. The caller may await between values.

use std::ops::Range;
use std::rc::Rc;

use super::{TsmReader, tag_prefix};
use crate::codec::DecodeError;
use crate::disk::Disk;
use crate::error::Result;
use crate::postings::Positions;
use crate::tsm::schema::Schema;
use crate::tsm::tag_key::KEY_PREFIX_BYTES;
use crate::tsm::tag_page::{TagPage, take_entry};

/// A cursor over the values of a tag key, in ascending order. It holds its own handle to the file.
pub struct TagValues<D: Disk> {
    reader: TsmReader<D>,
    schema: Rc<Schema>,
    /// The prefix shared by all entries of this tag key.
    prefix: [u8; KEY_PREFIX_BYTES],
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
        let schema = self.schema().await?;
        let (prefix, next_page) = match tag_prefix(&schema, measurement, key) {
            Some(prefix) => {
                let after = schema.tag_pages.partition_point(|page| page.first_key[..] <= prefix[..]);
                (prefix, after.saturating_sub(1))
            }
            None => ([0; KEY_PREFIX_BYTES], schema.tag_pages.len()),
        };
        Ok(TagValues {
            reader: self.clone(),
            schema,
            prefix,
            page: Rc::default(),
            next_page,
            at: 0,
            key: Vec::new(),
            positions: 0..0,
        })
    }
}

impl<D: Disk> TagValues<D> {
    pub async fn next(&mut self) -> Result<Option<&[u8]>> {
        loop {
            if self.at >= self.page.bytes.len() {
                if self.next_page >= self.schema.tag_pages.len() {
                    return Ok(None);
                }
                self.page = self.reader.tag_page(&self.schema, self.next_page).await?;
                self.next_page += 1;
                self.at = 0;
                self.key.clear();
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

    /// Advances to the page's next entry and returns whether it belongs to the tag key. If the entry belongs
    /// to a later tag key, ends the iteration.
    fn next_entry(&mut self) -> Result<bool, DecodeError> {
        let mut rest = &self.page.bytes[self.at..];
        let positions = take_entry(&mut rest, &mut self.key)?;
        self.at = self.page.bytes.len() - rest.len();
        self.positions = self.at - positions.len()..self.at;
        let head = self.key.get(..KEY_PREFIX_BYTES).ok_or(DecodeError("tag page: key is too short"))?;
        if head > &self.prefix[..] {
            (self.at, self.next_page) = (self.page.bytes.len(), self.schema.tag_pages.len());
        }
        Ok(head == self.prefix)
    }

    fn or_corrupt<T>(&self, result: Result<T, DecodeError>) -> Result<T> {
        let page = self.next_page.saturating_sub(1);
        self.reader.or_corrupt(self.schema.tag_pages.get(page).map_or(0, |page| page.offset), result)
    }
}
