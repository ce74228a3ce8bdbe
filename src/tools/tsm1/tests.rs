//! Round-trip and corruption tests for InfluxDB's file formats.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::io::{Read, Write};
use std::path::Path;

use proptest::prelude::*;
use tidemark_engine::data::{Column, ColumnData, StringColumn};
use tidemark_model::{FieldType, Value};

use super::block::{Block, Decoder};
use super::tsm_file::{ReadAheadBuffer, TsmFile};
use super::tsm_writer::TsmWriter;
use super::wal::{Cache, SegmentEnd};
use super::{encode, key, tombstone, wal};

/// Builds a column of each type from the same numbers.
fn columns(numbers: &[i64]) -> [ColumnData; 5] {
    let mut texts = StringColumn::default();
    numbers.iter().for_each(|number| texts.push(&number.to_be_bytes()[(*number as usize) % 8..]));
    [
        ColumnData::Float(numbers.iter().map(|number| *number as f64 / 8.0).collect()),
        ColumnData::Integer(numbers.to_vec()),
        ColumnData::Unsigned(numbers.iter().map(|number| *number as u64).collect()),
        ColumnData::Boolean(numbers.iter().map(|number| number % 3 == 0).collect()),
        ColumnData::String(texts),
    ]
}

fn block(times: &[i64], values: &ColumnData) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode::put_block(times, values, 0..times.len(), &mut bytes);
    bytes
}

proptest! {
    #[test]
    fn blocks_round_trip_for_all_types_and_encodings(
        differences in prop::collection::vec(prop_oneof![
            4 => Just(10_000_000_000i64), 2 => (1..100i64).prop_map(|n| n * 1000),
            1 => 1..1i64 << 40, 1 => 1..1i64 << 61,
        ], 1..8),
        numbers in prop::collection::vec(prop_oneof![3 => Just(7i64), 2 => -9..9i64, 1 => any::<i64>()], 9),
    ) {
        let times: Vec<i64> = differences
            .iter()
            .scan(i64::MIN + 2, |time, difference| {
                *time = time.saturating_add(*difference);
                Some(*time)
            })
            .collect();
        for values in columns(&numbers[..times.len()]) {
            let bytes = block(&times, &values);
            let opened = Block::open(&bytes).expect("failed to open the block");
            prop_assert_eq!(opened.field_type, values.field_type());
            let mut decoder = Decoder::default();
            let mut decoded = (Vec::new(), Column::empty(opened.field_type).data);
            prop_assert_eq!(decoder.times(opened.times, &mut decoded.0), Ok(()));
            prop_assert_eq!(decoder.values(opened.values, &mut decoded.1), Ok(()));
            prop_assert_eq!(decoded, (times.clone(), values));
        }
    }

    #[test]
    fn decoders_do_not_panic_on_arbitrary_bytes(
        kind in 0..5u8,
        bytes in prop::collection::vec(any::<u8>(), 1..80),
    ) {
        let field_type = super::block::type_of(kind).expect("invalid type code");
        let mut decoder = Decoder::default();
        let _ = decoder.times(&bytes, &mut Vec::new());
        let _ = decoder.values(&bytes, &mut Column::empty(field_type).data);
        let _ = tombstone::read(&bytes);
        let _ = Cache::default().add(&bytes, |_| {});
    }
}

#[test]
fn checksum_detects_every_flipped_bit() {
    let bytes = block(&[1, 2, 4], &ColumnData::Float(vec![1.0, 2.5, -0.0]));
    for at in 0..8 * bytes.len() {
        let mut changed = bytes.clone();
        changed[at / 8] ^= 1 << (at % 8);
        assert!(Block::open(&changed).is_err(), "flipping bit {at} was not detected");
    }
}

