//! The results of a function call for one series, or for each series of a [run](crate::rows::RowBatch).

use std::ops::Range;

use super::Points;
use crate::context::QueryContext;
use crate::error::Result;
use crate::rows;

#[derive(Debug)]
pub(crate) struct Results {
    pub points: Points,
    /// The point at which each series but the first begins. A series may have no points.
    pub splits: Vec<usize>,
}

impl From<Points> for Results {
    fn from(points: Points) -> Self {
        Self { points, splits: Vec::new() }
    }
}

impl Results {
    /// Returns the points of each series.
    #[inline]
    pub(crate) fn ranges(&self) -> impl Iterator<Item = Range<usize>> + '_ {
        rows::ranges(&self.splits, self.points.times.len())
    }

    /// Retains the points whose positions in their series are in `kept`.
    pub(crate) async fn retain_in_each(&mut self, kept: Range<u64>, context: &QueryContext) -> Result<()> {
        if kept.start == 0 && self.ranges().all(|rows| rows.len() as u64 <= kept.end) {
            return Ok(());
        }
        let cut = |rows: Range<usize>| {
            let [start, end] =
                [kept.start, kept.end].map(|at| rows.start + at.min(rows.len() as u64) as usize);
            start..end
        };
        let mut copy =
            Self::from(self.points.with_same_types(self.ranges().map(|rows| cut(rows).len()).sum()));
        for (series, rows) in self.ranges().enumerate() {
            copy.splits.extend((series > 0).then_some(copy.points.times.len()));
            copy.points.append_in_steps(&self.points, cut(rows), context).await?;
        }
        *self = copy;
        Ok(())
    }
}
