//! Divides the host's CPUs and memory among the cores, and opens the node's directories.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use tidemark_config::Config;
use tidemark_engine::disk::file_system::{create_root, sync_dir};
use tidemark_meta::directory_kind::{is_backup, is_data_directory};
use tidemark_runtime::host::Host;
use tidemark_runtime::{ErrorContext, PlainError};

use super::io_backend::IoBackend;
use super::join::last_run;
use super::wal_link::{claim_wal, link_wal, wal_ids};
use crate::cores::memory::FIXED_BYTES_MAX;

/// Minimum memory per core: several pools of a few megabytes each, plus one large request body.
pub(crate) const CORE_BYTES_MIN: u64 = 64 << 20;

// Requests are shed at 1.5 times the budget. The fixed costs alone must not take the smallest server there.
const _: () = assert!(FIXED_BYTES_MAX < CORE_BYTES_MIN / 2);

/// Lower bound on `Resources::files_open_max`, even if the process has few file descriptors.
const FILES_OPEN_MIN: usize = 8;

/// The resources allocated to the cores.
#[derive(Debug, Clone)]
pub(crate) struct Resources {
    pub cores: usize,
    /// Total memory budget of one core.
    pub core_bytes: u64,
    /// Maximum open data files per core. Together the cores use a quarter of the process's descriptors,
    /// leaving the rest for connections and journals.
    pub files_open_max: usize,
    /// The CPU that each core is pinned to, if any.
    pub cpus: Vec<Option<usize>>,
}

impl Resources {
    pub(crate) fn divide(config: &Config, host: &Host, io: IoBackend) -> Result<Self, PlainError> {
        // Leave half of the memory for allocator overhead, stacks, socket buffers and the page cache.
        let memory = match config.engine.memory.0 {
            0 => host.memory_bytes / 2,
            memory => memory,
        };
        let cores = match config.engine.cores {
            0 => {
                let cores = host.cpu_quota.min((memory / CORE_BYTES_MIN) as usize).max(1);
                let lockable = match io {
                    IoBackend::IoUring => (host.memlock_bytes / host.memlock_bytes_per_core) as usize,
                    IoBackend::Epoll => usize::MAX,
                };
                if lockable < cores {
                    tracing::warn!(
                        cores = lockable.max(1),
                        cpus = cores,
                        "core count reduced by the locked memory limit; raise it with ulimit -l or \
                         LimitMEMLOCK=infinity"
                    );
                }
                cores.min(lockable).max(1)
            }
            cores => cores,
        };
        let core_bytes = memory / cores as u64;
        if core_bytes < CORE_BYTES_MIN {
            return Err(format!(
                "not enough memory: {} MiB for each of {cores} cores, but each needs {} MiB; lower \
                 [engine] cores or raise [engine] memory",
                core_bytes >> 20,
                CORE_BYTES_MIN >> 20
            )
            .into());
        }
        let is_pinned = should_pin(config, cores, host.cpus.len())?;
        let cpus = (0..cores).map(|core| host.cpus.get(core).copied().filter(|_| is_pinned)).collect();
        let files_open_max = (host.open_files_max as usize / 4 / cores).max(FILES_OPEN_MIN);
        Ok(Self { cores, core_bytes, files_open_max, cpus })
    }
}

/// Returns whether to pin the cores to the first of the `cpus` CPUs that the process may run on.
fn should_pin(config: &Config, cores: usize, cpus: usize) -> Result<bool, PlainError> {
    match config.engine.pin_cores.as_str() {
        "always" if cores > cpus => Err(format!(
            "cannot pin {cores} cores to {cpus} CPUs; lower [engine] cores or change [engine] pin-cores"
        )
        .into()),
        "always" => Ok(true),
        "never" => Ok(false),
        // With fewer cores, all servers on a machine would choose the same CPUs and leave the others idle.
        _ => Ok(cores == cpus),
    }
}

/// A node's directories, created and locked. Dropping the value releases the lock.
pub(crate) struct Dirs {
    pub data: PathBuf,
    pub meta: PathBuf,
    _lock: fs::File,
}

impl Dirs {
    pub(crate) fn open(config: &Config) -> Result<Self, PlainError> {
        let (data, meta) = (config.data.dir.clone(), config.meta.dir.clone());
        reject_backup_dirs(config)?;
        reject_influxdb_dirs(&data, &meta)?;
        for dir in [&data, &meta] {
            create_durable_dir(dir)?;
        }
        let lock = lock(&data)?;
        restrict_meta(&meta);
        let (wal, link) = (&config.data.wal_dir, data.join("wal"));
        let is_new = !has_metadata(&meta);
        if !wal.as_os_str().is_empty() && *wal != link {
            create_durable_dir(wal)?;
            link_wal(&link, wal, is_new)?;
            sync_dir(&data).context(format_args!("cannot sync {}", data.display()))?;
        } else if let (Ok(target), false) = (fs::read_link(&link), link.exists()) {
            return Err(format!(
                "the WAL directory {} does not exist; mount it, or set data.wal-dir to its new location",
                target.display()
            )
            .into());
        }
        claim_wal(&link)?;
        Ok(Self { data, meta, _lock: lock })
    }

