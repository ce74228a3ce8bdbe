//! Fuzzes the reader of InfluxDB 2's Bolt file, and what the import makes of its records.

#[path = "../../integration/support/bolt.rs"]
mod bolt;
#[path = "../../integration/support/influxdb2.rs"]
mod metadata;

use std::sync::LazyLock;

use tidemark_runtime::heap::measure_peak;
use tidemark_tools::read_influxdb2_metadata;
use tidemark_tools::tsm1::meta::{Database, Group, InfluxMeta, Policy, Shard};

use self::metadata::{ACME, Metadata, as_operator, id, on_bucket, on_organization};

/// Two bytes of protobuf can decode to a structure of over 100 bytes, in a list that doubles.
const HEAP_BYTES_PER_BYTE: usize = 256;

static SERVER: LazyLock<Metadata> = LazyLock::new(|| {
    let groups = vec![Group { id: 1, end: 1, shards: vec![Shard { id: 1 }], ..Group::default() }];
    let policies = vec![Policy { name: "autogen".to_owned(), groups, ..Policy::default() }];
    let databases = vec![Database { name: id(1), policies, ..Database::default() }];
    let mut server = Metadata::new(&InfluxMeta { databases, ..InfluxMeta::default() });
    server.bucket(1, ACME, "a").bucket(2, ACME, "a/b").bucket(3, ACME, "_tasks").mapping(4, 1, "c", "d");
    server.token(5, "t", &as_operator()).hashed_token(6, "sha256", "u", &on_organization("read", ACME));
    server.user(7, "v", &on_bucket("write", 2)).token(8, "w", &on_bucket("read", 1)).deactivate(8);
    server
});

/// An input that starts with 0, as a Bolt file does, is the file. Most changes break its pages, so any other
/// first byte selects a value that the rest replaces in an intact file.
pub fn bolt(bytes: &[u8]) {
    let file = match bytes.split_first() {
        None | Some((0, _)) => {
            let mut file = bytes.to_vec();
            bolt::set_checksums(&mut file);
            file
        }
        Some((number, value)) => {
            let mut server = SERVER.clone();
            let mut values = Vec::from_iter(server.tables.values_mut().flat_map(|table| table.values_mut()));
            let at = usize::from(number - 1) % values.len();
            *values[at] = value.to_vec();
            server.to_bytes()
        }
    };
    let ((), peak) = measure_peak(|| _ = read_influxdb2_metadata(&file));
    let limit = (file.len() + bolt::PAGE_BYTES) * HEAP_BYTES_PER_BYTE;
    assert!(peak <= limit as u64, "BUG: a file of {} bytes allocated {peak}", file.len());
}

pub fn bolt_seeds() -> Vec<Vec<u8>> {
    let file = SERVER.to_bytes();
    assert_eq!(read_influxdb2_metadata(&file).expect("the seed is invalid").1.len(), 3);
    let values = SERVER.tables.values().flat_map(|table| table.values());
    // Half of the seeds are whole files.
    (1..).zip(values).flat_map(|(number, value)| [[&[number], &value[..]].concat(), file.clone()]).collect()
}
