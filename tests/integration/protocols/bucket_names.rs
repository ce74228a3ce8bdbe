//! A bucket answers to the ID, the name and the mappings that clients of InfluxDB 2 use.

use std::sync::Arc;

use serde_json::{Value, json};
use tidemark_meta::codec::encode_command;
use tidemark_meta::{Bucket, BucketMapping, Command, ImportedBucket, TokenHash, TokenInfo};

use super::newer_apis::{rows, send};
use crate::support::{Client, Node, encode};
use crate::tools::foreign_files::ONE_CORE;

const HOME_ID: &str = "00000000000000ab";

/// Returns a node with the plain bucket `db`.
fn node_with_plain_bucket() -> (Node, Client) {
    let node = Node::start(ONE_CORE);
    let client = node.client();
    send(&client, "POST /api/v2/buckets", json!({"name": "db"}), 201);
    (node, client)
}

/// Returns the command that makes `db.raw` the imported bucket `home`.
fn import_home() -> Vec<u8> {
    let mappings = [("db", "second"), ("old", ""), ("old", "p")]
        .map(|(database, policy)| BucketMapping { database: database.into(), policy: policy.into() });
    let bucket = Bucket::Imported(Arc::new(ImportedBucket {
        id: 0xab,
        name: "home".into(),
        origin: BucketMapping { database: "db".into(), policy: "raw".into() },
        mappings: mappings.into(),
    }));
    encode_command(&Command::SetBucket { database: "db".into(), policy: "raw".into(), bucket })
}

fn node_with_imported_bucket() -> (Node, Client) {
    let node = Node::start(ONE_CORE);
    let client = node.client();
    client.query("", "CREATE DATABASE db WITH NAME raw");
    assert_eq!(client.request("POST", "/move/catalogue", &[], &import_home()).status, 200);
    (node, client)
}

#[test]
fn plain_bucket_answers_to_autogen() {
    let (_node, client) = node_with_plain_bucket();
    send(&client, "POST /write?db=db&rp=autogen", "m,h=a v=1 1", 204);
    send(&client, "POST /api/v2/write?bucket=db/autogen", "m,h=a v=2 2", 204);
    rows(&client, "SELECT v INTO autogen.n FROM (SELECT v FROM autogen.m)");
    assert_eq!(rows(&client, "SELECT v FROM _bucket.n"), json!([[1, 1], [2, 2]]));
    rows(&client, "CREATE RETENTION POLICY long ON db DURATION INF REPLICATION 1");
    send(&client, "POST /write?db=db&rp=long", "m,h=b v=3 3", 204);
    assert_eq!(rows(&client, "SHOW TAG VALUES FROM autogen.m WITH KEY = h"), json!([["h", "a"]]));
    let keys = send(&client, "GET /query?db=db&rp=autogen&q=SHOW+FIELD+KEYS", "", 200);
    assert_eq!(keys["results"][0]["series"][0]["values"], json!([["v", "float"]]));
    let select = "SELECT sum(v) INTO long.n FROM autogen.m GROUP BY time(1h)";
    rows(&client, &format!("CREATE CONTINUOUS QUERY q ON db BEGIN {select} END"));
    assert!(client.query("db", "SHOW CONTINUOUS QUERIES").contains("FROM db._bucket.m"));
    rows(&client, "DELETE FROM autogen.m WHERE time = 1");
    assert_eq!(rows(&client, "SELECT v FROM autogen.m"), json!([[2, 2]]));
}

