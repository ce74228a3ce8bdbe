//! Presents one series as a sequence of blocks that do not overlap, in scan order.
//!
//! The sources of a series usually follow each other in time, so the cursor just chains their blocks, without
//! allocating or waiting. It lists a source only once the source's time range reaches the current block. At
//! the first source that cannot be chained, a [`Merge`] takes over the rest of the series.
//!
//! ```text
//! file 1  [====][====]
//! file 2              [====][====]
//! cache                        [======]
//!         |---- chained ----|- merged -|
//! ```

mod merge;

use std::collections::VecDeque;

use tidemark_model::TimeRange;

use self::merge::Merge;
use super::context::ReadContext;
use super::source::{LimitHint, Listed, SeriesLocation, Sources, UnreadBlock};
use crate::disk::Disk;
use crate::error::Result;

/// The most sources that are listed at once, without a chance to yield.
const LISTED_SOURCES_MAX: usize = 16;

/// Iterates over one series at a time. [`open`](Self::open) keeps the buffers.
pub(crate) struct Cursor {
    /// The sources with their time ranges, in the order in which these begin.
    sources: Vec<(TimeRange, SeriesLocation)>,
    listed_count: usize,
    /// Whether `blocks` has all remaining blocks of the listed sources, the first ones, or none.
    listed: Listed,
    blocks: VecDeque<UnreadBlock>,
    /// The time range after the finished blocks.
    time: TimeRange,
    hint: LimitHint,
    merge: Option<Box<Merge>>,
}

impl Default for Cursor {
    fn default() -> Self {
        Self {
            sources: Vec::new(),
            listed_count: 0,
            listed: Listed::All,
            blocks: VecDeque::with_capacity(1),
            time: TimeRange::ALL,
            hint: LimitHint::NONE,
            merge: None,
        }
    }
}

/// Returns the first and last time of a range in scan order, as directed times.
#[inline]
fn directed(span: TimeRange, descending: bool) -> (i64, i64) {
    if descending { (!(span.end - 1), !span.start) } else { (span.start, span.end - 1) }
}

/// Moves a cursor to its next block, unless the current one has rows left. Evaluates to false at the end.
/// It is a macro so that the usual case creates no future.
macro_rules! advance {
    ($cursor:expr, $context:expr, $key:expr) => {{
        if $context.sources.yield_budget.is_check_due() {
            $context.sources.yield_budget.consume(0).await;
        }
        match $cursor.try_advance($context.sources)? {
            Some(has_block) => has_block,
            None => Box::pin($cursor.advance_merge($context, $key)).await?,
        }
    }};
}
pub(crate) use advance;

impl Cursor {
    /// Moves to the start of another series.
    #[inline]
    pub(crate) fn open<D: Disk>(
        &mut self,
        sources: &Sources<D>,
        locations: &[SeriesLocation],
        time: TimeRange,
        hint: LimitHint,
    ) {
        self.sources.clear();
        while self.blocks.pop_front().is_some() {}
        self.sources.reserve_exact(locations.len());
        for location in locations {
            let span = sources.span(location.occurrence).intersect(&time);
            if !span.is_empty() {
                self.sources.push((span, location.clone()));
            }
        }
        self.sources.sort_unstable_by_key(|(span, _)| directed(*span, hint.descending).0);
        sources.yield_budget.record(50 * locations.len() as u64);
        (self.listed_count, self.listed, self.time, self.hint, self.merge) =
            (0, Listed::All, time, hint, None);
    }

    /// Returns the current block. [`advance!`] must have found one.
    #[inline]
    pub(crate) fn block(&mut self) -> &mut UnreadBlock {
        &mut self.blocks[0]
    }

    /// Returns true only if no block follows the current one.
    #[inline]
    pub(crate) fn is_at_last_block(&self) -> bool {
        self.blocks.len() == 1 && self.listed == Listed::All && self.listed_count == self.sources.len()
    }

    /// Returns whether there is a block, or `None` if only the merge can tell.
    #[inline]
    pub(crate) fn try_advance<D: Disk>(&mut self, sources: &Sources<D>) -> Result<Option<bool>> {
        self.drop_finished();
        let (descending, listed_max) = (self.hint.descending, self.listed_count + LISTED_SOURCES_MAX);
        while let Some((span, _)) = self.sources.get(self.listed_count)
            && self.blocks.front().map_or(self.listed == Listed::All, |block| {
                directed(*span, descending).0 <= directed(block.time, descending).1
            })
        {
            match self.listed_count < listed_max {
                true => self.list_next_source(sources)?,
                false => self.stop_chaining(),
            }
        }
        Ok((!self.blocks.is_empty() || self.listed == Listed::All).then_some(!self.blocks.is_empty()))
    }

    /// Frees the current block if it has no rows left.
    #[inline]
    pub(crate) fn drop_finished(&mut self) {
        if let Some(UnreadBlock { block, .. }) = self.blocks.front().filter(|block| block.is_finished()) {
            self.time = self.hint.after(self.time, block.time_min, block.time_max);
            self.blocks.pop_front();
        }
    }

