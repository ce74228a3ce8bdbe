//! Checks that `import-influxdb` accounts for every file of a data directory or backup.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, UNIX_EPOCH};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::json;
use tidemark_engine::data::ColumnData;
use tidemark_tools::tsm1::meta::{Database, InfluxMeta};

use crate::backups::backup::tidemarkd;
use crate::migration::import_schema_changes::import;
use crate::migration::move_in::{WEEK, group, policy, write_tsm};
use crate::oracle::random::env_number;
use crate::support::Node;
use crate::support::repository::{Process, Repository};
use crate::tools::foreign_files::{ONE_CORE, path_str, read_tree, run_script};
use crate::tools::reruns::{import_influxdb, wal_entry};

const KEY: &str = "m#!~#v";
const TSM: &str = "000000001-000000001.tsm";

/// The prefix of a portable backup's files.
pub const TIME: &str = "20240102T030405Z";

/// The result of [`values`] after a complete import.
pub const ALL_VALUES: &str = "[[1,10],[3,31],[604800000000000,40]]";

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Format {
    Directory,
    Portable,
    Legacy,
}

pub fn write_file(path: &Path, bytes: &[u8]) {
    fs::create_dir_all(path.parent().expect("path has no parent")).expect("failed to create the directory");
    fs::write(path, bytes).expect("failed to write the file");
}

pub fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).and_then(|()| encoder.finish()).expect("failed to compress")
}

/// Returns metadata with the shards 1 and 2 of `d.autogen`, in the first two weeks of 1970.
pub fn metadata() -> InfluxMeta {
    let database = Database {
        name: "d".to_owned(),
        default_policy: "autogen".to_owned(),
        policies: vec![policy("autogen", 0, vec![group(1, 0), group(2, WEEK)])],
        continuous_queries: Vec::new(),
    };
    InfluxMeta { databases: vec![database], last_group_id: 2, last_shard_id: 2, ..InfluxMeta::default() }
}

/// Replaces `root` with a source that has two shards. The first has a delete and an overwrite, which is in
/// the WAL of a directory, and in a second TSM file of a backup.
pub fn create_source(root: &Path, format: Format, metadata: &InfluxMeta) {
    let _ = fs::remove_dir_all(root);
    let shard = |id: u64| root.join(format!("data/d/autogen/{id}"));
    write_tsm(&shard(1).join(TSM), &[(KEY, vec![1, 2, 3], ColumnData::Integer(vec![10, 20, 30]))]);
    write_tsm(&shard(2).join(TSM), &[(KEY, vec![WEEK], ColumnData::Integer(vec![40]))]);
    let delete = [&6u32.to_be_bytes()[..], KEY.as_bytes(), &2i64.to_be_bytes(), &2i64.to_be_bytes()].concat();
    let tombstone = [&[0, 0, 0x15, 4][..], &gzip(&delete)].concat();
    write_file(&shard(1).join(TSM).with_extension("tombstone"), &tombstone);
    let metadata = metadata.to_bytes();
    if format == Format::Directory {
        let point = [&b"\x02\0\x06m#!~#v\0\0\0\x01"[..], &3i64.to_be_bytes(), &31i64.to_be_bytes()].concat();
        write_file(&root.join("wal/d/autogen/1/_00001.wal"), &wal_entry(1, &point));
        write_file(&shard(1).join("fields.idx"), b"derived");
        return write_file(&root.join("meta/meta.db"), &metadata);
    }
    write_tsm(&shard(1).join("000000002-000000001.tsm"), &[(KEY, vec![3], ColumnData::Integer(vec![31]))]);
    let mut files = Vec::new();
    for id in [1, 2] {
        let mut tar = tar::Builder::new(Vec::new());
        for path in read_tree(&shard(id)).into_keys() {
            let name = path.strip_prefix(root.join("data")).expect("path is outside the directory");
            tar.append_path_with_name(&path, name).expect("failed to archive the file");
        }
        let (tar, name) = (tar.into_inner().expect("failed to archive"), format!("{TIME}.s{id}.tar.gz"));
        match format {
            Format::Portable => write_file(&root.join(&name), &gzip(&tar)),
            _ => write_file(&root.join(format!("d.autogen.{id:05}.00")), &tar),
        }
        files.push(
            json!({"database": "d", "policy": "autogen", "shardID": id, "fileName": name, "size": tar.len()}),
        );
    }
    fs::remove_dir_all(root.join("data")).expect("failed to remove the directory");
    if format == Format::Legacy {
        let header = [0x5959_0101, metadata.len() as u64].map(u64::to_be_bytes).concat();
        return write_file(&root.join("meta.00"), &[header, metadata].concat());
    }
    let mut wrapped = Vec::new();
    prost::encoding::bytes::encode(1, &metadata, &mut wrapped);
    write_file(&root.join(format!("{TIME}.meta")), &wrapped);
    let manifest = json!({"meta": {"fileName": format!("{TIME}.meta")}, "limited": false, "files": files});
    write_file(&root.join(format!("{TIME}.manifest")), manifest.to_string().as_bytes());
}

