//! Series are counted and listed even if their keys exceed the memory of a query.

use crate::support::{Client, Node, encode, free_port};

const SMALL: &str = "[engine]\ncores = 2\nmemory = \"128m\"\n";

/// With their long IDs, these take more than half of a query's memory.
const SERIES: u64 = 2_400;

fn id(number: u64) -> String {
    format!("{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15)).repeat(256)
}

fn key(number: u64) -> String {
    format!("http,host=web{},id={}", number % 3, id(number))
}

/// Returns the last column of a chunked result.
fn column(client: &Client, statement: &str) -> Vec<String> {
    let path = format!("/query?db=db&chunked=true&q={}", encode(statement));
    let mut cells = Vec::new();
    for line in client.request("GET", &path, &[], b"").body.lines() {
        let chunk: serde_json::Value = serde_json::from_str(line).expect("invalid JSON");
        assert!(chunk["results"][0]["error"].is_null(), "{statement}: {}", chunk["results"][0]["error"]);
        let series = chunk["results"][0]["series"].as_array().into_iter().flatten();
        let rows = series.filter_map(|series| series["values"].as_array()).flatten();
        let last = rows.filter_map(|row| row.as_array()?.last());
        cells.extend(last.map(|cell| cell.as_str().map_or_else(|| cell.to_string(), String::from)));
    }
    cells
}

#[test]
fn series_that_exceed_the_memory_are_counted_and_listed() {
    let start =
        |join_address: &str| Node::start_member_at("127.0.0.1", free_port(), join_address, SMALL, |_| {});
    let first = start("");
    let _second = start(&first.bind_address);
    let client = first.client();
    client.query("", "CREATE DATABASE db WITH REPLICATION 1");
    for numbers in Vec::from_iter(0..SERIES).chunks(100) {
        let lines: String = numbers.iter().map(|number| format!("{} ms=1 1\n", key(*number))).collect();
        assert_eq!(client.write("db=db", &lines).status, 204);
    }
    let check =
        |statement, expected| assert_eq!(column(&client, statement).join(" "), expected, "{statement}");
    check("SHOW SERIES EXACT CARDINALITY GROUP BY host", "800 800 800");
    check("SHOW TAG VALUES CARDINALITY WITH KEY = host", "3");
    check("SHOW TAG VALUES CARDINALITY WITH KEY = id", "2400");
    check("SHOW MEASUREMENTS WHERE id =~ /^ff/ AND host = 'web1'", "http");
    check("SHOW MEASUREMENTS WHERE id = 'none'", "");
    for (statement, text) in [("SHOW SERIES", key as fn(_) -> _), ("SHOW TAG VALUES WITH KEY = id", id)] {
        let mut expected = Vec::from_iter((0..SERIES).map(text));
        expected.sort();
        assert!(column(&client, statement) == expected, "{statement}");
    }
    client.query("db", "DROP SERIES WHERE host = 'web1'");
    check("SHOW SERIES CARDINALITY", "1600");
    check("SHOW TAG VALUES CARDINALITY WITH KEY = id", "1600");
}
