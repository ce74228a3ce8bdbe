//! Tells whether a scan could find anything, at a fraction of the cost of starting it. A measurement with few
//! series is absent from most cores.

use tidemark_model::TimeRange;

use super::source::ShardFiles;
use crate::disk::Disk;
use crate::error::Result;
use crate::shard::ShardReadView;
use crate::task::YieldBudget;

/// Approximate cost in nanoseconds of looking up a measurement in a source.
const SOURCE_NS: u64 = 300;

/// Returns false if no file or cache that overlaps `time` lists the measurement.
pub async fn may_have_rows<D: Disk>(
    views: &[ShardReadView<D>],
    measurement: &[u8],
    time: TimeRange,
    yield_budget: &YieldBudget,
) -> Result<bool> {
    for view in views {
        if view.cache_in(time).is_some_and(|cache| cache.lists_measurement(measurement)) {
            return Ok(true);
        }
        for at in view.files_in(time) {
            if view.files[at].reader().await?.measurement(measurement).await?.exists() {
                return Ok(true);
            }
            yield_budget.consume(SOURCE_NS).await;
        }
        yield_budget.consume(SOURCE_NS).await;
    }
    Ok(false)
}
