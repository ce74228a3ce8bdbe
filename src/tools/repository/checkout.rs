//! Presents shards of a snapshot in the layout of a data directory, which the engine can read. Files of a
//! local repository are linked, and others are downloaded.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use tidemark_engine::compact::file::file_name;
use tidemark_engine::compact::manifest::Manifest;
use tidemark_engine::data::ShardRef;

use super::Repository;
use super::files::{StoredFile, read_file};
use super::legacy::shard_dir;
use super::problem::Problem;
use super::snapshot::{StoredShard, describe_lost_file};
use crate::common::temp_dir::TempDir;
use crate::{Result, failed_to};

pub(crate) struct Checkout {
    dir: TempDir,
}

/// What to do about the files of a shard that is checked out.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verification {
    /// Leave out the files that are missing or corrupt.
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

    /// Adds a shard in [`shard_dir`]. Returns what was added, and a message for each file that was left out.
    /// Fails if a file may be intact but cannot be read now.
    pub(crate) fn add_shard(
        &self,
        repository: &Repository,
        (shard, stored): (ShardRef, &StoredShard),
        verification: Verification,
    ) -> Result<(StoredShard, Vec<String>)> {
        let (path, mut lost) = (self.path().join(shard_dir(shard)), Vec::new());
        fs::create_dir_all(&path).map_err(failed_to("create directory", &path))?;
        for (entry, file) in stored.manifest.files.iter().zip(&stored.files) {
            match add_file(repository, file, &path.join(file_name(entry.id)), verification) {
                Err(_) if verification == Verification::Skipped => {}
                Err(problem) if problem.may_be_intact() => return Err(problem.into()),
                added => lost.extend(added.err().map(|problem| (entry, problem))),
            }
        }
        let mut added = stored.clone();
        added.retain_files(|entry, _| lost.iter().all(|it| it.0.id != entry.id));
        self.write_manifest(shard, &added.manifest)?;
        let describe =
            |(entry, problem)| format!("{problem}, so {}", describe_lost_file(entry, &added.manifest.files));
        let problems = lost.into_iter().map(describe).collect();
        Ok((added, problems))
    }

    pub(crate) fn write_manifest(&self, shard: ShardRef, manifest: &Manifest) -> Result<()> {
        let dir = self.path().join(shard_dir(shard));
        let written =
            fs::create_dir_all(&dir).and_then(|()| fs::write(dir.join("manifest"), manifest.to_bytes()));
        written.map_err(failed_to("write a manifest in", &dir))
    }
}

fn add_file(
    repository: &Repository,
    file: &StoredFile,
    path: &Path,
    verification: Verification,
) -> Result<(), Problem> {
    let Some(original) = repository.storage.local_path(&file.key) else {
        return read_file(&*repository.storage, file, Some(path)).map(drop);
    };
    if verification == Verification::Required {
        read_file(&*repository.storage, file, None)?;
    }
    let original = std::path::absolute(&original).map_err(failed_to("resolve", &original))?;
    Ok(symlink(original, path).map_err(failed_to("create", path))?)
}
