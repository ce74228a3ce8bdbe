//! The batches that a writer failed to write since its last flush.
//!
//! Every failed point is counted. Lines are kept as follows, so that memory stays bounded:
//!
//! | Failure | Lines |
//! |---|---|
//! | Passed to the error callback | Discarded |
//! | Ran out of retries | Kept, and counted against the writer's buffer |
//! | Permanently rejected | Kept outside the buffer, up to a limit |

use std::io::{self, Write};
use std::mem;

use crate::{Error, Unwritten, UnwrittenBatch};

/// The lower bound of the memory limit for rejected batches. It lets a writer with a tiny buffer still return
/// their lines and errors.
const REJECTED_BYTES_MIN: usize = 1 << 20;

#[derive(Debug, Default)]
pub(crate) struct Failures {
    batches: Vec<UnwrittenBatch>,
    /// Bytes of the lines in `batches` that ran out of retries.
    retryable_bytes: usize,
    /// Memory used by the permanently rejected entries of `batches`.
    rejected_bytes: usize,
    /// The entry with an [`Error::Summary`] for the failed batches whose lines are not kept.
    summary: Option<UnwrittenBatch>,
}

impl Failures {
    /// Returns the bytes that count against the writer's buffer.
    pub fn retryable_bytes(&self) -> usize {
        self.retryable_bytes
    }

    /// Records a failed batch that was not passed to an error callback. Keeps its lines, unless it was
    /// permanently rejected and rejected batches already use `buffer_bytes` (at least
    /// [`REJECTED_BYTES_MIN`]). Returns a warning for the first batch since the last flush whose lines are
    /// discarded.
    pub fn retain(&mut self, batch: UnwrittenBatch, buffer_bytes: usize) -> Option<String> {
        if batch.error.is_retryable() {
            self.retryable_bytes += batch.lines.len();
        } else if self.rejected_bytes < buffer_bytes.max(REJECTED_BYTES_MIN) {
            self.rejected_bytes += size_of_val(&batch) + batch.lines.len() + batch.error.to_string().len();
        } else {
            let warning = self.summary.is_none().then(|| {
                format!(
                    "discarding rejected points; call Writer::flush or set an error callback: {}",
                    batch.error
                )
            });
            self.add_to_summary(batch);
            return warning;
        }
        self.batches.push(batch);
        None
    }

    /// Records a batch without keeping its lines.
    pub fn add_to_summary(&mut self, batch: UnwrittenBatch) {
        let (batches, points) = match self.summary {
            Some(UnwrittenBatch { points, error: Error::Summary { batches, .. }, .. }) => (batches, points),
            _ => (0, 0),
        };
        let points = points.saturating_add(batch.unstored_points());
        let error = Error::Summary { batches: batches + 1, last: Box::new(batch.error) };
        self.summary = Some(UnwrittenBatch { lines: String::new(), points, error });
    }

    /// Returns and clears all recorded failures.
    pub fn take(&mut self) -> Result<(), Unwritten> {
        (self.retryable_bytes, self.rejected_bytes) = (0, 0);
        let mut batches = mem::take(&mut self.batches);
        batches.extend(self.summary.take());
        if batches.is_empty() { Ok(()) } else { Err(Unwritten { batches }) }
    }
}

/// Prints a warning for failures that no flush or callback has reported.
impl Drop for Failures {
    fn drop(&mut self) {
        if !self.batches.is_empty()
            && let Err(unwritten) = self.take()
        {
            warn(&format!("a Writer was dropped without being closed, and {unwritten}"));
        }
    }
}

/// Prints to standard error. This is the last resort when lost points cannot be reported to a caller.
pub(crate) fn warn(message: &str) {
    let _ = writeln!(io::stderr(), "tidemark-client: {message}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_batches_beyond_the_limit_are_only_counted() {
        let error = Error::Partial { message: "conflict".to_owned(), dropped: Some(1) };
        let batch =
            UnwrittenBatch { lines: "m v=1\n".repeat(100_000), points: 100_000, error: error.clone() };
        let mut failures = Failures::default();
        let warnings = (0..10).filter_map(|_| failures.retain(batch.clone(), 0)).count();
        assert_eq!((warnings, failures.retryable_bytes()), (1, 0));

        let unwritten = failures.take().unwrap_err();
        let error = Error::Summary { batches: 8, last: Box::new(error) };
        let summary = UnwrittenBatch { lines: String::new(), points: 8, error };
        assert!(unwritten.batches == [batch.clone(), batch.clone(), summary]);
        assert_eq!(unwritten.points(), 10);

        failures.retain(batch.clone(), 0);
        assert!(failures.take() == Err(Unwritten { batches: vec![batch] }), "a flush resets the limit");
    }
}
