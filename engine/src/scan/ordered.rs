//! Returns the rows of one tag set in time order. All series are merged at once if memory allows. Otherwise
//! [`MultiPassReader`] continues after the last row returned. A *tag set* is the group of series that have
//! the same values for the `GROUP BY` tags.

use super::context::{ReadContext, directed_time};
use super::merger::SeriesMerger;
use super::passes::{MultiPassReader, Position};
use super::request::{ScanChunk, ScanGroup};
use super::tag_sets::TagSetFilter;
use crate::disk::Disk;
use crate::error::Result;

/// Reads the rows of one tag set in time order.
pub(crate) struct OrderedReader {
    /// The tag set's `GROUP BY` tag values.
    group: ScanGroup,
    /// Selects the tag set's series in each pass of a multi-pass read.
    filter: TagSetFilter,
    /// The maximum number of series, or 0 for no limit.
    series_max: u64,
    /// The number of rows that the limit still allows.
    rows_left: u64,
    /// The position of the last row returned, from which a multi-pass read resumes.
    last_position: Option<Position>,
    strategy: Strategy,
}

enum Strategy {
    Merge(SeriesMerger),
    MultiPass(MultiPassReader),
}

impl OrderedReader {
    /// Creates a reader. Pass `None` for `merge` if the series do not all fit in memory. A `limit` of 0 means
    /// all rows.
    pub(crate) fn new(
        group: ScanGroup,
        merge: Option<SeriesMerger>,
        filter: TagSetFilter,
        series_max: u64,
        limit: u64,
    ) -> Self {
        let strategy = merge.map_or_else(|| Strategy::MultiPass(MultiPassReader::new(None)), Strategy::Merge);
        let rows_left = if limit == 0 { u64::MAX } else { limit };
        Self { group, filter, series_max, rows_left, last_position: None, strategy }
    }

    /// Returns whether the reader can switch to multiple passes when memory runs out. It cannot if the
    /// request set `lookahead` (see [`super::request::ScanOutput::Rows`]), because multi-pass reading returns
    /// rows only in time order.
    pub(crate) fn can_fall_back(&self) -> bool {
        matches!(&self.strategy, Strategy::Merge(merge) if !merge.is_lookahead())
    }

    /// Switches to multi-pass reading, continuing after the last row returned.
    pub(crate) fn into_multi_pass<D: Disk>(mut self, context: &ReadContext<'_, D>) -> Self {
        let multi_pass = Strategy::MultiPass(MultiPassReader::new(self.last_position.clone()));
        if let Strategy::Merge(merge) = std::mem::replace(&mut self.strategy, multi_pass) {
            merge.finish(context.budget);
        }
        self
    }

    pub(crate) async fn next<D: Disk>(&mut self, context: &ReadContext<'_, D>) -> Result<Option<ScanChunk>> {
        let (filter, series_max) = (&self.filter, self.series_max);
        let chunk = match &mut self.strategy {
            Strategy::Merge(merge) => merge.next(context, &self.group).await?,
            Strategy::MultiPass(multi_pass) => {
                multi_pass.next(context, filter, series_max, &self.group, self.rows_left).await?
            }
        };
        if let Some(ScanChunk::Rows { times, series, series_keys, .. }) = &chunk
            && let (Some(time), Some(series)) = (times.last(), series.last())
        {
            self.rows_left = self.rows_left.saturating_sub(times.len() as u64);
            let key = series_keys.get(*series as usize).to_vec();
            self.last_position = Some(Position { time: directed_time(*time, context.descending), key });
        }
        Ok(chunk)
    }

    /// Releases the reader's memory reservation.
    pub(crate) fn finish<D: Disk>(self, context: &ReadContext<'_, D>) {
        match self.strategy {
            Strategy::Merge(merge) => merge.finish(context.budget),
            Strategy::MultiPass(multi_pass) => multi_pass.finish(context),
        }
    }
}
