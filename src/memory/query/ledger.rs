//! Decides which queries get memory, and in which order.

use std::task::Waker;

use crate::queue::{Ticket, WaitQueue};

/// The kind of a holding. Each class has its own queue, so that short queries pass large ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    /// The grant with which every query starts, and beyond which most never grow.
    Initial,
    /// Up to 1/32 of the pool.
    Small,
    Large,
}

/// The memory that the pool has set aside for one query.
#[derive(Debug, Clone, Copy)]
pub(super) struct Holding {
    pub class: Class,
    pub bytes: u64,
}

impl Holding {
    pub(super) const NONE: Self = Self { class: Class::Initial, bytes: 0 };
}

/// What a refusal would cost. The higher the cost, the more of the pool a query may fill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    /// The query can wait its turn and start over.
    Restartable,
    /// The query can start over, but it has had its turn, in a queue or on another node.
    Admitted,
    /// The query would fail.
    Committed,
    /// A write, a delete or an administrator's statement would fail. These need little, and always get it.
    Essential,
}

/// How often memory was refused to work that cannot wait in the pool's queues.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct UnqueuedRefusals {
    /// The query failed, because it had begun its response or could wait no longer.
    pub fatal: u64,
    /// The read was for another node, which retries it.
    pub remote: u64,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    size: u64,
    held: [u64; 3],
    /// The bytes that each waiter asks for.
    queues: [WaitQueue<u64>; 3],
    /// How many waiters have been admitted from each queue.
    admitted: [u64; 3],
    pub refusals: UnqueuedRefusals,
    /// How many shortages other nodes have reported.
    pub replica_shortages: u64,
    /// What large queries held when they were found to be paused. It is 0 unless large queries wait.
    paused_bytes: u64,
}

impl Ledger {
    pub(super) fn new(size: u64) -> Self {
        Self { size, ..Self::default() }
    }

    pub(super) fn held(&self) -> u64 {
        self.held.iter().sum()
    }

    pub(super) fn waiting(&self, class: Class) -> usize {
        self.queues[class as usize].len()
    }

    pub(super) fn admitted(&self, class: Class) -> u64 {
        self.admitted[class as usize]
    }

    pub(super) fn waiting_total(&self) -> usize {
        self.queues.iter().map(WaitQueue::len).sum()
    }

    /// Replaces `old` with `new` if there is room, and no waiter comes first.
    pub(super) fn try_grow(&mut self, old: Holding, new: Holding, urgency: Urgency) -> bool {
        let enters_class = old.bytes == 0 || old.class != new.class;
        let must_queue = urgency == Urgency::Restartable && enters_class && self.waiting(new.class) > 0;
        if must_queue || !self.fits(old, new, urgency) {
            return false;
        }
        self.replace(old, new);
        true
    }

    fn held_after(&self, old: Holding, new: Holding) -> [u64; 3] {
        let mut held = self.held;
        held[old.class as usize] -= old.bytes;
        held[new.class as usize] += new.bytes;
        held
    }

    /// In sixteenths of the pool: one is only for initial grants, and two are never for large queries.
    /// Queries that can start over stop at 12, unless their class has little, which leaves the rest to those
    /// that cannot.
    fn fits(&self, old: Holding, new: Holding, urgency: Urgency) -> bool {
        let [initial, small, large] = self.held_after(old, new);
        let (grown, total) = (small + large, initial + small + large);
        let within = |bytes: u64, sixteenths: u64| bytes <= self.size / 16 * sixteenths;
        match (urgency, new.class) {
            (Urgency::Essential, _) => true,
            _ if total > self.size => false,
            (_, Class::Initial) => within(initial, 1) || (within(initial, 2) && within(total, 12)),
            _ if !within(grown, 15) || !within(large, 14) => false,
            (Urgency::Committed, _) => true,
            (_, Class::Small) if within(small, 2) => true,
            // Any query within its limit can run beside a few others.
            (_, Class::Large) if within(grown - new.bytes, 4) => true,
            // Paused queries need no room to grow, so one more can run beside them.
            (_, Class::Large) if (1..=self.paused_bytes).contains(&(large - new.bytes)) => true,
            (Urgency::Admitted, _) => within(total, 13),
            (_, Class::Small) => within(total, 12) && (within(small, 4) || self.waiting(Class::Large) == 0),
            (_, Class::Large) => within(large, 10) && within(total, 12),
        }
    }

    /// Changes a holding unconditionally, and admits the waiters that then fit.
    pub(super) fn replace(&mut self, old: Holding, new: Holding) {
        self.held = self.held_after(old, new);
        if self.waiting_total() > 0 {
            self.admit_waiters();
        }
    }

    /// Treats the running large queries as paused, until their queue is empty. Later calls lend no more,
    /// because the queries that were admitted on the loan need room to grow.
    pub(super) fn lend_headroom(&mut self) {
        let held = self.held[Class::Large as usize];
        self.paused_bytes = if self.paused_bytes == 0 { held } else { self.paused_bytes.min(held) };
        self.admit_waiters();
    }

    fn admit_waiters(&mut self) {
        for class in [Class::Large, Class::Small, Class::Initial] {
            while let Some((ticket, bytes)) = self.first_waiter(class)
                && self.fits(Holding::NONE, Holding { class, bytes }, Urgency::Restartable)
            {
                self.held[class as usize] += bytes;
                self.queues[class as usize].wake(ticket);
                self.queues[class as usize].leave(ticket);
                self.admitted[class as usize] += 1;
            }
        }
        if self.waiting(Class::Large) == 0 {
            self.paused_bytes = 0;
        }
    }

    fn first_waiter(&self, class: Class) -> Option<(Ticket, u64)> {
        self.queues[class as usize].iter().next().map(|(ticket, bytes)| (ticket, *bytes))
    }

    /// Adds a waiter. It leaves the queue once `wanted` is set aside for it.
    pub(super) fn enqueue(&mut self, wanted: Holding, arrived_ns: u64) -> Ticket {
        let ticket = self.queues[wanted.class as usize].join_at(arrived_ns, wanted.bytes);
        self.admit_waiters();
        ticket
    }

    /// Returns whether a waiter has been admitted. If not, `waker` is woken when it is.
    pub(super) fn is_admitted(&mut self, wanted: Holding, ticket: Ticket, waker: &Waker) -> bool {
        !self.queues[wanted.class as usize].register(ticket, waker)
    }

    /// Removes a waiter, or releases its memory if it has been admitted.
    pub(super) fn withdraw(&mut self, wanted: Holding, ticket: Ticket) {
        match self.queues[wanted.class as usize].leave(ticket) {
            true => self.admit_waiters(),
            false => self.replace(wanted, Holding::NONE),
        }
    }
}
