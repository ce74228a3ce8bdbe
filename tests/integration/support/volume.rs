//! An ext4 image on a loop device that can simulate power loss. Needs root.
//!
//! There are two ways to lose unsynced data:
//! - **Shutdown**: the file system is shut down without flushing its journal. Unsynced directory entries,
//!   file lengths and extents are lost, but data that reached the device survives.
//! - **Cache**: the device is served by nbdkit with an in-memory write-back cache. Killing nbdkit also loses
//!   all data that the device has not flushed.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const IMAGE_BYTES: u64 = 1 << 30;

/// `FS_IOC_SHUTDOWN`, and its flag to skip the journal flush.
const FS_IOC_SHUTDOWN: libc::c_ulong = 0x8004_587d;
const NO_LOG_FLUSH: u32 = 2;

/// Maximum time to wait for a device or mount operation.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LossMode {
    FilesystemShutdown,
    DiskCacheLoss,
}

pub struct Volume {
    dir: tempfile::TempDir,
    loss_mode: LossMode,
    device: String,
    /// The nbdkit and nbdfuse processes, if the loss mode uses them.
    servers: Vec<Child>,
}

impl Volume {
    /// Creates and mounts an empty file system.
    pub fn new(loss_mode: LossMode) -> Self {
        Self::with_bytes(loss_mode, IMAGE_BYTES)
    }

    /// Creates and mounts an empty file system of the given size.
    pub fn with_bytes(loss_mode: LossMode, bytes: u64) -> Self {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        for name in ["mount", "fuse"] {
            std::fs::create_dir(dir.path().join(name)).expect("failed to create the directory");
        }
        let image = File::create(dir.path().join("image")).expect("failed to create the image");
        image.set_len(bytes).expect("failed to resize the image");
        let mut volume = Self { dir, loss_mode, device: String::new(), servers: Vec::new() };
        volume.connect();
        run("mkfs.ext4", &["-q", "-F", &volume.device]);
        volume.mount();
        volume
    }

    /// Returns the mount point.
    pub fn path(&self) -> PathBuf {
        self.dir.path().join("mount")
    }

    /// Simulates power loss. Later writes are not persisted.
    pub fn cut_power(&mut self) {
        match self.loss_mode {
            LossMode::FilesystemShutdown => {
                let root = File::open(self.path()).expect("failed to open the mount point");
                // SAFETY: the ioctl only reads one `u32` through the pointer.
                let result = unsafe { libc::ioctl(root.as_raw_fd(), FS_IOC_SHUTDOWN, &NO_LOG_FLUSH) };
                assert_eq!(result, 0, "failed to shut down the file system");
            }
            LossMode::DiskCacheLoss => {
                let nbdkit = &mut self.servers[0];
                nbdkit.kill().expect("failed to kill nbdkit");
                let _ = nbdkit.wait();
            }
        }
    }

    /// Remounts the file system. All processes that used it must have exited.
    pub fn restore_power(&mut self) {
        self.disconnect();
        self.connect();
        self.mount();
    }

    fn file(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    fn connect(&mut self) {
        let mut backing = self.file("image");
        if self.loss_mode == LossMode::DiskCacheLoss {
            let socket = self.file("socket");
            let _ = std::fs::remove_file(&socket);
            self.servers = vec![start(
                "nbdkit",
                &["-f", "-U", &socket, "--filter=cache", "file", &backing, "cache=writeback"],
            )];
            wait_until("nbdkit listens", || Path::new(&socket).exists());
            backing = self.file("fuse/nbd");
            self.servers.push(start("nbdfuse", &[&backing, "--unix", &socket]));
            wait_until("the image appears", || File::open(&backing).is_ok_and(|file| length(&file) > 0));
        }
        let direct =
            format!("--direct-io={}", if self.loss_mode == LossMode::DiskCacheLoss { "on" } else { "off" });
        self.device = run("losetup", &[&direct, "--find", "--show", &backing]).trim().to_owned();
    }

    fn mount(&self) {
        run("mount", &[&self.device, &self.file("mount")]);
    }

    fn disconnect(&mut self) {
        let mount = self.file("mount");
        // The io_uring instances of a killed process keep its files open briefly, so retry the unmount.
        let lazy: &[&str] = if self.loss_mode == LossMode::DiskCacheLoss { &["-l"] } else { &[] };
        wait_until("the file system is unmounted", || {
            let is_mounted =
                std::fs::read_to_string("/proc/self/mounts").is_ok_and(|text| text.contains(&mount));
            !is_mounted || succeeds("umount", &[lazy, &[&mount]].concat())
        });
        if !self.device.is_empty() {
            succeeds("losetup", &["--detach", &self.device]);
        }
        for mut server in self.servers.drain(..) {
            let _ = server.kill();
            let _ = server.wait();
        }
        if self.loss_mode == LossMode::DiskCacheLoss {
            succeeds("fusermount3", &["-u", "-z", &self.file("fuse")]);
        }
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        self.disconnect();
    }
}

fn length(file: &File) -> u64 {
    file.metadata().map_or(0, |metadata| metadata.len())
}

fn start(program: &str, arguments: &[&str]) -> Child {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn().unwrap_or_else(|error| panic!("failed to start {program}: {error}"))
}

fn succeeds(program: &str, arguments: &[&str]) -> bool {
    let output = Command::new(program).args(arguments).stderr(Stdio::null()).output();
    output.is_ok_and(|output| output.status.success())
}

/// Runs a program, asserts that it succeeds, and returns its standard output.
fn run(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output();
    let output = output.unwrap_or_else(|error| panic!("failed to run {program}: {error}"));
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{program} {arguments:?}: {stderr}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out after {WAIT_TIMEOUT:?} waiting until {description}");
        std::thread::sleep(Duration::from_millis(20));
    }
}
