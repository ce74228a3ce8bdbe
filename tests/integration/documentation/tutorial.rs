//! Follows the tutorial from top to bottom, as [`manual`](super::manual) runs other pages.
//!
//! Telegraf and Grafana do not run. The test reads their configurations, and sends requests like theirs.

use std::collections::HashMap;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use super::manual::{Example, Page, query_as_grafana};
use crate::support::{Client, Node};

/// The address of the server in the tutorial.
const URL: &str = "http://localhost:8086";

#[test]
fn tutorial_leads_to_a_dashboard_that_survives_a_restore() {
    let (node, directory) = (Node::start(""), tempfile::tempdir().expect("failed to create a directory"));
    let client = node.client();
    let (mut databases, mut dashboard) = (HashMap::new(), None);
    for example in Page::read(Path::new("docs/tutorial.md")).examples {
        match &example {
            Example::Listing { language, text } if language == "toml" => write_as_telegraf(&client, text),
            Example::Listing { language, text } if language == "yaml" => databases = data_sources(text),
            Example::Listing { language, text } if language == "json" => {
                check_dashboard(&client, text, &databases);
                dashboard = Some(text.clone());
            }
            _ => example.run(&client, "metrics", directory.path()).unwrap_or_else(|it| panic!("{it}")),
        }
    }
    check_dashboard(&client, &dashboard.expect("the tutorial has no dashboard"), &databases);
}

/// Writes ten minutes of points for each input of a Telegraf configuration, with some of the input's fields.
fn write_as_telegraf(client: &Client, configuration: &str) {
    let values = |key| configuration.lines().filter_map(move |line| line.trim().strip_prefix(key));
    assert!(values("urls = ").eq([format!("[\"{URL}\"]")]), "{configuration}");
    let database = values("database = ").next().expect("the output has no database").trim_matches('"');
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is before 1970").as_secs();
    for input in values("[[inputs.") {
        let line = match input.trim_end_matches(']') {
            "cpu" => "cpu,cpu=cpu-total,host=a usage_idle=87.5,usage_system=2.5,usage_user=10",
            "mem" => "mem,host=a total=4096i,used=1024i,used_percent=25",
            _ => panic!("add a line of the input {input} to this test"),
        };
        let lines: String = (0..60).map(|step| format!("{line} {}000000000\n", now - 10 * step)).collect();
        let reply = client.write(&format!("db={database}"), &lines);
        assert_eq!(reply.status, 204, "{}", reply.body);
    }
}

/// Returns the database of each data source in a provisioning file, by its `uid`.
fn data_sources(yaml: &str) -> HashMap<String, String> {
    let values = |key| yaml.lines().filter_map(move |line| line.trim().strip_prefix(key)).map(str::to_owned);
    assert!(values("url: ").all(|url| url == URL), "{yaml}");
    values("uid: ").zip(values("dbName: ")).collect()
}

/// Checks that every query of a dashboard returns a number.
fn check_dashboard(client: &Client, json: &str, databases: &HashMap<String, String>) {
    let dashboard: serde_json::Value = serde_json::from_str(json).expect("invalid JSON");
    for panel in dashboard["panels"].as_array().expect("the dashboard has no panels") {
        let database = &databases[panel["datasource"]["uid"].as_str().expect("a panel has no data source")];
        for target in panel["targets"].as_array().expect("a panel has no queries") {
            assert_eq!(target["rawQuery"], true, "{target}");
            let query = target["query"].as_str().expect("a query has no text");
            let query = query.replace("$timeFilter", "time >= now() - 1h").replace("$__interval", "5m");
            let body = query_as_grafana(client, database, &query);
            let response: serde_json::Value = serde_json::from_str(&body).expect(&body);
            let rows = response["results"][0]["series"][0]["values"].as_array().expect(&body);
            assert!(rows.iter().any(|row| row[1].is_number()), "{query}: {body}");
        }
    }
}
