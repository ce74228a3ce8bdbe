//! Merges the output of the cores: rows by group, time and series, and other results by group.
//!
//! Each core returns its chunks in order, so only one chunk of rows per core is buffered.
//!
//! A group is one GROUP BY tag set. Ties are rows with equal timestamps. To let the merge order ties as
//! InfluxDB does, a core can send each series' next row ahead of time order (a lookahead row); see
//! [`super::tie_order`].

use std::rc::Rc;

use tidemark_engine::model::Column;
use tidemark_engine::scan::gather::{RowRef, gather};
use tidemark_engine::scan::request::{ScanChunk, ScanGroup};

use super::series_limit::TagSets;
use super::tie_order::{MergeStep, TieMerger, TieOrder};
use crate::context::QueryContext;
use crate::error::Result;
use crate::rows;
use crate::source::ChunkStream;

/// Merges the per-core streams of one scan.
pub(crate) struct MergedScan<S> {
    cursors: Vec<StreamCursor<S>>,
    descending: bool,
    /// Set if the cores send lookahead rows and ties must follow InfluxDB's order.
    tie_order: Option<TieOrder>,
    /// The tag set that is being merged in tie order.
    tie_merger: Option<(ScanGroup, TieMerger)>,
}

/// The read position in one core's stream.
struct StreamCursor<S> {
    stream: S,
    /// The tag sets to return, or `None` for all. Only the leading tag values of a group are compared,
    /// because a subquery may group by more tags than the outer query.
    allowed_tag_sets: Option<Rc<TagSets>>,
    chunk: Option<ScanChunk>,
    /// The number of rows consumed from `chunk`.
    at: usize,
    ended: bool,
}

/// A chunk of merged output.
#[derive(Debug)]
pub(crate) struct MergedChunk {
    pub group: ScanGroup,
    pub times: Vec<i64>,
    pub columns: Vec<Column>,
}

impl<S: ChunkStream> StreamCursor<S> {
    /// Reads the next non-empty chunk of an allowed tag set, unless a chunk is already loaded. If
    /// `reverses_ties` is set, reverses the order of rows with equal timestamps.
    async fn load_chunk(&mut self, reverses_ties: bool) -> Result<()> {
        while self.chunk.is_none() && !self.ended {
            match self.stream.next().await? {
                None => self.ended = true,
                Some(chunk) => {
                    let group = chunk.group();
                    if !chunk.is_empty()
                        && self.allowed_tag_sets.as_ref().is_none_or(|allowed| contains_group(allowed, group))
                    {
                        self.chunk = Some(if reverses_ties { reverse_ties(chunk) } else { chunk });
                        self.at = 0;
                    }
                }
            }
        }
        Ok(())
    }

    /// Takes the remaining rows of the current chunk.
    fn take_rows(&mut self) -> Option<MergedChunk> {
        let (group, mut times, mut columns) = match self.chunk.take()? {
            ScanChunk::Rows { group, times, columns, .. } => (group, times, columns),
            other => (other.group().clone(), Vec::new(), Vec::new()),
        };
        if self.at > 0 {
            columns = columns.iter().map(|column| rows::slice(column, self.at..times.len())).collect();
            times.drain(..self.at);
        }
        Some(MergedChunk { group, times, columns })
    }

    #[inline]
    fn group(&self) -> Option<&ScanGroup> {
        self.chunk.as_ref().map(ScanChunk::group)
    }

    /// Returns the timestamps of the current chunk, or an empty slice if it holds no rows.
    #[inline]
    fn times(&self) -> &[i64] {
        match &self.chunk {
            Some(ScanChunk::Rows { times, .. }) => times,
            _ => &[],
        }
    }

