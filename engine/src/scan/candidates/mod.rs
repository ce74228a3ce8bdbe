//! Reduces the rows of a tag set to its *candidates*: the rows that a selector such as `top` may return.
//!
//! The selector gives the same result on the candidates as on all rows. Rows that tie with the last selected
//! row are candidates too, so that the query layer alone decides among them. Each core fills a
//! [`CandidateTable`] from its series, and the coordinator fills another from the cores' candidates.

mod read;
mod window;

use std::cell::Cell;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::ops::Range;
use std::rc::Rc;

use hashbrown::HashTable;
use smallvec::SmallVec;
use tidemark_model::series_key;

pub(crate) use self::read::read_tag_set;
use self::window::{Batch, Candidate, Rank, WindowCandidates};
use super::chunk::chunk_rows;
use super::open_chunk::OpenChunk;
use super::order_key;
use super::projection::OutputRows;
use super::request::{Ranking, ScanChunk, ScanGroup, Selection};
use super::rows::pick_rows;
use super::window::{runs, window_bounds};
use crate::data::{Column, kernel};
use crate::error::Result;
use crate::task::YieldBudget;

/// Approximate cost in nanoseconds of storing, sorting or copying a candidate.
pub const CANDIDATE_NS: u64 = 150;
/// The memory of a window besides its candidates.
const WINDOW_BYTES: u64 = 320;

/// The candidates of one tag set.
pub struct CandidateTable {
    selection: Selection,
    descending: bool,
    /// By start time, or at 0 if there are no windows.
    windows: BTreeMap<i64, WindowCandidates>,
    batch_bytes: Rc<Cell<u64>>,
    /// The number of the series that is being added.
    series: u64,
    /// Buffers for the order keys of the rows being added, and for the best of those rows.
    keys: Vec<u64>,
    best: BinaryHeap<(Rank, usize)>,
    picks: Vec<Pick>,
    /// The indexes of this tag set's series keys in the chunk being filled. Most tag sets have only the
    /// first, which needs no hash.
    first_key: Option<u32>,
    chunk_keys: HashTable<u32>,
}

/// A row that is about to become a candidate.
struct Pick {
    window: i64,
    row: usize,
    rank: Rank,
    /// For [`Ranking::Distinct`], the index of the value's candidate.
    index: Option<usize>,
}

impl CandidateTable {
    pub fn new(selection: Selection, descending: bool) -> Self {
        let (windows, batch_bytes, keys, best, picks, chunk_keys) = Default::default();
        Self {
            selection,
            descending,
            windows,
            batch_bytes,
            series: 0,
            keys,
            best,
            picks,
            first_key: None,
            chunk_keys,
        }
    }

    pub fn bytes(&self) -> u64 {
        // A distinct string is also a key of a map.
        let copies = if self.selection.ranking == Ranking::Distinct { 2 } else { 1 };
        copies * self.batch_bytes.get() + WINDOW_BYTES * self.windows.len() as u64
    }

    /// Must be called before the first [`add_rows`](Self::add_rows) of each series.
    pub fn begin_series(&mut self) {
        self.series += 1;
    }

    /// Adds rows of the current series, which must be in ascending time order. Returns how many became
    /// candidates. Fails with `Error::Limit` if a window has too many.
    pub fn add_rows(&mut self, series_key: &[u8], times: &[i64], columns: &[Column]) -> Result<usize> {
        let column = &columns[self.selection.column as usize];
        order_key::replace_for_comparison(column, &mut self.keys);
        let ranker = self.ranker(series_key);
        let is_best_only = !self.selection.best_per_tags.is_empty();
        let count = if is_best_only { 1 } else { self.selection.count as usize };
        let (keys, picks, best) = (&self.keys, &mut self.picks, &mut self.best);
        picks.clear();
        for run in runs(self.selection.window, 0, times) {
            let window = self.windows.entry(run.start).or_default();
            if ranker.ranking == Ranking::Distinct {
                let claim = |row: usize| {
                    let rank = ranker.rank(times[row], keys[row]);
                    let index = Some(window.claim_value(column, row, keys[row], rank.0)?);
                    Some(Pick { window: run.start, row, rank, index })
                };
                let rows = run.rows.filter(|row| column.is_present(*row));
                match self.descending {
                    true => picks.extend(rows.rev().filter_map(claim)),
                    false => picks.extend(rows.filter_map(claim)),
                }
                continue;
            }
            ranker.find_best(times, keys, column, run.rows, count, window.cutoff(self.series), best);
            if let Some((rank, _)) = best.peek().filter(|_| is_best_only) {
                window.series_best = Some((self.series, *rank));
            }
            picks.extend(best.drain().map(|(rank, row)| Pick { window: run.start, row, rank, index: None }));
        }
        if !picks.is_empty() {
            self.store(series_key, times, columns)?;
        }
        Ok(self.picks.len())
    }

