//! A real server process with its own directory and ports.

use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::link::{Link, Side};
use super::{Client, Reply, free_port};

/// Maximum time to wait for startup.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(10);

/// A `tidemarkd` process. Dropping it kills the process.
pub struct Node {
    child: Option<Child>,
    /// Holds the configuration file and the log.
    dir: tempfile::TempDir,
    /// Parent of the meta, data and WAL directories.
    data_root: PathBuf,
    /// Extra `[http]` keys, optionally followed by other sections.
    pub configuration: String,
    /// The RPC address.
    pub bind_address: String,
    binary: PathBuf,
    /// Customizes the command before each start.
    prepare: Box<dyn Fn(&mut Command) + Send + Sync>,
    host: String,
    /// The HTTP port.
    port: u16,
}

impl Node {
    /// Starts a node. `configuration` holds extra `[http]` keys, optionally followed by other sections.
    pub fn start(configuration: &str) -> Self {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let data = dir.path().to_owned();
        Self::start_with(dir, data, configuration)
    }

    /// Like [`start`](Self::start), but stores the data in `data`.
    pub fn start_in(data: &Path, configuration: &str) -> Self {
        Self::start_with(
            tempfile::tempdir().expect("failed to create a temporary directory"),
            data.to_owned(),
            configuration,
        )
    }

    /// Starts a node that joins the cluster at `join_address`, or bootstraps one if the address is empty. It
    /// uses one core, because many nodes share the machine.
    pub fn start_member(join_address: &str) -> Self {
        Self::start_member_at("127.0.0.1", free_port(), join_address, "[engine]\ncores = 1", |_| {})
    }

    /// Starts a cluster node on the given host and RPC port. `prepare` customizes its command.
    pub fn start_member_at(
        host: &str,
        rpc_port: u16,
        join_address: &str,
        configuration: &str,
        prepare: impl Fn(&mut Command) + Send + Sync + 'static,
    ) -> Self {
        let (mut node, join_address) = (Self::stopped(configuration), join_address.to_owned());
        (node.host, node.bind_address) = (host.to_owned(), format!("{host}:{rpc_port}"));
        node.prepare = Box::new(move |command| prepare(command.env("TIDEMARK_JOIN", &join_address)));
        node.restart();
        // The tools avoid a node until its peers have reached it. In some tests they never do.
        let (client, joined) = (node.client(), Instant::now());
        let is_starting = |reply: Reply| reply.body.contains("this node is starting");
        while joined.elapsed() < FIRST_CONTACT_TIMEOUT
            && client.try_request("GET", "/ready", &[], b"").is_some_and(is_starting)
        {
            std::thread::sleep(Duration::from_millis(10));
        }
        node
    }

    /// Starts a cluster node on one side of `link`. Every connection to its RPC port crosses the link.
    /// `configuration` must not have a `[nodes] shared-secret`.
    pub fn start_behind(link: &Link, side: Side, join_address: &str, configuration: &str) -> Self {
        let (port, join_address) = (free_port(), join_address.to_owned());
        link.relay(&format!("127.0.0.2:{port}"), &format!("127.0.0.1:{port}"), side);
        let mut node = Self::stopped(configuration);
        node.bind_address = format!("127.0.0.2:{port}");
        node.prepare = Box::new(move |command| {
            // A node that binds 127.0.0.1 advertises that address, whatever its `hostname`. With the IPv6
            // form of the same address, it advertises the relay, and requires a secret.
            command
                .env("TIDEMARK_BIND_ADDRESS", format!("[::ffff:127.0.0.1]:{port}"))
                .env("TIDEMARK_HOSTNAME", "127.0.0.2")
                .env("TIDEMARK_NODES_SHARED_SECRET", "the shared secret of the nodes behind a relay")
                .env("TIDEMARK_JOIN", &join_address);
        });
        node.restart();
        node
    }

    /// Like [`start`](Self::start), but `prepare` can change the user, limits or environment.
    pub fn start_prepared(
        configuration: &str,
        prepare: impl Fn(&mut Command) + Send + Sync + 'static,
    ) -> Self {
        let mut node = Self::stopped(configuration);
        node.prepare = Box::new(prepare);
        node.restart();
        node
    }

