//! Fuzzes file formats. Checksums are disabled here so that corrupt bytes reach the decoders.

use futures_lite::future::block_on;
use tidemark_engine::codec::{self, Encodings, Format, Values, timestamp};
use tidemark_engine::compact::manifest::{FileEntry, Manifest};
use tidemark_engine::compact::tombstone::Predicate;
use tidemark_engine::data::coverage::Span;
use tidemark_engine::data::replica_state::SavedCoverage;
use tidemark_engine::data::{Batch, Column, ShardGroupId, ShardId, StringColumn, Version};
use tidemark_engine::disk::Disk;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::tsm::{BlockCache, ColumnSelection, TsmReader, TsmWriter};
use tidemark_engine::wal::{Entry, Wal, WalOptions, WalReplay, dir};
use tidemark_model::{FieldType, TimeRange, Value};

use super::wire::small_batch;

/// The maximum number of values in a TSM block, and therefore the largest count that a decoder is given.
const VALUES_MAX: usize = 1024;

pub fn meta(bytes: &[u8]) {
    let _ = tidemark_meta::codec::decode_command(bytes);
    let _ = tidemark_meta::codec::decode_meta(bytes);
}

pub fn meta_seeds() -> Vec<Vec<u8>> {
    use tidemark_meta::apply::apply;
    use tidemark_meta::{ClusterMeta, Command, codec};
    let command = Command::CreateDatabase { name: "db".to_owned(), spec: None, autocreate: true };
    let mut meta = ClusterMeta::default();
    let _ = apply(&mut meta, &command);
    vec![codec::encode_command(&command), codec::encode_meta(&meta)]
}

const SEGMENT: &str = "0000000000000001-0000000000000001.seg";

/// Replays the input as a WAL segment.
pub fn wal(bytes: &[u8]) {
    let disk = SimDisk::new(1);
    disk.put_file(&format!("{}/{SEGMENT}", dir(0)), bytes.to_vec());
    block_on(async {
        let Ok(mut replay) = WalReplay::open(disk.clone(), 0, WalOptions::default()).await else { return };
        while let Ok(Some(group)) = replay.next().await {
            for entry in group.entries {
                if let Entry::Write { batch, .. } = entry {
                    let _ = Batch::from_bytes(batch.to_vec());
                }
            }
        }
    });
}

pub fn wal_seeds() -> Vec<Vec<u8>> {
    block_on(async {
        let disk = SimDisk::new(1);
        let replay =
            WalReplay::open(disk.clone(), 0, WalOptions::default()).await.expect("failed to open the WAL");
        let (wal, _): (Wal<SimDisk>, _) = replay.finish(0).await.expect("failed to finish WAL replay");
        let batch = small_batch();
        for shard in 1..4 {
            let (shard, group) = (ShardId(shard), ShardGroupId(1));
            let write = Entry::Write { shard, group, batch: batch.as_bytes() };
            let delete = Entry::Delete { shard, group, body: &predicate() };
            wal.append(&[write, delete]).await.expect("failed to append to the WAL");
        }
        let files = disk.files();
        let segment =
            files.into_iter().find(|(path, _)| path.ends_with(".seg")).expect("no WAL segment was written").1;
        // Keep only the first 16 KiB. The rest of the segment is preallocated zeros.
        vec![segment[..16 << 10].to_vec()]
    })
}

fn predicate() -> Vec<u8> {
    let mut body = Vec::new();
    Predicate {
        measurement: Some(b"cpu".to_vec()),
        series: None,
        time: TimeRange::ALL,
        before: None,
        fields: None,
    }
    .put(&mut body);
    body
}

const FILE: &str = "data/1/1/000000001.tsm";

/// Reads every block of every series from the input as a TSM file.
pub fn tsm(bytes: &[u8]) {
    let disk = SimDisk::new(1);
    disk.put_file(FILE, bytes.to_vec());
    block_on(async {
        let Ok(reader) = TsmReader::open(&disk, FILE, BlockCache::new(1 << 20)).await else { return };
        let Ok(_) = reader.schema().await else { return };
        let _ = reader.tag_positions(b"cpu", b"host", b"a").await;
        let mut cursor = reader.cursor(b"");
        while let Ok(Some(series)) = cursor.next().await {
            for block in &series.blocks {
                let _ = reader.read_block(block, ColumnSelection::All).await;
            }
        }
    });
}

pub fn tsm_seeds() -> Vec<Vec<u8>> {
    let all = [Encodings::hot(Format::Basic), Encodings::HOT, Encodings::COLD];
    all.into_iter().map(|encodings| block_on(tsm_file(encodings))).collect()
}

