//! Keeps the sorted order of a growing list of keys. It is updated on demand, in steps that yield.

use std::cell::RefCell;
use std::rc::Rc;

use crate::data::batch::shared_prefix;
use crate::limits::SORT_RUN_MAX;
use crate::task::YieldBudget;

/// An append-only list of distinct keys, which are identified by their positions.
pub(super) trait Keys {
    fn key(&self, position: u32) -> &[u8];

    fn key_count(&self) -> usize;

    /// Returns all positions below the result's length, ordered by key.
    fn order(&self) -> &Rc<Vec<u32>>;

    fn set_order(&mut self, order: Rc<Vec<u32>>);

    /// Calls [`sort_by_key`]. Without a default, that is compiled with this crate's optimization.
    fn sort_run(&self, run: &mut [u32]);
}

/// Returns all positions that exist at the time of the call, ordered by key. Only the keys that were added
/// since the last call are sorted.
pub(super) async fn update_order(index: &RefCell<impl Keys>, yield_budget: &YieldBudget) -> Rc<Vec<u32>> {
    let (sorted, count) = (index.borrow().order().clone(), index.borrow().key_count());
    if sorted.len() == count {
        return sorted;
    }
    let added = sort(index, &Vec::from_iter(sorted.len() as u32..count as u32), yield_budget).await;
    let merged = Rc::new(if sorted.is_empty() {
        added
    } else {
        merge_positions(index, &sorted, &added, yield_budget).await
    });
    if index.borrow().order().len() < merged.len() {
        index.borrow_mut().set_order(merged.clone());
    }
    merged
}

/// Returns distinct `positions` in key order.
pub(super) async fn sort(
    index: &RefCell<impl Keys>,
    positions: &[u32],
    yield_budget: &YieldBudget,
) -> Vec<u32> {
    let mut runs: Vec<Vec<u32>> = Vec::new();
    for run in positions.chunks(SORT_RUN_MAX) {
        let mut run = run.to_vec();
        index.borrow().sort_run(&mut run);
        yield_budget.consume(64 * run.len() as u64).await;
        runs.push(run);
    }
    // Merge pairwise, so that each position is moved O(log runs) times.
    while runs.len() > 1 {
        let mut merged = Vec::with_capacity(runs.len().div_ceil(2));
        let mut pairs = runs.into_iter();
        while let Some(left) = pairs.next() {
            merged.push(match pairs.next() {
                Some(right) => merge_positions(index, &left, &right, yield_budget).await,
                None => left,
            });
        }
        runs = merged;
    }
    runs.pop().unwrap_or_default()
}

/// Sorts positions by key. All keys must share their first `depth` bytes.
///
/// The next eight bytes of each key are compared as one integer. Only keys for which these bytes are
/// equal are examined further.
pub(super) fn sort_by_key(index: &impl Keys, positions: &mut [u32], depth: usize) {
    let Some(&first) = positions.first() else { return };
    if positions.len() == 1 {
        return;
    }
    let mut depth = depth;
    let first_key = index.key(first);
    let mut common = first_key.len();
    for &at in positions[1..].iter() {
        let key = index.key(at);
        common = shared_prefix(&first_key[..common], key);
    }
    depth = depth.max(common);
    let mut prefixes: Vec<(u64, u32)> =
        positions.iter().map(|&at| (sort_prefix(index.key(at), depth), at)).collect();
    prefixes.sort_unstable();
    for (slot, &(_, at)) in positions.iter_mut().zip(&prefixes) {
        *slot = at;
    }
    let mut start = 0;
    for equal in prefixes.chunk_by(|a, b| a.0 == b.0) {
        let end = start + equal.len();
        if end - start > 1 {
            // Zero padding can make different keys compare equal, so compare whole keys if any key ends
            // within these eight bytes.
            let any_key_ends = positions[start..end].iter().any(|&at| index.key(at).len() <= depth + 8);
            if any_key_ends || end - start <= 8 {
                positions[start..end].sort_unstable_by(|&a, &b| index.key(a).cmp(index.key(b)));
            } else {
                sort_by_key(index, &mut positions[start..end], depth);
            }
        }
        start = end;
    }
}

/// Merges two lists that are in key order. If `right` is much shorter, most keys of `left` are not compared.
async fn merge_positions(
    index: &RefCell<impl Keys>,
    left: &[u32],
    right: &[u32],
    yield_budget: &YieldBudget,
) -> Vec<u32> {
    let mut out = Vec::with_capacity(left.len() + right.len());
    let (mut l, mut r) = (0, 0);
    let stride = (left.len() / right.len().max(1)).clamp(1, SORT_RUN_MAX);
    while l < left.len() && r < right.len() {
        let mut comparisons = 0;
        {
            let index = index.borrow();
            let until = out.len() + SORT_RUN_MAX;
            while l < left.len() && r < right.len() && out.len() < until {
                let (next, key) = (&left[l..left.len().min(l + stride)], index.key(right[r]));
                let smaller = next.partition_point(|&at| index.key(at) < key);
                out.extend(next[..smaller].iter().copied());
                l += smaller;
                if smaller < next.len() {
                    out.push(right[r]);
                    r += 1;
                }
                comparisons += 1 + stride.ilog2();
            }
        }
        yield_budget.consume(SORT_RUN_MAX as u64 + 64 * u64::from(comparisons)).await;
    }
    out.extend_from_slice(&left[l..]);
    out.extend_from_slice(&right[r..]);
    out
}

/// Returns the eight bytes at offset `at` as a big-endian integer, which preserves their sort order. Pads
/// with zeros past the end of the key.
#[inline]
fn sort_prefix(key: &[u8], at: usize) -> u64 {
    let rest = key.get(at..).unwrap_or_default();
    let mut bytes = [0; 8];
    let length = rest.len().min(8);
    bytes[..length].copy_from_slice(&rest[..length]);
    u64::from_be_bytes(bytes)
}
