//! Verifies the files of a shard on request, in parts. Nothing is held between two parts.
//!
//! Each file is opened again, because an open reader would hide that it is gone or has a corrupt footer.

use super::Store;
use crate::binary_struct;
use crate::compact::manifest::Manifest;
use crate::data::ShardRef;
use crate::disk::Disk;
use crate::error::{Error, Result};

/// A part ends with the first index page after this many bytes, which take about 10 ms.
const PART_BYTES: u64 = 4 << 20;

/// Where a verification continues. Files are visited in order of id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VerifyCursor {
    file: u64,
    page: u64,
    /// The newest file when the verification began, so that it ends although the shard is being written.
    last_file: u64,
}

binary_struct!(VerifyCursor { file, page, last_file });

impl<D: Disk> Store<D> {
    /// Verifies the part at `cursor`, or the first one. Returns the next cursor, or `None` at the end.
    ///
    /// A corrupt or missing TSM file is [`Error::Corrupted`], and is recorded as by any other reader. A
    /// corrupt manifest is [`Error::Invalid`], because no repair follows.
    pub async fn verify_part(
        &self,
        shard: ShardRef,
        cursor: Option<VerifyCursor>,
    ) -> Result<Option<VerifyCursor>> {
        let (inner, shard) = (&*self.0, self.writable_shard(shard)?);
        let file_set = shard.file_set(&inner.disk, &inner.block_cache).await?;
        let mut files = Vec::from_iter(file_set.files.iter());
        files.sort_unstable_by_key(|file| file.entry.id);
        let Some(newest) = files.last() else { return Ok(None) };
        let start = cursor.unwrap_or(VerifyCursor { file: 0, page: 0, last_file: newest.entry.id });
        let mut bytes = 0;
        for file in files.iter().filter(|file| (start.file..=start.last_file).contains(&file.entry.id)) {
            let reader = file.open().await?;
            let first_page = if file.entry.id == start.file { start.page as usize } else { 0 };
            if first_page == 0 {
                bytes += reader.verify_sections().await?;
            }
            for page in first_page..reader.page_count() {
                bytes += reader.verify_page(page, &inner.yield_budget).await?;
                if bytes >= PART_BYTES {
                    return Ok(Some(VerifyCursor { file: file.entry.id, page: page as u64 + 1, ..start }));
                }
            }
        }
        // A commit between the listing and the read can make an intact manifest look truncated.
        if self.verify_manifest(&shard.dir).await.is_err() {
            self.verify_manifest(&shard.dir).await?;
        }
        Ok(None)
    }

    async fn verify_manifest(&self, dir: &str) -> Result<()> {
        let entries = self.0.disk.list(dir).await?;
        if entries.iter().all(|entry| entry.name != "manifest") {
            return Err(Error::Invalid(format!("{dir}/manifest is missing")));
        }
        match Manifest::read(&self.0.disk, dir, &entries).await {
            Err(error @ Error::Corrupted { .. }) => Err(Error::Invalid(error.to_string())),
            result => result.map(drop),
        }
    }
}
