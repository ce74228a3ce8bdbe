//! Returns the rows of one tag set in time order. All series are merged at once if memory allows. Otherwise
//! [`MultiPassReader`] continues after the last row returned.

use super::passes::{Passes, Position};
use super::request::{ScanChunk, ScanGroup};
use super::rows::{Merge, Reading, directed};
use crate::disk::Disk;
use crate::error::Result;
use crate::model::TagFilter;

/// Reads the rows of one tag set in time order.
pub struct InOrder {
    group: ScanGroup,
    /// The filter that selects the tag set's series, and the maximum number of series (0 means no limit).
    filter: Option<TagFilter>,
    series_max: u64,
    left: u64,
    last: Option<Position>,
    way: Way,
}

enum Way {
    Merge(Merge),
    Passes(Passes),
}

impl InOrder {
    /// Creates a reader. Pass `None` for `merge` if the series do not all fit in memory. A `limit` of 0 means
    /// all rows.
    pub fn new(
        group: ScanGroup,
        merge: Option<Merge>,
        filter: Option<TagFilter>,
        series_max: u64,
        limit: u64,
    ) -> Self {
        let way = merge.map_or_else(|| Way::Passes(Passes::new(None)), Way::Merge);
        let left = if limit == 0 { u64::MAX } else { limit };
        Self { group, filter, series_max, left, last: None, way }
    }

    /// Returns whether the reader can switch to multiple passes when memory runs out. Multi-pass reading does
    /// not support lookahead order.
    pub fn has_another_way(&self) -> bool {
        matches!(&self.way, Way::Merge(merge) if !merge.is_ahead())
    }

    /// Switches to multi-pass reading, continuing after the last row returned.
    pub fn in_passes<D: Disk>(mut self, reading: &Reading<'_, D>) -> Self {
        let passes = Way::Passes(Passes::new(self.last.clone()));
        if let Way::Merge(merge) = std::mem::replace(&mut self.way, passes) {
            merge.finish(reading.budget);
        }
        self
    }

    pub async fn next<D: Disk>(&mut self, reading: &Reading<'_, D>) -> Result<Option<ScanChunk>> {
        let (filter, series_max) = (self.filter.as_ref(), self.series_max);
        let chunk = match &mut self.way {
            Way::Merge(merge) => merge.next(reading, &self.group).await?,
            Way::Passes(passes) => passes.next(reading, filter, series_max, &self.group, self.left).await?,
        };
        if let Some(ScanChunk::Rows { times, series, series_keys, .. }) = &chunk
            && let (Some(time), Some(series)) = (times.last(), series.last())
        {
            self.left = self.left.saturating_sub(times.len() as u64);
            let key = series_keys.get(*series as usize).cloned().unwrap_or_default();
            self.last = Some(Position { time: directed(*time, reading.descending), key });
        }
        Ok(chunk)
    }

    /// Releases the reader's memory reservation.
    pub fn finish<D: Disk>(self, reading: &Reading<'_, D>) {
        match self.way {
            Way::Merge(merge) => merge.finish(reading.budget),
            Way::Passes(passes) => passes.finish(reading),
        }
    }
}
