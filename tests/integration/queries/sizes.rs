//! Tests SHOW DATABASE USAGE and SHOW MEASUREMENT USAGE on real files.

use serde_json::{Value, json};

use crate::support::{Node, wait_until};

#[test]
fn usage_counts_small_blocks_and_each_series_once() {
    let node = Node::start("[engine]\ncores = 2\n[data]\ncache-snapshot-write-cold-duration = \"100ms\"\n");
    let client = node.client();
    client.query("", "CREATE DATABASE db; CREATE RETENTION POLICY other ON db DURATION INF REPLICATION 1");
    // `tiny` is in two shard groups. There are enough measurements to share a request.
    let ids: String = (0..500).map(|id| format!("ids,id={id} v={id} 1\n")).collect();
    let lines = ids + "tiny v=1 1\ntiny v=2 1000000\nt\\ 3,a=b v=1 1";
    assert_eq!(client.write("db=db&precision=s", &lines).status, 204);
    assert_eq!(client.write("db=db&rp=other", "tiny v=1 1").status, 204);
    let rows = |statement: &str| -> Vec<Value> {
        let response = client.query("", statement);
        let json: Value = serde_json::from_str(&response).expect("response is not JSON");
        json["results"][0]["series"][0]["values"].as_array().cloned().expect(&response)
    };
    let database = || rows("SHOW DATABASE USAGE").into_iter().find(|row| row[0] == "db").expect("no row");
    wait_until("all points are in files", || database()[3] == 0);

    let measurements = rows("SHOW MEASUREMENT USAGE ON db");
    assert_eq!(measurements[0][0], "ids");
    let mut series = Vec::from_iter(measurements.iter().map(|row| json!([row[0], row[1], row[3]])));
    series.sort_by_key(Value::to_string);
    assert_eq!(
        json!(series),
        json!([["ids", "autogen", 500], ["t 3", "autogen", 1], ["tiny", "autogen", 1], ["tiny", "other", 1]])
    );
    let bytes = Vec::from_iter(measurements.iter().map(|row| row[2].as_u64().expect("no size")));
    assert!(!bytes.contains(&0), "{measurements:?}");
    assert_eq!(database(), json!(["db", bytes.iter().sum::<u64>(), 502, 0]));
}