/// Returns the values of `m` as JSON, or the whole response if there are none.
pub fn values(node: &Node, database: &str) -> String {
    let response = node.client().query(database, "SELECT v FROM m");
    let parsed: serde_json::Value = serde_json::from_str(&response).expect("invalid JSON");
    parsed.pointer("/results/0/series/0/values").map_or(response.clone(), ToString::to_string)
}

/// Imports `source` into an empty database. Returns whether the import succeeded, and all of its output.
fn import_again(node: &Node, flags: &[&str]) -> (bool, String) {
    node.client().query("", "DROP DATABASE d");
    let address = node.client().address;
    let output = tidemarkd(node, &[&["import-influxdb", "-host", &address], flags, &["source"]].concat());
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(matches!(output.status.code(), Some(0 | 1)), "{text}");
    (output.status.success(), text)
}

#[derive(Debug, Clone, Copy)]
enum Damage {
    Remove,
    Truncate(usize),
    Flip(usize),
}

/// Returns whether InfluxDB's formats have no means to detect the damage. `docs/migration.md` lists the same
/// cases.
fn is_undetectable(name: &str, bytes: &[u8], damage: Damage) -> bool {
    let is_in_key =
        |at: usize| (0..KEY.len().min(at + 1)).any(|back| bytes[at - back..].starts_with(KEY.as_bytes()));
    match damage {
        _ if name.ends_with(".wal") => true,
        // The first TSM file has a tombstone file, which reveals its loss.
        Damage::Remove => name.ends_with(".tombstone") || name.ends_with(&format!("2/{TSM}")),
        Damage::Truncate(_) => false,
        Damage::Flip(at) => name.contains("meta") || !name.ends_with(".gz") && is_in_key(at),
    }
}

/// Damages each file in turn. The import must be complete and correct, or fail and name the file.
fn check_each_file(format: Format) {
    let flips = env_number("TIDEMARK_IMPORT_FLIPS", 3) as usize;
    let node = Node::start(ONE_CORE);
    let source = node.data_root().join("source");
    create_source(&source, format, &metadata());
    let (is_complete, output) = import_again(&node, &[]);
    assert!(
        is_complete && output.contains("shards: 2 imported, 0 without files, 0 skipped, 0 missing"),
        "{output}"
    );
    assert_eq!(values(&node, "d"), ALL_VALUES);
    for (path, bytes) in read_tree(&source) {
        let name = path_str(path.strip_prefix(&source).expect("path is outside the source"));
        // Most of a tar file is padding, so flip only bytes that carry data.
        let offsets: Vec<usize> =
            (0..bytes.len()).filter(|at| bytes[*at] != 0 || bytes.len() < 512).collect();
        let flipped =
            offsets.chunks(offsets.len().div_ceil(flips)).map(|part| Damage::Flip(part[part.len() / 2]));
        let truncated = [0, bytes.len() / 2 / 512 * 512 + bytes.len() % 512 / 2].map(Damage::Truncate);
        for damage in [Damage::Remove].into_iter().chain(truncated).chain(flipped) {
            match damage {
                Damage::Remove => fs::remove_file(&path).expect("failed to remove the file"),
                Damage::Truncate(length) => write_file(&path, &bytes[..length]),
                Damage::Flip(at) => {
                    write_file(&path, &[&bytes[..at], &[bytes[at] ^ 4], &bytes[at + 1..]].concat())
                }
            }
            let (is_complete, output) = import_again(&node, &[]);
            let is_handled =
                if is_complete { values(&node, "d") == ALL_VALUES } else { output.contains(name) };
            assert!(is_handled || is_undetectable(name, &bytes, damage), "{name}, {damage:?}: {output}");
        }
        write_file(&path, &bytes);
    }
}

