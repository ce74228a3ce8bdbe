//! Tests `import-influxdb` and `export-influxdb` on generated InfluxDB directories.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use tidemark_engine::data::{ColumnData, StringColumn};
use tidemark_tools::tsm1::meta::{
    ContinuousQuery, Database, Group, InfluxMeta, Policy, Privilege, Shard, Subscription, User,
};
use tidemark_tools::tsm1::tsm_writer::TsmWriter;

use crate::backups::backup::{command, stdout_of_success, tidemarkd};
use crate::durability::kill::seed;
use crate::oracle::Random;
use crate::oracle::random::env_number;
use crate::support::{Node, encode};

pub const HOUR: i64 = 3_600_000_000_000;
pub const WEEK: i64 = 7 * 24 * HOUR;

/// The contents of a TSM file, as (series and field key, timestamps, values).
type Values<'a> = &'a [(&'a str, Vec<i64>, ColumnData)];

pub fn write_tsm(path: &Path, values: Values<'_>) {
    fs::create_dir_all(path.parent().expect("path has no parent")).expect("failed to create the directory");
    let mut writer = TsmWriter::create(path).expect("failed to create the TSM file");
    for (key, times, values) in values {
        assert!(writer.add(key.as_bytes(), times, values).expect("failed to write the file"));
    }
    writer.finish().expect("failed to finish the TSM file");
}

pub fn group(id: u64, start: i64) -> Group {
    Group { id, start, end: start + WEEK, deleted_at: 0, shards: vec![Shard { id }] }
}

pub fn policy(name: &str, duration: i64, groups: Vec<Group>) -> Policy {
    Policy {
        name: name.to_owned(),
        duration,
        group_duration: WEEK,
        replicas: 1,
        groups,
        subscriptions: Vec::new(),
        future_limit: None,
        past_limit: None,
    }
}

/// Creates an InfluxDB directory with two weeks of data: overwrites, deletes, a field with two types, unusual
/// names, and a value in the wrong shard group.
fn create_source(root: &Path) {
    let floats = |values: &[f64]| ColumnData::Float(values.to_vec());
    let mut texts = StringColumn::default();
    ["a \"b\"", "line\nfeed", ""].iter().for_each(|text| texts.push(text.as_bytes()));
    let shard = |id: u64| root.join(format!("data/plant/autogen/{id}"));
    write_tsm(
        &shard(1).join("000000001-000000001.tsm"),
        &[
            (r"eq\=al,host=a#!~#v", vec![1], floats(&[0.5])),
            ("m,host=a!b#!~#v", vec![1, 2], floats(&[1.0, 2.0])),
            ("m,host=a#!~#n", vec![1, 2, 3], ColumnData::Integer(vec![1, -2, i64::MAX])),
            ("m,host=a#!~#s", vec![1, 2, 3], ColumnData::String(texts)),
            ("m,host=a#!~#v", vec![1, 2, 3], floats(&[1.0, 2.0, 3.0])),
            ("two#!~#v", vec![1, 2], ColumnData::Boolean(vec![true, false])),
        ],
    );
    // A tombstone applies only to its own file, not to later ones.
    fs::write(shard(1).join("000000001-000000001.tombstone"), "m,host=a!b#!~#v\n")
        .expect("failed to write the file");
    write_tsm(
        &shard(1).join("000000002-000000001.tsm"),
        &[
            ("m,host=a!b#!~#v", vec![2], floats(&[20.0])),
            ("m,host=a#!~#v", vec![2, WEEK + 5], floats(&[-0.0, 55.0])),
            ("two#!~#v", vec![3], ColumnData::Integer(vec![7])),
        ],
    );
    write_tsm(
        &shard(2).join("000000001-000000001.tsm"),
        &[("m,host=a#!~#v", vec![WEEK, WEEK + 5], floats(&[4.0, 5.0]))],
    );
    let databases = vec![Database {
        name: "plant".to_owned(),
        default_policy: "autogen".to_owned(),
        policies: vec![
            Policy {
                subscriptions: vec![Subscription {
                    name: "away".to_owned(),
                    mode: "ANY".to_owned(),
                    destinations: vec!["udp://127.0.0.1:1".to_owned()],
                }],
                ..policy("autogen", 0, vec![group(1, 0), group(2, WEEK)])
            },
            policy("year long", 365 * 24 * HOUR, Vec::new()),
        ],
        continuous_queries: vec![ContinuousQuery {
            name: "hourly".to_owned(),
            query: "CREATE CONTINUOUS QUERY hourly ON plant BEGIN SELECT mean(v) \
                    INTO plant.\"year long\".h FROM plant.autogen.m GROUP BY time(1h) END"
                .to_owned(),
        }],
    }];
    // Use influxd's hash format, with a lower cost.
    let hash = bcrypt::hash_with_salt("secret", 4, [9; 16])
        .expect("failed to hash the password")
        .format_for_version(bcrypt::Version::TwoA);
    let user =
        |name: &str, admin, privileges| User { name: name.to_owned(), hash: hash.clone(), admin, privileges };
    let read_privilege = Privilege { database: "plant".to_owned(), privilege: 1 };
    let users = vec![user("root", true, Vec::new()), user("reader", false, vec![read_privilege])];
    let metadata =
        InfluxMeta { databases, users, last_group_id: 2, last_shard_id: 2, ..InfluxMeta::default() };
    fs::create_dir_all(root.join("meta")).expect("failed to create the directory");
    fs::write(root.join("meta/meta.db"), metadata.to_bytes()).expect("failed to write the file");
}

fn check_values(node: &Node) {
    let client = node.client();
    let check = |statement: &str, expected: &str| {
        let response = client.query("plant", statement);
        assert!(response.contains(expected), "{statement}: {response}, not {expected}");
    };
    check(
        "SELECT n, s, v FROM m WHERE host = 'a'",
        &format!(
            r#"[[1,1,"a \"b\"",1],[2,-2,"line\nfeed",-0],[3,9223372036854775807,"",3],[{WEEK},null,null,4],[{},null,null,5]]"#,
            WEEK + 5
        ),
    );
    check("SELECT v FROM m WHERE host = 'a!b'", "[[2,20]]");
    check("SELECT v FROM \"eq=al\"", "[[1,0.5]]");
    check("SELECT v FROM two", "[[3,7]]");
}

#[test]
fn influxdb_data_survives_import_and_export() {
    let mut node = Node::start("");
    node.stop();
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let (from, to) = (dir.path().join("from"), dir.path().join("to"));
    create_source(&from);
    let plan = stdout_of_success(&tidemarkd(
        &node,
        &["import-influxdb", "-dry-run", from.to_str().expect("path is not UTF-8")],
    ));
    assert!(plan.contains("plant.autogen: 2 shard groups") && plan.contains("create: user root"), "{plan}");
    let output = tidemarkd(&node, &["import-influxdb", from.to_str().expect("path is not UTF-8")]);
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    // The two boolean values of `two.v` are skipped, because they conflict with its integer type.
    assert_eq!(output.status.code(), Some(1), "{out}{err}");
    let skipped = fs::read_to_string(node.data_root().join("data/move-in-left-out.txt"))
        .expect("failed to read the skipped values");
    assert!(skipped.contains("two v=true 1\n") && skipped.contains("two v=false 2\n"), "{skipped}");
    assert!(out.contains("MISSING: 2 skipped values") && out.matches("MISSING:").count() == 1, "{out}{err}");

    node.restart();
    check_values(&node);
    let client = node.client();
    let policies = client.query("plant", "SHOW RETENTION POLICIES");
    assert!(policies.contains(r#"["year long","8760h0m0s","168h0m0s",1,false]"#), "{policies}");
    assert!(client.query("", "SHOW CONTINUOUS QUERIES").contains("hourly"));
    assert!(client.query("", "SHOW SUBSCRIPTIONS").contains("udp://127.0.0.1:1"));
    assert!(client.query("", "SHOW GRANTS FOR reader").contains(r#"["plant","READ"]"#));
    node.stop();
    node.configuration = "auth-enabled = true".to_owned();
    node.restart();
    let status = |user: &str, password: &str, statement: &str| {
        let path = format!("/query?db=plant&u={user}&p={password}&q={}", encode(statement));
        node.client().request("POST", &path, &[], b"").status
    };
    assert_eq!(status("reader", "secret", "SELECT v FROM m"), 200);
    assert_eq!(status("reader", "Secret", "SELECT v FROM m"), 401);
    assert_eq!(status("root", "secret", "SHOW USERS"), 200);
    node.stop();

    let output = tidemarkd(&node, &["export-influxdb", to.to_str().expect("path is not UTF-8")]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let mut reimported = Node::start("");
    reimported.stop();
    let output = tidemarkd(&reimported, &["import-influxdb", to.to_str().expect("path is not UTF-8")]);
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{out}{err}");
    reimported.restart();
    check_values(&reimported);
}

#[test]
fn online_import_keeps_live_writes_and_defers_expiry_until_finish() {
    let node = Node::start("");
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    create_source(dir.path());
    let (from, client) = (dir.path().to_str().expect("invalid UTF-8"), node.client());
    let import = |flags: &[&str]| {
        let arguments = [&["import-influxdb", "-host", client.address.as_str()], flags, &[from]].concat();
        tidemarkd(&node, &arguments)
    };
    stdout_of_success(&import(&["-meta-only"]));
    // Overwrite one point, and write a boolean to `two.v` so that the imported integer conflicts with it.
    assert_eq!(client.write("db=plant", "m,host=a v=-3 3\ntwo v=true 9").status, 204);
    let output = import(&[]);
    assert_eq!(output.status.code(), Some(1), "one value has a type conflict");
    let skipped = fs::read_to_string(node.data_root().join("tidemark-move-in-left-out.txt"))
        .expect("failed to read the skipped values");
    assert!(skipped.contains("two v=7i 3\n"), "{skipped}");
    let values = client.query("plant", "SELECT v FROM m WHERE host = 'a'");
    assert!(values.contains("[[1,1],[2,-0],[3,-3],"), "{values}");
    let values = client.query("plant", "SELECT v FROM two");
    assert!(values.contains("[[1,true],[2,false],[9,true]]"), "{values}");

    let paused =
        client.query("plant", "SHOW RETENTION POLICIES; SHOW CONTINUOUS QUERIES; SHOW SUBSCRIPTIONS");
    assert!(paused.contains(r#"["year long","0s","168h0m0s",1,false]"#), "{paused}");
    assert!(!paused.contains("hourly") && !paused.contains("away"), "{paused}");
    stdout_of_success(&import(&["-finish", "-ignore-missing"]));
    let resumed =
        client.query("plant", "SHOW RETENTION POLICIES; SHOW CONTINUOUS QUERIES; SHOW SUBSCRIPTIONS");
    assert!(resumed.contains(r#"["year long","8760h0m0s","168h0m0s",1,false]"#), "{resumed}");
    assert!(resumed.contains("hourly") && resumed.contains("away"), "{resumed}");
}

#[test]
fn import_reports_corruption_with_file_and_offset() {
    let mut node = Node::start("");
    node.stop();
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    create_source(dir.path());
    let path = dir.path().join("data/plant/autogen/2/000000001-000000001.tsm");
    let mut bytes = fs::read(&path).expect("failed to read the file");
    bytes[12] ^= 1;
    fs::write(&path, &bytes).expect("failed to write the corrupted file");
    let output = tidemarkd(&node, &["import-influxdb", dir.path().to_str().expect("path is not UTF-8")]);
    let out = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{out}");
    assert!(out.contains("autogen/2/000000001-000000001.tsm at byte 5: block checksum mismatch"), "{out}");
    assert_eq!(fs::read(&path).expect("failed to read the file"), bytes, "the import modified the source");
}

/// Creates an InfluxDB directory with `count` weekly shards.
pub fn create_weekly_source(root: &Path, count: i64) {
    let groups = (0..count).map(|at| group(at as u64 + 1, at * WEEK)).collect();
    for at in 0..count {
        let path = root.join(format!("data/d/autogen/{}/000000001-000000001.tsm", at + 1));
        write_tsm(&path, &[("m#!~#v", vec![at * WEEK, at * WEEK + 1], ColumnData::Integer(vec![at, at]))]);
    }
    let databases = vec![Database {
        name: "d".to_owned(),
        default_policy: "autogen".to_owned(),
        policies: vec![policy("autogen", 0, groups)],
        continuous_queries: Vec::new(),
    }];
    fs::create_dir_all(root.join("meta")).expect("failed to create the directory");
    let metadata = InfluxMeta { databases, ..InfluxMeta::default() };
    fs::write(root.join("meta/meta.db"), metadata.to_bytes()).expect("failed to write the file");
}

/// A killed import resumes with the unfinished shard groups, without losing or duplicating values.
#[test]
fn killed_import_resumes_without_loss() {
    const WEEKS: i64 = 40;
    let (kills, seed) = (env_number("TIDEMARK_MOVE_KILLS", 3), seed("TIDEMARK_KILL_SEED"));
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    create_weekly_source(dir.path(), WEEKS);
    let from = dir.path().to_str().expect("invalid UTF-8");
    let (mut random, mut killed) = (Random::new(seed), 0);
    while killed < kills {
        let mut node = Node::start("");
        node.stop();
        // The random delay spans both server startup and the import, so kills hit every phase.
        for _ in 0..4 {
            let mut child = command(&node, &["import-influxdb", from])
                .stdout(Stdio::null())
                .spawn()
                .expect("failed to start the import");
            std::thread::sleep(Duration::from_millis(random.below(2_000)));
            if child.try_wait().expect("failed to poll the process").is_some() {
                break;
            }
            child.kill().expect("failed to kill the process");
            child.wait().expect("failed to wait for the process");
            killed += 1;
        }
        stdout_of_success(&tidemarkd(&node, &["import-influxdb", from]));
        node.restart();
        let response = node.client().query("d", "SELECT count(v), sum(v) FROM m");
        let expected = format!("[0,{},{}]", 2 * WEEKS, WEEKS * (WEEKS - 1));
        assert!(response.contains(&expected), "seed {seed}, {killed} kills: {response}");
        println!("{killed} kills, seed {seed}");
    }
}

/// The packaged service has its own user, but operators run the import as root.
#[test]
#[ignore = "needs root: scripts/test-long ownership"]
fn files_imported_as_root_belong_to_the_directory_owner() {
    const NOBODY: u32 = 65_534;
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let root = dir.path();
    create_source(&root.join("from"));
    // Other users may not have access to the build directory.
    fs::copy(env!("CARGO_BIN_EXE_tidemarkd"), root.join("tidemarkd")).expect("failed to copy the file");
    fs::create_dir(root.join("data")).expect("failed to create the directory");
    for path in [root.to_owned(), root.join("data")] {
        chown(path, Some(NOBODY), Some(NOBODY)).expect("failed to change the owner");
    }
    let output = Command::new(root.join("tidemarkd"))
        .args(["import-influxdb", "-config", "/dev/null", "from"])
        .current_dir(root)
        .output()
        .expect("failed to run the command");
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(out.contains("source values") && err.is_empty(), "{out}{err}");
    let (mut dirs, mut files) = (vec![root.join("data")], 0);
    while let Some(next) = dirs.pop() {
        for entry in fs::read_dir(next).expect("failed to list the directory").flatten() {
            let file_info = fs::symlink_metadata(entry.path()).expect("failed to stat the file");
            assert_eq!(file_info.uid(), NOBODY, "{}", entry.path().display());
            files += 1;
            dirs.extend(file_info.is_dir().then(|| entry.path()));
        }
    }
    assert!(files > 10, "{files}");
}

#[test]
fn an_existing_infinite_policy_is_not_shortened() {
    let mut node = Node::start("[engine]\ncores = 1");
    let source_directory = node.data_root().join("source");
    create_source(&source_directory);
    let (from, client) = (source_directory.to_str().expect("invalid UTF-8"), node.client());
    client.query("", "CREATE DATABASE plant WITH DURATION INF NAME \"year long\"");
    let check = || {
        let policies = client.query("plant", "SHOW RETENTION POLICIES");
        assert!(policies.contains(r#"["year long","0s","168h0m0s",1,true]"#), "{policies}");
    };
    stdout_of_success(&tidemarkd(&node, &["import-influxdb", "-host", &client.address, "-meta-only", from]));
    let finish = ["import-influxdb", "-host", &client.address, "-finish", "-ignore-missing", from];
    let finished = stdout_of_success(&tidemarkd(&node, &finish));
    check();
    assert!(finished.contains(r#"ALTER RETENTION POLICY "year long" ON plant DURATION 8760h"#), "{finished}");
    node.stop();
    let output = tidemarkd(&node, &["import-influxdb", from]);
    assert!(String::from_utf8_lossy(&output.stdout).contains("keeps an infinite duration"), "{output:?}");
    node.restart();
    check();
}

#[test]
fn import_distinguishes_wal_corruption_from_a_torn_tail() {
    let node = Node::start("[engine]\ncores = 1");
    let source = node.data_root().join("source");
    create_weekly_source(&source, 1);
    let wal = source.join("wal/d/autogen/1");
    fs::create_dir_all(&wal).expect("failed to create the directory");
    // An entry that deletes keys that do not exist. It is longer than a disk sector.
    let keys: String = (0..500).map(|key| format!("{}#!~#v\n", key * 7919)).collect();
    let block = snap::raw::Encoder::new().compress_vec(keys.as_bytes()).expect("failed to compress");
    let entry = [&[2][..], &(block.len() as u32).to_be_bytes(), &block].concat();
    let with_byte = |at: usize, byte: u8| [&entry[..at], &[byte], &entry[at + 1..]].concat();
    let zeros = vec![0; entry.len()];
    let cases: [(&str, &[&[u8]], bool); 9] = [
        ("truncated header", &[&entry, &entry[..3]], false),
        ("truncated block", &[&entry, &entry[..entry.len() - 1]], false),
        ("zero-filled tail", &[&entry, &zeros], false),
        ("zero-filled block", &[&entry[..512], &zeros], false),
        ("invalid block", &[&entry, &with_byte(6, 1), &entry], true),
        ("invalid last block", &[&entry, &with_byte(6, 1)], true),
        ("length beyond the end", &[&entry, &with_byte(1, 1), &entry], true),
        ("zeros in the middle", &[&entry, &zeros, &entry], true),
        ("overwritten header", &[&entry, &[0xff; 16], &entry], true),
    ];
    for (at, (name, parts, is_corrupt)) in cases.into_iter().enumerate() {
        fs::write(wal.join("_00001.wal"), parts.concat()).expect("failed to write the segment");
        let (address, work) = (node.client().address, format!("work{at}"));
        let output = tidemarkd(&node, &["import-influxdb", "-host", &address, "-work", &work, "source"]);
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert_eq!(output.status.code(), Some(i32::from(is_corrupt)), "{name}: {text}");
        let location = format!("_00001.wal at byte {}", entry.len());
        assert!(text.contains(if is_corrupt { &location } else { "is truncated" }), "{name}: {text}");
    }
}

#[test]
fn offline_metadata_import_leaves_no_work_directory() {
    let mut node = Node::start("");
    node.stop();
    create_source(&node.data_root().join("source"));
    stdout_of_success(&tidemarkd(&node, &["import-influxdb", "-meta-only", "source"]));
    assert!(!node.data_root().join("data/move-in").exists());
}
