//! A network of its own for every node: namespaces on a bridge, cut and made to lose packets by nftables. Needs root.
//!
//! What clients say is never touched: only what nodes say to each other.

use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

/// Nodes 1, 2 … and this process on one bridge. Addresses are of a range that no real network has (RFC 2544).
pub struct Network {
    name: String,
    subnet: String,
    nodes: usize,
}

fn run(program: &str, arguments: &str) {
    let done =
        Command::new(program).args(arguments.split_whitespace()).output().expect("the tool is installed");
    assert!(done.status.success(), "{program} {arguments}: {}", String::from_utf8_lossy(&done.stderr));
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

    /// What puts a process into the network of a node.
    pub fn entry(&self, node: usize) -> impl Fn(&mut Command) + Send + Sync + 'static {
        let namespace = File::open(format!("/run/netns/{}-{node}", self.name)).expect("just made");
        move |command| {
            let descriptor = namespace.as_raw_fd();
            let enter = move || {
                // SAFETY: a system call on a descriptor that the closure of the caller keeps open.
                match unsafe { libc::setns(descriptor, libc::CLONE_NEWNET) } {
                    0 => Ok(()),
                    _ => Err(std::io::Error::last_os_error()),
                }
            };
            // SAFETY: it allocates nothing and takes no lock.
            unsafe { command.pre_exec(enter) };
        }
    }

    /// From now on a node loses so many percent of what these others send; all else comes through.
    pub fn lose(&self, node: usize, others: &[usize], percent: u64) {
        let some = if percent < 100 { format!("numgen random mod 100 < {percent}") } else { String::new() };
        let rule = |other: &usize| format!("ip saddr {} {some} drop\n", self.host(*other));
        let rules: String = others.iter().map(rule).collect();
        let table = format!(
            "table inet faults\ndelete table inet faults\ntable inet faults {{\nchain heard {{\n\
             type filter hook input priority 0\n{rules}}}\n}}\n"
        );
        let enter = format!("netns exec {}-{node} nft -f -", self.name);
        let mut nft = Command::new("ip");
        let mut nft =
            nft.args(enter.split(' ')).stdin(Stdio::piped()).spawn().expect("ip and nft are installed");
        nft.stdin.take().expect("piped").write_all(table.as_bytes()).expect("nft reads");
        assert!(nft.wait().expect("nft ends").success(), "{table}");
    }

    /// All of it works again.
    pub fn heal(&self) {
        (1..=self.nodes).for_each(|node| self.lose(node, &[], 0));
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
