//! Presents shards of a snapshot in the layout of a data directory, which the engine can read. Files of a
//! local repository are linked, and others are downloaded.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use tidemark_engine::compact::file::file_name;
use tidemark_engine::model::ShardRef;

use super::Repository;
use super::files::{StoredFile, read_file};
use super::legacy::shard_dir;
use super::scope::groups;
use super::snapshot::{Snapshot, StoredShard};
use crate::common::temp_dir::TempDir;
use crate::{Result, failed_to};

pub(crate) struct Checkout {
    dir: TempDir,
}

/// What to do about the files of a shard that is checked out.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verification {
    /// Leave the shard out if a file is missing or corrupt.
    Required,
    /// Provide what there is, for a reader that reports corruption itself.
    Skipped,
}

impl Checkout {
    pub(crate) fn new(dir: TempDir) -> Self {
        Self { dir }
    }

    /// Returns the root directory. The caller may put other temporary files there.
    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Adds a shard. Returns its directory, relative to the root.
    pub(crate) fn add_shard(
        &self,
        repository: &Repository,
        (shard, stored): (ShardRef, &StoredShard),
        verification: Verification,
    ) -> Result<String> {
        let path = self.path().join(shard_dir(shard));
        fs::create_dir_all(&path).map_err(failed_to("create directory", &path))?;
        for (entry, file) in stored.manifest.files.iter().zip(&stored.files) {
            let added = add_file(repository, file, &path.join(file_name(entry.id)), verification);
            if verification == Verification::Required {
                added?;
            }
        }
        let manifest = path.join("manifest");
        fs::write(&manifest, stored.manifest.to_bytes()).map_err(failed_to("write", &manifest))?;
        Ok(shard_dir(shard))
    }

    /// Adds all shards. Returns a message for each that fails or is stale.
    pub(crate) fn add_all(
        &self,
        repository: &Repository,
        snapshot: &Snapshot,
        verification: Verification,
    ) -> Vec<String> {
        let mut problems = Vec::new();
        for group in groups(&snapshot.meta) {
            for shard in
                group.info.shards.iter().map(|shard| ShardRef { group: group.info.id, shard: shard.id })
            {
                let stored = snapshot.shard(shard.shard);
                let added =
                    stored.and_then(|stored| self.add_shard(repository, (shard, stored), verification));
                let problem = added.err().or_else(|| snapshot.shortfall(shard.shard));
                problems.extend(problem.map(|problem| format!("{group}: {problem}")));
            }
        }
        problems
    }
}

fn add_file(
    repository: &Repository,
    file: &StoredFile,
    path: &Path,
    verification: Verification,
) -> Result<()> {
    let Some(original) = repository.storage.local_path(&file.key) else {
        return Ok(read_file(&*repository.storage, file, Some(path)).map(drop)?);
    };
    if verification == Verification::Required {
        read_file(&*repository.storage, file, None)?;
    }
    let original = std::path::absolute(&original).map_err(failed_to("resolve", &original))?;
    symlink(original, path).map_err(failed_to("create", path))
}
