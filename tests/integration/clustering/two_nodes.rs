//! Follows the section of docs/cluster.md on two nodes, with and without a witness.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::clustering::cluster::wait_for_three_voters;
use crate::security::session::{CREATE_ROOT, Session};
use crate::support::points::execute;
use crate::support::{Node, free_port, manual_page, wait_until};

const HOUR_NS: u128 = 3_600_000_000_000;

fn start(join: &str, configuration: &str) -> Node {
    Node::start_member_at("127.0.0.1", free_port(), join, configuration, |_| {})
}

/// Returns the sections of a `toml` block in the guide. The test chooses the addresses itself.
fn settings(block: usize) -> &'static str {
    let mut sections = manual_page("cluster.md").split("\n## ");
    let guide = sections.find(|text| text.starts_with("Two nodes and a witness")).expect("no such section");
    let text = guide.split("```toml").nth(block + 1).and_then(|it| it.split("```").next()).expect("no block");
    &text[text.find("\n[").expect("the block has no section")..]
}

#[test]
fn witness_keeps_the_cluster_working_without_a_data_node() {
    let mut first = Node::start_member("");
    let second = Node::start_member(&first.bind_address);
    let witness = start(&first.bind_address, settings(0));
    wait_for_three_voters([&first, &second, &witness]);
    execute(&second, "CREATE DATABASE d");
    assert_eq!(second.client().write("db=d&consistency=all", "m v=1 1").status, 204);
    let status = witness.client().request("GET", "/cluster/status", &[], b"").body;
    let status: serde_json::Value = serde_json::from_str(&status).expect("invalid status");
    assert_eq!(status["nodes"][2]["shards"], 0, "{status}");

    first.kill();
    execute(&second, "CREATE DATABASE other");
    for (level, status) in [("any", 204), ("one", 204), ("quorum", 503)] {
        let line = format!("m {level}=1 {}", 9_000 * HOUR_NS);
        let reply = second.client().write(&format!("db=d&consistency={level}"), &line);
        assert_eq!(reply.status, status, "{level}: {}", reply.body);
    }
    wait_until("queries do not warn", || !execute(&second, "SELECT * FROM m").contains("messages"));
}

#[test]
fn restarted_survivor_serves_agents_in_precreated_groups() {
    let secret = "[nodes]\nshared-secret = \"known to every node of the cluster\"";
    let configuration = format!("auth-enabled = true\n[engine]\ncores = 1\n{secret}{}", settings(1));
    let mut voter = start("", &configuration);
    let mut survivor = start(&voter.bind_address, &configuration);
    voter.client().query("", CREATE_ROOT);
    let root = Session::root(&survivor);
    root.rows("CREATE DATABASE db WITH SHARD DURATION 1d; CREATE USER agent WITH PASSWORD 'hunter2'");
    root.rows("GRANT APPEND ON db TO agent");
    let agent = Session::new(&survivor, "agent:hunter2");
    assert_eq!(agent.write("m v=1"), 204);
    wait_until("the groups are precreated", || root.rows("SHOW SHARD GROUPS").len() == 4);

    voter.kill();
    survivor.kill();
    survivor.restart();
    wait_until("the node is ready", || survivor.client().request("GET", "/ready", &[], b"").status == 200);
    let audit_lines = || survivor.log().matches("message=audit").count();
    let (before, reply) = (audit_lines(), root.query("CREATE DATABASE db"));
    assert!(reply.body.contains("may be outdated") && !reply.body.contains("error"), "{}", reply.body);
    agent.rows("CREATE DATABASE db");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is before 1970").as_nanos();
    for hours in [0, 24, 48, 70] {
        assert_eq!(agent.write(&format!("m v=2,new=1i {}", now + hours * HOUR_NS)), 204, "{hours}");
    }
    assert_eq!(agent.write(&format!("m v=2 {}", now + 100 * HOUR_NS)), 503);
    assert_eq!(audit_lines(), before);
}
