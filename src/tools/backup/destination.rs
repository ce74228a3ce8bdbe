//! Keeps a backup from starting a new repository by mistake, for example below the mount point of a disk that
//! is not mounted.
//!
//! Nothing on that disk can be asked, so the cluster remembers two directories of each local repository, with
//! their mount points: its parent, which dated names share, and its own mount point. The host name is part of
//! each entry, because a path means something else on another machine.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tidemark_meta::RepositoryPlace;
use tidemark_meta::directory_kind::is_backup;
use xxhash_rust::xxh3::xxh3_64;

use super::portable;
use crate::repository::location::resolve;
use crate::{Result, storage};

/// Fails if a backup would start a repository at a `location` that looks remote or, without `init`, in a
/// place that has changed since it became `known`. Returns the places to record after the backup.
pub(super) fn check(location: &Path, known: &[RepositoryPlace], init: bool) -> Result<Vec<RepositoryPlace>> {
    if storage::open(location)?.local_path("").is_none() {
        return Ok(Vec::new());
    }
    let (name, path) = (location.to_string_lossy(), resolve(location)?);
    if looks_remote(&name) && !location.is_dir() {
        return Err(format!(
            "{name} looks like a remote location, but a backup needs a directory or s3://BUCKET/PREFIX; \
             mount the remote file system, or write ./{name} to name a local directory"
        ));
    }
    let host = fs::read("/proc/sys/kernel/hostname").unwrap_or_default();
    let hash = |dir: &Path| xxh3_64(&[&host, dir.as_os_str().as_encoded_bytes()].concat());
    let is_accepted = init || is_backup(&path) || portable::last_time(&path).is_some();
    let mut places = Vec::new();
    for dir in path.ancestors() {
        let place = RepositoryPlace { path: hash(dir), mount_point: hash(mount_point(dir)) };
        let (earlier, is_parent) =
            (known.iter().find(|it| it.path == place.path), Some(dir) == path.parent());
        let has_changed = earlier.is_some_and(|earlier| *earlier != place || is_parent && !dir.exists());
        if has_changed && !is_accepted {
            let change = if dir.exists() { "is now on another file system" } else { "no longer exists" };
            return Err(format!(
                "{name} has no backups, and {}, which held earlier ones, {change}; mount its disk, or add \
                 -init to start a new one here",
                dir.display()
            ));
        }
        if has_changed || earlier.is_none() && (is_parent || dir == mount_point(&path)) {
            places.push(place);
        }
    }
    Ok(places)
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
    use super::looks_remote;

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
