//! Reads the top-level buckets of a Bolt database, in which InfluxDB 2 keeps its metadata.
//!
//! ```text
//! page     id u64 · kind u16 · count u16 · overflow pages u32 · elements · keys and values · zeros
//! branch   offset u32 · key size u32 · child page u64          the offset is relative to the element
//! leaf     flags u32 · offset u32 · key size u32 · value size u32
//! bucket   root page u64 · sequence u64 · an inline leaf page if the root is 0
//! meta     magic u32 · version u32 · page size u32 · flags u32 · root bucket · free list page u64 ·
//!          page count u64 · transaction u64 · FNV-1a u64       after the headers of pages 0 and 1
//! ```
//! Numbers are little-endian. Only the meta pages have checksums, so the reader requires everything that
//! Bolt's writer guarantees. No page is read twice, which bounds time and memory by the size of the file.

use crate::{Error, ErrorKind, Result};

const MAGIC: u64 = 0xed0c_daed;
const VERSION: u64 = 2;

/// The size of a page's header, of an element, and of a bucket's header.
const HEADER_BYTES: usize = 16;

/// The part of a meta page that its checksum covers.
const META_BYTES: usize = 56;

/// Bolt uses the page size of the operating system, which is 4 to 64 KiB.
const PAGE_BYTES: std::ops::RangeInclusive<u64> = 128..=1 << 20;

const BRANCH: u64 = 1;
const LEAF: u64 = 2;
const FREE_LIST: u64 = 16;

/// The flag of a leaf element whose value is a bucket.
const IS_BUCKET: u64 = 1;

/// A branch has at least two children, so a deeper tree would have billions of pages.
const DEPTH_MAX: u32 = 32;

/// A key and its value.
pub(super) type Entry<'a> = (&'a [u8], &'a [u8]);

pub(super) struct Bolt<'a> {
    bytes: &'a [u8],
    page_bytes: usize,
    /// Whether each page is free or has been read.
    is_taken: Vec<bool>,
    /// The buckets that have not been read.
    buckets: Vec<Entry<'a>>,
}

struct Meta {
    page_bytes: u64,
    root: u64,
    /// `u64::MAX` if the list is not stored.
    free_list: u64,
    page_count: u64,
    transaction: u64,
}

impl<'a> Bolt<'a> {
    /// Both meta pages must be valid, because the older one alone could bring back a revoked token.
    pub(super) fn open(bytes: &'a [u8]) -> Result<Self> {
        let first = Meta::read(bytes).ok_or_else(|| damaged(0, "is not a valid meta page"))?;
        let page_bytes = first.page_bytes as usize;
        let second = bytes.get(page_bytes..).and_then(Meta::read);
        let second = second.filter(|it| it.page_bytes == first.page_bytes);
        let second = second.ok_or_else(|| damaged(1, "is not a valid meta page"))?;
        let meta = if second.transaction > first.transaction { second } else { first };
        let present = (bytes.len() / page_bytes) as u64;
        if meta.page_count > present {
            return Err(damaged(present, "is cut off"));
        }
        let is_taken = (0..meta.page_count).map(|id| id < 2).collect();
        let (mut bolt, mut buckets) = (Self { bytes, page_bytes, is_taken, buckets: Vec::new() }, Vec::new());
        if meta.free_list != u64::MAX {
            let page = bolt.take_page(meta.free_list)?;
            bolt.take_free_pages(page).ok_or_else(|| damaged(meta.free_list, "is not a valid free list"))?;
        }
        bolt.read_tree(meta.root, IS_BUCKET, 0, &mut buckets)?;
        Ok(Self { buckets, ..bolt })
    }