    /// Like [`start_prepared`](Self::start_prepared), but runs a copy of the binary, for users that cannot
    /// access the build directory.
    pub fn start_copied(configuration: &str, prepare: impl Fn(&mut Command) + Send + Sync + 'static) -> Self {
        let mut node = Self::stopped(configuration);
        let copy = node.dir.path().join("tidemarkd");
        std::fs::copy(&node.binary, &copy).expect("failed to copy the file");
        (node.binary, node.prepare) = (copy, Box::new(prepare));
        node.restart();
        node
    }

    fn start_with(dir: tempfile::TempDir, data: PathBuf, configuration: &str) -> Self {
        let mut node = Self::new(dir, data, configuration);
        node.restart();
        node
    }

    /// Creates a node with a new data directory, without starting it.
    fn stopped(configuration: &str) -> Self {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let data = dir.path().to_owned();
        Self::new(dir, data, configuration)
    }

    fn new(dir: tempfile::TempDir, data: PathBuf, configuration: &str) -> Self {
        // The node may run as another user.
        std::fs::set_permissions(dir.path(), Permissions::from_mode(0o755))
            .expect("failed to set permissions");
        let bind_address = "127.0.0.1:0".to_owned();
        let (configuration, prepare) = (configuration.to_owned(), Box::new(|_: &mut Command| {}));
        // `TIDEMARK_BINARY` selects another binary, such as a `dist` build for measurements.
        let binary_override = std::env::var_os("TIDEMARK_BINARY").map(PathBuf::from);
        let binary = binary_override.unwrap_or_else(|| env!("CARGO_BIN_EXE_tidemarkd").into());
        let (host, port) = ("127.0.0.1".to_owned(), free_port());
        Self { child: None, dir, data_root: data, configuration, bind_address, binary, prepare, host, port }
    }

    /// Expects startup to fail with this configuration, and returns the log.
    pub fn startup_error(configuration: &str) -> String {
        Self::stopped(configuration).expect_startup_failure()
    }

    /// Like [`startup_error`](Self::startup_error), but `prepare` customizes the command.
    pub fn startup_error_with_command(
        configuration: &str,
        prepare: impl Fn(&mut Command) + Send + Sync + 'static,
    ) -> String {
        let mut node = Self::stopped(configuration);
        node.prepare = Box::new(prepare);
        node.expect_startup_failure()
    }

    /// Starts a node with this RPC address, expects it to fail to join the cluster at `join_address`, and
    /// returns the log.
    pub fn join_error(bind_address: &str, join_address: &str) -> String {
        let mut node = Self::stopped("");
        node.bind_address = bind_address.to_owned();
        node.join_at(join_address);
        node.expect_startup_failure()
    }

    fn expect_startup_failure(mut self) -> String {
        let node = &mut self;
        node.spawn();
        let started = Instant::now();
        let child = node.child.as_mut().expect("the node is not running");
        let status = loop {
            match child.try_wait().expect("failed to poll the process") {
                Some(status) => break status,
                None => std::thread::sleep(Duration::from_millis(10)),
            }
            let log = std::fs::read_to_string(node.dir.path().join("log")).unwrap_or_default();
            assert!(!log.contains("tidemarkd is ready"), "the node started unexpectedly");
            assert!(started.elapsed() < STARTUP_TIMEOUT, "the node neither started nor exited:\n{log}");
        };
        node.child = None;
        assert!(!status.success(), "the node unexpectedly exited with status 0:\n{}", node.log());
        node.log()
    }

    /// Returns the parent of the meta, data and WAL directories.
    pub fn data_root(&self) -> &Path {
        &self.data_root
    }

    pub fn client(&self) -> Client {
        Client { address: format!("{}:{}", self.host, self.port) }
    }

    /// Makes the next start use the binary built with the tests, even if `TIDEMARK_BINARY` is set.
    pub fn upgrade(&mut self) {
        self.binary = env!("CARGO_BIN_EXE_tidemarkd").into();
    }

    /// Makes the next start join the cluster at these addresses.
    pub fn join_at(&mut self, members: &str) {
        let members = members.to_owned();
        self.prepare = Box::new(move |command| _ = command.env("TIDEMARK_JOIN", &members));
    }