    fn store(&mut self, series_key: &[u8], times: &[i64], columns: &[Column]) -> Result<()> {
        // A distinct value by itself does not show its series.
        let is_anonymous = self.selection.ranking == Ranking::Distinct && columns.len() == 1;
        let (picks, series_key) = (&self.picks, if is_anonymous { &[] } else { series_key });
        let rows: SmallVec<usize, 8> = picks.iter().map(|pick| pick.row).collect();
        let rows = pick_rows(times, columns, &rows);
        let batch = Batch::new(
            rows,
            smallvec::from_elem(0, picks.len()),
            [series_key.to_vec()].into(),
            &self.batch_bytes,
        );
        for (pick, row) in picks.iter().zip(0..) {
            let window = self.windows.entry(pick.window).or_default();
            let candidate = Candidate { rank: pick.rank, batch: batch.clone(), row };
            match pick.index {
                Some(index) => window.put(index, candidate)?,
                None => window.push(candidate, &self.selection)?,
            }
        }
        Ok(())
    }

    /// Adds a chunk of another table's result for the same tag set. Returns its number of rows.
    pub fn add_chunk(&mut self, chunk: ScanChunk) -> Result<usize> {
        let ScanChunk::Rows { times, columns, series, series_keys, .. } = chunk else { return Ok(0) };
        let rankers: Vec<Ranker> = series_keys.iter().map(|key| self.ranker(key)).collect();
        let series_keys = series_keys.iter().map(<[u8]>::to_vec).collect();
        let batch = Batch::new(OutputRows { times, columns }, series.into(), series_keys, &self.batch_bytes);
        let column = &batch.rows.columns[self.selection.column as usize];
        for (row, key) in order_key::for_comparison(column).into_iter().enumerate() {
            let time = batch.rows.times[row];
            let rank = rankers[batch.series[row] as usize].rank(time, key);
            let start = self.selection.window.map_or(0, |window| window_bounds(window, time).0);
            let window = self.windows.entry(start).or_default();
            let candidate = Candidate { rank, batch: batch.clone(), row: row as u32 };
            if self.selection.ranking != Ranking::Distinct {
                window.push(candidate, &self.selection)?;
            } else if let Some(index) = window.claim_value(column, row, key, rank.0) {
                window.put(index, candidate)?;
            }
        }
        Ok(batch.rows.len())
    }

    /// Returns the candidates by time and series key, or in the reverse order if descending. Distinct values
    /// with the same time are ordered by their order keys instead.
    pub async fn finish(mut self, group: &ScanGroup, yield_budget: &YieldBudget) -> Vec<ScanChunk> {
        let (mut chunk, mut chunks) = (OpenChunk::default(), VecDeque::new());
        self.drain_into(group, yield_budget, &mut chunk, &mut chunks).await;
        chunk.flush(&mut chunks);
        chunks.into()
    }

    /// Moves the candidates to `chunk`, and complete chunks to `out`. The table can then take another tag
    /// set.
    pub(crate) async fn drain_into(
        &mut self,
        group: &ScanGroup,
        yield_budget: &YieldBudget,
        chunk: &mut OpenChunk,
        out: &mut VecDeque<ScanChunk>,
    ) {
        self.first_key = None;
        let mut count = 0;
        while let Some((_, mut window)) =
            if self.descending { self.windows.pop_last() } else { self.windows.pop_first() }
        {
            window.prune(&self.selection);
            if self.selection.ranking == Ranking::Distinct {
                window.candidates.sort_by_key(|candidate| candidate.rank);
            } else {
                window.candidates.sort_unstable_by(|a, b| {
                    let order = a.time().cmp(&b.time()).then_with(|| a.series_key().cmp(b.series_key()));
                    if self.descending { order.reverse() } else { order }
                });
            }
            yield_budget.consume(CANDIDATE_NS * (1 + window.candidates.len() as u64)).await;
            for candidate in window.candidates {
                self.append(&candidate, chunk);
                count += 1;
                if count >= chunk_rows(chunk.rows.columns.len()) {
                    chunk.end_tag_set(group, out);
                    self.first_key = None;
                    yield_budget.consume(CANDIDATE_NS * std::mem::take(&mut count) as u64).await;
                }
            }
        }
        chunk.bytes = chunk.rows.bytes() as usize + chunk.keys.size();
        chunk.end_tag_set(group, out);
    }