/// Reads all values of a file, by key.
fn read_file(path: &Path) -> Result<BTreeMap<Vec<u8>, (Vec<i64>, ColumnData)>, super::Corruption> {
    let (file, mut buffer, mut decoder) =
        (TsmFile::open(path)?, ReadAheadBuffer::default(), Decoder::default());
    let (mut keys, mut values_by_key) = (file.keys(), BTreeMap::new());
    while keys.next()? {
        let (mut times, mut values) = (Vec::new(), Column::empty(keys.field_type).data);
        for entry in &keys.entries {
            let corrupt = |error: tidemark_engine::data::binary::Malformed| super::Corruption {
                path: path.to_owned(),
                offset: entry.offset,
                reason: error.0.to_owned(),
            };
            let block = Block::open(buffer.block(&file, entry)?).map_err(corrupt)?;
            decoder.times(block.times, &mut times).map_err(corrupt)?;
            decoder.values(block.values, &mut values).map_err(corrupt)?;
        }
        values_by_key.insert(keys.key.clone(), (times, values));
    }
    Ok(values_by_key)
}

#[test]
fn tsm_file_round_trips_and_corruption_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("000000001-000000001.tsm");
    let mut writer = TsmWriter::create(&path).unwrap();
    let mut expected = BTreeMap::new();
    for (nth, values) in columns(&(0..2500).collect::<Vec<_>>()).into_iter().enumerate() {
        let (key, times) =
            (format!("m,host=a#!~#v{nth}").into_bytes(), (0..2500).map(|at| at * 10).collect());
        let times: Vec<i64> = times;
        assert!(writer.add(&key, &times, &values).unwrap());
        expected.insert(key, (times, values));
    }
    writer.finish().unwrap();
    assert_eq!(read_file(&path).unwrap(), expected);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "the temporary index file was not removed");

    let bytes = fs::read(&path).unwrap();
    for at in (0..bytes.len()).step_by(97).chain(bytes.len() - 8..bytes.len()) {
        let mut changed = bytes.clone();
        changed[at] ^= 16;
        fs::write(&path, &changed).unwrap();
        // The index has no checksum, so corruption there may go undetected.
        assert!(
            read_file(&path).is_err() || read_file(&path).unwrap() != expected || at > bytes.len() / 2,
            "corruption at byte {at} was not detected"
        );
        fs::write(&path, &bytes[..at]).unwrap();
        assert!(read_file(&path).is_err(), "truncation at byte {at} was not detected");
    }
}

/// Encodes a WAL entry of the given kind: 1 is a write, 2 a key delete and 3 a range delete.
fn entry(kind: u8, body: &[u8]) -> Vec<u8> {
    let body = snap::raw::Encoder::new().compress_vec(body).unwrap();
    [&[kind][..], &(body.len() as u32).to_be_bytes(), &body].concat()
}

/// Encodes a WAL entry that writes one value.
fn write(key: &str, time: i64, value: &Value) -> Vec<u8> {
    let (number, bytes) = match value {
        Value::Float(value) => (1, value.to_be_bytes().to_vec()),
        Value::Integer(value) => (2, value.to_be_bytes().to_vec()),
        Value::Boolean(value) => (3, vec![u8::from(*value)]),
        Value::String(value) => (4, [&(value.len() as u32).to_be_bytes(), value.as_slice()].concat()),
        Value::Unsigned(value) => (5, value.to_be_bytes().to_vec()),
    };
    let (length, count) = ((key.len() as u16).to_be_bytes(), 1u32.to_be_bytes());
    entry(1, &[&[number], &length[..], key.as_bytes(), &count, &time.to_be_bytes(), &bytes].concat())
}