    #[inline]
    fn columns(&self) -> &[Column] {
        match &self.chunk {
            Some(ScanChunk::Rows { columns, .. }) => columns,
            _ => &[],
        }
    }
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
        let cursor = |(stream, allowed_tag_sets)| StreamCursor {
            stream,
            allowed_tag_sets,
            chunk: None,
            at: 0,
            ended: false,
        };
        Self {
            cursors: streams.into_iter().map(cursor).collect(),
            descending,
            tie_order: None,
            tie_merger: None,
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

    /// Returns the next chunk. Groups are ordered, as are the rows within a group.
    pub(crate) async fn next(&mut self) -> Result<Option<MergedChunk>> {
        if self.tie_merger.is_some()
            && let Some(rows) = self.next_rows_in_tie_order().await?
        {
            return Ok(Some(rows));
        }
        // Lookahead rows are not in time order and must not be reordered.
        let reverses_ties = self.descending && self.tie_order.is_none();
        let Some(first) = self.first_cursor(reverses_ties).await? else { return Ok(None) };
        let group = self.cursors[first].group();
        if self.tie_order.is_none() && self.cursors[first + 1..].iter().all(|other| other.group() != group) {
            return Ok(self.cursors[first].take_rows());
        }
        let Some(group) = group.cloned() else { return Ok(None) };
        if let Some(order) = &self.tie_order {
            self.tie_merger = Some((group, TieMerger::new(order.clone(), self.cursors.len())));
            return self.next_rows_in_tie_order().await;
        }
        let is_in_group = |at: &usize| self.cursors[*at].group() == Some(&group);
        let group_cursors: Vec<usize> = (0..self.cursors.len()).filter(is_in_group).collect();
        Ok(Some(self.merge_group_rows(group, &group_cursors)))
    }

    /// Loads a chunk of every stream, and returns the index of the first cursor in the earliest group.
    async fn first_cursor(&mut self, reverses_ties: bool) -> Result<Option<usize>> {
        for cursor in self.cursors.iter_mut().filter(|cursor| cursor.chunk.is_none()) {
            cursor.load_chunk(reverses_ties).await?;
        }
        let groups = self.cursors.iter().enumerate().filter_map(|(at, cursor)| Some((at, cursor.group()?)));
        let first = groups.min_by(|(_, a), (_, b)| if self.descending { b.cmp(a) } else { a.cmp(b) });
        Ok(first.map(|(at, _)| at))
    }

    /// Returns the group that [`next_group`](Self::next_group) will return.
    pub(crate) async fn peek_group(&mut self) -> Result<Option<&ScanGroup>> {
        Ok(self.first_cursor(false).await?.and_then(|first| self.cursors[first].group()))
    }

    /// Returns the next rows of the current tag set, or `None` at its end.
    async fn next_rows_in_tie_order(&mut self) -> Result<Option<MergedChunk>> {
        let Some((group, tie_merger)) = &mut self.tie_merger else { return Ok(None) };
        while let MergeStep::NeedsChunk(stream) = tie_merger.step() {
            let cursor = &mut self.cursors[stream];
            cursor.load_chunk(false).await?;
            if cursor.group() == Some(&*group)
                && let Some(chunk) = cursor.chunk.take()
            {
                tie_merger.push_chunk(stream, chunk);
            } else {
                tie_merger.end_stream(stream);
            }
        }
        match tie_merger.take_rows() {
            Some((times, columns)) => Ok(Some(MergedChunk { group: group.clone(), times, columns })),
            None => {
                let Some((group, tie_merger)) = self.tie_merger.take() else { return Ok(None) };
                // `first` and `last` do not need the remaining rows of the tag set.
                for cursor in self.cursors.iter_mut().filter(|_| tie_merger.is_first_last()) {
                    cursor.load_chunk(false).await?;
                    while cursor.group() == Some(&group) {
                        cursor.chunk = None;
                        cursor.load_chunk(false).await?;
                    }
                }
                Ok(None)
            }
        }
    }

    /// Returns all chunks of the next group, without merging them. Do not mix with [`next`](Self::next).
    /// The group is moved out of the first chunk.
    pub(crate) async fn next_group(
        &mut self,
        context: &QueryContext,
    ) -> Result<Option<(ScanGroup, Vec<ScanChunk>)>> {
        let Some(first) = self.first_cursor(false).await? else { return Ok(None) };
        let (mut chunks, mut bytes) = (Vec::<ScanChunk>::new(), 0);
        for cursor in &mut self.cursors[first..] {
            while let Some(chunk) = cursor
                .chunk
                .take_if(|chunk| chunks.first().is_none_or(|first| first.group() == chunk.group()))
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
        let (ScanChunk::Rows { group, .. }
        | ScanChunk::Partials { group, .. }
        | ScanChunk::Summaries { group, .. }) = &mut chunks[0];
        Ok(Some((ScanGroup { values: std::mem::take(&mut group.values) }, chunks)))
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
                    precedes(&self.cursors, (index, at[index]), (other, at[other]), descending)
                };
                if first.is_none_or(before) {
                    second = first;
                    first = Some(index);
                } else if second.is_none_or(before) {
                    second = Some(index);
                }
            }
            let Some(first) = first else { break };
            let times = self.cursors[first].times();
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
        let times =
            order.iter().map(|(cursor, row)| self.cursors[*cursor as usize].times()[*row as usize]).collect();
        let chunks: Vec<&[Column]> = self.cursors.iter().map(StreamCursor::columns).collect();
        let columns = gather(&chunks, &order);
        for (cursor, at) in self.cursors.iter_mut().zip(at) {
            cursor.at = at;
            if cursor.at >= cursor.times().len() {
                cursor.chunk = None;
            }
        }
        MergedChunk { group, times, columns }
    }
}

/// Returns whether the group's first tag values equal one of the allowed tag sets.
#[inline]
fn contains_group(allowed: &TagSets, group: &ScanGroup) -> bool {
    allowed
        .first()
        .is_some_and(|tag_set| allowed.contains(&group.values[..tag_set.len().min(group.values.len())]))
}

/// Reverses each run of equal timestamps. Cores send ties in ascending series order, but descending queries
/// need the opposite.
fn reverse_ties(chunk: ScanChunk) -> ScanChunk {
    let ScanChunk::Rows { group, times, columns, series, series_keys } = chunk else { return chunk };
    if !times.windows(2).any(|pair| pair[0] == pair[1]) {
        return ScanChunk::Rows { group, times, columns, series, series_keys };
    }
    let mut order: Vec<usize> = (0..times.len()).collect();
    order.chunk_by_mut(|a, b| times[*a] == times[*b]).for_each(|run| run.reverse());
    let columns = columns.iter().map(|column| rows::take(column, &order)).collect();
    let series = order.iter().filter_map(|row| series.get(*row).copied()).collect();
    ScanChunk::Rows { group, times, columns, series, series_keys }
}

/// Returns whether row `a` sorts before row `b` by time and series key, in the query's direction. Each is a
/// pair of cursor index and row index.
fn precedes<S>(cursors: &[StreamCursor<S>], a: (usize, usize), b: (usize, usize), descending: bool) -> bool {
    let (
        Some(ScanChunk::Rows { times, series, series_keys, .. }),
        Some(ScanChunk::Rows { times: b_times, series: b_series, series_keys: b_keys, .. }),
    ) = (&cursors[a.0].chunk, &cursors[b.0].chunk)
    else {
        return false;
    };
    let by_time = times[a.1].cmp(&b_times[b.1]);
    let order =
        by_time.then_with(|| series_keys.get(series[a.1] as usize).cmp(&b_keys.get(b_series[b.1] as usize)));
    if descending { order.is_gt() } else { order.is_lt() }
}
