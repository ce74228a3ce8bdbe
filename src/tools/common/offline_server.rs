//! A temporary server that a tool runs on a stopped server's directories. It listens only on a Unix socket in
//! a private directory, runs as the owner of the data, and exits when its parent does, even if the parent is
//! killed.
//!
//! Socket paths are limited to 107 bytes and the data directory's path may be longer, so both processes reach
//! the socket through a directory file descriptor.

use std::fs::{self, DirBuilder, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::{CommandExt, parent_id};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use tidemark_config::Config;
use tidemark_shell::connection::{Address, Connection, Target};

use super::file_owner::Owner;
use crate::{Result, named};

const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Time allowed for shutdown, which flushes the caches.
const STOP_MAX: Duration = Duration::from_secs(60);

/// Time to wait for the directory lock, which the server of a recently killed run may still hold.
const HELD_MAX: Duration = Duration::from_secs(10);
const HELD: &str = "in use by another process";

/// Number of log lines shown if the server fails to start.
const LINES_SHOWN: usize = 5;

pub struct OwnServer {
    child: Child,
    /// The directory that contains the socket.
    folder: PathBuf,
    /// Keeps the socket directory open, because clients connect through this descriptor.
    _open: File,
    log: PathBuf,
}

impl OwnServer {
    /// Starts the server and waits until it responds. `config` must have been loaded from `path`. The server
    /// logs to a file in `work`.
    pub fn start(path: Option<&Path>, config: &Config, work: &Path) -> Result<(Self, Connection)> {
        let begun = Instant::now();
        loop {
            match Self::try_to_start(path, config, work) {
                Err(error) if error.contains(HELD) && begun.elapsed() < HELD_MAX => {
                    std::thread::sleep(LOOK_EVERY);
                }
                started => return started,
            }
        }
    }

    fn try_to_start(path: Option<&Path>, config: &Config, work: &Path) -> Result<(Self, Connection)> {
        let (folder, log) = (work.join("server"), work.join("server.log"));
        // Clean up after a killed run.
        remove_socket_directory(&folder);
        DirBuilder::new().mode(0o700).create(&folder).map_err(named(&folder))?;
        let open = File::open(&folder).map_err(named(&folder))?;
        let file = File::create(&log).map_err(named(&log))?;
        let program = std::env::current_exe()
            .map_err(|error| format!("failed to locate the tidemarkd executable: {error}"))?;
        let mut command = Command::new(program);
        if let Some(owner) = Owner::of(&config.data.dir) {
            owner.take(&folder).and_then(|()| owner.take(&log)).map_err(named(work))?;
            command.uid(owner.user).gid(owner.group);
        }
        command.arg("run").arg("-receive").arg(socket_in(0));
        if let Some(path) = path {
            command.arg("-config").arg(path);
        }
        let both = file.try_clone().map_err(named(&log))?;
        // Pass the socket directory as file descriptor 0.
        let at = open.try_clone().map_err(named(&folder))?;
        command.stdin(at).stdout(file).stderr(both);
        end_with_this_process(&mut command);
        let child = command.spawn().map_err(|error| format!("cannot start a server: {error}"))?;
        let socket = socket_in(open.as_raw_fd());
        let mut server = Self { child, folder, _open: open, log };
        let connection = Connection::new(
            Target {
                address: Address::parse(&config.http.bind_address, false)?,
                unix: Some(socket),
                unsafe_ssl: false,
                username: String::new(),
                password: String::new(),
            },
            Default::default(),
        );
        while connection.ping().is_err() {
            if server.child.try_wait().is_ok_and(|ended| ended.is_some()) {
                return Err(server.last_words());
            }
            std::thread::sleep(LOOK_EVERY);
        }
        Ok((server, connection))
    }

    fn last_words(&self) -> String {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        format!(
            "the server failed to start:\n{}",
            lines[lines.len().saturating_sub(LINES_SHOWN)..].join("\n")
        )
    }

    /// Shuts the server down gracefully.
    pub fn stop(mut self) -> Result<()> {
        // SAFETY: the child has not been reaped, so its pid is still valid.
        unsafe { libc::kill(self.child.id() as i32, libc::SIGTERM) };
        let asked = Instant::now();
        while asked.elapsed() < STOP_MAX {
            match self.child.try_wait() {
                Ok(Some(status)) if status.success() => return Ok(()),
                Ok(Some(status)) => {
                    return Err(format!("the server exited with {status}; see {}", self.log.display()));
                }
                _ => std::thread::sleep(LOOK_EVERY),
            }
        }
        Err("timed out waiting for the server to stop".to_owned())
    }
}

/// Makes the kernel kill the child when its parent exits. The server requests this again, because executing a
/// binary with capabilities clears the setting, but the parent could die before then.
fn end_with_this_process(command: &mut Command) {
    let this = std::process::id();
    let tie = move || {
        // SAFETY: this `prctl` takes only an integer and accesses no memory.
        unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) };
        if parent_id() == this { Ok(()) } else { Err(std::io::Error::from_raw_os_error(libc::ESRCH)) }
    };
    // SAFETY: the closure makes two system calls and neither locks nor allocates.
    unsafe { command.pre_exec(tie) };
}

/// Returns the path of the socket in the directory with this file descriptor.
fn socket_in(folder: i32) -> PathBuf {
    format!("/proc/self/fd/{folder}/socket").into()
}

fn remove_socket_directory(directory: &Path) {
    let _ = fs::remove_file(directory.join("socket"));
    let _ = fs::remove_dir(directory);
}

impl Drop for OwnServer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        remove_socket_directory(&self.folder);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn a_child_ends_with_who_started_it_before_it_has_done_anything_itself() {
        let mut command = Command::new("sleep");
        end_with_this_process(command.arg("10"));
        // The kernel treats the spawning thread as the parent.
        let child = std::thread::spawn(move || command.spawn()).join().expect("join the thread");
        assert_eq!(
            child.expect("spawn the child").wait().expect("wait for the child").signal(),
            Some(libc::SIGKILL)
        );
    }
}
