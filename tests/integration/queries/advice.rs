//! Mistakes that would give a plausible wrong result get an error, or advice if the client asks for it.

use serde_json::Value;

use crate::support::{Node, encode};

fn node_with_points() -> Node {
    let node = Node::start("");
    node.client().query("", "CREATE DATABASE d");
    let lines = "m,host=a,code=500 v=1,s=\"x\" 1\nm,host=b,code=200 v=2 2";
    assert_eq!(node.client().write("db=d", lines).status, 204);
    node
}

#[test]
fn advice_is_added_only_on_request_and_changes_no_rows() {
    let node = node_with_points();
    for statement in [
        r#"SELECT v FROM m WHERE host = "a""#,
        r#"SELECT v FROM m WHERE host = "a" OR v > 0"#,
        r#"SELECT v INTO n FROM m WHERE host = "a""#,
    ] {
        for chunking in ["", "&chunked=true&chunk_size=1"] {
            let path = format!("/query?db=d&q={}{chunking}", encode(statement));
            let responses = |format| {
                [path.clone(), format!("{path}&advice=true")]
                    .map(|path| node.client().request("POST", &path, &[("Accept", format)], b"").body)
            };
            let [plain, mut advised] = responses("application/json").map(|body| {
                Vec::from_iter(body.lines().map(|line| serde_json::from_str::<Value>(line).expect(line)))
            });
            let last = advised.last_mut().and_then(|chunk| chunk["results"][0].as_object_mut());
            let messages = last.and_then(|result| result.remove("messages")).expect(statement);
            assert_eq!(messages[0]["level"], "advice");
            assert!(messages[0]["text"].to_string().contains("single quotes"), "{messages}");
            assert_eq!(advised, plain, "{path}");

            let packed = responses("application/x-msgpack");
            assert_eq!(packed.map(|body| body.contains("single quotes")), [false, true], "{path}");
            let [plain, advised] = responses("text/csv");
            assert_eq!(advised, plain, "{path}");
        }
    }
}

#[test]
fn show_and_delete_refuse_a_list_that_cannot_match() {
    let node = node_with_points();
    let check = |statement: &str, expected: &str| {
        let response = node.client().query("d", statement);
        assert!(response.contains(expected), "{statement}: {response}");
    };
    for condition in ["code IN (500)", "code NOT IN ('200', 500)", "host IN (a)", "host NOT IN (a)"] {
        for statement in [
            "DELETE FROM m",
            "DROP SERIES",
            "SHOW SERIES",
            "SHOW TAG KEYS",
            "SHOW TAG VALUES WITH KEY = host",
            "SHOW SERIES CARDINALITY",
        ] {
            check(&format!("{statement} WHERE {condition}"), "in single quotes");
        }
        check(&format!("SHOW MEASUREMENTS WHERE {condition}"), "must be a tag value string");
    }
    check("SHOW SERIES WHERE s IN ('y')", "s is a field");
    check("DELETE WHERE s NOT IN ('y')", "fields not supported");
    check("SHOW SERIES WHERE code NOT IN ('500')", r#"[["m,code=200,host=b"]]"#);
    node.client().query("d", "DELETE WHERE code NOT IN ('500')");
    check("SHOW SERIES", r#"[["m,code=500,host=a"]]"#);
}

#[test]
fn statements_that_can_be_right_run_and_get_advice() {
    let node = Node::start("");
    node.client().query("", "CREATE DATABASE d");
    let lines = String::from_iter((0..48).map(|hour| format!("m,code=500 kwh={hour} {}\n", hour * 3_600)));
    assert_eq!(node.client().write("db=d&precision=s", &lines).status, 204);
    for (select, values, advice) in [
        ("count(kwh) FROM m WHERE code IN (500, '500')", "[[0,48]]", "can never match"),
        (
            "increase(kwh) FROM m WHERE time >= 6h AND time < 30h GROUP BY time(8h, 6h) \
             HAVING date_part('hour', time) = 22",
            "[[79200,8]]",
            "only the start of each window",
        ),
        (
            "increase(kwh) FROM (SELECT kwh FROM m WHERE date_part('day', time) = 2)",
            "[[0,23]]",
            "only the points",
        ),
        ("*, date_part('hour', time) FROM m WHERE time > now()", "", "other time ranges"),
    ] {
        let path = format!("/query?db=d&epoch=s&advice=true&q={}", encode(&format!("SELECT {select}")));
        let body = node.client().request("GET", &path, &[], b"").body;
        assert!(
            !body.contains("\"error\"") && body.contains(values) && body.contains(advice),
            "{select}: {body}"
        );
    }
}

#[test]
fn conflict_with_a_retention_policy_keeps_its_error_and_gets_advice() {
    const CONFLICT: &str = "retention policy conflicts with an existing policy";
    let node = node_with_points();
    node.client().query("", "CREATE RETENTION POLICY r ON d DURATION 1d REPLICATION 1");
    for (statement, error, advice) in [
        (
            "CREATE DATABASE d WITH DURATION 3d",
            CONFLICT,
            "exists with DURATION INF REPLICATION 1 SHARD DURATION 168h0m0s; to change it, use ALTER \
             RETENTION POLICY autogen ON d with the new settings",
        ),
        (
            "CREATE DATABASE d WITH DURATION 3d NAME other",
            CONFLICT,
            "CREATE RETENTION POLICY other ON d with its settings and DEFAULT",
        ),
        (
            "CREATE RETENTION POLICY r ON d DURATION 2d REPLICATION 1",
            "retention policy already exists",
            "ALTER RETENTION POLICY r ON d with the new settings",
        ),
        (
            "CREATE RETENTION POLICY r ON d DURATION 1d REPLICATION 1 DEFAULT",
            CONFLICT,
            "ALTER RETENTION POLICY r ON d with the new settings and DEFAULT",
        ),
    ] {
        let result = |parameters: &str| {
            let path = format!("/query?q={}{parameters}", encode(statement));
            let body = node.client().request("POST", &path, &[], b"").body;
            serde_json::from_str::<Value>(&body).expect(&body)["results"][0].take()
        };
        assert_eq!(result(""), serde_json::json!({"statement_id": 0, "error": error}));
        for advised in ["&advice=true", "&advice=true&chunked=true"].map(result) {
            assert_eq!(advised["error"], error);
            assert!(
                advised["messages"][0]["text"].as_str().is_some_and(|it| it.ends_with(advice)),
                "{advised}"
            );
        }
    }
}
