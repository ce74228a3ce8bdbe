//! Learns the rhythm of a shard's writes, so that a poller's pause is not mistaken for the end of a load.

/// A shorter gap between writes is no pause, because nothing is done for a shard that is idle so briefly.
pub(crate) const PAUSE_NS_MIN: u64 = 5 * 1_000_000_000;

/// The next write is given this many times the usual pause, so that one late or missed poll does not matter.
const PATIENCE: u64 = 3;

/// The last two pauses between a shard's writes. One alone may have been an outage.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Pauses {
    lengths_ns: [u64; 2],
    ended_at_ns: u64,
}

impl Pauses {
    /// Records a write at `now_ns` that follows one at `previous_ns`.
    pub(crate) fn after_write(self, previous_ns: u64, now_ns: u64) -> Self {
        let gap_ns = now_ns.saturating_sub(previous_ns);
        if gap_ns >= PAUSE_NS_MIN {
            return Self { lengths_ns: [self.lengths_ns[1], gap_ns], ended_at_ns: now_ns };
        }
        // Writes that go on for this long have lost their rhythm.
        let is_steady = now_ns.saturating_sub(self.ended_at_ns) > self.lengths_ns[1].saturating_mul(PATIENCE);
        if is_steady { Self::default() } else { self }
    }

    /// Returns how long the shard must be idle before its writes can be taken to have ended.
    pub(crate) fn patience_ns(self) -> u64 {
        self.lengths_ns[0].min(self.lengths_ns[1]).saturating_mul(PATIENCE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patience_follows_regular_pauses() {
        const SECOND: u64 = 1_000_000_000;
        let check = |writes: &[u64], expected: u64| {
            let record =
                |pauses: Pauses, pair: &[u64]| pauses.after_write(pair[0] * SECOND, pair[1] * SECOND);
            let pauses = writes.windows(2).fold(Pauses::default(), record);
            assert_eq!(pauses.patience_ns(), expected * SECOND, "writes at {writes:?}");
        };
        check(&[0, 1, 2], 0);
        check(&[0, 3600, 3601], 0);
        check(&[0, 1, 15, 16, 30, 31], 42);
        check(&[0, 15, 30, 3600], 45);
        check(&[&[0, 15][..], &Vec::from_iter(30..90)].concat(), 0);
    }
}
