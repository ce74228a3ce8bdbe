//! Measures a WAL's write rate, to decide whether zeroing and recycling segments is worthwhile.

/// The window over which the write rate is measured. A WAL is busy if it writes more than one segment
/// per window. For 8 MiB segments, that takes 34 one-block records per second.
const WINDOW_NS: u64 = 60 * 1_000_000_000;

/// Bytes written in the current and in the previous window of [`WINDOW_NS`].
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct WriteRate {
    /// The number of the current window: the time divided by [`WINDOW_NS`].
    window: u64,
    current_bytes: u64,
    previous_bytes: u64,
}

impl WriteRate {
    /// Counts a write, and returns the bytes of the busier of the two windows.
    pub(super) fn add(&mut self, bytes: u64, now_ns: u64) -> u64 {
        let window = now_ns / WINDOW_NS;
        if window > self.window {
            let previous_bytes = if window == self.window + 1 { self.current_bytes } else { 0 };
            *self = Self { window, current_bytes: 0, previous_bytes };
        }
        self.current_bytes += bytes;
        self.current_bytes.max(self.previous_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_counts_for_one_more_window() {
        let mut rate = WriteRate::default();
        let writes = [(100, 0), (100, 0), (1, 1), (1, 2), (50, 2), (1, 4)];
        assert_eq!(
            writes.map(|(bytes, window)| rate.add(bytes, window * WINDOW_NS)),
            [100, 200, 200, 1, 51, 1]
        );
    }
}
