//! Imports directories and backups of InfluxDB 2, and checks what its senders can then do.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::Path;

use flate2::read::GzDecoder;
use serde_json::json;
use tidemark_tools::tsm1::meta::InfluxMeta;

use super::import_schema_changes::import;
use super::import_sources::{ALL_VALUES, Format, TIME, create_source, gzip, metadata, values, write_file};
use super::move_in::WEEK;
use crate::security::session::{CREATE_ROOT, Session};
use crate::support::Node;
use crate::support::influxdb2::{ACME, Metadata, as_operator, id, on_bucket, on_organization};
use crate::support::points::{QUIET, execute, node_with};
use crate::support::repository::{Fault, Repository, Run};

const LATER: &str = "20250102T030405Z";
const LOGIN: &str = "-username root -password hunter2";

/// Returns the shards of [`create_source`] as those of bucket 1.
pub fn storage() -> InfluxMeta {
    let mut storage = metadata();
    storage.databases[0].name = id(1);
    storage
}

/// Returns a server whose bucket 1 is named `d`.
fn server() -> Metadata {
    let mut server = Metadata::new(&storage());
    server.bucket(1, ACME, "d").bucket(0x51, ACME, "_tasks");
    server
}

fn directory(server: &Metadata) -> Repository {
    let source = Repository::new();
    let old = source.sibling("old");
    create_source(&old, Format::Directory, &metadata());
    for kind in ["data", "wal"] {
        let dir = source.path.join("engine").join(kind);
        write_file(&dir.join(id(0x51)).join("autogen/9/fields.idx"), b"system");
        fs::rename(old.join(kind).join("d"), dir.join(id(1))).expect("failed to move the directory");
    }
    save(&source, server);
    source
}

