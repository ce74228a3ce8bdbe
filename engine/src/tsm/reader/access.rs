//! Detects how a reader moves through its file. `read_ahead.rs` acts on it.
//!
//! Every pattern needs several series as evidence, so nothing is read ahead for a query of one series.

use std::cell::{Cell, RefCell, RefMut};
use std::ops::Range;
use std::rc::{Rc, Weak};

use tidemark_memory::Reservation;

use crate::tsm::block_cache::BlockCache;
use crate::tsm::eviction::Stamp;
use crate::tsm::extent::Extent;
use crate::tsm::index::{BlockInfo, PAGE_BYTES, TopEntry};

/// A pattern is trusted after this many steps from one page or series to the next.
const STEPS_MIN: u32 = 3;

/// A stream may skip this much data between blocks. Separate reads would transfer about half of it anyway,
/// because they are rounded to disk blocks.
pub(super) const STREAM_GAP_BYTES_MAX: u64 = 2 * crate::disk::BLOCK_BYTES as u64;

/// A scan in the order of a tag has one stream per combination of the tags before it in the series key.
const STREAMS_MAX: usize = 64;

/// A reader with this many streams serves more than a dashboard panel of a few hosts.
const SCATTERED_STREAMS_MIN: usize = 16;

/// A scan lists series before it reads them, so it may go back this many pages without ending its walk.
const WALK_LAG_PAGES_MAX: u32 = 64;

/// The state that the clones of a reader share.
pub(super) struct Access {
    pub stamp: Stamp,
    /// The extent of the last block, which usually also has the next.
    pub extent: RefCell<Weak<Extent>>,
    /// The furthest page of the current walk over consecutive index pages, and the steps taken to it.
    walk: Cell<(u32, u32)>,
    /// `None` until the first cache miss, so that warm queries do not pay for it.
    pub pattern: RefCell<Option<Box<BlockPattern>>>,
}

impl Access {
    pub(super) fn new(cache: &BlockCache) -> Rc<Self> {
        let (extent, walk, pattern) = Default::default();
        Rc::new(Self { stamp: cache.next_stamp(), extent, walk, pattern })
    }

    /// Records the use of page `at`, and returns the number of pages to read if it is not cached.
    pub(super) fn visit_page(&self, pages: &[TopEntry], at: usize) -> usize {
        let (last, steps) = self.walk.get();
        if pages[at].series == 0
            || last.checked_sub(at as u32).is_some_and(|lag| lag <= WALK_LAG_PAGES_MAX.min(steps))
        {
            return 1;
        }
        let skipped = pages.get(last as usize + 1..at);
        let is_next = skipped.is_some_and(|pages| pages.iter().all(|page| page.series == 0));
        let steps = if is_next { steps + 1 } else { 0 };
        self.walk.set((at as u32, steps));
        if steps > STEPS_MIN { 2 * steps as usize } else { 1 }
    }

    /// Returns the pattern of the block reads, and starts to track it if necessary.
    pub(super) fn track(&self, cache: &BlockCache) -> RefMut<'_, BlockPattern> {
        RefMut::map(self.pattern.borrow_mut(), |pattern| {
            &mut **pattern.get_or_insert_with(|| {
                let (streams, visits, segment_misses, series, series_steps, share, has_failed) =
                    Default::default();
                let charge = cache.charge_pinned(size_of::<BlockPattern>());
                Box::new(BlockPattern {
                    streams,
                    visits,
                    segment_misses,
                    series,
                    series_steps,
                    share,
                    has_failed,
                    charge,
                })
            })
        })
    }
}

pub(super) struct BlockPattern {
    /// The most recently used stream is first.
    streams: Vec<Stream>,
    visits: u64,
    /// By page.
    segment_misses: Vec<u8>,
    /// The positions from the last series that missed the cache through those that were read along with it.
    series: Range<u32>,
    series_steps: u32,
    /// Counts this reader among those that divide the memory for reading ahead.
    share: Option<Rc<()>>,
    /// Set by an I/O error, after which the reader reads only what it needs.
    pub has_failed: bool,
    charge: Reservation,
}

