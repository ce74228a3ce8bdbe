//! Checks that `import-influxdb` never silently takes the files that InfluxDB 2.x has superseded.

use tidemark_tools::tsm1::meta::InfluxMeta;

use super::import_schema_changes::import;
use super::import_sources::{ALL_VALUES, Format, create_source, metadata, values, write_file};
use crate::support::Node;
use crate::support::influxdb2::{ACME, Metadata};
use crate::support::points::{QUIET, execute};
use crate::support::repository::Repository;
use crate::tools::foreign_files::run_script;

const BUCKET: &str = "data/0123456789abcdef/autogen/1";

const BACKUP: &str = "for f in bolt.gz manifest s1.tar.gz; do echo 2 >old/20250102T030405Z.$f; done";

/// Creates a 1.x source in `old`, and its configuration `etc/influxdb.conf`. Then runs `script` next to them,
/// and returns the source `name`.
fn source(format: Format, script: &str, name: &str) -> Repository {
    let mut source = Repository::new();
    create_source(&source.sibling("old"), format, &metadata());
    let config = r#"printf '[meta]\ndir="old/meta"\n[data]\ndir="old/data"\nwal-dir="old/wal"\n'"#;
    let script = format!("set -e; mkdir etc; {config} >etc/influxdb.conf; {script}");
    assert!(run_script(&source.sibling(""), &script).status.success(), "{script}");
    source.path = source.sibling(name);
    source
}

#[test]
fn upgraded_source_needs_a_flag_in_every_step() {
    let (source, node) = (source(Format::Directory, "touch old/influxd.bolt", "old"), Node::start(QUIET));
    let steps = ["-dry-run", "-meta-only", "", "-verify", "-replace", "-finish", "-finish -ignore-missing"];
    for step in steps {
        import(&source, &node, step).fails_with("influxd.bolt is from InfluxDB 2.x");
    }
    import(&source, &node, "-influxdb-version 2").fails_with("influxd.bolt: page 0 is not a valid meta page");
    assert!(
        !source.sibling("tidemark-move-in").exists() && !execute(&node, "SHOW DATABASES").contains("\"d\"")
    );
    for step in steps {
        let run = import(&source, &node, &format!("-influxdb-version 1 {step}"));
        run.succeeds().prints("left out: the files of InfluxDB 2.x");
    }
    assert_eq!(values(&node, "d"), ALL_VALUES);
}

#[test]
fn version_2_files_are_found_however_the_source_is_named() {
    let node = Node::start(QUIET);
    let check = |format, script: &str, name: &str| {
        let source = source(format, script, name);
        import(&source, &node, "").fails_with("add -influxdb-version 1");
        import(&source, &node, "-influxdb-version 1").succeeds();
    };
    let directory = |script: &str, name: &str| check(Format::Directory, script, name);
    directory(&format!("mkdir -p old/engine/{BUCKET}"), "old");
    directory("touch old/renamed.bolt", "old");
    directory("mkdir old/.influxdbv2; touch old/.influxdbv2/influxd.bolt", "old");
    directory("ln -s /unmounted/influxd.bolt old", "old");
    directory("touch old/influxd.bolt", "old/data/..");
    directory("touch old/influxd.bolt; ln -s old link", "link");
    directory("touch old/influxd.bolt; mkdir links; ln -s ../old/meta ../old/data ../old/wal links", "links");
    directory("touch old/influxd.bolt", "etc/influxdb.conf");
    directory(
        "mkdir disk; touch disk/influxd.bolt; mv old/wal disk; ln -s ../disk/wal old",
        "etc/influxdb.conf",
    );
    directory(r#"touch elsewhere; echo 'bolt-path = "elsewhere"' >etc/config.toml"#, "etc/influxdb.conf");
    for sibling in ["old2", "oldv2"] {
        directory(&format!("mkdir {sibling}; touch -d yesterday {sibling}/influxd.bolt"), "old");
    }
    check(Format::Portable, BACKUP, "old");
    check(Format::Legacy, BACKUP, "old");
}

#[test]
fn version_2_files_that_may_be_unrelated_are_noted() {
    let node = Node::start(QUIET);
    let above = source(Format::Directory, "touch influxd.bolt", "old");
    import(&above, &node, "").succeeds().prints("is from InfluxDB 2.x");
    let others =
        source(Format::Directory, "mkdir -p old/engine/data/x old/.bolt old/.influxdbv2 old2", "old");
    assert!(!import(&others, &node, "").succeeds().text.contains("2.x"));
}

#[test]
fn upgraded_source_gives_its_version_2_files_on_request() {
    let (source, node) = (source(Format::Directory, "true", "old"), Node::start(QUIET));
    import(&source, &node, "-influxdb-version 2").fails_with("has no files of InfluxDB 2.x");
    let bolt = Metadata::new(&InfluxMeta::default()).bucket(1, ACME, "new").to_bytes();
    write_file(&source.sibling("oldv2/influxd.bolt"), &bolt);
    let advice = format!("-influxdb-version 2` on {}", source.sibling("oldv2").display());
    import(&source, &node, "-influxdb-version 2").fails_with(&advice);
    write_file(&source.path.join("influxd.bolt"), &bolt);
    import(&source, &node, "-influxdb-version 2").succeeds().prints("left out: the files of InfluxDB 1.x");
    assert!(execute(&node, "SHOW DATABASES").contains(r#"[["new"]]"#));
}

#[test]
fn part_of_version_2_is_refused_with_the_source_to_give() {
    let node = Node::start(QUIET);
    let check = |script: &str, name: &str, flags: &str, expected: &str| {
        let source = source(Format::Directory, &format!("rm -r old/*; {script}"), name);
        let run = import(&source, &node, flags).fails_with("is not an InfluxDB 1.x server");
        assert!(run.text.trim_end().ends_with(expected), "{name}: {}", run.text);
    };
    let server = format!("touch old/influxd.bolt; mkdir -p old/engine/{BUCKET}");
    for name in ["old/influxd.bolt", "old/engine", "old/engine/data", "etc/influxdb.conf"] {
        for flags in ["", "-influxdb-version 1", "-influxdb-version 2"] {
            check(&server, name, flags, "/old");
        }
    }
    check(&format!("mkdir -p old/{BUCKET}"), "old", "", "sets bolt-path and engine-path");
    check(&server, "old", "-influxdb-version 1", "/old");
    check(BACKUP, "old", "-influxdb-version 1", "/old");
    check(BACKUP, "old/20250102T030405Z.bolt.gz", "", "/old");
    let config = "echo 'engine-path: engine' >etc/config.yaml";
    import(&source(Format::Directory, config, "etc/config.yaml"), &node, "")
        .fails_with("does not set bolt-path");
    source(Format::Portable, BACKUP, "old").restore(&node, "").fails_with("run `tidemarkd import-influxdb");
}
