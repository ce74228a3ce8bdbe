//! Imports directories that real InfluxDB 2 servers wrote. `TIDEMARK_INFLUXDB2_SAMPLES` names a directory
//! with:
//!
//! ```text
//! NAME.tar.gz                 influxd.bolt and engine, for air-quality and water
//! NAME.values.gz              a JSON array per line: measurement, tags, field, type, time and value
//! two-organizations.bolt.gz   only metadata
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::path::Path;

use flate2::read::GzDecoder;
use serde_json::Value;

use super::import_schema_changes::import;
use super::import_sources::write_file;
use crate::support::Node;
use crate::support::points::{QUIET, execute};
use crate::support::repository::Repository;

fn sample(name: &str) -> Vec<u8> {
    let dir = std::env::var_os("TIDEMARK_INFLUXDB2_SAMPLES").expect("set TIDEMARK_INFLUXDB2_SAMPLES");
    let (file, mut bytes) = (File::open(Path::new(&dir).join(name)).expect("no such sample"), Vec::new());
    GzDecoder::new(file).read_to_end(&mut bytes).expect("failed to read the sample");
    bytes
}

fn items(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

/// Spells a value independently of the order of its tags, and of how JSON writes a float.
fn describe([measurement, tags, field, kind, time, value]: [&Value; 6]) -> String {
    let tags = BTreeMap::from_iter(tags.as_object().into_iter().flatten().filter(|(_, value)| *value != ""));
    let value = if kind == "float" { format!("{:?}", value.as_f64()) } else { value.to_string() };
    format!("{measurement} {tags:?} {field} {kind} {time} {value}")
}

#[track_caller]
fn assert_recorded_values(node: &Node, database: &str, name: &str, count: usize) {
    let recorded = String::from_utf8(sample(&format!("{name}.values.gz"))).expect("invalid text");
    let parse = |line| serde_json::from_str::<[Value; 6]>(line).expect("invalid JSON");
    let mut expected = Vec::from_iter(recorded.lines().map(|line| describe(parse(line).each_ref())));
    let query = |statement| {
        let response: Value =
            serde_json::from_str(&node.client().query(database, statement)).expect("invalid JSON");
        items(&response["results"][0]["series"]).to_vec()
    };
    let (fields, mut found) = (query("SHOW FIELD KEYS"), Vec::new());
    for series in query("SELECT * FROM /.*/ GROUP BY *") {
        let types =
            fields.iter().filter(|it| it["name"] == series["name"]).flat_map(|it| items(&it["values"]));
        for row in items(&series["values"]) {
            for (field, value) in items(&series["columns"]).iter().zip(items(row)).skip(1) {
                let kinds = types.clone().filter(|it| it[0] == *field && !value.is_null());
                found.extend(
                    kinds.map(|it| {
                        describe([&series["name"], &series["tags"], field, &it[1], &row[0], value])
                    }),
                );
            }
        }
    }
    expected.sort();
    found.sort();
    assert_eq!(found.iter().zip(&expected).find(|(found, expected)| found != expected), None);
    assert_eq!((found.len(), expected.len()), (count, count));
}

fn unpack(name: &str) -> Repository {
    let source = Repository::new();
    fs::create_dir(&source.path).expect("failed to create the directory");
    tar::Archive::new(&sample(&format!("{name}.tar.gz"))[..]).unpack(&source.path).expect("failed to unpack");
    source
}

#[test]
#[ignore = "needs the samples that TIDEMARK_INFLUXDB2_SAMPLES names"]
fn real_directories_import_with_exactly_their_recorded_values() {
    let (node, air, water) = (Node::start(QUIET), unpack("air-quality"), unpack("water"));
    // The points have expired, but retention is paused.
    import(&air, &node, "").succeeds().prints("retention of air_quality.autogen is paused");
    assert_recorded_values(&node, "air_quality", "air-quality", 275);
    import(&air, &node, "-finish -dry-run").succeeds().prints("resumes with a duration of 1680h");

    import(&water, &node, "").fails_with("autogen/11 is not imported");
    assert_recorded_values(&node, "waterdistribution", "water", 26_668);
    import(&water, &node, "-ignore-missing -finish -verify").succeeds();
}

#[test]
#[ignore = "needs the samples that TIDEMARK_INFLUXDB2_SAMPLES names"]
fn real_organizations_are_imported_alone_or_together() {
    let (node, source) = (Node::start(QUIET), Repository::new());
    write_file(&source.path.join("influxd.bolt"), &sample("two-organizations.bolt.gz"));
    import(&source, &node, "-meta-only -org test2").succeeds();
    assert!(execute(&node, "SHOW DATABASES").contains(r#"[["test3"]]"#));
    import(&source, &node, "-meta-only").succeeds();
    let databases = execute(&node, "SHOW DATABASES");
    assert!(databases.contains(r#"["test"]"#) && databases.contains(r#"["test2"]"#), "{databases}");
}
