//! Merges the output of the cores: rows by group, time and series, and partial aggregates by group and
//! window.
//!
//! Each core returns its chunks in order, so only one chunk per core is buffered.
//!
//! A group is one GROUP BY tag set. A partial aggregate is one core's result for a window, such as its sum
//! and count for a mean. Ties are rows with equal timestamps. To let the merge order ties as InfluxDB does, a
//! core can send each series' next row ahead of time order (a lookahead row); see [`super::tie_order`].

use std::cmp::Ordering;
use std::rc::Rc;

use tidemark_engine::model::Column;
use tidemark_engine::scan::gather::{RowRef, gather};
use tidemark_engine::scan::partial::merge_partials;
use tidemark_engine::scan::request::{PartialColumn, PartialKind, ScanChunk, ScanGroup};
use tidemark_engine::task::yield_budget::YieldBudget;

use super::series_limit::TagSets;
use super::tie_order::{MergeStep, TieMerger, TieOrder};
use crate::error::Result;
use crate::rows;
use crate::source::ChunkStream;

/// Merges the per-core streams of one scan.
pub(crate) struct MergedScan<S> {
    heads: Vec<StreamCursor<S>>,
    descending: bool,
    kinds: Vec<PartialKind>,
    /// The window start for a query without GROUP BY time(). Each stream covers part of the time range and
    /// reports its own start, which this value overrides.
    single_window_start: Option<i64>,
    /// Set if the cores send lookahead rows and ties must follow InfluxDB's order.
    tie_order: Option<TieOrder>,
    /// The tag set that is being merged in tie order.
    tie_merger: Option<(ScanGroup, TieMerger)>,
}

struct StreamCursor<S> {
    stream: S,
    /// The tag sets to return, matched against a prefix of the group's values. `None` returns all.
    allowed_tag_sets: Option<Rc<TagSets>>,
    chunk: Option<ScanChunk>,
    /// The number of rows consumed from `chunk`.
    at: usize,
    ended: bool,
}

/// A chunk of merged output.
#[derive(Debug)]
pub(crate) enum MergedChunk {
    Rows { group: ScanGroup, times: Vec<i64>, columns: Vec<Column> },
    Partials { group: ScanGroup, windows: Vec<i64>, partials: Vec<PartialColumn> },
}

impl<S: ChunkStream> StreamCursor<S> {
    async fn fill(&mut self, descending: bool) -> Result<()> {
        while self.chunk.is_none() && !self.ended {
            match self.stream.next().await? {
                None => self.ended = true,
                Some(chunk) => {
                    let (group, empty) = match &chunk {
                        ScanChunk::Rows { group, times, .. } => (group, times.is_empty()),
                        ScanChunk::Partials { group, windows, .. } => (group, windows.is_empty()),
                    };
                    if !empty
                        && self.allowed_tag_sets.as_ref().is_none_or(|allowed| contains_group(allowed, group))
                    {
                        self.chunk = Some(if descending { reverse_ties(chunk) } else { chunk });
                        self.at = 0;
                    }
                }
            }
        }
        Ok(())
    }

