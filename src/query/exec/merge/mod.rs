//! Merges the output of the cores: rows by group, time and series, and other results by group.
//!
//! Each core returns its chunks in order, so only one chunk of rows per core is buffered.
//!
//! A group is one GROUP BY tag set. Ties are rows with equal timestamps. To let the merge order ties as
//! InfluxDB does, a core can send each series' next row ahead of time order (a lookahead row); see
//! [`super::tie_order`].

mod cursor;
mod run;

use std::cmp::Ordering;
use std::ops::Range;
use std::rc::Rc;

use tidemark_engine::data::Column;
use tidemark_engine::scan::gather::{RowRef, gather};
use tidemark_engine::scan::request::{GroupValues, Groups, ScanChunk, ScanGroup};

use self::cursor::StreamCursor;
use super::run_limit::RunLimit;
use super::series_limit::TagSets;
use super::tie_order::{MergeStep, TieMerger, TieOrder};
use crate::context::QueryContext;
use crate::error::Result;
use crate::source::ChunkStream;

/// Merges the per-core streams of one scan.
pub(crate) struct MergedScan<S> {
    cursors: Vec<StreamCursor<S>>,
    descending: bool,
    /// Set if the cores send lookahead rows and ties must follow InfluxDB's order.
    tie_order: Option<TieOrder>,
    /// The tag set that is being merged in tie order.
    tie_merger: Option<(ScanGroup, TieMerger)>,
    /// The group that [`Self::next`] returned last. More of its rows may follow, so it cannot join a run.
    open_group: Option<ScanGroup>,
    /// The number of groups in all runs so far.
    groups_in_runs: usize,
}

/// A chunk of merged output.
#[derive(Debug)]
pub(crate) struct MergedChunk {
    /// The group of the last row.
    pub group: ScanGroup,
    /// The groups of a run.
    pub run: Option<Groups>,
    pub times: Vec<i64>,
    pub columns: Vec<Column>,
}

impl<S: ChunkStream> MergedScan<S> {
    pub(crate) fn new(streams: Vec<S>, descending: bool) -> Self {
        Self::for_sub_ranges(streams.into_iter().map(|stream| (stream, None)), descending)
    }

    /// Creates a merge of streams that each cover part of the time range and may be restricted to some tag
    /// sets.
    pub(crate) fn for_sub_ranges(
        streams: impl IntoIterator<Item = (S, Option<Rc<TagSets>>)>,
        descending: bool,
    ) -> Self {
        let cursor = |(stream, allowed_tag_sets)| StreamCursor::new(stream, allowed_tag_sets);
        Self {
            cursors: streams.into_iter().map(cursor).collect(),
            descending,
            tie_order: None,
            tie_merger: None,
            open_group: None,
            groups_in_runs: 0,
        }
    }

    /// Orders ties as InfluxDB does if `order` is set. The streams must then send lookahead rows.
    pub(crate) fn with_tie_order(self, order: Option<TieOrder>) -> Self {
        Self { tie_order: order, ..self }
    }

    /// Returns the summed peak memory of the streams that have finished.
    pub(crate) fn peak_bytes(&self) -> u64 {
        self.cursors.iter().map(|cursor| cursor.stream.peak_bytes()).sum()
    }