#[test]
fn wal_applies_overwrites_and_deletes() {
    let mut segment = Vec::new();
    for (time, value) in [(5, 1.0), (3, 2.0), (5, 3.0), (9, 4.0)] {
        segment.extend(write("m#!~#v", time, &Value::Float(value)));
    }
    for (nth, value) in
        [Value::Integer(-1), Value::Boolean(true), Value::String(b"x".to_vec()), Value::Unsigned(7)]
            .iter()
            .enumerate()
    {
        segment.extend(write(&format!("m#!~#w{nth}"), 1, value));
    }
    segment.extend(write("gone#!~#v", 1, &Value::Integer(1)));
    segment.extend(entry(2, b"gone#!~#v\nother#!~#v"));
    let key = b"m#!~#v";
    let body =
        [&8i64.to_be_bytes()[..], &9i64.to_be_bytes(), &(key.len() as u32).to_be_bytes(), key].concat();
    segment.extend(entry(3, &body));
    let valid_len = segment.len();
    segment.extend(&write("m#!~#v", 20, &Value::Float(0.0))[..12]);

    let (mut cache, mut deletes) = (Cache::default(), 0);
    assert_eq!(cache.add(&segment, |_| deletes += 1), Ok(SegmentEnd::Torn { offset: valid_len }));
    assert_eq!(deletes, 3);
    assert_eq!(cache.keys.keys().filter(|key| key.starts_with(b"gone")).count(), 0);
    let in_order = |key: &str| cache.keys[key.as_bytes()][0].sorted_and_deduplicated();
    let expected = |times: &[i64], values| wal::TimedValues { times: times.to_vec(), values };
    assert_eq!(in_order("m#!~#v"), expected(&[3, 5], ColumnData::Float(vec![2.0, 3.0])));
    assert_eq!(in_order("m#!~#w0"), expected(&[1], ColumnData::Integer(vec![-1])));
    assert_eq!(in_order("m#!~#w1"), expected(&[1], ColumnData::Boolean(vec![true])));
    assert_eq!(in_order("m#!~#w2").values.field_type(), FieldType::String);
    assert_eq!(in_order("m#!~#w3"), expected(&[1], ColumnData::Unsigned(vec![7])));
}

#[test]
fn tombstones_of_every_release_are_read() {
    let record = |key: &str, from: i64, to: i64| {
        [&(key.len() as u32).to_be_bytes()[..], key.as_bytes(), &from.to_be_bytes(), &to.to_be_bytes()]
            .concat()
    };
    let gzip = |bytes: &[u8]| {
        let mut writer = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        writer.write_all(bytes).unwrap();
        writer.finish().unwrap()
    };
    let (a, b) = (record("a", 1, 2), record("b", i64::MIN, i64::MAX));
    let both = [a.clone(), b.clone()].concat();
    for (version, body) in [(2u8, both.clone()), (3, gzip(&both)), (4, [gzip(&a), gzip(&b)].concat())] {
        let file = [&[0, 0, 0x15, version][..], &body].concat();
        let expected = [(b"a".to_vec(), vec![(1, 2)]), (b"b".to_vec(), vec![(i64::MIN, i64::MAX)])];
        assert_eq!(tombstone::read(&file).unwrap(), expected.into(), "version {version}");
        assert_eq!(tombstone::is_v2(&file), version == 2);
    }
    let read = tombstone::read(b"first#!~#key\nsecond#!~#key\n").unwrap();
    assert_eq!((read.len(), &read[&b"second#!~#key"[..]]), (2, &vec![(i64::MIN, i64::MAX)]));
    let damaged_header = [&[0, 0, 0x35, 2][..], &record("m#!~#v", 1, 2)].concat();
    for corrupt in [&b""[..], b"garbage", &[0, 0, 0x15, 4], &damaged_header] {
        assert!(tombstone::read(corrupt).is_err(), "{corrupt:?}");
    }
}