    #[inline]
    fn group(&self) -> Option<&ScanGroup> {
        self.chunk.as_ref().map(|chunk| match chunk {
            ScanChunk::Rows { group, .. } | ScanChunk::Partials { group, .. } => group,
        })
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
    /// Creates a merge of `streams`. `kinds` lists the request's partial aggregates.
    pub(crate) fn new(streams: Vec<S>, descending: bool, kinds: Vec<PartialKind>) -> Self {
        let head = |stream| StreamCursor { stream, allowed_tag_sets: None, chunk: None, at: 0, ended: false };
        Self {
            heads: streams.into_iter().map(head).collect(),
            descending,
            kinds,
            single_window_start: None,
            tie_order: None,
            tie_merger: None,
        }
    }

    /// Creates a merge of streams that each cover part of the time range and may be restricted to some tag
    /// sets. `single_window_start` is the start of the range if the query has no interval.
    pub(crate) fn for_sub_ranges(
        streams: Vec<(S, Option<Rc<TagSets>>)>,
        descending: bool,
        kinds: Vec<PartialKind>,
        single_window_start: Option<i64>,
    ) -> Self {
        let head = |(stream, allowed)| StreamCursor {
            stream,
            allowed_tag_sets: allowed,
            chunk: None,
            at: 0,
            ended: false,
        };
        Self {
            heads: streams.into_iter().map(head).collect(),
            descending,
            kinds,
            single_window_start,
            tie_order: None,
            tie_merger: None,
        }
    }

    /// Orders ties as InfluxDB does. The streams must send lookahead rows.
    pub(crate) fn with_tie_order(mut self, order: TieOrder) -> Self {
        self.tie_order = Some(order);
        self
    }

    /// Returns the summed peak memory of the streams that have finished.
    pub(crate) fn peak_bytes(&self) -> u64 {
        self.heads.iter().map(|head| head.stream.peak_bytes()).sum()
    }

    /// Returns the next chunk. Groups are ordered, as are the rows within a group.
    pub(crate) async fn next(&mut self) -> Result<Option<MergedChunk>> {
        if self.tie_merger.is_some()
            && let Some(rows) = self.tied_rows().await?
        {
            return Ok(Some(rows));
        }
        // Lookahead rows are not in time order and must not be reordered.
        let reverses_ties = self.descending && self.tie_order.is_none();
        for head in &mut self.heads {
            head.fill(reverses_ties).await?;
        }
        let mut next_group: Option<&ScanGroup> = None;
        for head in &self.heads {
            if let Some(group) = head.group()
                && next_group.is_none_or(|next_group| {
                    group.cmp(next_group) == if self.descending { Ordering::Greater } else { Ordering::Less }
                })
            {
                next_group = Some(group);
            }
        }
        let Some(group) = next_group.cloned() else { return Ok(None) };
        if let Some(order) = &self.tie_order {
            self.tie_merger = Some((group, TieMerger::new(order.clone(), self.heads.len())));
            return self.tied_rows().await;
        }
        let mut group_heads = Vec::new();
        for (at, head) in self.heads.iter().enumerate() {
            if head.group() == Some(&group) {
                group_heads.push(at);
            }
        }
        match self.heads[group_heads[0]].chunk {
            Some(ScanChunk::Partials { .. }) => self.partials(group, &group_heads).await.map(Some),
            _ => Ok(Some(self.rows(group, &group_heads))),
        }
    }

    /// Returns the next rows of the current tag set, or `None` at its end.
    async fn tied_rows(&mut self) -> Result<Option<MergedChunk>> {
        let Some((group, ties)) = &mut self.tie_merger else { return Ok(None) };
        while let MergeStep::NeedsChunk(stream) = ties.step() {
            let head = &mut self.heads[stream];
            head.fill(false).await?;
            if head.group() == Some(&*group)
                && let Some(chunk) = head.chunk.take()
            {
                ties.push_chunk(stream, chunk);
            } else {
                ties.end_stream(stream);
            }
        }
        match ties.rows() {
            Some((times, columns)) => Ok(Some(MergedChunk::Rows { group: group.clone(), times, columns })),
            None => {
                let Some((group, ties)) = self.tie_merger.take() else { return Ok(None) };
                // `first` and `last` do not need the remaining rows of the tag set.
                for head in self.heads.iter_mut().filter(|_| ties.is_first_last()) {
                    while head.group() == Some(&group) {
                        head.chunk = None;
                        head.fill(false).await?;
                    }
                }
                Ok(None)
            }
        }
    }

    /// Reads and merges all partial aggregates of a group from every core.
    async fn partials(&mut self, group: ScanGroup, group_heads: &[usize]) -> Result<MergedChunk> {
        let mut parts: Vec<(Vec<i64>, Vec<PartialColumn>)> = Vec::new();
        for &index in group_heads {
            let head = &mut self.heads[index];
            while head.group() == Some(&group) {
                if let Some(ScanChunk::Partials { mut windows, partials, .. }) = head.chunk.take() {
                    if let Some(start) = self.single_window_start {
                        windows.fill(start);
                    }
                    parts.push((windows, partials));
                }
                head.fill(self.descending).await?;
            }
        }
        if parts.len() == 1
            && let Some((windows, partials)) = parts.pop()
        {
            return Ok(MergedChunk::Partials { group, windows, partials });
        }
        let parts: Vec<(&[i64], &[PartialColumn])> =
            parts.iter().map(|(windows, partials)| (windows.as_slice(), partials.as_slice())).collect();
        let (windows, partials) =
            merge_partials(&self.kinds, self.descending, &parts, &YieldBudget::new()).await;
        Ok(MergedChunk::Partials { group, windows, partials })
    }

    /// Merges the rows of a group until one core's chunk is exhausted.
    fn rows(&mut self, group: ScanGroup, group_heads: &[usize]) -> MergedChunk {
        if let [index] = group_heads {
            let head = &mut self.heads[*index];
            let at = head.at;
            if let Some(ScanChunk::Rows { mut times, mut columns, .. }) = head.chunk.take() {
                if at > 0 {
                    columns = columns.iter().map(|column| rows::slice(column, at..times.len())).collect();
                    times.drain(..at);
                }
                return MergedChunk::Rows { group, times, columns };
            }
            return MergedChunk::Rows { group, times: Vec::new(), columns: Vec::new() };
        }
        let descending = self.descending;
        // Compute the row order first, then copy each column in one pass.
        let mut order: Vec<RowRef> = Vec::new();
        let mut at: Vec<usize> = self.heads.iter().map(|head| head.at).collect();
        loop {
            // Find the two cursors with the earliest rows. The first can advance until it reaches the second.
            let mut first: Option<usize> = None;
            let mut second: Option<usize> = None;
            for &index in group_heads {
                let before =
                    |other: usize| precedes(&self.heads, (index, at[index]), (other, at[other]), descending);
                if first.is_none_or(before) {
                    second = first;
                    first = Some(index);
                } else if second.is_none_or(before) {
                    second = Some(index);
                }
            }
            let Some(first) = first else { break };
            let times = self.heads[first].times();
            let mut end = at[first] + 1;
            if let Some(second) = second {
                let limit = self.heads[second].times()[at[second]];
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
            order.iter().map(|(head, row)| self.heads[*head as usize].times()[*row as usize]).collect();
        let chunks: Vec<&[Column]> = self.heads.iter().map(StreamCursor::columns).collect();
        let columns = gather(&chunks, &order);
        for (head, at) in self.heads.iter_mut().zip(at) {
            head.at = at;
            if head.at >= head.times().len() {
                head.chunk = None;
            }
        }
        MergedChunk::Rows { group, times, columns }
    }
}

/// Returns whether a prefix of the group's values is one of the tag sets.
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
    let mut at = 0;
    while at < times.len() {
        let end = at + times[at..].iter().take_while(|time| **time == times[at]).count();
        order[at..end].reverse();
        at = end;
    }
    let columns = columns.iter().map(|column| rows::take(column, &order)).collect();
    let series = order.iter().filter_map(|row| series.get(*row).copied()).collect();
    ScanChunk::Rows { group, times, columns, series, series_keys }
}

/// Returns whether row `a` sorts before row `b` by time and series key, in the query's direction. Each is a
/// pair of cursor index and row index.
fn precedes<S>(heads: &[StreamCursor<S>], a: (usize, usize), b: (usize, usize), descending: bool) -> bool {
    let (
        Some(ScanChunk::Rows { times, series, series_keys, .. }),
        Some(ScanChunk::Rows { times: b_times, series: b_series, series_keys: b_keys, .. }),
    ) = (&heads[a.0].chunk, &heads[b.0].chunk)
    else {
        return false;
    };
    let by_time = times[a.1].cmp(&b_times[b.1]);
    let order =
        by_time.then_with(|| series_keys.get(series[a.1] as usize).cmp(&b_keys.get(b_series[b.1] as usize)));
    if descending { order.is_gt() } else { order.is_lt() }
}
