//! A real server on a folder and ports of its own.

use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::{Client, free_port};

/// Longest a start may take before a test gives up.
const START_MAX: Duration = Duration::from_secs(60);

pub struct Node {
    child: Option<Child>,
    /// Configuration and log.
    folder: tempfile::TempDir,
    /// Everything the node keeps.
    data: PathBuf,
    /// Further keys of `[http]`, then further sections.
    pub configuration: String,
    /// The port between nodes.
    pub bind_address: String,
    binary: PathBuf,
    /// What else the process is started with.
    prepare: Box<dyn Fn(&mut Command) + Send + Sync>,
    host: String,
    port: u16,
}

impl Node {
    /// Starts a node with these further keys of `[http]`, and further sections.
    pub fn start(configuration: &str) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let data = folder.path().to_owned();
        Self::start_with(folder, data, configuration)
    }

    /// As [`start`](Self::start), with its data in a folder of the caller's.
    pub fn start_in(data: &Path, configuration: &str) -> Self {
        Self::start_with(tempfile::tempdir().expect("a temporary folder"), data.to_owned(), configuration)
    }

    /// Starts a node of a cluster: a new one, or that of a member. It has one core, as many of them share the machine.
    pub fn start_member(member: &str) -> Self {
        Self::start_member_at("127.0.0.1", free_port(), member, "[engine]\ncores = 1", |_| {})
    }

    /// The same at another address, with the port for other nodes, and prepared as in [`start_prepared`](Self::start_prepared).
    pub fn start_member_at(
        host: &str,
        node_port: u16,
        member: &str,
        configuration: &str,
        prepare: impl Fn(&mut Command) + Send + Sync + 'static,
    ) -> Self {
        let (mut node, member) = (Self::stopped(configuration), member.to_owned());
        (node.host, node.bind_address) = (host.to_owned(), format!("{host}:{node_port}"));
        node.prepare = Box::new(move |command| prepare(command.env("TIDEMARK_JOIN", &member)));
        node.start_again();
        node
    }

    /// As [`start`](Self::start), as another user, with other limits or variables.
    pub fn start_prepared(
        configuration: &str,
        prepare: impl Fn(&mut Command) + Send + Sync + 'static,
    ) -> Self {
        let mut node = Self::stopped(configuration);
        node.prepare = Box::new(prepare);
        node.start_again();
        node
    }

    /// As [`start_prepared`](Self::start_prepared), for a user who may not see where the server was built.
    pub fn start_copied(configuration: &str, prepare: impl Fn(&mut Command) + Send + Sync + 'static) -> Self {
        let mut node = Self::stopped(configuration);
        let copy = node.folder.path().join("tidemarkd");
        std::fs::copy(&node.binary, &copy).expect("a copy of the server");
        (node.binary, node.prepare) = (copy, Box::new(prepare));
        node.start_again();
        node
    }

    fn start_with(folder: tempfile::TempDir, data: PathBuf, configuration: &str) -> Self {
        let mut node = Self::new(folder, data, configuration);
        node.start_again();
        node
    }

    fn stopped(configuration: &str) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let data = folder.path().to_owned();
        Self::new(folder, data, configuration)
    }

    fn new(folder: tempfile::TempDir, data: PathBuf, configuration: &str) -> Self {
        // Also for a node that runs as another user.
        std::fs::set_permissions(folder.path(), Permissions::from_mode(0o755)).expect("its owner may");
        let bind_address = "127.0.0.1:0".to_owned();
        let (configuration, prepare) = (configuration.to_owned(), Box::new(|_: &mut Command| {}));
        // Figures are taken of a release build, named by the environment.
        let named = std::env::var_os("TIDEMARK_BINARY").map(PathBuf::from);
        let binary = named.unwrap_or_else(|| env!("CARGO_BIN_EXE_tidemarkd").into());
        let (host, port) = ("127.0.0.1".to_owned(), free_port());
        Self { child: None, folder, data, configuration, bind_address, binary, prepare, host, port }
    }

    /// What a node says that does not start.
    pub fn refusal(configuration: &str) -> String {
        Self::stopped(configuration).refused()
    }

    /// As [`refusal`](Self::refusal), with other arguments or variables.
    pub fn refusal_prepared(
        configuration: &str,
        prepare: impl Fn(&mut Command) + Send + Sync + 'static,
    ) -> String {
        let mut node = Self::stopped(configuration);
        node.prepare = Box::new(prepare);
        node.refused()
    }

    /// The same of one that is to join a member, with this port for other nodes.
    pub fn refusal_to_join(bind_address: &str, member: &str) -> String {
        let mut node = Self::stopped("");
        node.bind_address = bind_address.to_owned();
        node.join_at(member);
        node.refused()
    }

    fn refused(mut self) -> String {
        let node = &mut self;
        node.spawn();
        let begun = Instant::now();
        let child = node.child.as_mut().expect("just started");
        let status = loop {
            match child.try_wait().expect("a child") {
                Some(status) => break status,
                None => std::thread::sleep(Duration::from_millis(10)),
            }
            let log = std::fs::read_to_string(node.folder.path().join("log")).unwrap_or_default();
            assert!(!log.contains("tidemarkd is ready"), "it started");
            assert!(begun.elapsed() < START_MAX, "neither started nor refused:\n{log}");
        };
        node.child = None;
        assert!(!status.success(), "it ended well:\n{}", node.log());
        node.log()
    }

    /// The folder with everything the node keeps.
    pub fn data(&self) -> &Path {
        &self.data
    }

    pub fn client(&self) -> Client {
        Client { address: format!("{}:{}", self.host, self.port) }
    }

    /// The next start is of the server that was built with the tests, also where `TIDEMARK_BINARY` names another one.
    pub fn upgrade(&mut self) {
        self.binary = env!("CARGO_BIN_EXE_tidemarkd").into();
    }

    /// The next start looks for the cluster at these addresses.
    pub fn join_at(&mut self, members: &str) {
        let members = members.to_owned();
        self.prepare = Box::new(move |command| _ = command.env("TIDEMARK_JOIN", &members));
    }

    /// Starts the stopped node on the same folder.
    pub fn start_again(&mut self) {
        self.spawn();
        let started = Instant::now();
        while self.client().try_request("GET", "/ready", &[], b"").is_none_or(|reply| reply.status >= 300) {
            let exited = self
                .child
                .as_mut()
                .is_some_and(|child| child.try_wait().is_ok_and(|status| status.is_some()));
            assert!(!exited && started.elapsed() < START_MAX, "the node does not start:\n{}", self.log());
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Starts the process and does not wait for it to serve.
    pub fn spawn(&mut self) {
        assert!(self.child.is_none(), "the node runs");
        let log_requests =
            if self.configuration.contains("log-enabled") { "" } else { "log-enabled = false\n" };
        let config = self.folder.path().join("config");
        std::fs::write(&config, format!("[http]\n{log_requests}{}\n", self.configuration))
            .expect("the configuration can be written");
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.folder.path().join("log"))
            .expect("a log file");
        let mut command = Command::new(&self.binary);
        command
            .args(["run", "-config"])
            .arg(&config)
            .env("TIDEMARK_META_DIR", self.data.join("meta"))
            .env("TIDEMARK_DATA_DIR", self.data.join("data"))
            .env("TIDEMARK_DATA_WAL_DIR", self.data.join("wal"))
            .env("TIDEMARK_BIND_ADDRESS", &self.bind_address)
            .env("TIDEMARK_HTTP_BIND_ADDRESS", self.client().address)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a second handle"))
            .stderr(log);
        (self.prepare)(&mut command);
        self.child = Some(command.spawn().expect("the server starts"));
    }

    /// Waits until the process has ended, well or not.
    pub fn wait(&mut self) {
        let _ = self.child.take().expect("the node runs").wait();
    }

    /// Sends the process a signal.
    pub fn signal(&self, signal: i32) {
        let id = self.child.as_ref().expect("the node runs").id();
        // SAFETY: a signal to a child that has not been waited for.
        unsafe { libc::kill(id as i32, signal) };
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
    }

    /// Memory of the node's process that is in RAM.
    pub fn resident_bytes(&self) -> u64 {
        let id = self.child.as_ref().map_or(0, Child::id);
        let status = std::fs::read_to_string(format!("/proc/{id}/status")).unwrap_or_default();
        let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap_or_default();
        line.split_whitespace().nth(1).and_then(|number| number.parse::<u64>().ok()).unwrap_or(0) << 10
    }

    /// Files and connections the node's process has open.
    pub fn descriptors(&self) -> usize {
        let id = self.child.as_ref().map_or(0, Child::id);
        std::fs::read_dir(format!("/proc/{id}/fd")).map_or(0, Iterator::count)
    }

    /// CPU time the node's process has taken.
    pub fn cpu_time(&self) -> Duration {
        let id = self.child.as_ref().map_or(0, Child::id);
        let text = std::fs::read_to_string(format!("/proc/{id}/stat")).unwrap_or_default();
        // Behind the name, which may hold anything: user and system time, in hundredths of a second.
        let rest = text.rsplit(')').next().unwrap_or_default();
        let ticks = rest.split_whitespace().skip(11).take(2).filter_map(|ticks| ticks.parse::<u64>().ok());
        Duration::from_millis(ticks.sum::<u64>() * 10)
    }

    /// kill -9.
    pub fn kill(&mut self) {
        let mut child = self.child.take().expect("the node runs");
        child.kill().expect("the node can be killed");
        let _ = child.wait();
    }

    /// SIGTERM, and waits for the end; how long it took.
    pub fn stop(&mut self) -> Duration {
        let started = Instant::now();
        self.signal(libc::SIGTERM);
        let mut child = self.child.take().expect("the node runs");
        let status = child.wait().expect("the node ends");
        assert!(status.success(), "SIGTERM is a clean end, not {status}:\n{}", self.log());
        started.elapsed()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            eprintln!("log of the node:\n{}", self.log());
        }
    }
}
