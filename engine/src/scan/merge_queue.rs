//! A priority queue for merging series by time.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

/// Returns its smallest item first. Series with a common interval take turns, so most new items are larger
/// than all others. Those take constant time, and only the rest goes through a heap.
pub struct MergeQueue<T> {
    ascending: VecDeque<T>,
    others: BinaryHeap<Reverse<T>>,
}

impl<T: Ord> Default for MergeQueue<T> {
    fn default() -> Self {
        Self { ascending: VecDeque::new(), others: BinaryHeap::new() }
    }
}

impl<T: Ord + Copy> MergeQueue<T> {
    #[inline]
    pub fn push(&mut self, item: T) {
        // One distant item must not keep all later ones out of the list.
        if let Some(last) = self.ascending.pop_back_if(|last| *last > item) {
            self.others.push(Reverse(last));
        }
        match self.ascending.back() {
            Some(last) if *last > item => self.others.push(Reverse(item)),
            _ => self.ascending.push_back(item),
        }
    }

    #[inline]
    pub fn peek(&self) -> Option<T> {
        match (self.ascending.front(), self.others.peek()) {
            (Some(first), Some(Reverse(other))) => Some(*first.min(other)),
            (first, other) => first.copied().or(other.map(|other| other.0)),
        }
    }

    #[inline]
    pub fn pop(&mut self) -> Option<T> {
        let first =
            self.ascending.pop_front_if(|first| self.others.peek().is_none_or(|other| *first <= other.0));
        first.or_else(|| self.others.pop().map(|other| other.0))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn items_leave_in_the_order_of_a_heap(steps: Vec<Option<u8>>) {
            let (mut queue, mut heap) = (MergeQueue::default(), BinaryHeap::new());
            for step in steps {
                if let Some(item) = step {
                    queue.push(item);
                    heap.push(Reverse(item));
                } else {
                    prop_assert_eq!(queue.pop(), heap.pop().map(|item| item.0));
                }
                prop_assert_eq!(queue.peek(), heap.peek().map(|item| item.0));
            }
        }
    }
}