    /// Returns the next chunk. Groups are ordered, as are the rows within a group. With a `limit`, the chunk
    /// may be a run.
    pub(crate) async fn next(&mut self, limit: Option<RunLimit>) -> Result<Option<MergedChunk>> {
        if self.tie_merger.is_some()
            && let Some(rows) = self.next_rows_in_tie_order().await?
        {
            return Ok(Some(rows));
        }
        // Lookahead rows are not in time order and must not be reordered.
        let reverses_ties = self.descending && self.tie_order.is_none();
        let Some(first) = self.first_cursor(reverses_ties).await? else { return Ok(None) };
        if self.tie_order.is_none()
            && !self.open_group.as_ref().is_some_and(|open| self.cursors[first].is_in(open))
        {
            if let Some(run) = limit.and_then(|limit| self.take_row_run(limit)) {
                return Ok(Some(run));
            }
            self.open_group = self.cursors[first].owned_group();
        }
        let group = self.cursors[first].group();
        if self.tie_order.is_none() && self.cursors[first + 1..].iter().all(|other| other.group() != group) {
            return Ok(self.cursors[first].take_rows());
        }
        let Some(group) = self.cursors[first].owned_group() else { return Ok(None) };
        if let Some(order) = &self.tie_order {
            self.tie_merger = Some((group, TieMerger::new(order.clone(), self.cursors.len())));
            return self.next_rows_in_tie_order().await;
        }
        let is_in_group = |at: &usize| self.cursors[*at].is_in(&group);
        let group_cursors: Vec<usize> = (0..self.cursors.len()).filter(is_in_group).collect();
        Ok(Some(self.merge_group_rows(group, &group_cursors)))
    }

    /// Loads a chunk of every stream, and returns the index of the first cursor in the earliest group.
    async fn first_cursor(&mut self, reverses_ties: bool) -> Result<Option<usize>> {
        for cursor in self.cursors.iter_mut().filter(|cursor| !cursor.is_loaded()) {
            cursor.load_chunk(reverses_ties).await?;
        }
        let groups = self.cursors.iter().enumerate().filter_map(|(at, cursor)| Some((at, cursor.group()?)));
        let first = groups.min_by(|(_, a), (_, b)| self.directed(a.cmp(b)));
        Ok(first.map(|(at, _)| at))
    }

