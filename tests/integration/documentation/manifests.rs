//! Runs the commands and environments of the deployment manifests as local processes.
//!
//! Only what a container runtime provides is substituted: host names and ports become loopback addresses,
//! and the image's paths become a temporary directory. `scripts/checks/test-container` covers the entry
//! point.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::process::{Child, Command};

use crate::support::{Client, encode, free_port, wait_until};

const COMPOSE: &str = include_str!("../../../scripts/packaging/compose.yaml");
const KUBERNETES: &str = include_str!("../../../scripts/packaging/kubernetes.yaml");
const IMAGE_CONFIG: &str = include_str!("../../../scripts/packaging/tidemark.conf");
const SECRET: &str = "0123456789abcdef0123456789abcdef";
const LOGIN: &str = "u=admin&p=change-me";

type Environment = BTreeMap<String, String>;

/// Returns the `key: value` lines of a manifest in order, without list markers and quotes.
fn entries(manifest: &str) -> Vec<(String, String)> {
    let unfolded: String = manifest.split("\\\n").map(str::trim_start).collect();
    let pairs = unfolded.lines().filter_map(|line| line.trim_start_matches([' ', '-']).split_once(": "));
    pairs.map(|(key, value)| (key.to_owned(), value.trim_matches('"').to_owned())).collect()
}

fn values(manifest: &str, key: &str) -> Vec<String> {
    entries(manifest).into_iter().filter(|entry| entry.0 == key).map(|entry| entry.1).collect()
}

/// A local process that simulates a container. Dropping it kills the process.
struct Container {
    command: Command,
    child: Child,
    dir: tempfile::TempDir,
    client: Client,
}

impl Container {
    /// Starts the container `host`. `addresses` maps each container's RPC address to a local one.
    fn start(manifest: &str, host: &str, environment: &Environment, addresses: &Environment) -> Self {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let root = dir.path().to_string_lossy().into_owned();
        let localize = |text: &str| {
            text.replace("/etc/tidemark", &root).replace("/var/lib/tidemark", &format!("{root}/volume"))
        };
        fs::write(dir.path().join("tidemark.conf"), localize(IMAGE_CONFIG))
            .expect("failed to write the file");
        let lists = [values(manifest, "command"), values(manifest, "args")].concat();
        let words: Vec<String> = serde_json::from_str(&lists[0]).expect("invalid command");
        assert_eq!(words[0], "tidemarkd");
        let client = Client { address: format!("127.0.0.1:{}", free_port()) };
        let mut command = Command::new(env!("CARGO_BIN_EXE_tidemarkd"));
        command.args(words[1..].iter().map(|word| localize(word))).env_clear();
        for (name, value) in environment {
            let parts = value.split(',').map(|part| match part {
                ":8086" => client.address.clone(),
                ":8088" => addresses[&format!("{host}:8088")].clone(),
                _ if name == "TIDEMARK_JOIN" => addresses[part].clone(),
                _ => localize(part),
            });
            command.env(name, parts.collect::<Vec<_>>().join(","));
        }
        let log = File::create(dir.path().join("log")).expect("failed to create the log");
        command.stdout(log.try_clone().expect("failed to clone the log handle")).stderr(log);
        Self { child: command.spawn().expect("failed to spawn the process"), command, dir, client }
    }

    fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    fn restart_with_empty_volume(&mut self) {
        self.kill();
        fs::remove_dir_all(self.dir.path().join("volume")).expect("failed to remove the volume");
        self.child = self.command.spawn().expect("failed to spawn the process");
    }

    fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    fn wait_for_probe(&self, path: &str) {
        wait_until(path, || {
            self.client.try_request("GET", path, &[], b"").is_some_and(|reply| reply.status < 300)
        });
    }

    /// Repeats a statement until it succeeds with a response that contains `expected`.
    fn execute(&self, statement: &str, expected: &str) {
        let path = format!("/query?{LOGIN}&db=d&q={}", encode(statement));
        wait_until(statement, || {
            let reply = self.client.try_request("POST", &path, &[], b"");
            reply.is_some_and(|reply| !reply.body.contains("error") && reply.body.contains(expected))
        });
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("log of the container:\n{}", self.log());
        }
    }
}

