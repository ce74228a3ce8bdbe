//! A temporary server that a tool runs on a stopped server's directories. It listens only on a Unix socket in
//! a private directory, runs as the owner of the data, and exits when its parent does, even if the parent is
//! killed.
//!
//! Socket paths are limited to 107 bytes and the data directory's path may be longer, so both processes reach
//! the socket through a directory file descriptor.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::{CommandExt, parent_id};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use tidemark_config::{Config, EffectiveConfig};
use tidemark_shell::connection::{Address, Connection};

use super::file_owner::{Owner, give_away};
use super::login::anonymous;
use crate::{Error, Result, failed_to};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Time allowed for shutdown, which flushes the caches.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Number of log lines shown if the server fails to start.
const LINES_SHOWN: usize = 5;

/// Loads the configuration of a stopped server, including the overrides in the environment.
pub(crate) fn load_config(path: Option<&Path>) -> Result<Config> {
    let config = EffectiveConfig::load(path, |name| std::env::var(name).ok());
    config.and_then(|effective| effective.config()).map_err(Error::other)
}

/// Keeps a server from starting on `dir`. Returns `None` if none has ever run there. Fails with `advice` if
/// one is running.
pub(crate) fn lock_data_dir(
    dir: &Path,
    try_lock: fn(&File) -> Result<(), TryLockError>,
    advice: &str,
) -> Result<Option<File>> {
    let path = dir.join("lock");
    let file = match File::open(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        file => file.map_err(failed_to("open", &path))?,
    };
    match try_lock(&file) {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => {
            // The default is `data`, which does not read as the name of a directory.
            let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
            Err(format!("a server is running on {}; {advice}", dir.display()).into())
        }
        Err(TryLockError::Error(error)) => Err(failed_to("lock", &path)(error)),
    }
}

/// Returns whether a server is running on the data directory that a configuration file names.
pub(crate) fn is_locked(config_path: &Path) -> bool {
    let file = load_config(Some(config_path)).ok().and_then(|it| File::open(it.data.dir.join("lock")).ok());
    file.is_some_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

pub(crate) struct OfflineServer {
    child: Child,
    /// The directory that contains the socket.
    dir: PathBuf,
    /// Keeps the socket directory open, because clients connect through this descriptor.
    _socket_dir: File,
    log: PathBuf,
}

impl OfflineServer {
    /// Starts the server and waits until it responds. `config` must have been loaded from `config_path`. The
    /// server logs to a file in the directory `work`.
    pub(crate) fn start(
        config_path: Option<&Path>,
        config: &Config,
        work: &Path,
    ) -> Result<(Self, Connection)> {
        let (dir, log) = (work.join("server"), work.join("offline-server.log"));
        // Clean up after a killed run.
        remove_socket_directory(&dir);
        DirBuilder::new().mode(0o700).create(&dir).map_err(failed_to("create directory", &dir))?;
        let socket_dir = File::open(&dir).map_err(failed_to("open", &dir))?;
        let file = File::create(&log).map_err(failed_to("create", &log))?;
        let program = std::env::current_exe()
            .map_err(|error| format!("failed to locate the tidemarkd executable: {error}"))?;
        let mut command = Command::new(program);
        if let Some(owner) = Owner::for_dir(&config.data.dir) {
            [&dir, &log].into_iter().try_for_each(|path| give_away(Some(owner), path))?;
            command.uid(owner.user).gid(owner.group);
        }
        command.arg("run").arg("-offline-socket").arg(socket_in(0));
        if let Some(config_path) = config_path {
            command.arg("-config").arg(config_path);
        }
        let stderr_file = file.try_clone().map_err(failed_to("duplicate the handle of", &log))?;
        // Pass the socket directory as file descriptor 0.
        let dir_handle = socket_dir.try_clone().map_err(failed_to("duplicate the handle of", &dir))?;
        command.stdin(dir_handle).stdout(file).stderr(stderr_file);
        kill_on_parent_exit(&mut command);
        let child =
            command.spawn().map_err(|error| format!("failed to start a temporary server: {error}"))?;
        let socket = socket_in(socket_dir.as_raw_fd());
        let mut server = Self { child, dir, _socket_dir: socket_dir, log };
        let connection = anonymous(Address::parse(&config.http.bind_address, false)?, Some(socket));
        while connection.ping().is_err() {
            if server.child.try_wait().is_ok_and(|status| status.is_some()) {
                return Err(server.startup_error());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok((server, connection))
    }

    fn startup_error(&self) -> Error {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let last = lines[lines.len().saturating_sub(LINES_SHOWN)..].join("\n");
        format!("the server failed to start:\n{last}").into()
    }

    /// Shuts the server down gracefully.
    pub(crate) fn stop(mut self) -> Result<()> {
        // SAFETY: the child has not been reaped, so its pid is still valid.
        unsafe { libc::kill(self.child.id() as i32, libc::SIGTERM) };
        let signaled_at = Instant::now();
        while signaled_at.elapsed() < STOP_TIMEOUT {
            match self.child.try_wait() {
                Ok(Some(status)) if status.success() => return Ok(()),
                Ok(Some(status)) => {
                    return Err(format!("the server exited with {status}; see {}", self.log.display()).into());
                }
                _ => std::thread::sleep(POLL_INTERVAL),
            }
        }
        Err("timed out waiting for the server to stop".into())
    }
}

/// Makes the kernel kill the child when its parent exits. Executing a binary with capabilities clears this
/// setting, so the server sets it again at startup. Setting it here as well covers a parent that dies before
/// then.
fn kill_on_parent_exit(command: &mut Command) {
    let parent_pid = std::process::id();
    let set_death_signal = move || {
        // SAFETY: this `prctl` takes only an integer and accesses no memory.
        unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) };
        if parent_id() == parent_pid { Ok(()) } else { Err(std::io::Error::from_raw_os_error(libc::ESRCH)) }
    };
    // SAFETY: the closure makes two system calls and neither locks nor allocates.
    unsafe { command.pre_exec(set_death_signal) };
}

/// Returns the path of the socket in the directory with this file descriptor.
fn socket_in(dir: i32) -> PathBuf {
    format!("/proc/self/fd/{dir}/socket").into()
}

fn remove_socket_directory(directory: &Path) {
    let _ = fs::remove_file(directory.join("socket"));
    let _ = fs::remove_dir(directory);
}

impl Drop for OfflineServer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        remove_socket_directory(&self.dir);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn child_is_killed_when_its_parent_exits() {
        let mut command = Command::new("sleep");
        kill_on_parent_exit(command.arg("10"));
        // The kernel treats the spawning thread as the parent.
        let child = std::thread::spawn(move || command.spawn()).join().expect("the thread panicked");
        let status = child.expect("failed to spawn the child").wait().expect("failed to wait for the child");
        assert_eq!(status.signal(), Some(libc::SIGKILL));
    }
}
