//! Follows the recipe for an edge site, with the statements that the page has.

use serde_json::Value;

use crate::support::edge::backlog;
use crate::support::points::{QUIET, execute};
use crate::support::{Node, encode, manual_page, wait_until};

fn as_admin(center: &Node, statement: &str) -> String {
    let path = format!("/query?u=root&p=secret&db=plants&q={}", encode(statement));
    let body = center.client().request("POST", &path, &[], b"").body;
    assert!(!body.contains("\"error\""), "{statement}: {body}");
    body
}

fn first_value(response: &str, column: usize) -> Value {
    let response: Value = serde_json::from_str(response).expect("invalid JSON");
    response["results"][0]["series"][0]["values"][0][column].clone()
}

#[test]
fn edge_site_forwards_every_write_across_outages_and_a_change_of_token() {
    let size = manual_page("edge.md").split("```toml\n").nth(1).and_then(|rest| rest.split("```").next());
    let mut edge = Node::start(&format!("{QUIET}\n{}", size.expect("the page configures nothing")));
    let mut center = Node::start(&format!("auth-enabled = true\n{QUIET}"));
    execute(&center, "CREATE USER root WITH PASSWORD 'secret' WITH ALL PRIVILEGES");
    let (address, mut token, mut written) = (center.client().address, None, 0);
    for block in manual_page("edge.md").split("```sql\n").skip(1).filter_map(|rest| rest.split("```").next())
    {
        let (place, statements) = block.split_once('\n').expect("empty block");
        for statement in statements.lines() {
            if place == "-- At the center" {
                token = first_value(&as_admin(&center, statement), 0).as_str().map(str::to_owned).or(token);
            } else if statement == "SHOW SUBSCRIPTION BACKLOG" {
                wait_until("the backlog is listed", || backlog(&edge)[0]["points"].is_u64());
            } else {
                let url = format!("http://{}@{address}", token.as_deref().expect("no token yet"));
                execute(&edge, &statement.replace("https://tmk_…@central.example.org", &url));
            }
        }
        if !execute(&edge, "SHOW SUBSCRIPTIONS").contains("ALL DURABLE") {
            continue;
        }
        // Each further step finds a backlog that has survived a crash of both sides.
        center.kill();
        written += 1;
        assert_eq!(edge.client().write("db=sensors", &format!("m,site=7,n={written} v=1")).status, 204);
        edge.kill();
        edge.restart();
        center.restart();
    }
    assert_eq!(written, 5);
    wait_until("the center has every point", || {
        first_value(&as_admin(&center, "SELECT count(v) FROM m"), 1) == written
    });
}
