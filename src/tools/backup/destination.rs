//! Keeps a backup from starting a new repository by mistake, for example below the mount point of a disk that
//! is not mounted.
//!
//! Nothing on that disk can be asked, so the cluster remembers two directories of each local repository, with
//! their mount points: its parent, which dated names share, and its own mount point. The host name is part of
//! each entry, because a path means something else on another machine.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tidemark_cli::errln;
use tidemark_meta::RepositoryPlace;
use tidemark_meta::directory_kind::is_backup;
use xxhash_rust::xxh3::xxh3_64;

use super::portable;
use crate::repository::location::resolve;
use crate::{Result, storage};

/// Fails if a backup would start a repository at a `location` that looks remote or, without `init`, in a
/// `known` place whose disk is not mounted. Returns the places to record after the backup.
pub(super) fn check(location: &Path, known: &[RepositoryPlace], init: bool) -> Result<Vec<RepositoryPlace>> {
    if storage::open(location)?.local_path("").is_none() {
        return Ok(Vec::new());
    }
    let (name, path) = (location.to_string_lossy(), resolve(location)?);
    if looks_remote(&name) && !location.is_dir() {
        return Err(format!(
            "{name} looks like a remote location, but a backup needs a directory or s3://BUCKET/PREFIX; \
             mount the remote file system, or write ./{name} to name a local directory"
        )
        .into());
    }
    let host = fs::read("/proc/sys/kernel/hostname").unwrap_or_default();
    let hash = |dir: &Path| hash(&host, dir);
    let is_accepted = init || is_backup(&path) || portable::last_time(&path).is_some();
    let mut places = Vec::new();
    for dir in path.ancestors() {
        let place = RepositoryPlace { path: hash(dir), mount_point: hash(mount_point(dir)) };
        let (earlier, is_parent) =
            (known.iter().find(|it| it.path == place.path), Some(dir) == path.parent());
        if let Some(earlier) = earlier.filter(|_| !is_accepted) {
            let shown = dir.display();
            if !dir.ancestors().any(|it| hash(mount_point(it)) == earlier.mount_point) {
                return Err(format!(
                    "{name} has no backups, and the disk of {shown}, which held earlier ones, is not \
                     mounted; mount it, or add -init to start a new repository here"
                )
                .into());
            } else if is_parent && (*earlier != place || !dir.exists()) {
                errln!("note: {shown} no longer holds the earlier backups; starting a new one in {name}");
            }
        }
        if earlier.map_or(is_parent || dir == mount_point(&path), |earlier| *earlier != place) {
            places.push(place);
        }
    }
    Ok(places)
}

fn hash(host: &[u8], dir: &Path) -> u64 {
    xxh3_64(&[host, dir.as_os_str().as_encoded_bytes()].concat())
}

/// Returns the mount point of the file system on which `dir` is, or would be created.
fn mount_point(dir: &Path) -> &Path {
    let mut existing = dir.ancestors().filter_map(|it| Some((it, fs::metadata(it).ok()?.dev())));
    let Some((nearest, device)) = existing.next() else { return dir };
    existing.take_while(|(_, other)| *other == device).last().map_or(nearest, |(it, _)| it)
}

/// Returns whether a name has the form `HOST:/PATH`, `USER@HOST:PATH` or `SCHEME://PATH`. Any other colon may
/// be part of a time.
fn looks_remote(name: &str) -> bool {
    let first = name.split('/').next().unwrap_or_default();
    first.ends_with(':') || first.split_once(':').is_some_and(|(host, _)| host.contains('@'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_repository_needs_init_only_if_its_earlier_disk_is_not_mounted() {
        let temp = tempfile::tempdir().unwrap();
        let disk = resolve(temp.path()).unwrap();
        let (parent, host) =
            (disk.join("backups"), fs::read("/proc/sys/kernel/hostname").unwrap_or_default());
        let check = |earlier_mount_point: &Path, init| {
            let known =
                RepositoryPlace { path: hash(&host, &parent), mount_point: hash(&host, earlier_mount_point) };
            check(&parent.join("monday"), &[known], init)
        };
        assert!(check(&disk, false).is_err_and(|error| error.message().contains("is not mounted")));
        assert!(
            check(&disk, true).is_ok_and(|places| places.iter().any(|it| it.path == hash(&host, &parent)))
        );
        // The directory was deleted, or a disk has been mounted over it since.
        assert!(check(mount_point(&disk), false).is_ok());
        assert!(check(Path::new("/"), false).is_ok());
    }

    #[test]
    fn remote_locations_differ_from_local_names() {
        for name in ["user@host:/b", "user@host:b", "host:/b", "host:", "[::1]:/b", "git+ssh://host/b"] {
            assert!(looks_remote(name), "{name}");
        }
        for name in ["b", "./host:/b", "/mnt/user@host:/b", "2026-01-01T10:00:00/b", "user@host"] {
            assert!(!looks_remote(name), "{name}");
        }
    }
}