#[test]
fn real_autogen_wins_and_dropping_it_again_spares_the_plain_bucket() {
    let (_node, client) = node_with_plain_bucket();
    send(&client, "POST /write?db=db", "m v=1 1", 204);
    send(&client, "POST /api/v2/buckets", json!({"name": "db/autogen"}), 201);
    send(&client, "POST /write?db=db&rp=autogen", "m v=2 2", 204);
    assert_eq!(rows(&client, "SELECT v FROM autogen.m"), json!([[2, 2]]));
    for status in [204, 404] {
        send(&client, "DELETE /api/v2/buckets/db%2Fautogen", "", status);
    }
    send(
        &client,
        "PATCH /api/v2/buckets/db%2Fautogen",
        json!({"retentionRules": [{"everySeconds": 3600}]}),
        404,
    );
    assert_eq!(send(&client, "GET /api/v2/buckets?name=db/autogen", "", 200)["buckets"], json!([]));
    rows(&client, "DROP RETENTION POLICY autogen ON db");
    assert_eq!(rows(&client, "SELECT v FROM m"), json!([[1, 1]]));
}

#[test]
fn plain_bucket_keeps_its_id_and_name_when_mapped() {
    let (mut node, client) = node_with_plain_bucket();
    let mapping = json!({"bucketID": "db/_bucket", "database": "db", "retention_policy": "raw"});
    let cross_site = [("Sec-Fetch-Site", "cross-site")];
    assert_eq!(
        client.request("POST", "/api/v2/dbrps", &cross_site, mapping.to_string().as_bytes()).status,
        403
    );
    assert_eq!(send(&client, "POST /api/v2/dbrps", mapping, 201)["bucketID"], "db/_bucket");
    node.stop();
    node.restart();
    let client = node.client();
    let names = |bucket: Value| json!([bucket["id"], bucket["name"], bucket["rp"]]);
    let patch =
        |name: &str| names(send(&client, "PATCH /api/v2/buckets/db/_bucket", json!({"name": name}), 200));
    assert_eq!(patch("db"), json!(["db/_bucket", "db", "raw"]));
    send(&client, "POST /api/v2/write?bucket=db/_bucket", "m v=1 1", 204);
    for policy in ["raw", "_bucket", "autogen"] {
        assert_eq!(rows(&client, &format!("SELECT v FROM {policy}.m")), json!([[1, 1]]), "{policy}");
    }
    assert_eq!(patch("db/new"), json!(["db/new", "db/new", "new"]));
}

#[test]
fn imported_bucket_takes_writes_under_every_name() {
    let (_node, client) = node_with_imported_bucket();
    let refusal = client.query("", "CREATE DATABASE old");
    assert!(refusal.contains("mapped to db.raw"), "{refusal}");
    let by_id = format!("/api/v2/write?bucket={HOME_ID}");
    let paths = [
        by_id.as_str(),
        "/api/v2/write?bucket=home",
        "/api/v3/write_lp?db=home&precision=ns",
        "/write?db=old",
        "/write?db=old&rp=p",
        "/write?db=db&rp=second",
    ];
    for (time, path) in paths.iter().enumerate() {
        send(&client, &format!("POST {path}"), format!("m v=1 {time}"), 204);
    }
    assert_eq!(rows(&client, "SELECT count(v) FROM second.m"), json!([[0, paths.len()]]));
    assert!(client.query("old", "SELECT v FROM p.m").contains("database not found"));
    let forever = json!({"start": "0001-01-01T00:00:00Z", "stop": "9999-01-01T00:00:00Z"});
    send(&client, "POST /api/v2/delete?bucket=home", forever, 204);
    assert_eq!(rows(&client, "SELECT v FROM m"), Value::Null);
}

#[test]
fn imported_bucket_is_managed_by_its_id() {
    let (_node, client) = node_with_imported_bucket();
    let listed = send(&client, "GET /api/v2/buckets?name=home", "", 200)["buckets"][0].clone();
    assert_eq!([&listed["id"], &listed["name"], &listed["rp"]], [HOME_ID, "home", "raw"]);
    let path = format!("/api/v2/buckets/{HOME_ID}");
    assert_eq!(send(&client, &format!("PATCH {path}"), &listed, 200), listed);
    for name in ["home", "old", "db/second"] {
        send(&client, "POST /api/v2/buckets", json!({"name": name}), 422);
    }
    let mapping = json!({"bucketID": HOME_ID, "database": "old", "retention_policy": "p", "default": true});
    let confirmed = send(&client, "POST /api/v2/dbrps", mapping, 201);
    assert_eq!(send(&client, "GET /api/v2/dbrps?db=old", "", 200)["content"], json!([confirmed]));
    let renamed = send(&client, &format!("PATCH {path}"), json!({"name": "db/new"}), 200);
    assert_eq!([&renamed["id"], &renamed["name"], &renamed["rp"]], [HOME_ID, "db/new", "new"]);
    send(&client, "POST /api/v2/write?bucket=home", "m v=1", 404);
    for status in [204, 404] {
        send(&client, &format!("DELETE {path}"), "", status);
    }
}

