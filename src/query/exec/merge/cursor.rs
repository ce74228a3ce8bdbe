//! The read position in one core's stream: a chunk, one of its groups, and a row of that group.

use std::ops::Range;
use std::rc::Rc;

use tidemark_engine::data::Column;
use tidemark_engine::scan::request::{GroupValues, PartialColumn, ScanChunk, ScanGroup};

use super::MergedChunk;
use crate::error::Result;
use crate::exec::series_limit::TagSets;
use crate::rows;
use crate::source::ChunkStream;

pub(super) struct StreamCursor<S> {
    pub stream: S,
    /// The tag sets to return, or `None` for all. Only the leading tag values of a group are compared,
    /// because a subquery may group by more tags than the outer query.
    allowed_tag_sets: Option<Rc<TagSets>>,
    pub chunk: Option<ScanChunk>,
    /// The index of the current group in `chunk`.
    group: usize,
    /// The number of rows consumed from `chunk`.
    pub at: usize,
    ended: bool,
}

impl<S: ChunkStream> StreamCursor<S> {
    /// Moves to the next non-empty group that is allowed, unless the cursor is in one. If `reverses_ties` is
    /// set, reverses the order of rows with equal timestamps.
    pub(super) async fn load_chunk(&mut self, reverses_ties: bool) -> Result<()> {
        while !self.is_loaded() {
            if self.chunk.is_some() {
                self.skip_group();
                continue;
            }
            let chunk = self.stream.next().await?;
            (self.ended, self.group, self.at) = (chunk.is_none(), 0, 0);
            self.chunk = chunk.filter(|chunk| !chunk.is_empty());
            self.chunk.iter_mut().filter(|_| reverses_ties).for_each(reverse_ties);
        }
        Ok(())
    }
}

impl<S> StreamCursor<S> {
    pub(super) fn new(stream: S, allowed_tag_sets: Option<Rc<TagSets>>) -> Self {
        Self { stream, allowed_tag_sets, chunk: None, group: 0, at: 0, ended: false }
    }

    /// Returns whether the cursor is in an allowed group, or at the end of the stream.
    #[inline]
    pub(super) fn is_loaded(&self) -> bool {
        let Some(group) = self.group() else { return self.ended };
        self.allowed_tag_sets.as_ref().is_none_or(|allowed| contains_group(allowed, group))
    }

    #[inline]
    pub(super) fn group(&self) -> Option<GroupValues<'_>> {
        self.chunk.as_ref().map(|chunk| chunk.groups().values(self.group))
    }

    pub(super) fn owned_group(&self) -> Option<ScanGroup> {
        self.chunk.as_ref().map(|chunk| chunk.groups().group(self.group))
    }

    pub(super) fn is_in(&self, group: &ScanGroup) -> bool {
        self.group().is_some_and(|values| values.starts_with(&group.values))
    }

    /// Returns whether another group follows in the chunk, so that the chunk has the rest of this one.
    #[inline]
    pub(super) fn has_next_group(&self) -> bool {
        self.chunk.as_ref().is_some_and(|chunk| self.group + 1 < chunk.groups().len())
    }

    /// Returns the rows of the current group that remain in the chunk.
    #[inline]
    pub(super) fn rows(&self) -> Range<usize> {
        self.chunk.as_ref().map_or(0..0, |chunk| self.at..chunk.groups().ends()[self.group])
    }

    /// Moves past [`Self::rows`].
    #[inline]
    pub(super) fn skip_group(&mut self) {
        if self.has_next_group() {
            (self.at, self.group) = (self.rows().end, self.group + 1);
        } else {
            self.chunk = None;
        }
    }

    /// Takes the part of the chunk that belongs to the current group.
    pub(super) fn take_group(&mut self) -> Option<ScanChunk> {
        let whole = self.chunk.take_if(|chunk| chunk.groups().len() == 1);
        let part = whole.or_else(|| Some(self.chunk.as_ref()?.copy_group(self.group)));
        self.skip_group();
        part
    }

    /// Takes [`Self::rows`].
    pub(super) fn take_rows(&mut self) -> Option<MergedChunk> {
        let (group, rows) = (self.owned_group()?, self.rows());
        if rows.len() == self.times().len()
            && let Some(ScanChunk::Rows { times, columns, .. }) = self.chunk.take()
        {
            return Some(MergedChunk { group, run: None, times, columns });
        }
        let columns = self.columns().iter().map(|column| column.slice(rows.start, rows.end)).collect();
        let times = self.times().get(rows)?.to_vec();
        self.skip_group();
        Some(MergedChunk { group, run: None, times, columns })
    }

    /// Returns the timestamps or window starts of the whole chunk.
    #[inline]
    pub(super) fn times(&self) -> &[i64] {
        match &self.chunk {
            Some(ScanChunk::Rows { times, .. } | ScanChunk::Partials { windows: times, .. }) => times,
            _ => &[],
        }
    }

    #[inline]
    pub(super) fn columns(&self) -> &[Column] {
        match &self.chunk {
            Some(ScanChunk::Rows { columns, .. }) => columns,
            _ => &[],
        }
    }

    #[inline]
    pub(super) fn partials(&self) -> &[PartialColumn] {
        match &self.chunk {
            Some(ScanChunk::Partials { partials, .. }) => partials,
            _ => &[],
        }
    }

    #[inline]
    pub(super) fn series_key(&self, row: usize) -> &[u8] {
        match &self.chunk {
            Some(ScanChunk::Rows { series, series_keys, .. }) => series_keys.get(series[row] as usize),
            _ => &[],
        }
    }
}

/// Returns whether the group's first tag values equal one of the allowed tag sets.
fn contains_group(allowed: &TagSets, group: GroupValues<'_>) -> bool {
    let width = allowed.first().map_or(0, Vec::len);
    allowed.contains(&group.iter().take(width).map(<[u8]>::to_vec).collect::<Vec<_>>())
}

/// Reverses each run of equal timestamps in a group. Cores send ties in ascending series order, but
/// descending queries need the opposite.
fn reverse_ties(chunk: &mut ScanChunk) {
    let ScanChunk::Rows { groups, times, columns, series, .. } = chunk else { return };
    let ranges = || (0..groups.len()).map(|at| groups.rows(at));
    if !ranges().any(|rows| times[rows].windows(2).any(|pair| pair[0] == pair[1])) {
        return;
    }
    let mut order: Vec<usize> = (0..times.len()).collect();
    for rows in ranges() {
        order[rows].chunk_by_mut(|a, b| times[*a] == times[*b]).for_each(|run| run.reverse());
    }
    *columns = columns.iter().map(|column| rows::take(column, &order)).collect();
    *series = order.iter().map(|row| series[*row]).collect();
}
