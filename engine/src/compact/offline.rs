//! Compacts a shard into a single file without its deleted rows, for tools that read the data directory of a
//! stopped server.

use std::rc::Rc;

use crate::codec::CompressionTier;
use crate::compact::manifest::Manifest;
use crate::compact::merge::Merge;
use crate::disk::Disk;
use crate::error::Result;
use crate::pool::Pool;
use crate::shard::FileSet;
use crate::task::YieldBudget;
use crate::tsm::BlockCache;

/// Input bytes per call to `Merge::step`. This can be large because no other task is waiting.
const STEP_BYTES: u64 = 64 << 20;

/// The memory limit of the compaction.
const MERGE_BYTES_MAX: u64 = 128 << 20;

/// Returns the path of a file that holds all rows of the shard in `dir`, or `None` if there are no rows.
///
/// If the shard has a single file without tombstones or versions, returns that file. Otherwise writes a new
/// file at `path`.
pub async fn compact_to_single_file<D: Disk>(disk: &D, dir: &str, path: &str) -> Result<Option<String>> {
    let manifest = Manifest::read(disk, dir, &disk.list(dir).await?).await?;
    let block_cache = BlockCache::new(0);
    let file_set = FileSet::new(manifest, &[], disk, dir, &block_cache)?;
    if let ([file], []) = (file_set.files.as_slice(), file_set.tombstones.as_slice())
        && file.entry.versions.is_none()
    {
        return Ok(Some(file.path().to_owned()));
    }
    let (pool, yield_budget) = (Pool::new("merge", MERGE_BYTES_MAX), YieldBudget::new());
    // Versions are not needed in a standalone file.
    let obsolete_versions = (0, 0)..(u64::MAX, u64::MAX);
    let tombstones = Rc::clone(&file_set.tombstones);
    let mut merge = Merge::start(
        disk,
        &pool,
        &block_cache,
        path,
        &file_set.files,
        tombstones,
        obsolete_versions,
        CompressionTier::Hot,
    )
    .await?;
    loop {
        match merge.step(STEP_BYTES, &yield_budget).await {
            Ok(true) => {}
            Ok(false) => break,
            Err(error) => {
                merge.abandon().await?;
                return Err(error);
            }
        }
    }
    Ok(merge.finish().await?.0.map(|_| path.to_owned()))
}
