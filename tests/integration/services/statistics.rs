//! Server statistics, which use InfluxDB's names.

use crate::support::{Client, Node};

fn vars(client: &Client) -> serde_json::Value {
    serde_json::from_str(&client.request("GET", "/debug/vars", &[], b"").body).expect("response is not JSON")
}

/// Sums the value `field` over all statistics called `name`.
fn sum(vars: &serde_json::Value, name: &str, field: &str) -> i64 {
    let members = vars.as_object().expect("/debug/vars is not a JSON object").values();
    let named = members.filter(|member| member["name"] == name);
    named.filter_map(|member| member["values"][field].as_i64()).sum()
}

#[test]
fn databases_and_shards_have_statistics() {
    let node = Node::start("");
    let client = node.client();
    client.query("", "CREATE DATABASE db; CREATE DATABASE empty");
    assert_eq!(client.write("db=db", "m,h=a v=1,w=2 1\nm,h=b v=1 1\nn v=1 1\n").status, 204);
    assert_eq!(client.write("db=db", "m,h=a v=\"text\" 2\n").status, 400);
    let before = vars(&client);
    assert_eq!(before["database:db"]["tags"]["database"], "db");
    let database_statistic = |vars: &serde_json::Value, name: &str, field: &str| {
        vars[format!("database:{name}")]["values"][field].as_i64()
    };
    assert_eq!(database_statistic(&before, "db", "numMeasurements"), Some(2));
    assert_eq!(database_statistic(&before, "db", "numSeries"), Some(3));
    assert_eq!(database_statistic(&before, "empty", "numSeries"), Some(0));
    assert_eq!(sum(&before, "shard", "writePointsOk"), 3);
    assert_eq!(sum(&before, "shard", "writeValuesOk"), 4);
    assert_eq!(sum(&before, "shard", "writePointsDropped"), 1);
    assert!(sum(&before, "tsm1_cache", "memBytes") > 0);

    let shard = before
        .as_object()
        .expect("/debug/vars is not a JSON object")
        .iter()
        .find(|(_, member)| member["name"] == "shard");
    let (key, shard) = shard.expect("no shard statistics");
    let (tags, path) = (&shard["tags"], shard["tags"]["path"].as_str().expect("no path tag"));
    assert_eq!(*key, format!("shard:{path}:{}", tags["id"].as_str().expect("no id tag")));
    assert_eq!((&tags["database"], &tags["retentionPolicy"]), (&"db".into(), &"autogen".into()));
    assert!(path.contains("/data/"), "{path}");

    let stats = client.query("", "SHOW STATS FOR 'database'");
    assert!(
        stats.contains(r#"{"name":"database","tags":{"database":"db"},"columns":["numMeasurements","numSeries"],"values":[[2,3]]}"#),
        "{stats}"
    );
    assert!(!stats.contains("\"shard\""));
    assert!(client.query("", "SHOW STATS").contains("tsm1_filestore"));
}

#[test]
fn shard_statistics_are_reported_after_restart() {
    let mut node = Node::start("");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    assert_eq!(client.write("db=db", "m,h=a v=1 1\nm,h=b v=1 1\nn v=1 1\n").status, 204);
    // A clean shutdown flushes the cache to files.
    node.stop();
    node.restart();
    let after = vars(&node.client());
    assert_eq!(after["database:db"]["values"]["numSeries"], 3);
    assert_eq!(after["database:db"]["values"]["numMeasurements"], 2);
    assert_eq!(sum(&after, "shard", "writePointsOk"), 0);
    let members = after.as_object().expect("/debug/vars is not a JSON object").values();
    let paths: Vec<&str> = members.filter_map(|member| member["tags"]["path"].as_str()).collect();
    assert!(!paths.is_empty() && paths.iter().any(|path| std::path::Path::new(path).is_dir()), "{paths:?}");
}

#[test]
fn error_json_uses_go_html_escaping() {
    let node = Node::start("");
    let client = node.client();
    let reply = client.write("db=%3Cx%26%3E", "m v=1");
    assert_eq!(reply.body, "{\"error\":\"database not found: \\\"\\u003cx\\u0026\\u003e\\\"\"}\n");
    assert_eq!(reply.header("x-influxdb-error"), Some("database not found: \"<x&>\""));
}

#[test]
fn monitor_stores_server_and_continuous_query_statistics() {
    let node = Node::start(
        "[monitor]\nstore-enabled = true\nstore-interval = \"1s\"\n\
         [continuous_queries]\nquery-stats-enabled = true\nrun-interval = \"1h\"\n",
    );
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    assert_eq!(client.write("db=db", "m,h=a v=1 600000000000\n").status, 204);
    let policies = client.query_until("_internal", "SHOW RETENTION POLICIES", "monitor");
    assert!(policies.contains(r#"["monitor","168h0m0s","24h0m0s",1,true]"#), "{policies}");
    let series = "SELECT last(numSeries) FROM \"database\" WHERE \"database\" = 'db' GROUP BY hostname";
    client.query_until("_internal", series, ",1]]");
    client.query_until("_internal", "SHOW MEASUREMENTS", r#"["httpd"]"#);

    client.query(
        "",
        "CREATE CONTINUOUS QUERY cq ON db BEGIN SELECT mean(v) INTO n FROM m GROUP BY time(1m) END",
    );
    let run = "/data/process_continuous_queries?db=db&name=cq&time=660000000000";
    assert_eq!(client.request("POST", run, &[], b"").status, 204);
    let runs = "SELECT pointsWrittenOK, startTime, endTime FROM cq_query WHERE db = 'db' AND cq = 'cq'";
    client.query_until("_internal", runs, ",1,600000000000,660000000000]]");
}

#[test]
fn counts_over_many_files_become_complete_after_restart() {
    let mut node = Node::start("[engine]\ncores = 1\n");
    node.client().query("", "CREATE DATABASE db WITH SHARD DURATION 1h");
    let lines = Vec::from_iter((0..260).map(|hour| format!("m{hour} v=1 {hour}")));
    for lines in lines.chunks(20) {
        assert_eq!(node.client().write("db=db&precision=h", &lines.join("\n")).status, 204);
    }
    node.stop();
    node.restart();
    let first = vars(&node.client());
    assert!(sum(&first, "database", "numMeasurements") >= 256);
    assert_eq!(sum(&vars(&node.client()), "database", "numMeasurements"), 260);
}