#[test]
fn field_change_log_reveals_a_missing_wal() {
    let node = Node::start(ONE_CORE);
    let source = node.data_root().join("source");
    create_source(&source, Format::Directory, &metadata());
    let fields = source.join("data/d/autogen/1/fields.idx");
    fs::rename(&fields, fields.with_extension("idxl")).unwrap();
    assert!(import_again(&node, &[]).0);
    assert_eq!(values(&node, "d"), ALL_VALUES);
    fs::remove_dir_all(source.join("wal/d/autogen/1")).unwrap();
    let (is_complete, output) = import_again(&node, &[]);
    assert!(!is_complete && output.contains("the WAL directory"), "{output}");
}

#[test]
fn damage_to_any_file_of_a_directory_is_named() {
    check_each_file(Format::Directory);
}

#[test]
fn damage_to_any_file_of_a_portable_backup_is_named() {
    check_each_file(Format::Portable);
}

#[test]
fn damage_to_any_file_of_a_legacy_backup_is_named() {
    check_each_file(Format::Legacy);
}

#[test]
fn absent_and_unlisted_shards_fail_unless_they_are_ignored() {
    let node = Node::start(ONE_CORE);
    let source = node.data_root().join("source");
    let check = |format, script: &str, named: &str, imported: usize| {
        create_source(&source, format, &metadata());
        assert!(run_script(&source, script).status.success(), "{script}");
        let (is_complete, output) = import_again(&node, &[]);
        let is_named = output.lines().any(|line| line.starts_with("MISSING") && line.contains(named));
        assert!(!is_complete && is_named, "{script}: {output}");
        assert!(output.contains(&format!("shards: {imported} imported")), "{script}: {output}");
        assert_eq!(import_influxdb(&node, &["-dry-run"]).0, Some(1), "{script}");
        let (status, output) = import_influxdb(&node, &["-ignore-missing"]);
        assert!(status == Some(0) && output.contains(named), "{script}: {output}");
        assert!(output.contains("import complete, except for"), "{script}: {output}");
    };
    check(Format::Directory, "rm -r data wal", "data/d/autogen/2", 0);
    check(Format::Directory, "rm -r data/d/autogen/1", "data/d/autogen/1", 1);
    check(Format::Directory, "rm -r wal", "wal/d/autogen/1", 1);
    check(Format::Directory, "cp -r data/d/autogen/2 data/d/autogen/3", "data/d/autogen/3", 2);
    check(Format::Legacy, "rm d.autogen.*", "d.autogen.00001.00", 0);
    check(Format::Legacy, "cp d.autogen.00002.00 d.autogen.00003.00", "d.autogen.00003.00", 2);
    check(Format::Legacy, "cp meta.00 meta.01; mv d.autogen.00002.00 d.autogen.00002.01", "00002.00", 1);
    let unlist = r#"rm *.s2.tar.gz; sed -i 's/,{[^{]*s2.tar.gz[^}]*}//' *.manifest"#;
    check(Format::Portable, unlist, "s2.tar.gz does not exist", 1);
    check(Format::Portable, "cp *.s2.tar.gz 20250102T030405Z.s2.tar.gz", "20250102T030405Z.manifest", 1);
}

#[test]
fn empty_archive_is_missing_from_a_selection_and_proves_no_import() {
    let (node, increment, full) = (Node::start(ONE_CORE), Repository::new(), Repository::new());
    create_source(&increment.path, Format::Legacy, &metadata());
    create_source(&full.path, Format::Legacy, &metadata());
    write_file(&increment.path.join("d.autogen.00002.00"), &[0; 1024]);
    increment.restore(&node, "-db d -newdb e").fails_with("00002.00 has no data");
    increment.restore(&node, "-db d -newdb e -ignore-missing").succeeds().prints("00002.00 has no data");
    import(&increment, &node, "").succeeds().prints("00002.00 has no data");
    import(&increment, &node, "-finish -verify").fails_with("00002.00 has no data");
    let flags = format!("-finish -work {}", increment.sibling("tidemark-move-in").display());
    import(&full, &node, &flags).fails_with("not verified");
}

