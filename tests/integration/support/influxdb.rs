//! A real `influxd`, which must be on the `PATH`.

use std::fs::{self, File};
use std::process::Command;

use super::repository::{Process, path_str};
use super::{Client, free_port, wait_until};

/// Dropping it kills the process.
pub struct InfluxDb {
    process: Option<Process>,
    pub dir: tempfile::TempDir,
    pub client: Client,
    pub backup_address: String,
}

impl InfluxDb {
    /// `configuration` holds extra `[http]` keys, optionally followed by other sections.
    pub fn start(configuration: &str) -> Self {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let [address, backup_address] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
        let root = path_str(dir.path());
        let text = format!(
            "reporting-disabled = true\nbind-address = '{backup_address}'\n[meta]\ndir = '{root}/meta'\n\
             [data]\ndir = '{root}/data'\nwal-dir = '{root}/wal'\n[ifql]\nenabled = false\n\
             [http]\nbind-address = '{address}'\nlog-enabled = false\n{configuration}"
        );
        fs::write(dir.path().join("config"), text).expect("failed to write the file");
        let mut server = Self { process: None, dir, client: Client { address }, backup_address };
        server.restart();
        server
    }

    /// Sends SIGTERM and waits for the exit. A kill could leave a shard half created.
    pub fn stop(&mut self) {
        let mut process = self.process.take().expect("influxd is not running");
        // SAFETY: the child has not been reaped, so its PID is still valid.
        unsafe { libc::kill(process.0.id() as i32, libc::SIGTERM) };
        process.0.wait().expect("failed to wait for influxd");
    }

    /// Kills the server if it is running, and starts it.
    pub fn restart(&mut self) {
        self.process = None;
        let log = File::create(self.dir.path().join("log")).expect("failed to create the log");
        let mut command = Command::new("influxd");
        command.arg("-config").arg(self.dir.path().join("config")).stderr(log);
        self.process = Some(Process(command.spawn().expect("failed to start influxd")));
        wait_until("influxd responds", || self.client.try_request("GET", "/ping", &[], b"").is_some());
    }
}
