//! Follows docs/runbooks.md and docs/upgrading.md, with a local process for each machine.
//!
//! A `toml` block sets up a new machine. Each line of an `sh` block runs in bash and must succeed, except
//! that the test plays the parts of `ssh`, `systemctl` and `apt`. Host names become loopback addresses.

mod bash;
mod first_tasks;

use std::collections::BTreeMap;

use crate::clustering::cluster::{three_nodes, wait_for_three_voters};
use crate::support::points::execute;
use crate::support::{Node, manual_page, wait_until};

const DOMAIN: &str = ".example.org";

/// Enough series to reach every shard.
const SERIES: usize = 60;

fn runbook(title: &str) -> &'static str {
    let pages = ["runbooks.md", "upgrading.md"].map(manual_page);
    let mut sections = pages.into_iter().flat_map(|page| page.split("\n## "));
    sections.find(|text| text.lines().next() == Some(title)).expect("no such runbook")
}

struct Site {
    /// By host name, without the domain.
    machines: BTreeMap<String, Node>,
    points: usize,
}

impl Site {
    /// Starts three nodes with data. `db3` bootstraps, so the node that the runbooks act on is the leader.
    fn new(replicas: usize) -> Self {
        let nodes = three_nodes();
        wait_for_three_voters(&nodes);
        execute(&nodes[0], &format!("CREATE DATABASE metrics WITH REPLICATION {replicas}"));
        let machines = ["db3", "db2", "db1"].map(String::from).into_iter().zip(nodes).collect();
        let mut site = Self { machines, points: 0 };
        site.check_cluster(&["db1", "db2", "db3"]);
        site
    }

    fn machine(&mut self, name: &str) -> &mut Node {
        self.machines.get_mut(name).unwrap_or_else(|| panic!("no machine is named {name}"))
    }

    /// Returns the output of the commands.
    fn follow(&mut self, steps: &str) -> String {
        let mut output = String::new();
        for block in steps.split("```").skip(1).step_by(2) {
            match block.trim().split_once('\n') {
                Some(("toml", settings)) => self.install(settings),
                Some(("sh", script)) => output.extend(script.lines().map(|line| self.run(line.trim()))),
                _ => panic!("cannot follow this block: {block}"),
            }
        }
        if steps.contains("(#review-the-losses)") {
            output += &self.follow(runbook("Review the losses"));
        }
        output
    }

    /// Starts a standalone server, as the package does. The settings apply from its next start.
    fn install(&mut self, settings: &str) {
        let parts = Vec::from_iter(settings.split('"').map(str::trim));
        let ["hostname =", host, "join =", join, ""] = parts[..] else {
            panic!("cannot apply these settings: {settings}");
        };
        let name = host.trim_end_matches(DOMAIN);
        self.machines.insert(name.to_owned(), Node::start_member(""));
        let join = self.resolve(join, ":8088");
        self.machine(name).join_at(&join);
    }

    /// Replaces each host name that is followed by `port` with the machine's RPC address.
    fn resolve(&self, text: &str, port: &str) -> String {
        let text = self.machines.iter().fold(text.to_owned(), |text, (name, node)| {
            text.replace(&format!("{name}{DOMAIN}{port}"), &node.bind_address)
        });
        assert!(!text.contains(DOMAIN), "unknown address in {text}");
        text
    }

    fn run(&mut self, line: &str) -> String {
        let Some((host, command)) = line.strip_prefix("ssh ").and_then(|it| it.split_once(" sudo ")) else {
            assert!(line.contains("-host $CLUSTER"), "{line} would not connect to the test's cluster");
            return self.bash(&self.resolve(line, ""));
        };
        let node = self.machine(host.trim_end_matches(DOMAIN));
        match command {
            "systemctl start tidemark" => node.restart(),
            "systemctl stop tidemark" | "systemctl disable --now tidemark" => _ = node.stop(),
            "systemctl restart tidemark" => {
                node.stop();
                node.restart();
            }
            "apt install --yes -o Dpkg::Options::=--force-confold ./tidemark.deb" => {
                node.stop();
                node.upgrade();
                node.restart();
            }
            _ => {
                let command = with_config_of(node, command);
                return self.bash(&command);
            }
        }
        String::new()
    }

    fn bash(&self, script: &str) -> String {
        let cluster = format!("http://{}", self.machines["db1"].client().address);
        bash::run("set -eu", script, |command| command.env("CLUSTER", cluster))
    }

    fn status(&self) -> serde_json::Value {
        let reply = self.machines["db1"].client().request("GET", "/cluster/status", &[], b"");
        serde_json::from_str(&reply.body).expect("invalid status")
    }

