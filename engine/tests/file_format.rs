//! Checks that a store writes only the format that its readers know, and how well values compress in it.

use futures_lite::future::block_on;
use tidemark_engine::codec::{Encodings, Format};
use tidemark_engine::compact::offline::compact_to_single_file;
use tidemark_engine::data::{Column, ColumnData, Version};
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::store::RestoreRequest;
use tidemark_engine::tsm::{BlockCache, TsmReader, TsmWriter};
use tidemark_model::{FieldType, Value};
use xxhash_rust::xxh3::xxh3_64;

use crate::repair::{Replica, write};
use crate::restore::{COLD_SECONDS, backup_of, upload};
use crate::support::{run, shards};
use crate::tsm_sample::{PATH, disk};

pub fn formats(disk: &SimDisk) -> Vec<Format> {
    let open = |path: &str| block_on(TsmReader::open(disk, path, BlockCache::new(0))).expect("open failed");
    let paths = disk.files().into_iter().map(|(path, _)| path);
    paths.filter(|path| path.ends_with(".tsm")).map(|path| open(&path).meta().format).collect()
}

#[test]
fn files_of_both_formats_are_merged_into_the_current_one() {
    let replica = Replica::new(1);
    for (number, format) in [Format::Basic, Format::Extended, Format::Basic].into_iter().enumerate() {
        replica.store.set_file_format(format);
        replica.deliver(number, &write(number as i64, 1));
        let contents = replica.contents();
        (1..=2).for_each(|round| replica.compact((2 * number as u64 + round) * COLD_SECONDS));
        assert_eq!((formats(&replica.disk), replica.contents()), (vec![format], contents));
    }
}

#[test]
fn newer_file_is_restored_only_after_its_conversion() {
    let (backup, target, shard) = (backup_of(&[write(1, 1)]), Replica::new(1), shards()[0]);
    target.store.set_file_format(Format::Basic);
    let request = RestoreRequest { uploads: upload(&target, &backup, shard), ..RestoreRequest::default() };
    let error =
        run(&target.store, target.store.restore(shard, &request, Version::new(9, 1), 64)).unwrap_err();
    assert!(error.to_string().contains("upgrade all nodes first"), "{error}");
    block_on(compact_to_single_file(&backup.disk, "data/1/10", "data/copy.tsm", Format::Basic)).unwrap();
    assert_eq!(formats(&backup.disk), [Format::Extended, Format::Basic]);
}

#[test]
fn series_of_long_floats_does_not_spoil_its_neighbors() {
    let bytes = |reals: std::ops::Range<u32>, decimals: std::ops::Range<u32>| {
        block_on(async {
            let mut writer = TsmWriter::create(&disk(), PATH, Encodings::HOT).await.unwrap();
            for series in reals.clone().chain(decimals) {
                let divisor = if reals.contains(&series) { std::f64::consts::PI } else { 10.0 };
                let values = (0..1000).map(|row| f64::from((row * row + series) % 1009) / divisor).collect();
                writer.begin_series(format!("m,id={series:02}").as_bytes()).unwrap();
                let column = Column { data: ColumnData::Float(values), present: None };
                let columns = [(writer.intern_field(b"value", column.field_type()), &column)];
                writer.write_rows(&Vec::from_iter(0..1000), &columns).await.unwrap();
            }
            writer.finish(Version::default(), Version::default()).await.unwrap().unwrap().bytes
        })
    };
    assert!(bytes(0..1, 1..16) <= bytes(0..1, 0..0) + bytes(0..0, 1..16));
}

#[test]
fn shared_row_versions_take_little_space_and_keep_long_series_out_of_the_index() {
    let write = |series: i64, rows: i64| {
        block_on(async {
            let disk = disk();
            let mut writer = TsmWriter::create(&disk, PATH, Encodings::HOT).await.unwrap();
            for id in 0..series {
                let mut versions = Column::empty(FieldType::String);
                for row in 0..rows {
                    let timestamp = xxh3_64(&(row % 1024).to_le_bytes()) >> 48;
                    versions.push(Some(&Value::String([timestamp, 1].map(u64::to_be_bytes).concat())));
                }
                let values = Column { data: ColumnData::Integer((id..id + rows).collect()), present: None };
                writer.begin_series(format!("m,id={id:03}").as_bytes()).unwrap();
                let columns = [(b"\n", &versions), (b"v", &values)];
                let columns = columns.map(|(name, it)| (writer.intern_field(name, it.field_type()), it));
                writer.write_rows(&Vec::from_iter(0..rows), &columns).await.unwrap();
            }
            writer.finish(Version::default(), Version::default()).await.unwrap();
            let reader = TsmReader::open(&disk, PATH, BlockCache::new(0)).await.unwrap();
            (reader.meta().bytes, reader.page_count())
        })
    };
    assert!(write(500, 200).0 < 500 * 200 / 2, "half a byte per row");
    assert_eq!(write(1, 50 * 1024).1, 1);
}
