//! Reads the series of [runs](RowBatch) in place. The input of a counter function is grouped by all tags, so
//! copying each series out of its run would cost more than the function itself.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;

use crate::error::Result;
use crate::exec::row_stream::RowStream;
use crate::rows::{RowBatch, column_bytes};

/// Estimated cost of passing on a slice and comparing its tags, in nanoseconds.
pub(super) const SLICE_NS: u64 = 300;

/// The rows of one series in a batch.
#[derive(Clone)]
pub(super) struct Slice {
    pub batch: Rc<RowBatch>,
    /// The index of the series, if the batch is a run.
    at: usize,
}

impl Slice {
    pub(super) fn name(&self) -> &[u8] {
        &self.batch.series.name
    }

    #[inline]
    pub(super) fn tag(&self, tag: usize) -> &[u8] {
        match &self.batch.run {
            Some(run) => run.values(self.at).get(tag),
            None => &self.batch.series.tags[tag],
        }
    }

    pub(super) fn tags(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.batch.series.tags.len()).map(|tag| self.tag(tag))
    }

    pub(super) fn rows(&self) -> Range<usize> {
        self.batch.run.as_ref().map_or(0..self.batch.times.len(), |run| run.rows(self.at))
    }

    /// Returns the slice's share of the batch's timestamps and values.
    pub(super) fn row_bytes(&self) -> u64 {
        let RowBatch { times, columns, .. } = &*self.batch;
        let bytes = size_of_val(&times[..]) as u64 + columns.iter().map(column_bytes).sum::<u64>();
        bytes * self.rows().len() as u64 / times.len() as u64
    }

    pub(super) fn compare_series(&self, other: &Self) -> Ordering {
        self.name().cmp(other.name()).then_with(|| self.tags().cmp(other.tags()))
    }

    pub(super) fn is_same_series(&self, other: &Self) -> bool {
        match Rc::ptr_eq(&self.batch, &other.batch) {
            true => self.at == other.at,
            false => self.compare_series(other).is_eq(),
        }
    }
}

pub(super) trait SliceSource {
    /// Returns the next slices, or none at the end.
    fn next_slices(&mut self) -> Pin<Box<dyn Future<Output = Result<VecDeque<Slice>>> + '_>>;
}

impl SliceSource for Box<dyn RowStream + '_> {
    fn next_slices(&mut self) -> Pin<Box<dyn Future<Output = Result<VecDeque<Slice>>> + '_>> {
        Box::pin(async {
            let Some(batch) = self.next_run_boxed().await?.map(Rc::new) else { return Ok(VecDeque::new()) };
            let count = batch.run.as_ref().map_or(1, |run| run.len());
            Ok((0..count).map(|at| Slice { batch: batch.clone(), at }).collect())
        })
    }
}

/// Reads a source one slice at a time. The caller accounts for the CPU time of each.
pub(super) struct SliceCursor<'a> {
    /// `None` once it has ended.
    source: Option<Box<dyn SliceSource + 'a>>,
    ready: VecDeque<Slice>,
}

impl<'a> SliceCursor<'a> {
    pub(super) fn new(source: impl SliceSource + 'a) -> Self {
        Self { source: Some(Box::new(source)), ready: VecDeque::new() }
    }

    pub(super) async fn peek(&mut self) -> Result<Option<&Slice>> {
        if let Some(source) = self.source.as_mut().filter(|_| self.ready.is_empty()) {
            self.ready = source.next_slices().await?;
            self.source.take_if(|_| self.ready.is_empty());
        }
        Ok(self.ready.front())
    }

    /// Returns the next slice if it satisfies `is_wanted`.
    pub(super) async fn next_if(&mut self, is_wanted: impl FnOnce(&Slice) -> bool) -> Result<Option<Slice>> {
        Ok(if self.peek().await?.is_some_and(is_wanted) { self.ready.pop_front() } else { None })
    }
}
