//! Deletes cached rows by appending the remaining ones to a new list.

use tidemark_model::TimeRange;

use super::{Cache, FirstSeen, RowList};
use crate::data::Version;
use crate::index::active::{ActiveIndex, RowLayoutPosition, SeriesIndex};

impl Cache {
    /// Deletes the rows of a series within `time` and returns their count. If `before` is set, only rows with
    /// a lower version are deleted.
    pub(crate) fn delete(
        &mut self,
        index: &ActiveIndex,
        position: SeriesIndex,
        time: TimeRange,
        before: Option<Version>,
    ) -> u64 {
        let count = self.row_count(position);
        if count == 0 || !time.overlaps(&self.time_range()) {
            return 0;
        }
        let list = self.lists[position];
        let mut retained: Vec<(RowLayoutPosition, i64, Vec<u8>)> = Vec::new();
        let mut layouts: Vec<RowLayoutPosition> = Vec::with_capacity(count);
        self.for_each_row(list, |layout, timestamp, values| {
            layouts.push(layout);
            let is_older = || {
                let version = || self.version_of(&index.layouts()[layout as usize], values);
                before.is_none_or(|before| version().is_none_or(|version| version < before))
            };
            if !time.contains(timestamp) || !is_older() {
                retained.push((layout, timestamp, values.to_vec()));
            }
        });
        if retained.len() == count {
            return 0;
        }
        let removed = count - retained.len();
        self.replace_rows(position, layouts, retained);
        removed as u64
    }

    /// Replaces all rows of a series, given the row layout of each. The old chunks are not reclaimed until
    /// the snapshot.
    pub(super) fn replace_rows(
        &mut self,
        position: SeriesIndex,
        layouts: Vec<RowLayoutPosition>,
        retained: Vec<(RowLayoutPosition, i64, Vec<u8>)>,
    ) {
        self.lists[position] = RowList::default();
        self.row_count -= layouts.len() as u64;
        self.series_count -= 1;
        for layout in layouts {
            self.layout_rows[layout as usize] -= 1;
        }
        for (layout, timestamp, values) in retained {
            // `values` still ends with the batch number, if the row had one.
            self.append::<false>(position, layout, timestamp, &values, 0);
        }
        // `append` recorded the series as newly seen, although it is not new. Discard that entry, because its
        // position may be reassigned before the next `take_first_seen`.
        self.first_seen = FirstSeen::default();
    }
}