async fn tsm_file(encodings: Encodings) -> Vec<u8> {
    let disk = SimDisk::new(1);
    disk.create_dir_all("data/1/1").await.expect("failed to create the shard directory");
    let mut writer = TsmWriter::create(&disk, FILE, encodings).await.expect("failed to create the TSM file");
    for host in ["a", "b"] {
        // The long tag gets the pages compressed.
        let key = format!("cpu,host={host},path={}", "/pods".repeat(60));
        writer.begin_series(key.as_bytes()).expect("failed to begin the series");
        let times: Vec<i64> = (0..300).map(|row| row * 10 + row % 3).collect();
        let value = |field_type, row: i64| match field_type {
            FieldType::Float => Value::Float(row as f64 / 8.0),
            FieldType::Integer => Value::Integer(row * row % 97),
            FieldType::Unsigned => Value::Unsigned(row as u64),
            FieldType::Boolean => Value::Boolean(row % 7 == 0),
            FieldType::String => Value::String(format!("text {}", row % 5).into_bytes()),
        };
        let mut columns = Vec::new();
        for (at, field_type) in TYPES.into_iter().enumerate() {
            let mut column = Column::empty(field_type);
            for row in 0..300 {
                column.push((row % 5 != at as i64).then(|| value(field_type, row)).as_ref());
            }
            columns.push((writer.intern_field(format!("f{at}").as_bytes(), field_type), column));
        }
        let columns: Vec<_> = columns.iter().map(|(field, column)| (*field, column)).collect();
        writer.write_rows(&times, &columns).await.expect("failed to write");
    }
    writer
        .finish(Version::new(1, 1), Version::new(1, 1))
        .await
        .expect("failed to finish the TSM file")
        .expect("the TSM file has no rows");
    disk.files().into_iter().find(|(path, _)| path.ends_with(".tsm")).expect("no TSM file was written").1
}

pub fn manifest(bytes: &[u8]) {
    if let Ok(manifest) = Manifest::from_bytes(bytes) {
        let _ = manifest.compile_tombstones();
        let _ = manifest.to_bytes();
    }
}

pub fn manifest_seeds() -> Vec<Vec<u8>> {
    let file = |id| FileEntry {
        id,
        level: 1,
        bytes: 4096,
        rows: 10,
        time_min: -1,
        time_max: 1 << 60,
        versions: None,
        floor: Version::default(),
    };
    let predicate = Predicate {
        measurement: Some(b"cpu".to_vec()),
        series: None,
        time: TimeRange::ALL,
        before: None,
        fields: None,
    };
    let manifest = Manifest {
        next_file: 9,
        files: vec![file(3), file(8)],
        tombstones: vec![(predicate, vec![3, 8])],
        replayed: vec![(0, 17), (4, 1)],
        watermark: Version::new(5, 1),
        coverage: Some(SavedCoverage {
            coverage: [Span::standalone(Version::new(7, 1), b"delete")].into_iter().collect(),
            ..SavedCoverage::default()
        }),
    };
    vec![manifest.to_bytes()]
}

const TYPES: [FieldType; 5] =
    [FieldType::Float, FieldType::Integer, FieldType::Unsigned, FieldType::Boolean, FieldType::String];

/// Decodes a column of each type, and timestamps. The first byte selects the number of values.
pub fn codec(bytes: &[u8]) {
    let Some((&count, bytes)) = bytes.split_first() else { return };
    let count = usize::from(count) * 5 % (VALUES_MAX + 1);
    for field_type in TYPES {
        if let Ok(data) = codec::decode_column(field_type, bytes, count) {
            assert_eq!(Column { data, present: None }.len(), count, "BUG: wrong number of values");
        }
    }
    let mut times = Vec::new();
    if timestamp::decode(bytes, count, 0, 199_003, &mut times).is_ok() {
        assert_eq!(times.len(), count, "BUG: wrong number of timestamps");
    }
}

pub fn codec_seeds() -> Vec<Vec<u8>> {
    // Each seed has 200 values, so its first byte is 40 (`codec` multiplies it by 5).
    let mut seeds = Vec::new();
    let mut strings = StringColumn::default();
    (0..200).for_each(|row| strings.push(format!("value {}", row % 9).as_bytes()));
    let floats: Vec<f64> = (0..200).map(|row| f64::from(row) / 10.0).collect();
    let reciprocals: Vec<f64> = (1..201).map(|row| 1.0 / f64::from(row)).collect();
    let integers: Vec<i64> = (0..200).map(|row| row * row % 101 - 50).collect();
    let increasing: Vec<i64> = (0..200).map(|row| row * 1000 + row % 7).collect();
    let bits: Vec<bool> = (0..200).map(|row| row % 3 == 0).collect();
    let narrow: Vec<f64> = floats.iter().map(|value| f64::from(*value as f32)).collect();
    let steps: Vec<f64> = (0..200).map(|row| f64::from(row / 20 + 2).sqrt()).collect();
    let multiples: Vec<i64> = integers.iter().map(|value| value * 4096).collect();
    let repeats: Vec<i64> = integers.iter().map(|value| (value % 9).pow(15)).collect();
    let (mut lines, mut pairs) = (StringColumn::default(), StringColumn::default());
    for time in &increasing {
        lines.push(format!("GET /items/{time} 200").as_bytes());
        pairs.push([time.to_be_bytes(), (time % 3).to_be_bytes()].as_flattened());
    }
    for values in [
        Values::Float(&narrow),
        Values::Float(&steps),
        Values::Integer(&multiples),
        Values::Integer(&repeats),
        Values::String(&lines),
        Values::String(&pairs),
        Values::Float(&floats),
        Values::Float(&reciprocals),
        Values::Integer(&integers),
        Values::Integer(&increasing),
        Values::Boolean(&bits),
        Values::String(&strings),
    ] {
        for encodings in [Encodings::hot(Format::Basic), Encodings::HOT, Encodings::COLD] {
            let mut bytes = vec![40];
            codec::encode_column(values, encodings, &mut bytes);
            seeds.push(bytes);
        }
    }
    let mostly_on_time = (0..200).map(|row| row * 1000 + 3 * i64::from(row % 33 == 1)).collect();
    for times in [increasing, mostly_on_time] {
        let mut bytes = vec![40];
        timestamp::encode(&times, Format::Extended, &mut bytes);
        seeds.push(bytes);
    }
    seeds.dedup();
    seeds
}