/// Checks every value of the data sets in `TIDEMARK_INFLUXDB_SETS`. A set consists of `NAME/influxdb`, with
/// influxd's `data` and `wal` directories, and `NAME.values.gz`, with `series field=value time` lines under
/// `# ["database","policy",shard]` headers.
#[test]
#[ignore = "needs InfluxDB data directories"]
fn real_influxdb_files_decode_to_expected_values() {
    let sets =
        std::env::var_os("TIDEMARK_INFLUXDB_SETS").expect("TIDEMARK_INFLUXDB_SETS must name a directory");
    let mut compared = 0;
    for entry in fs::read_dir(&sets).unwrap().flatten() {
        let root = entry.path().join("influxdb");
        if !root.is_dir() {
            continue;
        }
        let mut text = String::new();
        let values = fs::File::open(entry.path().with_extension("values.gz")).unwrap();
        flate2::read::GzDecoder::new(values).read_to_string(&mut text).unwrap();
        for part in text.split("# [").skip(1) {
            let (head, lines) = part.split_once('\n').unwrap();
            let (database, policy, shard): (String, String, u64) =
                serde_json::from_str(&format!("[{head}")).unwrap();
            let shard_path = format!("{database}/{policy}/{shard}");
            let actual =
                shard_lines(&root.join("data").join(&shard_path), &root.join("wal").join(&shard_path));
            // A string that contains newlines spans several lines.
            let actual = sorted(actual.iter().flat_map(|line| line.split('\n')));
            let expected = sorted(lines.trim_end_matches('\n').split('\n'));
            assert_eq!(actual, expected, "{shard_path} of {}", root.display());
            compared += expected.len();
        }
    }
    assert!(compared > 0, "nothing was compared");
}

/// Sorts lines and normalizes their float formatting.
fn sorted<'a>(lines: impl Iterator<Item = &'a str>) -> Vec<String> {
    let normalize = |line: &str| {
        let (rest, time) = line.rsplit_once(' ')?;
        let (head, value) = rest.rsplit_once('=')?;
        Some(format!("{head}={:?} {time}", value.parse::<f64>().ok()?))
    };
    let mut lines: Vec<String> =
        lines.map(|line| normalize(line).unwrap_or_else(|| line.to_owned())).collect();
    lines.sort_unstable();
    lines
}

/// Returns one line of line protocol for each value in a shard's TSM and WAL directories, after overwrites
/// and deletes.
fn shard_lines(data: &Path, wal: &Path) -> Vec<String> {
    let files = |dir: &Path, suffix: &str| {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut files: Vec<_> = entries.filter(|path| path.to_string_lossy().ends_with(suffix)).collect();
        files.sort();
        files
    };
    let mut points: HashMap<(Vec<u8>, i64), Value> = HashMap::new();
    let value = |values: &ColumnData, at| Column { data: values.clone(), present: None }.get(at).unwrap();
    for path in files(data, ".tsm") {
        let deleted = fs::read(path.with_extension("tombstone"));
        let deleted = deleted.map(|bytes| tombstone::read(&bytes).unwrap()).unwrap_or_default();
        for (key, (times, values)) in read_file(&path).unwrap() {
            for (at, time) in times.iter().enumerate() {
                if !deleted.get(&key).into_iter().flatten().any(|(from, to)| (from..=to).contains(&time)) {
                    points.insert((key.clone(), *time), value(&values, at));
                }
            }
        }
    }
    let mut cache = wal::Cache::default();
    for path in files(wal, ".wal") {
        cache.add(&fs::read(path).unwrap(), |_| {}).unwrap();
    }
    for (key, parts) in &cache.keys {
        for wal::TimedValues { times, values } in parts.iter().map(wal::TimedValues::sorted_and_deduplicated)
        {
            for (at, time) in times.iter().enumerate() {
                points.insert((key.clone(), *time), value(&values, at));
            }
        }
    }
    let line = |((key, time), value): ((Vec<u8>, i64), Value)| {
        let (series, field) = key::split(&key).unwrap();
        let mut line = series.to_vec();
        line.push(b' ');
        tidemark_line_protocol::format::put_field_key(&mut line, field);
        line.push(b'=');
        tidemark_line_protocol::format::put_value(&mut line, &value);
        format!("{} {time}", String::from_utf8_lossy(&line))
    };
    points.into_iter().map(line).collect()
}