    /// Returns the IDs of the existing WALs.
    pub(crate) fn wal_ids(&self) -> Vec<u64> {
        wal_ids(&self.data.join("wal"))
    }
}

/// Creates a directory, and checks that its file system can make new files durable.
fn create_durable_dir(dir: &Path) -> Result<(), PlainError> {
    create_root(dir).and_then(|()| sync_dir(dir)).map_err(|error| match error.raw_os_error() {
        Some(libc::EINVAL) => format!(
            "the file system of {} cannot sync directories, so a crash could lose acknowledged writes; use \
             a local file system such as ext4 or XFS",
            dir.display()
        )
        .into(),
        _ => format!("cannot create or open {}: {error}", dir.display()).into(),
    })
}

/// Makes the metadata, which includes password hashes, readable by its owner only. The meta directory itself
/// keeps its mode if it contains unrelated files, because other programs may use it.
pub(crate) fn restrict_meta(meta: &Path) {
    let restrict = |path: &Path, mode| {
        if let Err(error) = fs::set_permissions(path, fs::Permissions::from_mode(mode))
            && error.kind() != io::ErrorKind::NotFound
        {
            let path = path.display();
            tracing::warn!(%path, %error, "failed to restrict permissions; password hashes may be exposed");
        }
    };
    let entries = |directory: &Path| fs::read_dir(directory).into_iter().flatten().flatten();
    let expected = [
        "journal",
        "lost+found",
        tidemark_engine::disk::reserve::FILE_NAME,
        tidemark_engine::disk::reserve::SPARES_NAME,
    ];
    let is_own = |name: &str| expected.contains(&name) || last_run::is_mark(name);
    if entries(meta).all(|entry| entry.file_name().to_str().is_some_and(is_own)) {
        restrict(meta, 0o700);
    }
    let journal = meta.join("journal");
    restrict(&journal, 0o700);
    for file in entries(&journal).filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file())) {
        restrict(&file.path(), 0o600);
    }
}

fn has_metadata(meta: &Path) -> bool {
    meta.join("journal").exists()
}

/// Fails if the directories hold InfluxDB data. The operator probably expects Tidemark to serve that data,
/// but it must be imported first. Skips the check if Tidemark has already run there.
fn reject_influxdb_dirs(data: &Path, meta: &Path) -> Result<(), PlainError> {
    if has_metadata(meta) {
        return Ok(());
    }
    let meta_db = [meta.join("meta.db"), data.join("meta/meta.db")].into_iter().find(|path| path.is_file());
    let mut influxdb_path = meta_db.or_else(|| influxdb_shard(data, "tsm"));
    if !is_data_directory(data) {
        // The directory may be the parent of InfluxDB's, whose names Tidemark also uses.
        influxdb_path = influxdb_path
            .or_else(|| influxdb_shard(&data.join("data"), "tsm"))
            .or_else(|| influxdb_shard(&data.join("wal"), "wal"));
    }
    let Some(influxdb_path) = influxdb_path else { return Ok(()) };
    Err(format!(
        "{} belongs to an InfluxDB installation, whose files Tidemark cannot use in place. Set \
         meta.dir and data.dir to new directories, stop influxd, and import the data with \
         `tidemarkd import-influxdb DIR`",
        influxdb_path.display()
    )
    .into())
}

/// Fails if a configured directory is a backup or is inside a backup's shard data, because a server would
/// delete those shards. A directory that a server already uses is exempt: it looks like a backup only because
/// one was written into it.
fn reject_backup_dirs(config: &Config) -> Result<(), PlainError> {
    let (data, meta) = (&config.data.dir, &config.meta.dir);
    let (wal, hints) = (&config.data.wal_dir, &config.hinted_handoff.dir);
    let is_data_in_use = has_metadata(meta) && is_data_directory(data);
    let is_wal_in_use = resolve(&data.join("wal")) == resolve(wal);
    for (key, directory, is_in_use) in [
        ("data.dir", data, is_data_in_use),
        // The `data` subdirectory may be a symbolic link into a backup.
        ("data.dir", &data.join("data"), is_data_in_use),
        ("meta.dir", meta, has_metadata(meta)),
        ("data.wal-dir", wal, is_data_in_use && is_wal_in_use),
        ("hinted-handoff.dir", hints, hints.join("hints").is_dir()),
    ] {
        if let Some(backup) = enclosing_backup(directory).filter(|_| !is_in_use) {
            return Err(format!(
                "{0} is a backup, which a server would modify: set {key} to another directory. To use the \
                 backup, run `tidemarkd restore {0}`",
                backup.display()
            )
            .into());
        }
    }
    Ok(())
}

