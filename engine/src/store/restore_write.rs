//! Turns the uploads of a restore into a write: one file in which every row has the same version.
//!
//! In a cluster, the order of files cannot make restored values replace others, because each replica receives
//! the concurrent writes and deletes at another moment. With a version and a span, the restore is ordered and
//! repaired like any batch.

use std::rc::Rc;

use super::Store;
use super::background::manifest_entry;
use crate::compact::content::{Chunk, Content, ContentReader};
use crate::compact::manifest::FileEntry;
use crate::compact::plan::LEVEL_SNAPSHOT;
use crate::data::Version;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::shard::Shard;
use crate::tsm::{BlockCache, TsmReader, TsmWriter};

impl<D: Disk> Store<D> {
    /// Merges `uploads`, oldest first, into the new upload `id`.
    pub(super) async fn rewrite_with_version(
        &self,
        shard: &Shard<D>,
        uploads: &[FileEntry],
        version: Version,
        id: u64,
    ) -> Result<FileEntry> {
        let (disk, free_bytes) = (&self.0.disk, self.free_bytes().await?);
        // Leave enough disk space for client writes.
        if free_bytes / 2 < uploads.iter().map(|file| file.bytes).fold(0, u64::saturating_add) {
            return Err(Error::DiskFull { free_bytes });
        }
        let mut content = Content::new(Rc::default());
        for upload in uploads {
            let reader = TsmReader::open(disk, &shard.incoming_path(upload.id), BlockCache::new(0)).await;
            content.add_file(*upload, reader, b"").await?;
        }
        let mut writer = TsmWriter::create(disk, &shard.path(id), self.hot_encodings()).await?;
        let mut select = |mut chunks: Vec<Chunk>| {
            let mut rows = chunks.remove(0).rows;
            rows.set_version(version);
            vec![rows]
        };
        let copied = self.copy_rows(&mut ContentReader(vec![content]), &mut writer, &mut select).await;
        if let Err(error) = copied {
            return writer.abandon().await.and(Err(error));
        }
        let meta = writer.finish(version, version).await?;
        let meta = meta.ok_or_else(|| Error::Invalid("the uploaded files have no rows".to_owned()))?;
        disk.rename(&shard.path(id), &shard.incoming_path(id)).await?;
        Ok(manifest_entry(id, LEVEL_SNAPSHOT, &meta, &(Version::default()..version)))
    }
}
