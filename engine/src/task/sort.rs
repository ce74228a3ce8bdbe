//! Sorts, merges and drops long lists while yielding regularly. A query result may list a million series.

use super::yield_budget::YieldBudget;

/// Number of items sorted without yielding.
const RUN_LEN: usize = 256;
/// Estimated nanoseconds to compare and move an item, or to drop it.
const ITEM_NS: u64 = 60;

/// Sorts and deduplicates `items`. This is fast if they are already sorted or consist of a few sorted runs.
pub async fn sorted<T: Ord>(items: Vec<T>, budget: &YieldBudget) -> Vec<T> {
    let mut sorted_prefix_len = 1;
    while sorted_prefix_len < items.len() && items[sorted_prefix_len - 1] < items[sorted_prefix_len] {
        sorted_prefix_len += 1;
        budget.consume(ITEM_NS / 4).await;
    }
    if sorted_prefix_len >= items.len() {
        return items;
    }
    let mut runs: Vec<Vec<T>> = Vec::new();
    let mut items = items.into_iter().peekable();
    while items.peek().is_some() {
        // Preallocate, because growing the vector would copy all of it without yielding.
        let mut run: Vec<T> = Vec::with_capacity(if runs.is_empty() { sorted_prefix_len } else { RUN_LEN });
        while let Some(next) = items.next_if(|next| run.last().is_none_or(|last| last < next)) {
            run.push(next);
            budget.consume(ITEM_NS).await;
        }
        if run.len() < RUN_LEN {
            run.extend(items.by_ref().take(RUN_LEN - run.len()));
            run.sort_unstable();
            run.dedup();
            budget.consume(ITEM_NS * run.len() as u64).await;
        }
        runs.push(run);
    }
    // Merge pairwise, so that each item moves O(log runs) times.
    while runs.len() > 1 {
        let mut merged = Vec::with_capacity(runs.len().div_ceil(2));
        let mut pairs = runs.into_iter();
        while let Some(left) = pairs.next() {
            merged.push(match pairs.next() {
                Some(right) => union(left, right, budget).await,
                None => left,
            });
        }
        runs = merged;
    }
    runs.pop().unwrap_or_default()
}

/// Merges two sorted lists and removes duplicates.
pub async fn union<T: Ord>(left: Vec<T>, right: Vec<T>, budget: &YieldBudget) -> Vec<T> {
    if left.is_empty() || right.is_empty() {
        return if left.is_empty() { right } else { left };
    }
    let mut merged: Vec<T> = Vec::with_capacity(left.len() + right.len());
    let (mut left, mut right) = (left.into_iter().peekable(), right.into_iter().peekable());
    loop {
        let source = match (left.peek(), right.peek()) {
            (None, None) => return merged,
            (Some(next), Some(other)) if next > other => &mut right,
            (None, Some(_)) => &mut right,
            _ => &mut left,
        };
        if let Some(next) = source.next()
            && merged.last() != Some(&next)
        {
            merged.push(next);
        }
        budget.consume(ITEM_NS).await;
    }
}

/// Drops the items one at a time, yielding regularly.
pub async fn drop_gradually<T>(items: impl IntoIterator<Item = T>, budget: &YieldBudget) {
    for item in items {
        drop(item);
        budget.consume(ITEM_NS).await;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use futures_lite::future::{block_on, poll_once};
    use proptest::prelude::*;

    use super::*;
    use crate::limits::YIELD_BUDGET_UNITS;

    proptest! {
        #[test]
        fn sorted_sorts_and_deduplicates(
            parts in prop::collection::vec((prop::collection::vec(0u16..2_000, 0..600), any::<bool>()), 0..5),
        ) {
            let items: Vec<u16> = parts
                .into_iter()
                .flat_map(|(mut part, is_sorted)| {
                    if is_sorted {
                        part.sort_unstable();
                    }
                    part
                })
                .collect();
            let expected: Vec<u16> = BTreeSet::from_iter(items.iter().copied()).into_iter().collect();
            prop_assert_eq!(block_on(sorted(items, &YieldBudget::new())), expected);
        }

        #[test]
        fn union_matches_set_union(left: BTreeSet<u8>, right: BTreeSet<u8>) {
            let expected: Vec<u8> = left.union(&right).copied().collect();
            let to_vec = |set: BTreeSet<u8>| set.into_iter().collect();
            prop_assert_eq!(block_on(union(to_vec(left), to_vec(right), &YieldBudget::new())), expected);
        }
    }

    #[test]
    fn long_lists_yield() {
        let many = || (0..YIELD_BUDGET_UNITS).rev().collect::<Vec<_>>();
        assert!(block_on(poll_once(sorted(many(), &YieldBudget::new()))).is_none());
        assert!(block_on(poll_once(drop_gradually(many(), &YieldBudget::new()))).is_none());
        let ascending = || (0..YIELD_BUDGET_UNITS).collect::<Vec<_>>();
        assert!(block_on(poll_once(union(ascending(), ascending(), &YieldBudget::new()))).is_none());
    }
}