#[test]
fn backup_with_an_emptied_shard_is_migrated_only_if_its_archive_is_intact() {
    let (node, backup, last) = (Node::start(ONE_CORE), Repository::new(), Repository::new());
    create_source(&backup.path, Format::Legacy, &metadata());
    let archive = backup.path.join("d.autogen.00002.00");
    for length in [0, 512] {
        write_file(&archive, &vec![0; length]);
        import(&backup, &node, "").fails_with("00002.00: failed to unpack the archive");
    }
    write_file(&archive, &[0; 1024]);
    import(&backup, &node, "").succeeds().prints("00002.00 has no data").prints("0 missing or corrupt");
    assert_eq!(values(&node, "d"), "[[1,10],[3,31]]");

    create_source(&last.path, Format::Directory, &metadata());
    fs::remove_file(last.path.join("data/d/autogen/2").join(TSM)).expect("failed to remove the file");
    let flags = format!("-finish -verify -work {}", backup.sibling("tidemark-move-in").display());
    import(&last, &node, &flags).succeeds().prints("migration finished");
}

#[test]
fn archives_of_time_ranges_add_up() {
    let node = Node::start(ONE_CORE);
    let source = node.data_root().join("source");
    create_source(&source, Format::Legacy, &metadata());
    // The second backup has another part of the file that the first has, under the same name.
    write_tsm(&source.join(TSM), &[(KEY, vec![WEEK + 1], ColumnData::Integer(vec![50]))]);
    let script = format!("cp meta.00 meta.01; tar cf d.autogen.00002.01 {TSM}");
    assert!(run_script(&source, &script).status.success());
    assert!(import_again(&node, &[]).0);
    assert_eq!(values(&node, "d"), ALL_VALUES.replace("]]", &format!("],[{},50]]", WEEK + 1)));
}

#[test]
fn earliest_group_is_imported_although_its_start_overflows() {
    let node = Node::start(ONE_CORE);
    let (source, mut metadata, time) = (node.data_root().join("source"), metadata(), i64::MIN + 2);
    let earliest = &mut metadata.databases[0].policies[0].groups[1];
    (earliest.start, earliest.end) = (time.wrapping_sub(WEEK / 2), time + WEEK / 2);
    create_source(&source, Format::Directory, &metadata);
    let path = source.join("data/d/autogen/2").join(TSM);
    fs::remove_file(&path).expect("failed to remove the file");
    write_tsm(&path, &[(KEY, vec![time], ColumnData::Integer(vec![7]))]);
    let (is_complete, output) = import_again(&node, &[]);
    assert!(is_complete, "{output}");
    assert_eq!(values(&node, "d"), format!("[[{time},7],[1,10],[3,31]]"));
}

#[test]
fn running_source_is_refused() {
    let node = Node::start(ONE_CORE);
    let source = node.data_root().join("source");
    create_source(&source, Format::Directory, &metadata());
    // A process of that name that has a TSM file open stands for the server.
    let program = node.data_root().join("influxd");
    std::os::unix::fs::symlink("/bin/sh", &program).expect("failed to create the symlink");
    let file = File::open(source.join("data/d/autogen/2").join(TSM)).expect("failed to open the file");
    let child = Command::new(program).stdin(Stdio::piped()).stdout(file).spawn();
    let _server = Process(child.expect("failed to start the process"));
    let (is_complete, output) = import_again(&node, &[]);
    assert!(!is_complete && output.contains("conflict: influxd (process"), "{output}");
    assert!(import_again(&node, &["-dry-run"]).0 && import_again(&node, &["-meta-only"]).0);
    let finish = |flag| import_influxdb(&node, &["-finish", flag]).0;
    assert_eq!([finish("-verify"), finish("-ignore-missing")], [Some(1), Some(0)]);
}

