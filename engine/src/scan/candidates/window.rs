//! The candidates of one window.

use std::cell::Cell;
use std::rc::Rc;

use hashbrown::HashMap;
use smallvec::SmallVec;

use crate::data::{Column, ColumnData};
use crate::error::{Error, Result};
use crate::scan::projection::OutputRows;
use crate::scan::request::Selection;

/// The most candidates that a window may have, including ties. Sorting them takes under a millisecond.
const CANDIDATES_MAX: usize = 16 << 10;

/// The memory of a candidate besides its row: its entry with spare capacity, and a map entry.
const CANDIDATE_BYTES: u64 = 96;
/// The memory of a batch for each of its vectors.
const VECTOR_BYTES: u64 = 96;

/// A row's position in the order of the selection. Smaller is better.
pub(super) type Rank = (u64, u64);

const WORST: Rank = (u64::MAX, u64::MAX);

/// Rows that were candidates when they were added. They are freed once none of them is.
pub(super) struct Batch {
    pub rows: OutputRows,
    /// For each row, an index into `series_keys`.
    pub series: SmallVec<u32, 4>,
    pub series_keys: SmallVec<Vec<u8>, 1>,
    /// The memory of all live batches of the table.
    total_bytes: Rc<Cell<u64>>,
}

impl Batch {
    pub(super) fn new(
        rows: OutputRows,
        series: SmallVec<u32, 4>,
        series_keys: SmallVec<Vec<u8>, 1>,
        total_bytes: &Rc<Cell<u64>>,
    ) -> Rc<Self> {
        let batch = Self { rows, series, series_keys, total_bytes: total_bytes.clone() };
        total_bytes.set(total_bytes.get() + batch.bytes());
        Rc::new(batch)
    }

    fn bytes(&self) -> u64 {
        let keys: usize = self.series_keys.iter().map(Vec::len).sum();
        let vectors = 2 + self.rows.columns.len() + self.series_keys.len();
        self.rows.bytes()
            + CANDIDATE_BYTES * self.rows.len() as u64
            + VECTOR_BYTES * vectors as u64
            + keys as u64
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        self.total_bytes.set(self.total_bytes.get() - self.bytes());
    }
}

pub(super) struct Candidate {
    pub rank: Rank,
    pub batch: Rc<Batch>,
    pub row: u32,
}

impl Candidate {
    pub(super) fn time(&self) -> i64 {
        self.batch.rows.times[self.row as usize]
    }

    pub(super) fn series_key(&self) -> &[u8] {
        &self.batch.series_keys[self.batch.series[self.row as usize] as usize]
    }

    /// Returns the values of these tag columns. A missing tag is empty.
    fn tags(&self, columns: &[u32]) -> Vec<&[u8]> {
        let tag = |column: &u32| match &self.batch.rows.columns[*column as usize].data {
            ColumnData::String(values) => values.get(self.row as usize),
            _ => &[],
        };
        columns.iter().map(tag).collect()
    }
}

pub(super) struct WindowCandidates {
    pub candidates: Vec<Candidate>,
    /// No row with a larger rank can be selected.
    cutoff: Rank,
    /// The number of candidates after they were last pruned.
    pruned_len: usize,
    /// The latest series that can contribute only one row, and the rank of its best row so far.
    pub series_best: Option<(u64, Rank)>,
    distinct: Option<Box<DistinctValues>>,
}

/// For each value, the first component of its best rank, and the index of its candidate.
#[derive(Default)]
struct DistinctValues {
    numbers: HashMap<u64, (u64, usize)>,
    strings: HashMap<Vec<u8>, (u64, usize)>,
}

impl Default for WindowCandidates {
    fn default() -> Self {
        Self { candidates: Vec::new(), cutoff: WORST, pruned_len: 0, series_best: None, distinct: None }
    }
}

impl WindowCandidates {
    /// Returns the largest rank with which a row of this series can be selected.
    pub(super) fn cutoff(&self, series: u64) -> Rank {
        match self.series_best {
            Some((best_series, best)) if best_series == series => self.cutoff.min(best),
            _ => self.cutoff,
        }
    }

    /// Returns whether a row with this number and at least this rank would be a later duplicate.
    pub(super) fn has_number(&self, key: u64, rank: u64) -> bool {
        self.distinct.as_ref().and_then(|seen| seen.numbers.get(&key)).is_some_and(|(best, _)| *best <= rank)
    }

    /// If the row is the best one with its value so far, returns the index at which the caller must
    /// [`put`](Self::put) it. `key` is the value's order key.
    #[inline]
    pub(super) fn claim_value(&mut self, column: &Column, row: usize, key: u64, rank: u64) -> Option<usize> {
        let seen = self.distinct.get_or_insert_default();
        let next = seen.numbers.len() + seen.strings.len();
        let (best, index) = match &column.data {
            ColumnData::String(values) => seen.strings.entry_ref(values.get(row)).or_insert((rank, next)),
            _ => seen.numbers.entry(key).or_insert((rank, next)),
        };
        (*index == next || rank < *best).then(|| {
            *best = rank;
            *index
        })
    }

    /// Stores the candidate of a distinct value. Values must be put in the order in which they were claimed.
    pub(super) fn put(&mut self, index: usize, candidate: Candidate) -> Result<()> {
        match self.candidates.get_mut(index) {
            Some(previous) => *previous = candidate,
            None => self.candidates.push(candidate),
        }
        self.check_limit()
    }

    /// Adds a ranked candidate.
    pub(super) fn push(&mut self, candidate: Candidate, selection: &Selection) -> Result<()> {
        if candidate.rank > self.cutoff {
            return Ok(());
        }
        self.candidates.push(candidate);
        if self.candidates.len() < (selection.count as usize).max(self.pruned_len * 3 / 2) {
            return Ok(());
        }
        self.prune(selection);
        self.check_limit()
    }

    /// Removes the ranked candidates that can no longer be selected.
    pub(super) fn prune(&mut self, selection: &Selection) {
        if self.distinct.is_some() || self.candidates.len() == self.pruned_len {
            return;
        }
        self.candidates.sort_by_key(|candidate| candidate.rank);
        let count = selection.count as usize;
        if selection.best_per_tags.is_empty() {
            self.cutoff = self.candidates.get(count - 1).map_or(self.cutoff, |last| last.rank);
        } else {
            let mut best: HashMap<Vec<&[u8]>, Rank> = HashMap::new();
            let mut is_best = Vec::with_capacity(self.candidates.len());
            for candidate in &self.candidates {
                let rank = *best.entry(candidate.tags(&selection.best_per_tags)).or_insert(candidate.rank);
                is_best.push(rank == candidate.rank);
                if best.len() == count {
                    self.cutoff = self.cutoff.min(candidate.rank);
                }
            }
            drop(best);
            let mut is_best = is_best.into_iter();
            self.candidates.retain(|_| is_best.next() == Some(true));
        }
        self.pruned_len = self.candidates.partition_point(|candidate| candidate.rank <= self.cutoff);
        self.candidates.truncate(self.pruned_len);
    }

    fn check_limit(&self) -> Result<()> {
        let (requested, max) = (self.candidates.len() as u64, CANDIDATES_MAX as u64);
        if requested > max {
            return Err(Error::Limit { name: "candidate rows per window".into(), requested, max });
        }
        Ok(())
    }
}
