//! The error that a writer returns for the batches that it failed to write.

use std::fmt;

use crate::Error;

/// The batches that a writer failed to write, oldest first.
#[derive(Debug, Clone, PartialEq)]
pub struct Unwritten {
    /// The failed batches. To bound its memory, a writer discards the lines of some batches. Those batches
    /// are combined into one last entry with an [`Error::Summary`], empty `lines`, and their total number of
    /// unstored points in `points`.
    pub batches: Vec<UnwrittenBatch>,
}

/// A batch that was rejected or ran out of retries.
#[derive(Debug, Clone, PartialEq)]
pub struct UnwrittenBatch {
    /// The batch as line protocol, which can be passed to
    /// [`Client::write_lines`](crate::Client::write_lines).
    pub lines: String,
    /// The number of points in the batch.
    pub points: usize,
    /// The cause of the failure. After [`Error::Partial`], some of the points are stored; writing them again
    /// is harmless.
    pub error: Error,
}

impl UnwrittenBatch {
    /// Returns the number of points that the server dropped, or all points if it gave no number.
    pub(crate) fn unstored_points(&self) -> usize {
        match self.error {
            Error::Partial { dropped: Some(dropped), .. } => dropped.min(self.points),
            _ => self.points,
        }
    }
}

impl Unwritten {
    /// Returns the number of points that were not stored. All points of a batch count unless the server
    /// reported how many it dropped.
    pub fn points(&self) -> usize {
        self.batches.iter().map(UnwrittenBatch::unstored_points).sum()
    }
}

impl fmt::Display for Unwritten {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} points were not written", self.points())?;
        self.batches.first().map_or(Ok(()), |batch| write!(f, ": {}", batch.error))
    }
}

impl std::error::Error for Unwritten {}
