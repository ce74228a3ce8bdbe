//! The queue in which tasks wait for memory.

use std::collections::BTreeMap;
use std::task::Waker;

/// A place in a [`WaitQueue`]. Its holder must [leave](WaitQueue::leave) the queue when it stops waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket {
    arrived_ns: u64,
    number: u64,
}

/// Waiters in order of arrival, each with a `T` that says what it needs. The queue's owner synchronizes
/// access, and decides whom to wake.
#[derive(Debug)]
pub struct WaitQueue<T = ()> {
    waiters: BTreeMap<Ticket, (T, Option<Waker>)>,
    next_number: u64,
}

impl<T> Default for WaitQueue<T> {
    fn default() -> Self {
        Self { waiters: BTreeMap::new(), next_number: 0 }
    }
}

impl<T> WaitQueue<T> {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    pub fn len(&self) -> usize {
        self.waiters.len()
    }

    /// Adds a waiter at the end.
    pub fn join(&mut self, need: T) -> Ticket {
        self.join_at(u64::MAX, need)
    }

    /// Adds a waiter behind those that arrived no later.
    pub(crate) fn join_at(&mut self, arrived_ns: u64, need: T) -> Ticket {
        self.next_number += 1;
        let ticket = Ticket { arrived_ns, number: self.next_number };
        self.waiters.insert(ticket, (need, None));
        ticket
    }

    /// Removes a waiter. Returns `false` if it has already been removed.
    pub fn leave(&mut self, ticket: Ticket) -> bool {
        self.waiters.remove(&ticket).is_some()
    }

    /// Stores the waker of a waiter. Returns `false` if it is no longer in the queue.
    pub fn register(&mut self, ticket: Ticket, waker: &Waker) -> bool {
        let Some((_, registered)) = self.waiters.get_mut(&ticket) else { return false };
        registered.get_or_insert_with(|| waker.clone()).clone_from(waker);
        true
    }

    /// Returns the waiters, starting with the one that has waited longest.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Ticket, &T)> {
        self.waiters.iter().map(|(ticket, (need, _))| (*ticket, need))
    }

    pub fn is_first(&self, ticket: Ticket) -> bool {
        self.waiters.keys().next() == Some(&ticket)
    }

    pub(crate) fn wake(&self, ticket: Ticket) {
        if let Some((_, Some(waker))) = self.waiters.get(&ticket) {
            waker.wake_by_ref();
        }
    }

    pub fn wake_first(&self) {
        if let Some((_, Some(waker))) = self.waiters.values().next() {
            waker.wake_by_ref();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiters_are_ordered_by_arrival_and_then_by_joining() {
        let mut queue = WaitQueue::default();
        let [last, _, first, _] = [(9, 'd'), (5, 'b'), (1, 'a'), (5, 'c')]
            .map(|(arrived_ns, name)| queue.join_at(arrived_ns, name));
        queue.join('e');
        assert_eq!(String::from_iter(queue.iter().map(|(_, name)| name)), "abcde");
        assert!(queue.is_first(first) && !queue.is_first(last));
        assert!(queue.leave(first) && !queue.leave(first));
        assert!(!queue.register(first, Waker::noop()) && queue.register(last, Waker::noop()));
    }
}