fn save(source: &Repository, server: &Metadata) {
    write_file(&source.path.join("influxd.bolt"), &server.to_bytes());
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Layout {
    Compressed,
    Plain,
    Release20,
}

/// Adds a backup of one bucket, with these shards of [`create_source`].
fn add_backup(
    source: &Repository,
    time: &str,
    layout: Layout,
    server: &Metadata,
    bucket: u8,
    shards: &[u64],
) {
    let old = source.sibling("old");
    create_source(&old, Format::Portable, &metadata());
    let add = |name: &str, bytes: Vec<u8>, is_compressed: bool| {
        let name = format!("{time}.{name}{}", if is_compressed { ".gz" } else { "" });
        let bytes = if is_compressed { gzip(&bytes) } else { bytes };
        write_file(&source.path.join(&name), &bytes);
        json!({"fileName": name, "size": bytes.len(), "compression": u8::from(is_compressed)})
    };
    let kv = add("bolt", server.to_bytes(), layout == Layout::Compressed);
    let files = Vec::from_iter(shards.iter().map(|shard| {
        let (file, mut tar) = (File::open(old.join(format!("{TIME}.s{shard}.tar.gz"))), Vec::new());
        file.and_then(|file| GzDecoder::new(file).read_to_end(&mut tar)).expect("failed to read the archive");
        if layout == Layout::Release20 {
            let mut file = add(&format!("s{shard}.tar"), tar, true);
            (file["shardID"], file["bucketID"]) = (json!(shard), json!(id(bucket)));
            return file;
        }
        let mut file = add(&format!("{shard}.tar"), tar, layout == Layout::Compressed);
        file["id"] = json!(shard);
        json!({"id": shard, "shards": [file]})
    }));
    let manifest = match layout {
        Layout::Release20 => json!({"kv": kv, "files": files}),
        _ => {
            let bucket = json!({"bucketID": id(bucket), "retentionPolicies": [{"shardGroups": files}]});
            json!({"manifestVersion": 2, "kv": kv, "buckets": [bucket]})
        }
    };
    write_file(&source.path.join(format!("{time}.manifest")), manifest.to_string().as_bytes());
}

fn backup(layout: Layout, server: &Metadata) -> Repository {
    let source = Repository::new();
    add_backup(&source, TIME, layout, server, 1, &[1, 2]);
    source
}

fn node_with_authentication() -> Node {
    let node = Node::start(&format!("auth-enabled = true\n{QUIET}"));
    node.client().query("", CREATE_ROOT);
    node
}

fn grants(node: &Node, token: u8) -> String {
    execute(node, &format!("SHOW GRANTS FOR \"token-{}\"", id(token)))
}

#[test]
fn directory_and_each_backup_layout_give_all_values() {
    let (node, mut server) = (Node::start(QUIET), server());
    server.bucket(2, ACME, "empty").record("tasksv1", 3, json!({"name": "hourly", "orgID": id(ACME)}));
    let backups =
        [Layout::Compressed, Layout::Plain, Layout::Release20].map(|layout| backup(layout, &server));
    for source in backups.into_iter().chain([directory(&server)]) {
        let before = source.tree();
        let run = import(&source, &node, "").succeeds().prints("2 imported, 0 without files, 0 skipped");
        run.prints(r#"left out: tasks (1): "hourly""#)
            .prints(r#"system buckets (1): "_tasks""#)
            .prints("empty");
        assert_eq!(values(&node, "d"), ALL_VALUES);
        import(&source, &node, "-verify").succeeds();
        assert!(source.tree() == before);
        execute(&node, "DROP DATABASE d");
    }
    assert!(execute(&node, "SHOW DATABASES").contains(r#"[["empty"]]"#));
}

#[test]
fn stopped_server_imports_from_a_configuration_file() {
    let mut source = directory(server().token(2, "secret", &as_operator()));
    let root = source.path.display();
    let text = format!("bolt-path: {root}/influxd.bolt\nengine-path: '{root}/engine'\n");
    let (mut node, config) = (Node::start(QUIET), source.sibling("config.yaml"));
    write_file(&config, text.as_bytes());
    source.path = config;
    node.stop();
    let (root, mut command) = (node.data_root(), source.command("import-influxdb"));
    command.arg("-config").arg(root.join("config")).env("TIDEMARK_META_DIR", root.join("meta"));
    command.env("TIDEMARK_DATA_DIR", root.join("data")).env("TIDEMARK_DATA_WAL_DIR", root.join("wal"));
    Run::of(&mut command).succeeds().prints("an administrator");
    node.restart();
    assert_eq!(values(&node, "d"), ALL_VALUES);
    assert_eq!(Session::new(&node, "secret").request("POST", &v2_write(&id(1)), "n v=1").status, 204);
}

fn v2_write(bucket: &str) -> String {
    format!("/api/v2/write?orgID={}&bucket={bucket}", id(ACME))
}

#[test]
fn senders_keep_their_addresses_and_credentials_through_a_restart_and_a_restore() {
    let mut server = server();
    server.bucket(2, ACME, "home").mapping(3, 2, "ha", "raw").mapping(4, 2, "old", "week");
    server.token(5, "plain==", &on_bucket("write", 2)).token(6, "with:colon", &on_bucket("write", 2));
    server.hashed_token(7, "sha256", "hashed", &on_bucket("write", 2)).user(8, "v1", &on_bucket("write", 2));
    server.token(9, "inactive", &on_bucket("write", 2)).deactivate(9);
    server.token(10, "reader", &on_organization("read", ACME)).token(11, "operator", &as_operator());
    let (mut node, source) = (node_with_authentication(), directory(&server));
    let run = import(&source, &node, LOGIN).succeeds().prints("only writes can use home.autogen, old.week");
    assert!(["plain==", "with:colon", "$influxdb2", "$2a$"].iter().all(|it| !run.text.contains(it)));
    let check = |node: &Node| {
        let write = |secret, path: &str| Session::new(node, secret).request("POST", path, "n v=1").status;
        let v1 = ["ha", "ha&rp=raw", "old", "old&rp=week", "home", "home&rp=autogen"];
        let paths =
            v1.map(|it| format!("/write?db={it}")).into_iter().chain([v2_write("home"), v2_write(&id(2))]);
        let count = || Session::new(node, "reader").rows("SELECT v FROM ha.raw.n").len();
        let before = Session::root(node).rows("SELECT v FROM ha.raw.n").len();
        for path in paths {
            for secret in ["plain==", "with:colon", "hashed", "v1:password"] {
                assert_eq!(write(secret, &path), 204, "{secret} {path}");
            }
            assert_eq!([write("inactive", &path), write("reader", &path)], [401, 403], "{path}");
        }
        assert_eq!(node.client().write("db=ha&u=anything&p=hashed", "n v=1").status, 204);
        assert_eq!(count(), before + 33);
        assert_eq!([write("hashed", &v2_write("d")), write("operator", &v2_write("d"))], [403, 204]);
    };
    check(&node);
    node.stop();
    node.restart();
    check(&node);
    let (repository, restored) = (Repository::new(), node_with_authentication());
    repository.backup(&node, LOGIN).succeeds();
    repository.restore(&restored, LOGIN).succeeds();
    check(&restored);
    let copy = repository.restore(&restored, &format!("{LOGIN} -db ha -newdb copy")).succeeds();
    copy.prints("left out: the bucket name home for ha.raw");
}

#[test]
fn senders_of_both_apis_follow_a_swap_with_a_restored_copy() {
    let source = directory(server().mapping(2, 1, "db", "raw").token(3, "operator==", &as_operator()));
    let (node, repository) = (node_with_authentication(), Repository::new());
    import(&source, &node, LOGIN).succeeds();
    // An imported token needs no username.
    repository.backup(&node, "-password operator==").succeeds();
    repository.restore(&node, "-password operator== -db db -newdb fixed").succeeds();
    let root = Session::root(&node);
    root.rows("ALTER DATABASE db RENAME TO broken; ALTER DATABASE fixed RENAME TO db");
    for path in [v2_write("d"), v2_write(&id(1)), "/write?db=db".into(), "/write?db=d".into()] {
        assert_eq!(root.request("POST", &path, "n v=1").status, 204, "{path}");
    }
    assert_eq!(root.rows("SELECT v FROM n").len(), 4);
    assert!(root.query("ALTER DATABASE broken RENAME TO d").body.contains("mapped to db.raw"));
}

#[test]
fn restore_leaves_out_only_the_mapping_that_is_taken() {
    let source = directory(server().mapping(2, 1, "d", "autogen").mapping(3, 1, "old", "autogen"));
    let (node, repository) = (Node::start(QUIET), Repository::new());
    import(&source, &node, "").succeeds();
    repository.backup(&node, "").succeeds();
    execute(&node, "DROP DATABASE d; CREATE DATABASE old");
    repository.restore(&node, "-db d").succeeds().prints("left out: the mapping db=old&rp=autogen");
    assert_eq!(node.client().request("POST", &v2_write(&id(1)), &[], b"n v=1").status, 204);
}

#[test]
fn later_step_adds_mappings_and_reports_removed_users() {
    let (node, mut server) = (Node::start(QUIET), server());
    let source =
        directory(server.mapping(2, 1, "d", "autogen").clone().user(3, "bob", &on_bucket("write", 1)));
    import(&source, &node, "").succeeds();
    save(&source, server.mapping(4, 1, "new", "autogen"));
    import(&source, &node, "").succeeds().prints("this source lacks user bob").prints("create: new mappings");
    assert_eq!(node.client().write("db=new", "n v=1").status, 204);
    // Another ID gives another hash.
    server.user(5, "bob", &on_bucket("write", 1));
    save(&source, server.record("legacy/authorizationsv1", 5, json!({"status": "inactive"})));
    import(&source, &node, "").fails_with("MISSING: user bob is no longer active");
}

#[test]
fn partial_grant_needs_a_choice() {
    let source = directory(server().bucket(2, ACME, "d/private").token(3, "secret", &on_bucket("read", 1)));
    let node = Node::start(QUIET);
    import(&source, &node, "").fails_with("would gain bucket d/private with READ on d");
    assert!(!execute(&node, "SHOW DATABASES").contains("\"d\""));
    import(&source, &node, "-partial-grants skip").succeeds().prints("left out: READ on d for token");
    import(&source, &node, "").succeeds();
    assert!(grants(&node, 3).contains(r#"[["d","NO PRIVILEGES"]]"#));

    execute(&node, &format!("DROP USER \"token-{}\"", id(3)));
    import(&source, &node, "-partial-grants widen").succeeds().prints("gains bucket d/private");
    assert!(grants(&node, 3).contains(r#"[["d","READ"]]"#));
    import(&source, &node, "").fails_with("MISSING: token").prints("REVOKE READ ON d FROM");
}

#[test]
fn later_step_widens_no_grant_and_reports_revoked_tokens() {
    let (node, mut server) = (Node::start(QUIET), server());
    let source =
        directory(server.token(3, "kept", &on_bucket("read", 1)).token(4, "lost", &on_bucket("write", 1)));
    import(&source, &node, "").succeeds().prints("CREATE USER admin");
    save(&source, server.deactivate(4));
    let statement = format!("DROP TOKEN \"4\" FOR \"token-{}\"", id(4));
    import(&source, &node, "").fails_with(&statement);
    execute(&node, &statement);
    save(&source, server.bucket(2, ACME, "d/new"));
    let statement = format!("REVOKE READ ON d FROM \"token-{}\"", id(3));
    import(&source, &node, "").fails_with("conflict: token \"3\"").prints(&statement);
    execute(&node, &statement);
    import(&source, &node, "").succeeds().prints("create: retention policy d.new");
    save(&source, &self::server());
    import(&source, &node, "").succeeds().prints(&format!("lacks the token of user token-{}", id(3)));
}

#[test]
fn token_that_was_dropped_on_the_target_stays_dropped() {
    let (node, source) = (Node::start(QUIET), directory(server().token(3, "secret", &on_bucket("read", 1))));
    import(&source, &node, "").succeeds();
    execute(&node, &format!("DROP TOKEN \"3\" FOR \"token-{}\"", id(3)));
    for flags in ["", "-finish"] {
        import(&source, &node, flags).succeeds().prints("left out: 1 token of user");
        assert!(!execute(&node, "SHOW TOKENS").contains("token-"));
    }
}

#[test]
fn import_opens_nothing_that_the_target_already_has() {
    let node = node_with(&["own v=1 1"]);
    let source = directory(server().token(3, "secret", &on_bucket("read", 1)));
    import(&source, &node, "").fails_with("would gain what the target has in d.autogen");
    execute(&node, "DROP DATABASE d; CREATE DATABASE d; CREATE USER v1 WITH PASSWORD 'another'");
    save(&source, server().user(3, "v1", &on_bucket("read", 1)));
    import(&source, &node, "").fails_with("conflict: user v1 exists with another password");
    save(&source, server().mapping(2, 1, "e", "r"));
    import(&source, &node, "").fails_with("the bucket name d leads to d.autogen on the target");
    save(&source, &server());
    import(&source, &node, "").succeeds();
    save(&source, server().mapping(2, 1, "d", "r"));
    import(&source, &node, "").fails_with("ALTER RETENTION POLICY autogen ON d RENAME TO r");
}

#[test]
fn unusable_token_is_missing_unless_it_is_ignored() {
    let mut server = server();
    server.hashed_token(2, "sha512", "a", &on_bucket("read", 1)).token(3, &"b".repeat(1025), &as_operator());
    let (node, source) = (Node::start(QUIET), directory(&server));
    import(&source, &node, "").fails_with("not a SHA-256 hash").prints("longer than 1 KiB");
    import(&source, &node, "-ignore-missing").succeeds().prints("left out: token \"2\"");
    assert!(!execute(&node, "SHOW USERS").contains("token-"));
}

#[test]
fn organizations_that_share_a_name_need_a_choice() {
    let mut server = server();
    server.record("organizationsv1", 9, json!({"name": "other"})).bucket(2, 9, "d/x");
    let (node, source) = (Node::start(QUIET), directory(server.token(3, "secret", &as_operator())));
    import(&source, &node, "").fails_with("conflict: the organizations other and acme each have");
    import(&source, &node, "-org nope").fails_with("its organizations are: other, acme");
    import(&source, &node, &format!("-org {} -dry-run", id(9))).succeeds().prints("an administrator");
    import(&source, &node, "-org acme").succeeds().prints(r#"buckets of other organizations (1): "d/x""#);
    assert_eq!(values(&node, "d"), ALL_VALUES);
    create_source(&source.path, Format::Directory, &metadata());
    import(&source, &node, "-org acme").fails_with("only to the files of InfluxDB 2.x");
}

#[test]
fn migration_from_a_backup_is_finished_with_the_directory() {
    let (mut storage, retention) = (storage(), 10_000 * WEEK);
    storage.databases[0].policies[0].duration = retention;
    let mut server = server();
    server.put("v1_tsm1_metadata", "meta.db", storage.to_bytes());
    server.record("bucketsv1", 1, json!({"retentionPeriod": WEEK}));
    let (node, first, last) = (Node::start(QUIET), Repository::new(), directory(&server));
    add_backup(&first, TIME, Layout::Compressed, &server, 1, &[1]);
    import(&first, &node, "").succeeds().prints("is paused").prints("and gets 1680000h");
    let work = format!("-work {}", first.sibling("tidemark-move-in").display());
    import(&last, &node, &format!("{work} -finish -verify")).fails_with("nothing was changed");
    let lock = File::open(last.path.join("influxd.bolt")).unwrap();
    lock.lock().unwrap();
    import(&last, &node, &work).fails_with("conflict: influxd is running");
    lock.unlock().unwrap();
    import(&last, &node, &work).succeeds();
    import(&last, &node, &format!("{work} -finish -verify")).succeeds().prints("migration finished");
    assert_eq!(values(&node, "d"), ALL_VALUES);
    assert!(execute(&node, "SHOW RETENTION POLICIES").contains("1680000h"));
}

#[test]
fn each_bucket_comes_from_its_newest_backup() {
    let (node, mut server) = (Node::start(QUIET), server());
    let source = backup(Layout::Compressed, server.bucket(2, ACME, "e"));
    add_backup(&source, LATER, Layout::Plain, &server, 2, &[]);
    import(&source, &node, "").succeeds().prints("are from the older backup").prints("create: database e");
    assert_eq!(values(&node, "d"), ALL_VALUES);
    add_backup(&source, LATER, Layout::Plain, &server, 1, &[1]);
    import(&source, &node, "-dry-run").fails_with(&format!("{TIME}.2.tar.gz has it"));
    fs::remove_file(source.path.join(format!("{LATER}.manifest"))).unwrap();
    import(&source, &node, "-dry-run").fails_with("MISSING: no manifest lists");
    let source = backup(Layout::Compressed, &server);
    add_backup(
        &source,
        LATER,
        Layout::Plain,
        Metadata::new(&InfluxMeta::default()).bucket(2, ACME, "e"),
        2,
        &[],
    );
    import(&source, &node, "-dry-run").succeeds().prints("deleted buckets that older backups have (1)");
}

#[test]
fn empty_archive_of_a_backup_is_an_empty_shard() {
    let (node, source) = (Node::start(QUIET), backup(Layout::Plain, &server()));
    let [archive, manifest] = ["2.tar", "manifest"].map(|it| source.path.join(format!("{TIME}.{it}")));
    let mut text: serde_json::Value = serde_json::from_slice(&fs::read(&manifest).unwrap()).unwrap();
    text["buckets"][0]["retentionPolicies"][0]["shardGroups"][1]["shards"][0]["size"] = json!(1024);
    write_file(&manifest, text.to_string().as_bytes());
    write_file(&archive, &[0; 1024]);
    import(&source, &node, "").succeeds();
    import(&source, &node, "-finish -verify").succeeds();
    assert_eq!(values(&node, "d"), "[[1,10],[3,31]]");
}

#[test]
fn damaged_file_is_named_and_imports_nothing_wrong() {
    let node = Node::start(QUIET);
    let check = |source: Repository, name: &str, faults: &[Fault], expected: &str| {
        let path = source.path.join(name);
        let bytes = fs::read(&path).unwrap();
        for fault in faults {
            fault.apply(&path);
            let run = import(&source, &node, "-reimport");
            let name = Path::new(name).file_name().unwrap().to_str().unwrap();
            assert!(
                run.code == Some(1) && (run.text.contains(name) || *fault == Fault::Remove),
                "{}",
                run.text
            );
            let found = values(&node, "d");
            assert!(found.contains(expected), "{name}, {fault:?}: {found}");
            execute(&node, "DROP DATABASE d");
            write_file(&path, &bytes);
        }
    };
    let (nothing, first_shard) = ("database not found", "[[1,10],[3,31]]");
    let compressed = || backup(Layout::Compressed, &server());
    check(directory(&server()), "influxd.bolt", &Fault::ALL, nothing);
    check(compressed(), &format!("{TIME}.bolt.gz"), &Fault::ALL, nothing);
    check(compressed(), &format!("{TIME}.manifest"), &Fault::ALL, nothing);
    check(compressed(), &format!("{TIME}.2.tar.gz"), &Fault::ALL, first_shard);
    let tsm = format!("engine/data/{}/autogen/2/000000001-000000001.tsm", id(1));
    check(directory(&server()), &tsm, &Fault::ALL[1..], first_shard);
}

#[test]
fn absent_and_unlisted_shards_of_a_directory_are_missing() {
    let (node, source) = (Node::start(QUIET), directory(&server()));
    let data = source.path.join("engine/data");
    fs::create_dir_all(data.join(id(9)).join("autogen")).unwrap();
    fs::rename(data.join(id(1)).join("autogen/2"), data.join(id(9)).join("autogen/2")).unwrap();
    let run = import(&source, &node, "").fails_with(&format!("{}/autogen/2 does not exist", id(1)));
    run.prints(&format!("{}/autogen/2 is not imported", id(9)));
    assert_eq!(values(&node, "d"), "[[1,10],[3,31]]");
}

#[test]
fn version_2_is_not_compared_by_url() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut source = Repository::new();
    source.path = format!("http://{}", listener.local_addr().unwrap()).into();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.read(&mut [0; 4096]);
            let response = b"HTTP/1.1 204 X\r\nX-Influxdb-Version: v2.7.1\r\nConnection: close\r\n\r\n";
            let _ = stream.write_all(response);
        }
    });
    import(&source, &Node::start(QUIET), "-verify")
        .fails_with("is InfluxDB 2, which cannot be compared by URL");
}