/// Returns the root of a backup if `directory` is that root or is in one of its own subdirectories. Returns
/// `None` for an empty path, which means that the setting is not configured.
fn enclosing_backup(directory: &Path) -> Option<PathBuf> {
    [std::path::absolute(directory).ok()?, resolve(directory)?].iter().find_map(|path| {
        let is_in =
            |root: &Path| ["data", "files", "snapshots"].iter().any(|dir| path.starts_with(root.join(dir)));
        let mut roots = path.ancestors().filter(|root| root == path || is_in(root));
        roots.find(|root| is_backup(root)).map(Path::to_owned)
    })
}

/// Returns an absolute path without symbolic links. Its last components need not exist.
fn resolve(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    path.ancestors()
        .find_map(|ancestor| Some(fs::canonicalize(ancestor).ok()?.join(path.strip_prefix(ancestor).ok()?)))
}

/// Finds an InfluxDB shard: a `database/policy/id` directory that contains files with this extension.
fn influxdb_shard(data: &Path, extension: &str) -> Option<PathBuf> {
    let dirs = |dir: &Path| {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect::<Vec<_>>()
    };
    // Tidemark's shards are in `data/<group>/<shard>`.
    let is_ours = |dir: &PathBuf| dir.file_name().is_some_and(|name| name == "data" || name == "wal");
    let databases = dirs(data).into_iter().filter(|dir| !is_ours(dir));
    let shards = databases.flat_map(|dir| dirs(&dir)).flat_map(|dir| dirs(&dir));
    shards.into_iter().find(|shard| {
        let files = fs::read_dir(shard).into_iter().flatten().flatten();
        files.map(|file| file.path()).any(|path| path.extension().is_some_and(|found| found == extension))
    })
}

/// Locks the directory, because two servers using it would corrupt it.
fn lock(dir: &Path) -> Result<fs::File, PlainError> {
    let path = dir.join("lock");
    let open_error = |error: io::Error| format!("cannot open {}: {error}", path.display());
    let file =
        fs::OpenOptions::new().create(true).truncate(false).write(true).open(&path).map_err(open_error)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(fs::TryLockError::WouldBlock) => {
            // The default is `data`, which does not read as the name of a directory.
            let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
            Err(format!(
                "the data directory {} is in use by another process: a server, or a tool such as restore or \
                 import-influxdb; stop that server or wait for the tool, or use -config to give this server \
                 its own directories and ports",
                dir.display()
            )
            .into())
        }
        Err(fs::TryLockError::Error(error)) => Err(format!("cannot lock {}: {error}", path.display()).into()),
    }
}

/// Resolves a Unix group name or number to its ID. Returns `None` for an empty string.
pub(crate) fn group_id(group: &str) -> Result<Option<u32>, PlainError> {
    if group.is_empty() {
        return Ok(None);
    }
    if let Ok(id) = group.parse() {
        return Ok(Some(id));
    }
    let groups = fs::read_to_string("/etc/group").context("failed to read /etc/group")?;
    let ids = groups.lines().filter_map(|line| {
        let mut parts = line.split(':');
        (parts.next()? == group).then(|| parts.nth(1)?.parse().ok())?
    });
    ids.map(Some).next().ok_or_else(|| {
        format!("http.unix-socket-group: group {group} not found in /etc/group; use its numeric ID instead")
            .into()
    })
}

/// Returns the IDs of the WALs that a core replays: its own, and its share of the WALs left by an earlier run
/// with more cores. For example, after going from 4 cores to 2, core 1 replays WALs 1 and 3.
pub fn wals_replayed(core: usize, cores: usize, existing_ids: &[u64]) -> Vec<u64> {
    let own_id = core as u64;
    let orphaned = existing_ids.iter().filter(|&&id| id >= cores as u64 && id as usize % cores == core);
    std::iter::once(own_id).chain(orphaned.copied()).collect()
}

#[cfg(test)]
mod tests {
    use tidemark_config::EffectiveConfig;

    use super::*;