#[test]
fn imported_token_needs_a_grant_on_the_real_database() {
    let node = Node::start("auth-enabled = true");
    let client = node.client();
    client.query("", "CREATE USER root WITH PASSWORD 'x' WITH ALL PRIVILEGES");
    let request = |login: &str, method: &str, path: &str, body: &[u8]| {
        client.request(method, path, &[("Authorization", &format!("Token {login}"))], body)
    };
    let execute = |statement: &str| {
        let reply = request("root:x", "POST", &format!("/query?q={}", encode(statement)), b"");
        assert!(reply.status == 200 && !reply.body.contains("error"), "{}", reply.body);
    };
    execute("CREATE DATABASE db WITH NAME raw; CREATE DATABASE home");
    let secret = "first-half:second-half";
    let hash = TokenHash(
        ring::digest::digest(&ring::digest::SHA256, secret.as_bytes()).as_ref().try_into().unwrap(),
    );
    let tokens = vec![TokenInfo { name: "t".into(), hash, created_at: 0, expires_at: None }];
    let create_user =
        encode_command(&Command::CreateTokenUser { name: "sender".into(), admin: false, tokens });
    for command in [import_home(), create_user] {
        assert_eq!(request("root:x", "POST", "/move/catalogue", &command).status, 200);
    }
    let statuses = |login: &str| {
        [
            ("POST", "/api/v2/write?bucket=home", "m v=1"),
            ("POST", "/write?db=old", "m v=1"),
            ("GET", "/api/v2/buckets/home", ""),
        ]
        .map(|(method, path, body)| request(login, method, path, body.as_bytes()).status)
    };
    execute("GRANT ALL ON home TO sender");
    assert_eq!(statuses(secret), [403; 3]);
    execute("GRANT ALL ON db TO sender");
    assert_eq!(statuses(secret), [204, 204, 200]);
    assert_eq!(client.write(&format!("db=db&u=anything&p={}", encode(secret)), "m v=1").status, 204);
    for login in ["sender:", "sender:!", "first-half:wrong"] {
        assert_eq!(statuses(login), [401; 3], "{login}");
    }
}

#[test]
fn hiding_the_plain_bucket_gives_a_warning() {
    let (_node, client) = node_with_plain_bucket();
    let create =
        |name| client.query("", &format!("CREATE RETENTION POLICY {name} ON db DURATION INF REPLICATION 1"));
    let warning = "its points are in db._bucket";
    assert_eq!(["x", "autogen", "autogen"].map(|it| create(it).contains(warning)), [false, true, false]);
    rows(&client, "DROP RETENTION POLICY autogen ON db");
    assert!(client.query("", "ALTER RETENTION POLICY x ON db RENAME TO autogen").contains(warning));
}

#[test]
fn imported_bucket_can_get_a_plain_name() {
    let (_node, client) = node_with_imported_bucket();
    let renamed = send(&client, &format!("PATCH /api/v2/buckets/{HOME_ID}"), json!({"name": "house"}), 200);
    assert_eq!([&renamed["name"], &renamed["rp"]], ["house", "raw"]);
    send(&client, "POST /api/v2/write?bucket=house", "m v=1", 204);
    assert!(client.query("", "CREATE DATABASE house").contains("mapped to db.raw"));
}
