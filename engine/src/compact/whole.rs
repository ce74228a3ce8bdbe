//! All that a shard has as one file, without what is deleted: for programs that read the folder of a server that is stopped.

use std::rc::Rc;

use crate::codec::Temperature;
use crate::compact::manifest::Manifest;
use crate::compact::merge::Merge;
use crate::disk::Disk;
use crate::error::Result;
use crate::pace::Pace;
use crate::pool::Pool;
use crate::shard::FileSet;
use crate::tsm::BlockCache;

/// Bytes of a merge in one step; nobody waits for the steps here.
const STEP_BYTES: u64 = 64 << 20;

/// Memory of a merge.
const MERGE_BYTES_MAX: u64 = 128 << 20;

/// The path of a file with all rows of the shard in `folder`: its own where there is one, else `path`, which is written. `None`:
/// there are no rows.
pub async fn whole_file<D: Disk>(disk: &D, folder: &str, path: &str) -> Result<Option<String>> {
    let manifest = Manifest::read(disk, folder, &disk.list(folder).await?).await?;
    let blocks = BlockCache::new(0);
    let set = FileSet::new(manifest, &[], disk, folder, &blocks)?;
    if let ([file], []) = (set.files.as_slice(), set.tombstones.as_slice())
        && file.entry.versions.is_none()
    {
        return Ok(Some(file.path().to_owned()));
    }
    let (pool, pace) = (Pool::new("merge", MERGE_BYTES_MAX), Pace::new());
    // No version is of any use in a file that stands alone.
    let settled = (0, 0)..(u64::MAX, u64::MAX);
    let tombstones = Rc::clone(&set.tombstones);
    let mut merge =
        Merge::start(disk, &pool, &blocks, path, &set.files, tombstones, settled, Temperature::Hot).await?;
    loop {
        match merge.step(STEP_BYTES, &pace).await {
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