/// A sequence of reads in which each block is close to the one before.
#[derive(Clone, Copy)]
pub(super) struct Stream {
    /// The offset of the first block.
    pub origin: u64,
    /// The offsets and the first timestamp of the last block.
    pub start: u64,
    end: u64,
    min_time: i64,
    series_steps: u32,
    last_visit: u64,
}

impl Stream {
    fn is_near(&self, pages: &[TopEntry], block: &Range<u64>) -> bool {
        let (from, to) = (self.end.min(block.end), self.start.max(block.start));
        let excess = to.saturating_sub(from + STREAM_GAP_BYTES_MAX);
        // An index page between the blocks is not skipped data.
        let is_page = || {
            let page = pages.get(pages.partition_point(|page| page.offset < from));
            page.is_some_and(|page| page.offset < to && excess <= u64::from(page.length))
        };
        excess == 0 || (excess <= 2 * PAGE_BYTES as u64 && is_page())
    }
}

impl BlockPattern {
    /// Records the use of a block.
    pub(super) fn visit_block(&mut self, pages: &[TopEntry], block: &BlockInfo) {
        let (start, end, min_time) = (block.data_at, block.data_at + block.data_length, block.min_time);
        self.visits += 1;
        let mut next =
            Stream { origin: start, start, end, min_time, series_steps: 0, last_visit: self.visits };
        if let Some(at) = self.streams.iter().position(|stream| stream.is_near(pages, &(start..end))) {
            let last = self.streams[at];
            // Within one series, offsets and times have the same order.
            let is_other_series = start.cmp(&last.start) != min_time.cmp(&last.min_time);
            next.origin = last.origin;
            next.series_steps = last.series_steps.saturating_add(is_other_series.into());
            self.streams.copy_within(..at, 1);
            self.streams[0] = next;
        } else {
            self.streams.truncate(STREAMS_MAX - 1);
            self.streams.insert(0, next);
            self.update_charge();
        }
    }

    /// Returns the stream of the last block, if it is likely to continue.
    pub(super) fn stream(&self) -> Option<Stream> {
        self.streams.first().copied().filter(|stream| stream.series_steps >= STEPS_MIN)
    }

    /// Records a cache miss in the segment of page `at`. Returns true at every `count`th miss there, if the
    /// reader uses blocks all over the file.
    pub(super) fn miss_segment(&mut self, at: usize, count: u64) -> bool {
        if self.streams.len() < SCATTERED_STREAMS_MIN {
            return false;
        }
        self.segment_misses.resize(self.segment_misses.len().max(at + 1), 0);
        self.update_charge();
        let misses = self.segment_misses[at].saturating_add(1);
        let is_due = u64::from(misses) >= count;
        self.segment_misses[at] = if is_due { 0 } else { misses };
        is_due
    }

    fn update_charge(&mut self) {
        let heap_bytes = self.streams.capacity() * size_of::<Stream>() + self.segment_misses.capacity();
        self.charge.set((size_of::<Self>() + heap_bytes) as u64);
    }

    /// Records a cache miss of the series at `position`. Returns how many of the following series to read
    /// along with it, at most `count_max`.
    pub(super) fn miss_series(&mut self, position: u32, count_max: u32) -> u32 {
        self.series_steps = match (self.series.start..=self.series.end).contains(&position) {
            true => self.series_steps + (position - self.series.start),
            false => 0,
        };
        let count = if self.series_steps >= STEPS_MIN { self.series_steps.min(count_max) } else { 0 };
        self.series = position..position.saturating_add(count + 1);
        count
    }

    /// Returns how much the reader can read ahead and expect to use before it is evicted.
    pub(super) fn share_bytes(&mut self, cache: &BlockCache) -> u64 {
        if self.has_failed { 0 } else { cache.read_ahead_bytes(&mut self.share) as u64 }
    }

    /// Returns one stream's part of [`share_bytes`](Self::share_bytes).
    pub(super) fn window_bytes(&mut self, cache: &BlockCache) -> u64 {
        let is_active = |stream: &&Stream| {
            stream.series_steps >= STEPS_MIN && self.visits - stream.last_visit <= 4 * STREAMS_MAX as u64
        };
        let streams = self.streams.iter().filter(is_active).count().max(1);
        self.share_bytes(cache) / streams as u64
    }
}