    /// Follows the recovery runbook, whose steps 1 and 3 apply to each survivor. The first one is `db1`.
    fn recover(&mut self, survivors: &[&str]) {
        let split = |text: &'static str, step| text.split_once(step).expect("no such step");
        let (inspect, rest) = split(runbook("Recover from a lost majority"), "\n2. ");
        let (recover, rest) = split(rest, "\n3. ");
        let (start, rest) = split(rest, "\n4. ");
        let ids = Vec::from_iter(survivors.iter().map(|name| {
            let output = self.follow(&inspect.replace("db1", name));
            let (_, position) = output.split_once("log position of node ").expect("no log position");
            String::from_iter(position.chars().take_while(char::is_ascii_digit))
        }));
        self.follow(&recover.replace("$KEEP", &ids.join(",")));
        for name in survivors {
            self.follow(&start.replace("db1", name));
        }
        assert!(self.follow(rest).contains("removed node"));
        self.check_cluster(survivors);
    }

    /// Checks that exactly these machines are members, and that each accepts writes and serves all points.
    fn check_cluster(&mut self, members: &[&str]) {
        let status = self.status();
        assert_eq!(status["nodes"].as_array().map(Vec::len), Some(members.len()), "{status}");
        assert_eq!(status["loss_reports"], 0);
        for name in members {
            let client = self.machine(name).client();
            let lines = String::from_iter((0..SERIES).map(|it| format!("m,s={it} v=1 {}\n", self.points)));
            let reply = client.write("db=metrics&consistency=all", &lines);
            assert_eq!(reply.status, 204, "{name}: {}", reply.body);
            self.points += SERIES;
            let count = client.query("metrics", "SELECT count(v) FROM m");
            assert!(count.contains(&format!(",{}]", self.points)), "{name}: {count}");
        }
    }
}

/// Points an offline command at the directories of `node`.
fn with_config_of(node: &Node, command: &str) -> String {
    const CONFIG: &str = "/etc/tidemark/tidemark.conf";
    assert!(command.starts_with("tidemarkd ") && command.contains(CONFIG), "cannot run {command}");
    let (root, path) = (node.data_root().display(), node.data_root().join("tidemark.conf"));
    let text = format!("[meta]\ndir = '{root}/meta'\n[data]\ndir = '{root}/data'\nwal-dir = '{root}/wal'");
    std::fs::write(&path, text).expect("failed to write the file");
    command.replace(CONFIG, &format!("'{}'", path.display()))
}

#[test]
fn growing_gives_the_new_node_shards() {
    let mut site = Site::new(2);
    site.follow(runbook("Grow the cluster"));
    wait_until("the new node owns shards", || site.status()["nodes"][3]["shards"].as_u64() > Some(0));
    site.check_cluster(&["db1", "db2", "db3", "db4"]);
}

#[test]
fn shrinking_keeps_shards_with_one_replica() {
    let mut site = Site::new(1);
    site.follow(runbook("Shrink the cluster"));
    site.check_cluster(&["db1", "db2"]);
}

#[test]
fn replacing_a_disk_restores_its_replicas() {
    let mut site = Site::new(3);
    let (before, after) = runbook("Replace a disk").split_once("Mount the new disk").expect("no such step");
    site.follow(before);
    for directory in ["data", "wal"].map(|name| site.machine("db3").data_root().join(name)) {
        std::fs::remove_dir_all(&directory).expect("failed to delete the directory");
        std::fs::create_dir(&directory).expect("failed to create the directory");
    }
    assert!(site.follow(after).contains("lost data directory"));
    site.check_cluster(&["db3", "db2", "db1"]);
}

#[test]
fn replacing_a_dead_node_restores_its_replicas() {
    let mut site = Site::new(3);
    site.run("until tidemarkd cluster can-stop -host $CLUSTER db3.example.org; do sleep 0.2; done");
    site.machine("db3").kill();
    // An operator arrives after the other nodes have noticed the failure and elected a leader.
    site.run("until tidemarkd cluster remove -dry-run -host $CLUSTER db3.example.org; do sleep 0.2; done");
    assert!(site.follow(runbook("Replace a node")).contains("removed node"));
    site.check_cluster(&["db3", "db2", "db1"]);
}

/// The nodes start from `TIDEMARK_BINARY` if it is set. The lifecycle tester crosses a feature level.
#[test]
fn upgrading_restarts_each_node_without_loss() {
    let (mut site, members) = (Site::new(3), ["db3", "db2", "db1"]);
    for name in members {
        site.follow(&runbook("A cluster").replace("db3", name));
        site.check_cluster(&members);
        assert_eq!(site.machine(name).log().matches("tidemarkd is ready").count(), 2);
    }
}

#[test]
fn recovering_keeps_a_second_survivor() {
    let mut site = Site::new(3);
    site.follow(runbook("Grow the cluster"));
    for name in ["db2", "db3"] {
        site.machine(name).kill();
    }
    site.recover(&["db1", "db4"]);
}

#[test]
fn recovering_rebuilds_the_cluster_from_one_survivor() {
    let (mut site, lost) = (Site::new(3), ["db2", "db3"]);
    for name in lost {
        site.machine(name).kill();
    }
    site.recover(&["db1"]);
    for name in lost {
        site.follow(&runbook("Grow the cluster").replace("db4", name));
    }
    wait_for_three_voters(site.machines.values());
    site.check_cluster(&["db3", "db2", "db1"]);
}
