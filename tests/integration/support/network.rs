//! Gives each node a network namespace on a shared bridge, and injects packet loss with nftables. Needs root.
//!
//! Faults affect only traffic between nodes, never client traffic.

use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

/// A bridge that connects this process and the nodes, which are numbered from 1. Addresses come from the
/// range reserved for benchmarking (RFC 2544).
pub struct Network {
    name: String,
    subnet: String,
    nodes: usize,
}

fn run(program: &str, arguments: &str) {
    let output =
        Command::new(program).args(arguments.split_whitespace()).output().expect("failed to run the tool");
    assert!(output.status.success(), "{program} {arguments}: {}", String::from_utf8_lossy(&output.stderr));
}

impl Network {
    pub fn new(nodes: usize) -> Self {
        let id = std::process::id();
        let network = Self { name: format!("tm{id}"), subnet: format!("198.18.{}", id % 256), nodes };
        let Self { name, subnet, .. } = &network;
        run("ip", &format!("link add {name} type bridge"));
        run("ip", &format!("address add {subnet}.254/24 dev {name}"));
        run("ip", &format!("link set {name} up"));
        for node in 1..=nodes {
            run("ip", &format!("netns add {name}-{node}"));
            run("ip", &format!("link add {name}-{node} type veth peer name eth0 netns {name}-{node}"));
            run("ip", &format!("link set {name}-{node} master {name} up"));
            run("ip", &format!("-n {name}-{node} address add {subnet}.{node}/24 dev eth0"));
            run("ip", &format!("-n {name}-{node} link set eth0 up"));
            run("ip", &format!("-n {name}-{node} link set lo up"));
        }
        network
    }

    pub fn host(&self, node: usize) -> String {
        format!("{}.{node}", self.subnet)
    }

    /// Returns a function that makes a command run in the node's namespace.
    pub fn enter_namespace(&self, node: usize) -> impl Fn(&mut Command) + Send + Sync + 'static {
        let namespace =
            File::open(format!("/run/netns/{}-{node}", self.name)).expect("failed to open the namespace");
        move |command| {
            let descriptor = namespace.as_raw_fd();
            let enter = move || {
                // SAFETY: the outer closure owns the descriptor and keeps it open.
                match unsafe { libc::setns(descriptor, libc::CLONE_NEWNET) } {
                    0 => Ok(()),
                    _ => Err(std::io::Error::last_os_error()),
                }
            };
            // SAFETY: `enter` does not allocate or take locks.
            unsafe { command.pre_exec(enter) };
        }
    }

    /// Makes `node` drop `percent` of the packets from `others`, replacing its previous rules.
    pub fn drop_packets(&self, node: usize, others: &[usize], percent: u64) {
        let sampling =
            if percent < 100 { format!("numgen random mod 100 < {percent}") } else { String::new() };
        let rule = |other: &usize| format!("ip saddr {} {sampling} drop\n", self.host(*other));
        let rules: String = others.iter().map(rule).collect();
        let table = format!(
            "table inet faults\ndelete table inet faults\ntable inet faults {{\nchain heard {{\n\
             type filter hook input priority 0\n{rules}}}\n}}\n"
        );
        let enter = format!("netns exec {}-{node} nft -f -", self.name);
        let mut nft = Command::new("ip");
        let mut nft = nft.args(enter.split(' ')).stdin(Stdio::piped()).spawn().expect("failed to run ip");
        nft.stdin
            .take()
            .expect("stdin is not piped")
            .write_all(table.as_bytes())
            .expect("failed to write to nft");
        assert!(nft.wait().expect("failed to wait for the process").success(), "{table}");
    }

    /// Removes all faults.
    pub fn heal(&self) {
        (1..=self.nodes).for_each(|node| self.drop_packets(node, &[], 0));
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for node in 1..=self.nodes {
            let _ = Command::new("ip").args(["netns", "delete", &format!("{}-{node}", self.name)]).status();
        }
        let _ = Command::new("ip").args(["link", "delete", &self.name]).status();
    }
}