    /// Starts the stopped node with its existing data and waits until it is ready, or only lacks its peers.
    pub fn restart(&mut self) {
        self.spawn();
        let started = Instant::now();
        let lacks_peers =
            |body: &str| body.contains("cannot reach a majority") || body.contains("this node is starting");
        let has_started = |reply: Reply| reply.status < 300 || lacks_peers(&reply.body);
        while !self.client().try_request("GET", "/ready", &[], b"").is_some_and(has_started) {
            let exited = self
                .child
                .as_mut()
                .is_some_and(|child| child.try_wait().is_ok_and(|status| status.is_some()));
            assert!(
                !exited && started.elapsed() < STARTUP_TIMEOUT,
                "the node failed to start:\n{}",
                self.log()
            );
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Starts the process without waiting until it is ready.
    pub fn spawn(&mut self) {
        assert!(self.child.is_none(), "the node is already running");
        let log_requests =
            if self.configuration.contains("log-enabled") { "" } else { "log-enabled = false\n" };
        let config = self.dir.path().join("config");
        std::fs::write(&config, format!("[http]\n{log_requests}{}\n", self.configuration))
            .expect("failed to write the file");
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.dir.path().join("log"))
            .expect("failed to open the log");
        let mut command = Command::new(&self.binary);
        command
            .args(["run", "-config"])
            .arg(&config)
            .env("TIDEMARK_META_DIR", self.data_root.join("meta"))
            .env("TIDEMARK_DATA_DIR", self.data_root.join("data"))
            .env("TIDEMARK_DATA_WAL_DIR", self.data_root.join("wal"))
            .env("TIDEMARK_BIND_ADDRESS", &self.bind_address)
            .env("TIDEMARK_HTTP_BIND_ADDRESS", self.client().address)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("failed to clone the log handle"))
            .stderr(log);
        (self.prepare)(&mut command);
        super::seccomp::apply_test_mode(&mut command);
        self.child = Some(command.spawn().expect("failed to spawn the process"));
    }

    /// Waits for the process to exit, ignoring its status.
    pub fn wait(&mut self) {
        let _ = self.child.take().expect("the node is not running").wait();
    }

    /// Sends the process a signal.
    pub fn signal(&self, signal: i32) {
        let id = self.child.as_ref().expect("the node is not running").id();
        // SAFETY: the child has not been reaped, so its PID is still valid.
        unsafe { libc::kill(id as i32, signal) };
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// Returns the resident set size of the process.
    pub fn resident_bytes(&self) -> u64 {
        let id = self.child.as_ref().map_or(0, Child::id);
        let status = std::fs::read_to_string(format!("/proc/{id}/status")).unwrap_or_default();
        let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap_or_default();
        line.split_whitespace().nth(1).and_then(|number| number.parse::<u64>().ok()).unwrap_or(0) << 10
    }

    /// Returns the given file in `/proc` for each core's thread.
    pub fn core_thread_files(&self, name: &str) -> Vec<String> {
        let id = self.child.as_ref().map_or(0, Child::id);
        let read = |path: PathBuf| std::fs::read_to_string(path).unwrap_or_default();
        let threads = std::fs::read_dir(format!("/proc/{id}/task")).into_iter().flatten().flatten();
        let cores = threads.filter(|thread| read(thread.path().join("comm")).starts_with("core-"));
        cores.map(|thread| read(thread.path().join(name))).collect()
    }

    /// Returns the number of open file descriptors.
    pub fn open_descriptors(&self) -> usize {
        let id = self.child.as_ref().map_or(0, Child::id);
        std::fs::read_dir(format!("/proc/{id}/fd")).map_or(0, Iterator::count)
    }

    /// Returns the CPU time that the process has used.
    pub fn cpu_time(&self) -> Duration {
        let id = self.child.as_ref().map_or(0, Child::id);
        let text = std::fs::read_to_string(format!("/proc/{id}/stat")).unwrap_or_default();
        // Skip the command name, which may contain any character. User and system time are in 10 ms ticks.
        let rest = text.rsplit(')').next().unwrap_or_default();
        let ticks = rest.split_whitespace().skip(11).take(2).filter_map(|ticks| ticks.parse::<u64>().ok());
        Duration::from_millis(ticks.sum::<u64>() * 10)
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        let mut child = self.child.take().expect("the node is not running");
        child.kill().expect("failed to kill the process");
        let _ = child.wait();
    }

    /// Sends SIGTERM, waits for a clean exit, and returns the elapsed time.
    pub fn stop(&mut self) -> Duration {
        let started = Instant::now();
        self.signal(libc::SIGTERM);
        let mut child = self.child.take().expect("the node is not running");
        let status = child.wait().expect("failed to wait for the process");
        assert!(status.success(), "expected a clean exit after SIGTERM, got {status}:\n{}", self.log());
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