    /// Returns the entries of a bucket, sorted by key. Returns `None` if it is absent or was taken before.
    pub(super) fn take_bucket(&mut self, name: &str) -> Result<Option<Vec<Entry<'a>>>> {
        let Some(at) = self.buckets.iter().position(|it| it.0 == name.as_bytes()) else { return Ok(None) };
        let (value, mut entries) = (self.buckets.remove(at).1, Vec::new());
        let invalid = || Error::new(ErrorKind::Corrupt, format!("its table {name} is damaged"));
        match (number(value, 0, 8), value.get(HEADER_BYTES..)) {
            (Some(0), Some(page)) => read_leaf(page, 0, &mut entries).ok_or_else(invalid)?,
            (Some(root), Some([])) => self.read_tree(root, 0, 0, &mut entries)?,
            _ => return Err(invalid()),
        }
        Ok(Some(entries))
    }

    /// Appends the entries below a page, which must all have these `flags`.
    fn read_tree(&mut self, id: u64, flags: u64, depth: u32, entries: &mut Vec<Entry<'a>>) -> Result<()> {
        let (page, invalid) = (self.take_page(id)?, || damaged(id, "is not a valid branch or leaf"));
        if number(page, 8, 2) != Some(BRANCH) {
            return read_leaf(page, flags, entries).ok_or_else(invalid);
        }
        let children = elements(page, BRANCH).filter(|it| !it.is_empty() && depth < DEPTH_MAX);
        let mut children = children.ok_or_else(invalid)?.into_iter();
        children.try_for_each(|(child, _)| self.read_tree(child, flags, depth + 1, entries))
    }

    /// Returns a page with its overflow pages.
    fn take_page(&mut self, id: u64) -> Result<&'a [u8]> {
        let first = usize::try_from(id).ok().filter(|at| *at < self.is_taken.len());
        let first = first.ok_or_else(|| damaged(id, "is outside the file"))?;
        let page = &self.bytes[first * self.page_bytes..];
        let overflow = number(page, 12, 4).filter(|_| number(page, 0, 8) == Some(id));
        let taken = overflow.and_then(|count| self.is_taken[first..].get_mut(..=count as usize));
        let taken = taken.ok_or_else(|| damaged(id, "has an invalid header"))?;
        if taken.contains(&true) {
            return Err(damaged(id, "is free, or is used twice"));
        }
        taken.fill(true);
        Ok(&page[..taken.len() * self.page_bytes])
    }

    /// A free page still has its former content, so a damaged link to it would look valid.
    fn take_free_pages(&mut self, list: &[u8]) -> Option<()> {
        let (count, start) = match (number(list, 8, 2)?, number(list, 10, 2)?) {
            (FREE_LIST, 0xffff) => (number(list, HEADER_BYTES, 8)?, HEADER_BYTES + 8),
            (FREE_LIST, count) => (count, HEADER_BYTES),
            _ => return None,
        };
        for at in (start..).step_by(8).take(usize::try_from(count).ok()?) {
            *self.is_taken.get_mut(usize::try_from(number(list, at, 8)?).ok()?)? = true;
        }
        Some(())
    }
}

impl Meta {
    fn read(page: &[u8]) -> Option<Self> {
        let field = |at, width| number(page, HEADER_BYTES + at, width);
        let covered = page.get(HEADER_BYTES..HEADER_BYTES + META_BYTES)?;
        let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
        let checksum = covered.iter().fold(0xcbf2_9ce4_8422_2325, step);
        let meta = Self {
            page_bytes: field(8, 4).filter(|it| PAGE_BYTES.contains(it))?,
            root: field(16, 8)?,
            free_list: field(32, 8)?,
            page_count: field(40, 8)?,
            transaction: field(48, 8)?,
        };
        ((field(0, 4)?, field(4, 4)?, field(META_BYTES, 8)?) == (MAGIC, VERSION, checksum)).then_some(meta)
    }
}

/// Appends a leaf's entries. Returns `None` unless they have these `flags`, and their keys keep ascending.
fn read_leaf<'a>(page: &'a [u8], flags: u64, entries: &mut Vec<Entry<'a>>) -> Option<()> {
    for (found, entry) in elements(page, LEAF)? {
        if found != flags || entries.last().is_some_and(|last| last.0 >= entry.0) {
            return None;
        }
        entries.push(entry);
    }
    Some(())
}

/// Returns each element with its child page or its flags. Returns `None` unless the page is of this `kind`,
/// its keys and values follow the elements without gaps, and only zeros follow them.
fn elements(page: &[u8], kind: u64) -> Option<Vec<(u64, Entry<'_>)>> {
    let count = number(page, 10, 2).filter(|_| number(page, 8, 2) == Some(kind))? as usize;
    let (mut rest, mut elements) = (page.get(HEADER_BYTES * (1 + count)..)?, Vec::new());
    for start in (1..=count).map(|at| at * HEADER_BYTES) {
        let field = |at, width| number(page, start + at, width);
        let (detail, offset, key_bytes, value_bytes) = match kind {
            BRANCH => (field(8, 8)?, field(0, 4)?, field(4, 4)?, 0),
            _ => (field(0, 4)?, field(4, 4)?, field(8, 4)?, field(12, 4)?),
        };
        if start as u64 + offset != (page.len() - rest.len()) as u64 {
            return None;
        }
        let key = rest.split_off(..key_bytes as usize)?;
        elements.push((detail, (key, rest.split_off(..value_bytes as usize)?)));
    }
    rest.iter().all(|byte| *byte == 0).then_some(elements)
}

/// Reads a number of up to 8 bytes.
fn number(bytes: &[u8], at: usize, width: usize) -> Option<u64> {
    Some(bytes.get(at..)?.get(..width)?.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

fn damaged(page: u64, problem: &str) -> Error {
    Error::new(ErrorKind::Corrupt, format!("page {page} {problem}"))
}
