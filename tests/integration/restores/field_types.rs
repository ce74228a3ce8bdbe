//! Backup, restore and export of a field that has two types in one shard.

use crate::backups::backup::{stdout_of_success, tidemarkd};
use crate::migration::export_parquet::{export, proxy, rows};
use crate::support::Node;
use crate::tools::shell::shell;

#[test]
fn both_types_of_a_field_survive_backup_restore_and_export() {
    let mut node = Node::start("[engine]\ncores = 1");
    let client = node.client();
    let directory = tempfile::tempdir().expect("failed to create a temporary directory");
    let path = |name: &str| directory.path().join(name).to_str().expect("invalid UTF-8").to_owned();
    let run = |command: &str, arguments: &[&str]| {
        tidemarkd(&node, &[&[command, "-host", &client.address], arguments].concat())
    };
    client.query("", "CREATE DATABASE old; CREATE DATABASE d");
    assert_eq!(client.write("db=d", "m v=1i 1\nm v=2i 2").status, 204);
    assert_eq!(client.write("db=old", "m v=\"two\" 2\nm v=\"three\" 3").status, 204);

    // Queries prefer integers, so the restored strings hide nothing.
    stdout_of_success(&run("backup", &["-db", "old", &path("strings")]));
    stdout_of_success(&run("restore", &["-db", "old", "-newdb", "d", "-replace", &path("strings")]));
    stdout_of_success(&run("backup", &["-db", "d", &path("both")]));
    for _ in 0..2 {
        stdout_of_success(&run("restore", &["-db", "d", "-newdb", "copy", &path("both")]));
    }
    for database in ["d", "copy"] {
        for (statement, expected) in [
            ("SHOW FIELD KEYS", r#"[["v","integer"],["v","string"]]"#),
            ("SELECT v FROM m", "[[1,1]]"),
            ("SELECT v::string FROM m", r#"[[2,"two"],[3,"three"]]"#),
        ] {
            let result = client.query(database, statement);
            assert!(result.contains(expected), "{database}: {statement}: {result}");
        }
    }

    let export = tidemarkd(&node, &["export-influxdb", "-backup", &path("both"), &path("exported")]);
    let portable = run("backup", &["-portable", "-db", "d", &path("portable")]);
    assert!(String::from_utf8_lossy(&export.stdout).contains("d.autogen: 1 values"));
    for output in [export, portable] {
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(!output.status.success() && text.contains("the string values of field \"v\""), "{text}");
    }

    node.stop();
    let export = stdout_of_success(&tidemarkd(&node, &["inspect", "export", "-db", "copy"]));
    let lines: Vec<&str> = export.lines().filter(|line| line.starts_with("m ")).collect();
    assert_eq!(lines, ["m v=1i 1", "m v=\"two\" 2", "m v=\"three\" 3"]);
}

#[test]
fn exports_never_convert_the_numeric_types_of_one_shard_silently() {
    let node = Node::start("[engine]\ncores = 1");
    let client = node.client();
    let directory = tempfile::tempdir().expect("failed to create a temporary directory");
    client.query("", "CREATE DATABASE d; CREATE DATABASE i; CREATE DATABASE u");
    assert_eq!(client.write("db=d", "m v=1.5 1").status, 204);
    for (database, line) in [("i", "m v=9007199254740993i 2"), ("u", "m v=3u 3")] {
        assert_eq!(client.write(&format!("db={database}&unsigned=true"), line).status, 204);
        let backup = directory.path().join(database).to_string_lossy().into_owned();
        for command in [&["backup"][..], &["restore", "-newdb", "d", "-replace"]] {
            let arguments = [command, &["-host", &client.address, "-db", database, &backup]].concat();
            stdout_of_success(&tidemarkd(&node, &arguments));
        }
    }
    let path = directory.path().join("parquet");
    let run = export(&node, &path, &["-database", "d"]);
    assert_eq!(run.status, 0, "{}", run.err);
    assert_eq!(rows(&path), ["1 v_float=1.5", "2 v_integer=9007199254740993i", "3 v_unsigned=3u"]);
    let run = shell(&node, &["-export", "-database", "d"]);
    assert!(run.status == 1 && run.err.contains("MISSING: values may be missing: v of m"), "{}", run.err);
    let run = shell(&node, &["-export", "-database", "d", "-port", &proxy(&node, |_| None)]);
    for hidden in ["integer", "unsigned"] {
        let expected = format!("d.autogen.m: this server cannot separate the {hidden} values of the field v");
        assert!(run.status == 1 && run.err.contains(&expected), "{}", run.err);
    }
}