    /// Returns the group that [`next_group`](Self::next_group) will return.
    pub(crate) async fn peek_group(&mut self) -> Result<Option<GroupValues<'_>>> {
        Ok(self.first_cursor(false).await?.and_then(|first| self.cursors[first].group()))
    }

    /// Passes one core's next rows of the earliest group to `read`, if its tags begin with `tags`. Do not mix
    /// with [`next`](Self::next).
    pub(crate) async fn read_unmerged<T>(
        &mut self,
        tags: &ScanGroup,
        read: impl FnOnce(&ScanChunk, Range<usize>) -> T,
    ) -> Result<Option<T>> {
        let first = self.first_cursor(false).await?.map(|first| &mut self.cursors[first]);
        let Some(cursor) = first.filter(|cursor| cursor.is_in(tags)) else { return Ok(None) };
        let result = cursor.chunk.as_ref().map(|chunk| read(chunk, cursor.rows()));
        cursor.skip_group();
        Ok(result)
    }

    /// Returns the next rows of the current tag set, or `None` at its end.
    async fn next_rows_in_tie_order(&mut self) -> Result<Option<MergedChunk>> {
        let Some((group, tie_merger)) = &mut self.tie_merger else { return Ok(None) };
        while let MergeStep::NeedsChunk(stream) = tie_merger.step() {
            let cursor = &mut self.cursors[stream];
            cursor.load_chunk(false).await?;
            if cursor.is_in(group)
                && let Some(chunk) = cursor.take_group()
            {
                tie_merger.push_chunk(stream, chunk);
            } else {
                tie_merger.end_stream(stream);
            }
        }
        match tie_merger.take_rows() {
            Some((times, columns)) => {
                Ok(Some(MergedChunk { group: group.clone(), run: None, times, columns }))
            }
            None => {
                let Some((group, tie_merger)) = self.tie_merger.take() else { return Ok(None) };
                // `first` and `last` do not need the remaining rows of the tag set.
                for cursor in self.cursors.iter_mut().filter(|_| tie_merger.is_first_last()) {
                    cursor.load_chunk(false).await?;
                    while cursor.is_in(&group) {
                        cursor.skip_group();
                        cursor.load_chunk(false).await?;
                    }
                }
                Ok(None)
            }
        }
    }

    /// Returns all chunks of the next group, without merging them. Do not mix with [`next`](Self::next).
    pub(crate) async fn next_group(
        &mut self,
        context: &QueryContext,
    ) -> Result<Option<(ScanGroup, Vec<ScanChunk>)>> {
        let Some(first) = self.first_cursor(false).await? else { return Ok(None) };
        let Some(group) = self.cursors[first].owned_group() else { return Ok(None) };
        let (mut chunks, mut bytes) = (Vec::<ScanChunk>::new(), 0);
        for cursor in &mut self.cursors[first..] {
            while cursor.is_in(&group)
                && let Some(chunk) = cursor.take_group()
            {
                // Unlike partial aggregates, the other chunks grow with the data, and are copied once.
                if !matches!(chunk, ScanChunk::Partials { .. }) {
                    bytes += 2 * chunk.bytes();
                    context.check_memory(bytes)?;
                } else if !chunks.is_empty() {
                    bytes += chunk.bytes();
                    context.make_room(bytes)?;
                }
                chunks.push(chunk);
                cursor.load_chunk(false).await?;
            }
        }
        Ok(Some((group, chunks)))
    }

    #[inline]
    fn directed(&self, order: Ordering) -> Ordering {
        if self.descending { order.reverse() } else { order }
    }

    /// Compares rows by time and series key, in the query's direction.
    #[inline]
    fn compare_rows(&self, a: RowRef, b: RowRef) -> Ordering {
        let time = |(cursor, row): RowRef| self.cursors[cursor as usize].times()[row as usize];
        let key = |(cursor, row): RowRef| self.cursors[cursor as usize].series_key(row as usize);
        self.directed(time(a).cmp(&time(b)).then_with(|| key(a).cmp(key(b))))
    }

    fn gather_times(&self, order: &[RowRef]) -> Vec<i64> {
        let times: Vec<&[i64]> = self.cursors.iter().map(StreamCursor::times).collect();
        order.iter().map(|(cursor, row)| times[*cursor as usize][*row as usize]).collect()
    }

    fn gather_columns(&self, order: &[RowRef]) -> Vec<Column> {
        gather(&self.cursors.iter().map(StreamCursor::columns).collect::<Vec<_>>(), order)
    }

    /// Merges the rows of a group until one core's chunk is exhausted. `group_cursors` holds the indexes of
    /// the cursors that are positioned in the group.
    fn merge_group_rows(&mut self, group: ScanGroup, group_cursors: &[usize]) -> MergedChunk {
        let descending = self.descending;
        // Compute the row order first, then copy each column in one pass.
        let mut order: Vec<RowRef> = Vec::new();
        let mut at: Vec<usize> = self.cursors.iter().map(|cursor| cursor.at).collect();
        loop {
            // Find the two cursors with the earliest rows. Rows of the first are taken until they reach the
            // timestamp of the second.
            let mut first: Option<usize> = None;
            let mut second: Option<usize> = None;
            for &index in group_cursors {
                let before = |other: usize| {
                    self.compare_rows((index as u32, at[index] as u32), (other as u32, at[other] as u32))
                        .is_lt()
                };
                if first.is_none_or(before) {
                    second = first;
                    first = Some(index);
                } else if second.is_none_or(before) {
                    second = Some(index);
                }
            }
            let Some(first) = first else { break };
            let times = &self.cursors[first].times()[..self.cursors[first].rows().end];
            let mut end = at[first] + 1;
            if let Some(second) = second {
                let limit = self.cursors[second].times()[at[second]];
                while end < times.len() && (if descending { times[end] > limit } else { times[end] < limit })
                {
                    end += 1;
                }
            }
            order.extend((at[first]..end).map(|row| (first as u32, row as u32)));
            at[first] = end;
            if end >= times.len() {
                // This core's next chunk may precede the other cores' rows.
                break;
            }
        }
        let (times, columns) = (self.gather_times(&order), self.gather_columns(&order));
        for (cursor, at) in self.cursors.iter_mut().zip(at) {
            cursor.at = at;
            if cursor.rows().is_empty() {
                cursor.skip_group();
            }
        }
        MergedChunk { group, run: None, times, columns }
    }
}