    fn list_next_source<D: Disk>(&mut self, sources: &Sources<D>) -> Result<()> {
        let ((span, location), before) = (&self.sources[self.listed_count], self.blocks.len());
        self.listed_count += 1;
        let listed = sources.try_list(location, *span, self.hint, &mut self.blocks)?;
        let added = self.blocks.len() - before;
        if added == 0 {
            if listed != Listed::All {
                self.stop_chaining();
            }
            return Ok(());
        }
        // One late row of any series widens a source's time range, so sources can be listed out of order.
        let extent = |at: usize| directed(self.blocks[at].time, self.hint.descending);
        let gap = (0..before).rfind(|&at| extent(at).1 < extent(before).0).map_or(0, |at| at + 1);
        if gap < before {
            if extent(gap).0 <= extent(before + added - 1).1 {
                self.stop_chaining();
                return Ok(());
            }
            self.blocks.make_contiguous()[gap..].rotate_right(added);
        }
        // Unlisted blocks may precede whatever follows the listed blocks of their source.
        if gap == before && self.listed != Listed::All {
            self.blocks.truncate(before);
        } else if listed != Listed::All {
            self.blocks.truncate(gap + added);
            self.listed = listed;
        }
        Ok(())
    }

    /// No block may be partly read.
    fn stop_chaining(&mut self) {
        self.blocks.clear();
        self.listed = Listed::Nothing;
    }

    /// Returns whether a newly opened series can be chained, and its blocks have at most `rows_max` rows.
    pub(crate) fn is_short<D: Disk>(&mut self, sources: &Sources<D>, rows_max: usize) -> Result<bool> {
        while self.sources.len() <= LISTED_SOURCES_MAX
            && self.listed == Listed::All
            && self.blocks.iter().map(|unread| unread.block.rows).sum::<usize>() <= rows_max
        {
            if self.listed_count == self.sources.len() {
                return Ok(true);
            }
            self.list_next_source(sources)?;
        }
        Ok(false)
    }

    fn merge<D: Disk>(&mut self, sources: &Sources<D>) -> &mut Merge {
        self.merge.get_or_insert_with(|| {
            let mut locations = std::mem::take(&mut self.sources);
            locations.retain(|_| !self.time.is_empty());
            locations.sort_unstable_by_key(|(_, location)| location.occurrence);
            let locations = locations.into_iter().map(|(_, location)| location);
            Box::new(Merge::new(sources, locations, self.time, self.hint.descending, self.hint.rows))
        })
    }

    /// Continues after [`try_advance`](Self::try_advance) has returned `None`.
    pub(crate) async fn advance_merge<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        key: &[u8],
    ) -> Result<bool> {
        let ReadContext { sources, projection, .. } = *context;
        while let Some(block) = self.merge(sources).next(sources, key, &projection.fields).await? {
            if !block.is_finished() {
                self.blocks.push_back(block);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns a lower bound on the directed time of the next row, or `None` at the end. Reads no file block.
    pub(crate) async fn bound<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        key: &[u8],
    ) -> Result<Option<i64>> {
        let (ReadContext { sources, projection, .. }, descending) = (context, self.hint.descending);
        if self.try_advance(sources)?.is_some() {
            return Ok(self.blocks.front().map(|block| directed(block.time, descending).0));
        }
        let bound = Box::pin(self.merge(sources).bound(sources, key, &projection.fields)).await?;
        Ok(bound.map(|time| if descending { !time } else { time }))
    }

    /// Returns the memory of the series' locations. Releases the index pages that exceed `allowance`.
    pub(crate) fn fit_pages(&mut self, allowance: &mut usize) -> usize {
        let before = *allowance;
        for (_, location) in &mut self.sources {
            location.blocks.take_if(|blocks| blocks.memory_bytes() > *allowance);
            *allowance -= location.blocks.as_ref().map_or(0, |blocks| blocks.memory_bytes());
        }
        size_of_val(self.sources.as_slice()) + before - *allowance
    }

    /// Returns the memory of the listed blocks and of the merge.
    pub(crate) fn bytes(&self) -> u64 {
        let blocks: usize = self.blocks.iter().map(|unread| unread.block.memory_bytes()).sum();
        blocks as u64 + self.merge.as_ref().map_or(0, |merge| merge.bytes())
    }

    /// See [`UnreadBlock::loaded_bytes`].
    pub(crate) fn loaded_bytes(&self) -> u64 {
        self.blocks.front().map_or(0, UnreadBlock::loaded_bytes) as u64
    }

    /// See [`UnreadBlock::drop_copy`].
    pub(crate) fn drop_copies(&mut self) {
        self.blocks.iter_mut().for_each(UnreadBlock::drop_copy);
        self.merge.iter_mut().for_each(|merge| merge.drop_copies());
    }
}
