//! What the nodes remember of their hybrid logical clock (HLC), to tell whether it has ordered all writes.
//!
//! Nodes pass the clock on to each other, and to their next process. A node that gets it from neither
//! estimates it from system time, which starts a *generation*. A *mismatch* is recorded when two clocks that
//! were in use turn out to differ, or when a generation has ended before it was compared with an earlier one.
//!
//! A node's clock is *superseded* if the node returns to a cluster that has meanwhile used a later
//! generation, with a mismatch. Even writes that had the lease may then be misordered.

use std::cmp::{Reverse, min_by_key};

use tidemark_engine::binary_struct;

/// A sequence number in the upper half, and a random number that tells concurrent estimates apart. The
/// default stands for an unknown generation: that of a new node, or of release 0.1.2.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct Generation {
    pub(super) id: u64,
}

impl Generation {
    /// The generation of a clock that was adopted from release 0.1.2.
    pub(crate) const FIRST: Self = Self { id: 1 << 32 };

    fn number(self) -> u64 {
        self.id >> 32
    }

    pub(crate) fn next(self, random: u64) -> Self {
        Self { id: ((self.max(Self::FIRST).number() + 1) << 32) | (random >> 32) }
    }

    /// Returns whether this is a later generation than `other`, which is known.
    pub(crate) fn follows(self, other: Self) -> bool {
        other >= Self::FIRST && self.number() > other.number()
    }

    /// Returns whether there was a generation between the two.
    pub(crate) fn skips_to(self, other: Self) -> bool {
        self.min(other) >= Self::FIRST && self.number().abs_diff(other.number()) > 1
    }

    /// Returns whether a node with the generation `other` has yet to meet this one.
    pub(crate) fn is_new_to(self, other: Self) -> bool {
        other >= Self::FIRST && self != other && self.number() >= other.number()
    }
}

/// Nodes save this, and send it with their clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct ClockHistory {
    pub generation: Generation,
    /// The timestamp at which the generation started: the earliest, if several nodes estimated it.
    pub started_at: u64,
    /// The timestamp of the last mismatch, or 0.
    pub last_mismatch: u64,
}

impl ClockHistory {
    pub(super) fn merge(self, other: Self) -> Self {
        let first = min_by_key(self, other, |it| (Reverse(it.generation.number()), it.started_at));
        Self {
            generation: self.generation.max(other.generation),
            started_at: first.started_at,
            last_mismatch: self.last_mismatch.max(other.last_mismatch),
        }
    }
}

binary_struct!(Generation { id });
binary_struct!(ClockHistory { generation, started_at, last_mismatch });