/// Starts a container for each host, and checks that they form one cluster that stores three replicas.
fn deploy(manifest: &str, hosts: &[(String, Environment)]) -> Vec<Container> {
    let addresses =
        hosts.iter().map(|(host, _)| (format!("{host}:8088"), format!("127.0.0.1:{}", free_port())));
    let addresses = addresses.collect();
    let containers: Vec<_> = hosts
        .iter()
        .map(|(host, environment)| Container::start(manifest, host, environment, &addresses))
        .collect();
    containers.iter().for_each(|container| container.wait_for_probe("/ready"));
    containers[0].execute("CREATE USER admin WITH PASSWORD 'change-me' WITH ALL PRIVILEGES", "results");
    containers[1].execute("CREATE DATABASE d; SHOW RETENTION POLICIES", ",3,true]");
    let parameters = format!("{LOGIN}&db=d&consistency=all");
    wait_until("the write succeeds", || containers[1].client.write(&parameters, "m v=42 1").status == 204);
    containers[2].execute("SELECT v FROM m", ",42]");
    containers
}

#[test]
fn compose_file_forms_a_cluster_that_readmits_its_wiped_first_node() {
    let variables = entries(COMPOSE).into_iter().filter(|(name, _)| name.starts_with("TIDEMARK_"));
    let environment: Environment =
        variables.map(|(name, value)| (name, value.replace("${TIDEMARK_SECRET:?}", SECRET))).collect();
    let hosts: Vec<_> =
        values(COMPOSE, "hostname").into_iter().map(|host| (host, environment.clone())).collect();
    let mut containers = deploy(COMPOSE, &hosts);
    for container in &containers {
        let metrics = container.client.request("GET", &format!("/metrics?{LOGIN}"), &[], b"").body;
        assert!(
            metrics.lines().any(|line| line.starts_with("tidemark_meta_voters{") && line.ends_with(" 3"))
        );
    }
    let first = containers.iter_mut().find(|container| container.log().contains("bootstrapped a cluster"));
    let first = first.expect("no node has bootstrapped");
    first.restart_with_empty_volume();
    first.execute("SELECT v FROM m", ",42]");
    wait_until("the log names the next step", || first.log().contains("cluster remove 1"));
    // The cluster is so young that the peers may not have compared their replicas yet.
    let removal = format!("/cluster/remove?{LOGIN}&node=1&force=true");
    wait_until("the old id is removed", || first.client.request("POST", &removal, &[], b"").status == 200);
    first.execute("SELECT v FROM m", ",42]");
}

#[test]
fn stateful_set_forms_a_cluster_that_passes_its_probes() {
    for (key, value) in [("podManagementPolicy", "Parallel"), ("publishNotReadyAddresses", "true")] {
        assert_eq!(values(KUBERNETES, key), [value], "the pods would wait for each other forever");
    }
    let replicas: usize = values(KUBERNETES, "replicas")[0].parse().expect("invalid replica count");
    let hosts = (0..replicas).map(|ordinal| {
        let (pod, mut environment) = (format!("tidemark-{ordinal}"), Environment::new());
        for pair in entries(KUBERNETES).windows(2) {
            let value = match (pair[1].0.as_str(), &pair[1].1) {
                ("value", value) => value.replace("$(POD_NAME)", &environment["POD_NAME"]),
                ("valueFrom", source) if source.contains("metadata.name") => pod.clone(),
                ("valueFrom", source) if source.contains("optional: true") => continue,
                ("valueFrom", source) if source.contains("secretKeyRef") => SECRET.to_owned(),
                _ => continue,
            };
            environment.insert(pair[0].1.clone(), value);
        }
        let host = format!("{pod}.{}", values(KUBERNETES, "serviceName")[0]);
        assert_eq!(environment["TIDEMARK_HOSTNAME"], host);
        (host, environment)
    });
    for container in &deploy(KUBERNETES, &hosts.collect::<Vec<_>>()) {
        values(KUBERNETES, "path").iter().for_each(|path| container.wait_for_probe(path));
    }
}

#[test]
fn systemd_unit_waits_for_its_disk_and_the_clock() {
    let unit = include_str!("../../../scripts/packaging/tidemark.service");
    let value = |key: &str| unit.lines().find_map(|line| line.strip_prefix(key)).expect(key);
    let config = include_str!("../../../scripts/packaging/tidemark.conf");
    assert!(config.contains(&format!("\ndir = {:?}", value("RequiresMountsFor="))));
    assert!(value("After=").contains("time-sync.target"));
}

#[test]
fn systemd_unit_keeps_journald_from_dropping_audit_lines() {
    let unit = include_str!("../../../scripts/packaging/tidemark.service");
    assert!(unit.lines().any(|line| line == "LogRateLimitIntervalSec=0"));
}