#[test]
fn stray_files_and_unused_shards_do_not_fail_an_import() {
    let node = Node::start(ONE_CORE);
    let source = node.data_root().join("source");
    let mut metadata = metadata();
    let groups = &mut metadata.databases[0].policies[0].groups;
    groups.extend([group(3, 2 * WEEK), group(4, 3 * WEEK)]);
    groups[3].deleted_at = 1;
    create_source(&source, Format::Directory, &metadata);
    write_tsm(
        &source.join("data/d/autogen/4").join(TSM),
        &[(KEY, vec![3 * WEEK], ColumnData::Integer(vec![1]))],
    );
    for dir in ["", "data", "data/d", "data/d/autogen", "data/d/autogen/1", "wal/d", "data/lost+found/#1"] {
        for name in [".DS_Store", "._000000001-000000001.tsm"] {
            write_file(&source.join(dir).join(name), b"stray");
        }
    }
    write_file(&source.join("data/lost+found/#1/7"), b"stray");
    // The last shard directory was created before the time range of shard 3.
    let parent = File::open(source.join("data/d/autogen")).expect("failed to open the directory");
    parent.set_modified(UNIX_EPOCH + Duration::from_nanos(WEEK as u64)).expect("failed to set the time");
    let (is_complete, output) = import_again(&node, &[]);
    assert!(is_complete && output.contains("2 imported, 1 without files, 1 skipped, 0 missing"), "{output}");
    assert_eq!(values(&node, "d"), ALL_VALUES);
}

#[test]
fn oversized_or_escaping_manifest_is_rejected() {
    let node = Node::start(ONE_CORE);
    let source = node.data_root().join("source");
    create_source(&source, Format::Portable, &metadata());
    let path = source.join(format!("{TIME}.manifest"));
    let manifest = fs::read_to_string(&path).expect("failed to read the file");
    write_file(&path, manifest.replace(TIME, &format!("../source/{TIME}")).as_bytes());
    assert!(import_again(&node, &[]).1.contains("unexpected file name"));
    File::create(&path).and_then(|file| file.set_len(65 << 20)).expect("failed to extend the file");
    assert!(import_again(&node, &[]).1.contains("exceeds the size limit"));
}

#[test]
fn unwritable_work_directory_is_not_reported_as_corruption() {
    let node = Node::start(ONE_CORE);
    let source = node.data_root().join("source");
    create_source(&source, Format::Legacy, &metadata());
    let mut tar = tar::Builder::new(Vec::new());
    let (mut header, contents) = (tar::Header::new_ustar(), vec![0; 1 << 20]);
    header.set_size(contents.len() as u64);
    tar.append_data(&mut header, TSM, &contents[..]).expect("failed to archive the file");
    write_file(&source.join("d.autogen.00002.00"), &tar.into_inner().expect("failed to archive"));
    // A file size limit fails a write like a full disk does.
    let (program, address) = (env!("CARGO_BIN_EXE_tidemarkd"), node.client().address);
    let script = format!("trap '' XFSZ; ulimit -f 64; '{program}' import-influxdb -host {address} source");
    let output = run_script(node.data_root(), &script);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("failed to write") && error.contains("to resume"), "{output:?}");
}

#[test]
fn space_estimate_covers_values_that_do_not_compress() {
    let mut node = Node::start(ONE_CORE);
    let source = node.data_root().join("source");
    create_source(&source, Format::Directory, &metadata());
    let mut random = crate::oracle::Random::new(1);
    let times: Vec<i64> = (WEEK..WEEK + 300_000).collect();
    let noise = ColumnData::Integer(times.iter().map(|_| random.below(u64::MAX) as i64).collect());
    write_tsm(&source.join("data/d/autogen/2").join(TSM), &[(KEY, times, noise)]);
    let (_, output) = import_again(&node, &[]);
    let estimate =
        output.split("needs up to ").nth(1).and_then(|rest| rest.split(" KB").next()?.parse().ok());
    node.stop();
    let files = read_tree(&node.data_root().join("data")).into_iter();
    let used: usize =
        files.filter(|(path, _)| path_str(path).ends_with(".tsm")).map(|(_, bytes)| bytes.len()).sum();
    assert!(used > 2_000_000 && estimate >= Some(used / 1_000), "{used} bytes: {output}");
}
