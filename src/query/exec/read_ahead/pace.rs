//! Chooses how many steps begin together.
//!
//! When one core runs out of room, what has been read for the later measurements is discarded. The number
//! therefore shrinks to what has fit, and grows only by a constant factor, which bounds the repeated work.

/// The most steps that run at once. Dropping them takes about a millisecond.
const STEPS_MAX: usize = 2048;
/// The most that their number grows at a time, and the factor by which a pause grows.
const GROWTH_MAX: usize = 4;

pub(super) struct Pace {
    steps: usize,
    /// The factor by which the batches of the current steps could have been larger.
    headroom: usize,
    /// The number of measurements to read on their own, because their results seem too large for batches.
    pause_left: usize,
    last_pause: usize,
}

impl Default for Pace {
    fn default() -> Self {
        Self { steps: STEPS_MAX, headroom: 1, pause_left: 0, last_pause: 0 }
    }
}

impl Pace {
    /// Returns the number of steps to begin, once the previous ones have ended.
    pub(super) fn next_steps(&mut self) -> usize {
        if self.pause_left > 0 {
            self.pause_left -= 1;
            return 1;
        }
        if self.headroom > 0 {
            (self.steps, self.last_pause) = (STEPS_MAX.min(self.steps * self.headroom), 0);
        }
        self.headroom = GROWTH_MAX;
        self.steps
    }

    /// Records that the results of a batch would have fit `headroom` times.
    pub(super) fn record_fit(&mut self, headroom: u64) {
        self.headroom = self.headroom.min(headroom.max(1) as usize);
    }

    /// Records that only the first `steps` have fit.
    pub(super) fn record_overflow(&mut self, steps: usize) {
        (self.steps, self.headroom) = ((steps - steps / 8).max(2), 0);
        if steps < 2 {
            self.pause_left = (self.last_pause * GROWTH_MAX).clamp(1, STEPS_MAX);
            self.last_pause = self.pause_left;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads results of these sizes in batches of 1,000 bytes. Returns the batches, and the discarded reads.
    fn cost(mut sizes: &[u64]) -> (usize, usize) {
        let (mut pace, mut batches, mut discarded) = (Pace::default(), 0, 0);
        while !sizes.is_empty() {
            let sent = pace.next_steps().min(sizes.len());
            let bytes = |count: usize| sizes[..count].iter().sum::<u64>();
            let answered = (1..=sent).take_while(|count| bytes(*count) <= 1_000).count();
            if sent > 1 {
                match answered < sent {
                    true => pace.record_overflow(answered),
                    false => pace.record_fit(1_000 / bytes(answered)),
                }
                (batches, discarded) = (batches + 1, discarded + sent - answered);
            }
            sizes = &sizes[sent.min(answered + 1)..];
        }
        (batches, discarded)
    }

    #[test]
    fn batches_follow_the_size_of_the_results() {
        assert_eq!(cost(&[1; 1_000]), (1, 0));
        assert_eq!(cost(&[10; 1_000]), (12, 900));
        assert_eq!(cost(&[2_000; 1_000]), (6, 1_010));
        assert_eq!(cost(&[&[2_000], &[1; 600][..]].concat()), (6, 601));
    }
}
