//! A statement is authorized for exactly the databases that it reads or changes.

use crate::support::{Client, Node, Reply, encode, wait_until};

const ROOT: &str = "u=root&p=x";
const USER: &str = "u=user&p=x";

fn query(client: &Client, login: &str, parameters: &str, statement: &str) -> Reply {
    client.request("POST", &format!("/query?{login}&{parameters}&q={}", encode(statement)), &[], b"")
}

/// Starts a node with the databases `own` and `hidden`. Names and values in each database start with `own_`
/// or `hidden_`, so that leaks are easy to detect. The user has all privileges on `own` and none on `hidden`.
fn node_with_two_databases() -> Node {
    let node = Node::start("auth-enabled = true");
    let client = node.client();
    query(&client, "", "", "CREATE USER root WITH PASSWORD 'x' WITH ALL PRIVILEGES");
    for db in ["own", "hidden"] {
        let create = format!(
            "CREATE DATABASE {db} WITH NAME {db}_rp; CREATE CONTINUOUS QUERY {db}_cq ON {db} BEGIN \
             SELECT count(v) INTO counts FROM m GROUP BY time(100w) END"
        );
        assert!(!query(&client, ROOT, "", &create).body.contains("error"));
        let lines = format!("{db}_m,{db}_k=a,k={db}_v {db}_f=1 1\n{db}_rejected");
        assert_eq!(client.write(&format!("{ROOT}&db={db}"), &lines).status, 400);
        wait_until("the line is listed", || {
            query(&client, ROOT, &format!("db={db}"), "SHOW REJECTS").body.contains("_rejected")
        });
    }
    query(&client, ROOT, "", "CREATE USER \"user\" WITH PASSWORD 'x'; GRANT ALL ON own TO \"user\"");
    node
}

#[test]
fn authorization_checks_the_database_that_a_statement_uses() {
    let node = node_with_two_databases();
    let client = node.client();
    let mut failures = Vec::new();
    let mut check = |statement: &str, db: &str, is_allowed: bool| {
        let reply = query(&client, USER, &format!("db={db}"), statement);
        let is_expected = match is_allowed {
            true => {
                let body = &reply.body;
                body.contains("\"series\"") && !body.contains("\"error\"") && !body.contains("hidden")
            }
            false => reply.status == 403,
        };
        if !is_expected {
            failures.push(format!("{statement} with db={db}: {} {}", reply.status, reply.body));
        }
    };

    // `@` stands for the ON clause.
    for statement in [
        "SHOW REJECTS @",
        "SHOW RETENTION POLICIES @",
        "SHOW MEASUREMENTS @",
        "SHOW SERIES @",
        "SHOW SERIES @ FROM /m/",
        "SHOW TAG KEYS @",
        "SHOW TAG VALUES @ WITH KEY = k",
        "SHOW FIELD KEYS @",
        "SHOW SERIES CARDINALITY @",
        "SHOW SERIES EXACT CARDINALITY @",
        "SHOW MEASUREMENT CARDINALITY @",
        "SHOW TAG KEY CARDINALITY @",
        "SHOW TAG VALUES CARDINALITY @ WITH KEY = k",
        "SHOW FIELD KEY CARDINALITY @",
    ] {
        for (on, db, is_allowed) in [
            ("", "own", true),
            ("", "hidden", false),
            ("", "", false),
            ("ON \"\"", "own", true),
            ("ON \"\"", "hidden", false),
            ("ON \"\"", "", false),
            ("ON own", "hidden", true),
            ("ON hidden", "own", false),
        ] {
            check(&statement.replace('@', on), db, is_allowed);
        }
    }

    // `@` stands for the `database.policy.` prefix of a measurement.
    for statement in [
        "SELECT * FROM @/_m/",
        "SELECT * FROM own..own_m, (SELECT * FROM (SELECT * FROM @/_m/))",
        "SELECT * INTO @copy FROM own..own_m",
        "SELECT * INTO own..copy FROM @/_m/",
        "EXPLAIN SELECT * FROM @/_m/",
        "EXPLAIN ANALYZE SELECT * FROM @/_m/",
        "SHOW SERIES FROM @/_m/",
        "SHOW FIELD KEYS FROM @/_m/",
        "SHOW SERIES CARDINALITY FROM @/_m/",
    ] {
        for (qualifiers, db, is_allowed) in [
            ("", "own", true),
            ("", "hidden", false),
            ("\"\".\"\".", "own", true),
            ("\"\".\"\".", "hidden", false),
            ("own..", "hidden", true),
            ("own.own_rp.", "", true),
            ("hidden..", "own", false),
        ] {
            check(&statement.replace('@', qualifiers), db, is_allowed);
        }
    }

    let select = "SELECT count(v) INTO own..n FROM m GROUP BY time(1h)";
    for (statement, db, is_allowed) in [
        // These statements ignore a measurement's database prefix and use the request's database, as in
        // InfluxDB.
        ("SHOW TAG KEYS FROM hidden../_m/", "own", true),
        ("SHOW TAG KEYS FROM own../_m/", "hidden", false),
        ("SHOW TAG VALUES FROM hidden../_m/ WITH KEY = k", "own", true),
        ("SHOW MEASUREMENTS WITH MEASUREMENT =~ hidden../_m/", "own", true),
        // These list several databases.
        ("SHOW DATABASES", "hidden", true),
        ("SHOW MEASUREMENTS ON *.*", "hidden", true),
        ("SHOW CONTINUOUS QUERIES", "own", true),
        ("SHOW QUERIES", "own", true),
        ("KILL QUERY 1", "own", false),
        ("DELETE FROM /m/", "hidden", false),
        ("DROP SERIES FROM /m/", "hidden", false),
        ("DROP MEASUREMENT own_m", "own", false),
        ("DROP RETENTION POLICY hidden_rp ON hidden", "own", false),
        ("DROP RETENTION POLICY own_rp ON \"\"", "own", false),
        ("DROP CONTINUOUS QUERY hidden_cq ON hidden", "own", false),
        ("DROP CONTINUOUS QUERY own_cq ON \"\"", "own", false),
        (&format!("CREATE CONTINUOUS QUERY q ON hidden BEGIN {select} END"), "own", false),
        (&format!("CREATE CONTINUOUS QUERY q ON \"\" BEGIN {select} END"), "own", false),
    ] {
        check(statement, db, is_allowed);
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));

    let all_rejects = query(&client, ROOT, "", "SHOW REJECTS").body;
    assert!(all_rejects.contains("own_rejected") && all_rejects.contains("hidden_rejected"), "{all_rejects}");
    for topic in ["statements", "queries", "warnings"] {
        assert_eq!(client.request("GET", &format!("/ui/api/{topic}?{USER}"), &[], b"").status, 403);
    }
}

#[test]
fn explain_reads_the_retention_policy_of_the_request() {
    let node = Node::start("");
    let client = node.client();
    client.query("", "CREATE DATABASE db; CREATE RETENTION POLICY long ON db DURATION INF REPLICATION 1");
    assert_eq!(client.write("db=db&rp=long", "m v=1 1").status, 204);
    let plan = query(&client, "", "db=db&rp=long", "EXPLAIN SELECT v FROM m").body;
    assert!(plan.contains("NUMBER OF SERIES: 1"), "{plan}");
}