    fn host(cpus: usize, memory_bytes: u64) -> Host {
        Host {
            cpus: (0..cpus).collect(),
            cpu_quota: cpus,
            memory_bytes,
            memlock_bytes: 8 << 20,
            memlock_bytes_per_core: 256 << 10,
            open_files_max: 0,
        }
    }

    fn config(text: &str) -> Config {
        let text = format!("[meta]\ndir = \"m\"\n[data]\ndir = \"d\"\n{text}");
        EffectiveConfig::from_text(&text, |_| None).unwrap().config().unwrap()
    }

    #[test]
    fn only_directories_named_after_a_core_are_wals() {
        let wal = tempfile::tempdir().unwrap();
        for name in ["0", "12", "007", "20260101", "0.bak", "lost+found"] {
            fs::create_dir(wal.path().join(name)).unwrap();
        }
        fs::write(wal.path().join("5"), "notes").unwrap();
        assert_eq!(wal_ids(wal.path()), [0, 12]);
    }

    #[test]
    fn cores_follow_cpus_and_memory() {
        let resources = Resources::divide(&config(""), &host(8, 16 << 30), IoBackend::IoUring).unwrap();
        assert_eq!((resources.cores, resources.core_bytes), (8, 1 << 30));
        let resources = Resources::divide(&config(""), &host(8, 512 << 20), IoBackend::IoUring).unwrap();
        assert_eq!((resources.cores, resources.core_bytes), (4, 64 << 20));
        let resources = Resources::divide(&config(""), &host(64, 64 << 30), IoBackend::IoUring).unwrap();
        assert_eq!(resources.cores, 32, "limited by 8 MiB of locked memory");
        let resources = Resources::divide(&config(""), &host(64, 64 << 30), IoBackend::Epoll).unwrap();
        assert_eq!(resources.cores, 64);
        let result = Resources::divide(
            &config("[engine]\ncores = 8\nmemory = \"256m\"\n"),
            &host(8, 16 << 30),
            IoBackend::IoUring,
        );
        assert!(result.unwrap_err().to_string().contains("[engine] cores"));
    }

    #[test]
    fn every_wal_is_replayed_by_exactly_one_core() {
        let existing_ids = [0, 1, 2, 3, 4, 7];
        let mut replayed_ids: Vec<u64> =
            (0..2).flat_map(|core| wals_replayed(core, 2, &existing_ids)).collect();
        replayed_ids.sort_unstable();
        assert_eq!(replayed_ids, existing_ids);
    }

    #[test]
    fn influxdb_directories_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let (meta, data) = (dir.path().join("meta"), dir.path().join("data"));
        fs::create_dir_all(data.join("data/1/2")).unwrap();
        fs::write(data.join("data/1/2/0000000001.tsm"), "").unwrap();
        assert_eq!(reject_influxdb_dirs(&data, &meta), Ok(()));
        fs::create_dir_all(data.join("telegraf/autogen/3")).unwrap();
        fs::write(data.join("telegraf/autogen/3/000000001-000000001.tsm"), "").unwrap();
        assert!(
            reject_influxdb_dirs(&data, &meta)
                .unwrap_err()
                .to_string()
                .contains("telegraf/autogen/3 belongs to an InfluxDB")
        );
        fs::create_dir_all(&meta).unwrap();
        fs::write(meta.join("meta.db"), "").unwrap();
        assert!(
            reject_influxdb_dirs(&data, &meta)
                .unwrap_err()
                .to_string()
                .contains("meta.db belongs to an InfluxDB")
        );
        // An earlier Tidemark version has already run in this directory.
        fs::create_dir_all(meta.join("journal")).unwrap();
        assert_eq!(reject_influxdb_dirs(&data, &meta), Ok(()));
    }

    #[test]
    fn parent_of_any_influxdb_directory_is_rejected() {
        for file in ["data/db/rp/1/000000001-000000001.tsm", "wal/db/rp/1/_00001.wal", "meta/meta.db"] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
            assert!(reject_influxdb_dirs(dir.path(), &dir.path().join("other")).is_err(), "{file}");
        }
    }

    #[test]
    fn group_resolves_by_name_or_number() {
        assert_eq!(group_id(""), Ok(None));
        assert_eq!(group_id("root"), Ok(Some(0)));
        assert_eq!(group_id("42"), Ok(Some(42)));
        assert!(group_id("no such group").is_err());
    }

    #[test]
    fn directory_lock_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let held = lock(dir.path()).unwrap();
        let error = lock(dir.path()).unwrap_err().to_string();
        let start = format!("the data directory {} is in use by another process", dir.path().display());
        assert!(error.starts_with(&start) && error.contains("stop that server"), "{error}");
        drop(held);
        assert!(lock(dir.path()).is_ok());
    }
}
