//! A server for the length of a move, on the folders of one that is stopped: it serves nobody but a Unix socket in a folder that
//! only its user may enter. It ends with its owner, however that ends, and runs as the user whose the data is.
//!
//! The path of a socket has 107 bytes at most, and a data folder may have more: both sides reach it through an open folder.

use std::fs::{self, DirBuilder, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::{CommandExt, parent_id};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use super::owner::Owner;
use super::{Result, named};
use crate::config::Config;
use crate::shell::connection::{Address, Connection, Target};

const LOOK_EVERY: Duration = Duration::from_millis(20);

/// A stop writes the caches; one that takes longer is not waited for.
const STOP_MAX: Duration = Duration::from_secs(60);

/// The server of a move that was killed a moment ago may still hold the folders.
const HELD_MAX: Duration = Duration::from_secs(10);
const HELD: &str = "in use by another process";

/// Of a log, what is shown when the server does not start.
const LINES_SHOWN: usize = 5;

pub struct OwnServer {
    child: Child,
    /// With the socket.
    folder: PathBuf,
    /// The same, as long as somebody may connect.
    _open: File,
    log: PathBuf,
}

impl OwnServer {
    /// Starts it with a configuration, which was read from `path`, and waits until it serves. Its log goes to a file in `work`.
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
        // What a killed one has left.
        remove_socket_directory(&folder);
        DirBuilder::new().mode(0o700).create(&folder).map_err(named(&folder))?;
        let open = File::open(&folder).map_err(named(&folder))?;
        let file = File::create(&log).map_err(named(&log))?;
        let program = std::env::current_exe().map_err(|error| format!("this program: {error}"))?;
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
        // The open folder is its descriptor 0.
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
        format!("the server does not start:\n{}", lines[lines.len().saturating_sub(LINES_SHOWN)..].join("\n"))
    }

    /// Ends it in order.
    pub fn stop(mut self) -> Result<()> {
        // SAFETY: a signal to a child that has not been waited for.
        unsafe { libc::kill(self.child.id() as i32, libc::SIGTERM) };
        let asked = Instant::now();
        while asked.elapsed() < STOP_MAX {
            match self.child.try_wait() {
                Ok(Some(status)) if status.success() => return Ok(()),
                Ok(Some(status)) => {
                    return Err(format!("the server ended with {status}: {}", self.log.display()));
                }
                _ => std::thread::sleep(LOOK_EVERY),
            }
        }
        Err("the server does not end".to_owned())
    }
}

/// The server asks for the same, since a program with capabilities forgets it; but its owner may be killed before it gets that far.
fn end_with_this_process(command: &mut Command) {
    let this = std::process::id();
    let tie = move || {
        // SAFETY: it takes a number and changes nothing else.
        unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) };
        if parent_id() == this { Ok(()) } else { Err(std::io::Error::from_raw_os_error(libc::ESRCH)) }
    };
    // SAFETY: two system calls, which take no lock and no memory.
    unsafe { command.pre_exec(tie) };
}

/// The socket in the folder that a process has open under this number.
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
        // To the kernel the parent is the thread.
        let child = std::thread::spawn(move || command.spawn()).join().expect("it ends");
        assert_eq!(child.expect("it starts").wait().expect("it ends").signal(), Some(libc::SIGKILL));
    }
}