    fn append(&mut self, candidate: &Candidate, chunk: &mut OpenChunk) {
        let (key, row, new) = (candidate.series_key(), candidate.row as usize, chunk.keys.len() as u32);
        let key_at = |at: &u32| chunk.keys.get(*at as usize);
        let index = match self.first_key {
            None => {
                self.chunk_keys.clear();
                *self.first_key.insert(new)
            }
            Some(first) if is_same_key(key_at(&first), key) => first,
            Some(_) => {
                let hash_at = |at: &u32| series_key::hash(key_at(at));
                let entry = self.chunk_keys.entry(series_key::hash(key), |at| key_at(at) == key, hash_at);
                *entry.or_insert(new).get()
            }
        };
        if index == new {
            chunk.keys.push(key);
        }
        chunk.series.push(index);
        chunk.rows.append(&candidate.batch.rows, row..row + 1);
    }

    fn ranker(&self, key: &[u8]) -> Ranker {
        let ranking = self.selection.ranking;
        let seed =
            if ranking == Ranking::Random { mix(self.selection.seed) ^ series_key::hash(key) } else { 0 };
        Ranker { ranking, descending: self.descending, seed }
    }
}

/// Avoids `memcmp` for empty keys, whose dangling pointers make its masked loads slow.
fn is_same_key(a: &[u8], b: &[u8]) -> bool {
    if a.is_empty() { b.is_empty() } else { a == b }
}

/// Ranks the rows of one series.
#[derive(Clone, Copy)]
struct Ranker {
    ranking: Ranking,
    descending: bool,
    seed: u64,
}

impl Ranker {
    #[inline(always)]
    fn rank(self, time: i64, key: u64) -> Rank {
        let time = order_key::from_integer(time);
        match self.ranking {
            Ranking::Largest => (!key, time),
            Ranking::Smallest => (key, time),
            Ranking::Earliest => (time, !key),
            Ranking::Latest => (!time, !key),
            Ranking::Random => (mix(time ^ self.seed), 0),
            Ranking::Distinct => (if self.descending { !time } else { time }, key),
        }
    }

    /// Fills `best` with the `count` best of `rows` whose rank is at most `cutoff`.
    fn find_best(
        self,
        times: &[i64],
        keys: &[u64],
        column: &Column,
        rows: Range<usize>,
        count: usize,
        mut cutoff: Rank,
        best: &mut BinaryHeap<(Rank, usize)>,
    ) {
        let present = column.present.as_ref();
        let only = |row: Option<usize>| row.map_or(0..0, |row| row..row + 1);
        let rows = match (self.ranking, count) {
            (Ranking::Largest, 1) => only(kernel::argmax(keys, present, rows)),
            (Ranking::Smallest, 1) => only(kernel::argmin(keys, present, rows)),
            (Ranking::Earliest, 1) => only(kernel::first_present(present, rows)),
            (Ranking::Latest, 1) => only(kernel::last_present(present, rows)),
            _ => rows,
        };
        let mut next = rows.start;
        loop {
            let (times_left, keys_left) = (&times[next..rows.end], &keys[next..rows.end]);
            // Nearly all rows are skipped, so the common rankings have their own loops.
            let skipped = match self.ranking {
                Ranking::Largest => keys_left.iter().position(|key| !key <= cutoff.0),
                Ranking::Smallest => keys_left.iter().position(|key| *key <= cutoff.0),
                _ => times_left.iter().position(|time| self.rank(*time, 0).0 <= cutoff.0),
            };
            let Some(row) = skipped.map(|skipped| next + skipped) else { return };
            next = row + 1;
            let rank = self.rank(times[row], keys[row]);
            if rank > cutoff || !column.is_present(row) {
                continue;
            }
            if best.len() < count {
                best.push((rank, row));
            } else if let Some(mut worst) = best.peek_mut() {
                *worst = (rank, row);
            }
            if let Some((worst, _)) = best.peek().filter(|_| best.len() == count) {
                cutoff = *worst;
            }
        }
    }
}

/// The output function of SplitMix64, a bijection whose results look independent.
#[inline(always)]
fn mix(mut value: u64) -> u64 {
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
