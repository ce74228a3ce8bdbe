//! Tests that write complete TSM files and read them back.

#![cfg(feature = "sim")]

use std::collections::{BTreeMap, BTreeSet};

use futures_lite::future::block_on;
use proptest::prelude::*;
use tidemark_model::{FieldType, TimeRange, Value, series_key};

use super::*;
use crate::Error;
use crate::codec::Encodings;
use crate::data::{Column, ColumnData, Version};
use crate::disk::Disk;
use crate::disk::sim::SimDisk;

const SECOND: i64 = 1_000_000_000;
const PATH: &str = "data/1.tsm";

/// Maps series key, field name and timestamp to a value.
type Model = BTreeMap<Vec<u8>, BTreeMap<Vec<u8>, BTreeMap<i64, Value>>>;

fn disk() -> SimDisk {
    let disk = SimDisk::new(1);
    block_on(disk.create_dir_all("data")).expect("failed to create the data directory");
    disk
}

/// Converts one series of the model to timestamps and columns.
fn to_columns(fields: &BTreeMap<Vec<u8>, BTreeMap<i64, Value>>) -> (Vec<i64>, Vec<(Vec<u8>, Column)>) {
    let times: BTreeSet<i64> = fields.values().flat_map(|values| values.keys().copied()).collect();
    let columns = fields
        .iter()
        .map(|(name, values)| {
            let field_type = values.values().next().expect("field has no values").field_type();
            let mut column = Column::empty(field_type);
            times.iter().for_each(|time| column.push(values.get(time)));
            (name.clone(), column)
        })
        .collect();
    (times.into_iter().collect(), columns)
}

async fn write_to(disk: &SimDisk, path: &str, model: &Model, encodings: Encodings) -> FileMeta {
    let writer = TsmWriter::create(disk, path, encodings).await.expect("failed to create the file");
    write_with(writer, model).await
}

async fn write_with(mut writer: TsmWriter<SimDisk>, model: &Model) -> FileMeta {
    for (key, fields) in model {
        writer.begin_series(key).expect("failed to begin a series");
        let (times, columns) = to_columns(fields);
        let columns: Vec<_> = columns
            .iter()
            .map(|(name, column)| (writer.intern_field(name, column.field_type()), column))
            .collect();
        writer.write_rows(&times, &columns).await.expect("failed to write the file");
    }
    writer
        .finish(Version::new(1, 1), Version::new(9, 2))
        .await
        .expect("failed to finish the file")
        .expect("file is unexpectedly empty")
}

async fn open(disk: &SimDisk, path: &str) -> TsmReader<SimDisk> {
    TsmReader::open(disk, path, BlockCache::new(1 << 20)).await.expect("failed to open the file")
}

/// Reads a whole file into a model.
async fn read_all(reader: &TsmReader<SimDisk>) -> crate::Result<Model> {
    let mut model = Model::new();
    let schema = reader.schema().await?;
    let mut cursor = reader.cursor(b"");
    let mut position = 0;
    while let Some(series) = cursor.next().await? {
        assert_eq!(series.position, position);
        position += 1;
        let fields: &mut BTreeMap<_, _> = model.entry(series.key.clone()).or_default();
        let mut rest = series.blocks.as_slice();
        while !rest.is_empty() {
            let run = reader.read_blocks(rest, ColumnSelection::All).await?;
            for (rows, block) in run.iter().zip(rest) {
                assert_eq!(rows.times.len(), block.rows as usize);
                assert_eq!(
                    (rows.times[0], rows.times[rows.times.len() - 1]),
                    (block.min_time, block.max_time)
                );
                for (field, column) in &rows.columns {
                    let field = schema.field(*field).expect("field ID is not in the schema");
                    assert_eq!(
                        schema.measurements[field.measurement as usize].name,
                        *series_key::measurement(&series.key)
                    );
                    for (row, &time) in rows.times.iter().enumerate() {
                        if let Some(value) = column.get(row) {
                            let before: Option<Value> =
                                fields.entry(field.name.clone()).or_default().insert(time, value);
                            assert_eq!(before, None);
                        }
                    }
                }
            }
            rest = &rest[run.len()..];
        }
    }
    Ok(model)
}

/// Generates TSBS-style data: one `cpu` series per host, with two random-walk integer fields.
fn cpu_model(hosts: usize, rows: usize) -> Model {
    let mut model = Model::new();
    let mut state = 9u64;
    for host in 0..hosts {
        let key = series_key::SeriesKey::build(
            b"cpu",
            &[
                (b"hostname", format!("host_{host}").as_bytes()),
                (b"region", format!("eu-{}", host % 3).as_bytes()),
            ],
        );
        let mut fields = BTreeMap::new();
        for name in ["idle", "user"] {
            let mut level = 50i64;
            let values = (0..rows as i64)
                .map(|row| {
                    state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
                    level = (level + (state >> 60).count_ones() as i64 - 2).clamp(0, 100);
                    ((1_700_000_000 + row * 10) * SECOND, Value::Integer(level))
                })
                .collect();
            fields.insert(name.as_bytes().to_vec(), values);
        }
        model.insert(key.0, fields);
    }
    model
}

#[test]
fn file_with_many_series_round_trips() {
    block_on(async {
        let disk = disk();
        let model = cpu_model(300, 100);
        let meta = write_to(&disk, PATH, &model, Encodings::HOT).await;
        assert_eq!((meta.series, meta.rows, meta.values), (300, 30_000, 60_000));
        let reader = open(&disk, PATH).await;
        assert_eq!(*reader.meta(), meta);
        assert!(reader.page_count() > 2);
        assert_eq!(read_all(&reader).await.expect("failed to read the file"), model);
        reader.verify().await.expect("file failed verification");
        for (position, key) in model.keys().enumerate() {
            let by_key = reader
                .find(key, TimeRange::ALL)
                .await
                .expect("failed to read the file")
                .expect("series not found");
            assert_eq!((by_key.position, by_key.blocks.len()), (position as u32, 1));
            let by_position = reader
                .series_at(position as u32, TimeRange::ALL)
                .await
                .expect("failed to read the file")
                .expect("series not found");
            assert_eq!(by_position.key, *key);
            let next = reader
                .cursor(&[key, b"!".as_slice()].concat())
                .next()
                .await
                .expect("failed to read the file");
            assert_eq!(next.map(|series| series.position), (position < 299).then_some(position as u32 + 1));
        }
        assert!(
            reader.find(b"cpu,hostname=x", TimeRange::ALL).await.expect("failed to read the file").is_none()
        );
        assert!(reader.series_at(300, TimeRange::ALL).await.expect("failed to read the file").is_none());
        let positions: Vec<u32> = (0..300).step_by(7).collect();
        let keys: Vec<_> = model.keys().step_by(7).cloned().collect();
        assert_eq!(reader.keys_at(&positions).await.expect("failed to read the file"), keys);
    });
}

/// Writes series `a` and `c` with 3 blocks each, and `b` with 2,000 blocks that span several index pages.
async fn write_long_series(disk: &SimDisk) -> (FileMeta, TsmReader<SimDisk>) {
    let mut writer = TsmWriter::create(disk, PATH, Encodings::HOT).await.expect("failed to create the file");
    for (key, rows) in [(b"a", 3_000), (b"b", 1024 * 2000), (b"c", 3_000)] {
        writer.begin_series(key).expect("failed to begin a series");
        let field = writer.intern_field(b"v", FieldType::Integer);
        let times: Vec<i64> = (0..rows).map(|row| row * SECOND).collect();
        let values = (0..rows).map(|row| row * 7919 % 1000).collect();
        let column = Column { data: ColumnData::Integer(values), present: None };
        writer.write_rows(&times, &[(field, &column)]).await.expect("failed to write the file");
    }
    let meta = writer
        .finish(Version::default(), Version::default())
        .await
        .expect("failed to finish the file")
        .expect("file is unexpectedly empty");
    (meta, open(disk, PATH).await)
}

#[test]
fn lazy_block_list_spans_index_pages() {
    block_on(async {
        let (_, reader) = write_long_series(&disk()).await;
        let spans = |blocks: &[BlockEntry]| -> Vec<_> {
            blocks.iter().map(|block| (block.min_time, block.max_time, block.data_at)).collect()
        };
        let (mut eager_cursor, mut lazy_cursor) = (reader.cursor(b""), reader.cursor(b""));
        let mut lazy_series = SeriesEntry::default();
        while let Some(lazy) = lazy_cursor.next_lazy(&mut lazy_series).await.expect("failed to read the file")
        {
            let series =
                eager_cursor.next().await.expect("failed to read the file").expect("series not found");
            assert_eq!((&lazy_series.key, lazy_series.position), (&series.key, series.position));
            let all_spans = spans(&series.blocks);
            assert_eq!(
                spans(&reader.list_blocks(&lazy, TimeRange::ALL).await.expect("failed to read the file")),
                all_spans
            );
            let ends = [3_000, 1_000_000, 2_000_000, i64::MAX / SECOND];
            for (rows, end) in
                [1, 2_000, 400_000, 3_000_000].into_iter().flat_map(|rows| ends.map(|end| (rows, end)))
            {
                let time = TimeRange::new(1_000 * SECOND, end * SECOND);
                let newest =
                    reader.list_newest_blocks(&lazy, time, rows).await.expect("failed to read the file");
                let overlapping_blocks: Vec<_> =
                    series.blocks.iter().filter(|block| block.overlaps(&time)).cloned().collect();
                let mut listed_blocks = newest.blocks.clone();
                listed_blocks.retain(|block| block.overlaps(&time));
                let (omitted, last) =
                    overlapping_blocks.split_at(overlapping_blocks.len() - listed_blocks.len());
                assert_eq!(spans(&listed_blocks), spans(last));
                let row_count =
                    |blocks: &[BlockEntry]| blocks.iter().map(|block| block.rows as usize).sum::<usize>();
                assert!(omitted.is_empty() || row_count(last) >= rows);
                let covers = |block: &BlockEntry| {
                    newest
                        .older
                        .is_some_and(|older| older.start <= block.min_time && block.max_time < older.end)
                };
                assert!(omitted.iter().all(covers), "`older` must cover all omitted blocks");
            }
            let newest =
                reader.list_newest_blocks(&lazy, TimeRange::ALL, 1).await.expect("failed to read the file");
            assert_eq!((newest.blocks.len(), newest.older.is_some()), (1, true));
        }
        assert!(eager_cursor.next().await.expect("failed to read the file").is_none());
    });
}

#[test]
fn long_series_continues_across_index_pages() {
    block_on(async {
        let (meta, reader) = write_long_series(&disk()).await;
        assert!(meta.index_pages > 2 && meta.series == 3);
        for (position, key, blocks) in [(0, b"a", 3), (1, b"b", 2000), (2, b"c", 3)] {
            let series = reader
                .find(key, TimeRange::ALL)
                .await
                .expect("failed to read the file")
                .expect("series not found");
            assert_eq!((series.position, series.blocks.len()), (position, blocks));
            assert!(series.blocks.is_sorted_by(|a, b| a.max_time < b.min_time));
            let by_position = reader
                .series_at(position, TimeRange::ALL)
                .await
                .expect("failed to read the file")
                .expect("series not found");
            assert_eq!((by_position.key, by_position.blocks.len()), (key.to_vec(), blocks));
        }
        let late = TimeRange::new(2_000_000 * SECOND, TimeRange::ALL.end);
        let series =
            reader.find(b"b", late).await.expect("failed to read the file").expect("series not found");
        assert!(
            series.blocks.len() < 1999 && series.blocks.last().is_some_and(|block| block.overlaps(&late))
        );
        let next =
            reader.cursor(b"b!").next().await.expect("failed to read the file").expect("series not found");
        assert_eq!((next.position, next.key.as_slice()), (2, b"c".as_slice()));
        assert_eq!(reader.keys_at(&[0, 1, 2]).await.expect("failed to read the file"), [b"a", b"b", b"c"]);
        reader.verify().await.expect("file failed verification");
    });
}

#[test]
fn tag_index_returns_matching_series() {
    block_on(async {
        let disk = disk();
        let mut model = cpu_model(2000, 1);
        for (key, fields) in cpu_model(3, 2) {
            model.insert([b"mem".as_slice(), &key[3..]].concat(), fields);
        }
        model.insert(b"lonely".to_vec(), model.values().next().expect("model is empty").clone());
        write_to(&disk, PATH, &model, Encodings::HOT).await;
        let reader = open(&disk, PATH).await;
        let schema = reader.schema().await.expect("failed to read the file");
        assert_eq!(schema.measurement_names(), [b"cpu".as_slice(), b"lonely", b"mem"]);
        assert_eq!(schema.tag_keys_of(b"cpu"), [b"hostname".as_slice(), b"region"]);
        assert!(schema.tag_keys_of(b"lonely").is_empty());
        let fields: Vec<_> =
            schema.fields_of(b"mem").into_iter().map(|(_, name, kind)| (name, kind)).collect();
        assert_eq!(fields, [(b"idle".as_slice(), FieldType::Integer), (b"user", FieldType::Integer)]);

        let keys: Vec<_> = model.keys().collect();
        let expected = |measurement: &[u8], tag: &[u8], value: &[u8]| -> Vec<u32> {
            (0u32..)
                .zip(&keys)
                .filter(|(_, key)| *series_key::measurement(key) == *measurement)
                .filter(|(_, key)| series_key::tag_value(key, tag).as_deref() == Some(value))
                .map(|(at, _)| at)
                .collect()
        };
        for (measurement, tag, value) in [
            (b"cpu".as_slice(), b"region".as_slice(), b"eu-1".as_slice()),
            (b"cpu", b"hostname", b"host_0"),
            (b"cpu", b"hostname", b"host_999"),
            (b"cpu", b"hostname", b"host_x"),
            (b"mem", b"region", b"eu-2"),
            (b"mem", b"nothing", b"eu-2"),
            (b"disk", b"region", b"eu-2"),
        ] {
            let positions =
                reader.tag_positions(measurement, tag, value).await.expect("failed to read the file");
            assert_eq!(positions, expected(measurement, tag, value));
        }
        assert_eq!(reader.measurement_positions(b"cpu").await.expect("failed to read the file").len(), 2000);
        assert_eq!(reader.measurement_positions(b"lonely").await.expect("failed to read the file"), [2000]);
        for (measurement, tag) in [(b"cpu", &b"region"[..]), (b"cpu", b"hostname"), (b"mem", b"nothing")] {
            let (mut tag_values, mut series_count) = (Vec::new(), 0);
            let mut values = reader.tag_values(measurement, tag).await.expect("failed to read the file");
            while let Some(value) = values.next().await.expect("failed to read the file") {
                let value = value.to_vec();
                let mut positions = Vec::new();
                values.positions(&mut positions).expect("failed to read the file");
                assert_eq!(positions, expected(measurement, tag, &value));
                series_count += positions.len();
                tag_values.push(value);
            }
            assert!(
                values.next().await.expect("failed to read the file").is_none(),
                "an exhausted cursor must stay exhausted"
            );
            assert!(tag_values.is_sorted());
            let (count, with_tag) = match tag {
                b"region" => (3, 2000),
                b"hostname" => (2000, 2000),
                _ => (0, 0),
            };
            assert_eq!((tag_values.len(), series_count), (count, with_tag));
        }
        reader.verify().await.expect("file failed verification");
    });
}

#[test]
fn block_statistics_match_the_values() {
    block_on(async {
        let disk = disk();
        let mut model = cpu_model(1, 5);
        model.extend(cpu_model(2, 900).into_iter().skip(1));
        write_to(&disk, PATH, &model, Encodings::HOT).await;
        let reader = open(&disk, PATH).await;
        let mut cursor = reader.cursor(b"");
        while let Some(series) = cursor.next().await.expect("failed to read the file") {
            for summary in reader.summaries(&series.blocks[0]).expect("failed to read the file") {
                let schema = reader.schema().await.expect("failed to read the file");
                let values = &model[&series.key]
                    [&schema.field(summary.field).expect("field ID is not in the schema").name];
                let values: Vec<i64> = values
                    .values()
                    .map(|value| match value {
                        Value::Integer(value) => *value,
                        _ => unreachable!(),
                    })
                    .collect();
                let expected = Aggregates {
                    min: *values.iter().min().expect("block has no values"),
                    max: *values.iter().max().expect("block has no values"),
                    sum: values.iter().sum(),
                    first: values[0],
                    last: values[values.len() - 1],
                };
                assert_eq!(summary.statistics, Some(Statistics::Integer(expected)));
                assert_eq!(summary.count, values.len() as u64);
            }
        }
    });
}

#[test]
fn only_selected_columns_are_read() {
    block_on(async {
        let disk = disk();
        let model = cpu_model(1, 1000);
        write_to(&disk, PATH, &model, Encodings::HOT).await;
        let reader = open(&disk, PATH).await;
        let schema = reader.schema().await.expect("failed to read the file");
        let user = schema.fields_of(b"cpu")[1].0;
        let series =
            reader.cursor(b"").next().await.expect("failed to read the file").expect("file has no series");
        let rows = reader
            .read_block(&series.blocks[0], ColumnSelection::Fields(&[user]))
            .await
            .expect("failed to read the file");
        assert_eq!((rows.times.len(), rows.columns.len(), rows.columns[0].0), (1000, 1, user));
        let reads = disk.reads();
        assert_eq!(
            reader
                .read_block(&series.blocks[0], ColumnSelection::Fields(&[user]))
                .await
                .expect("failed to read the file"),
            rows
        );
        assert_eq!(disk.reads(), reads, "the second read must hit the cache");
        let nothing = reader
            .read_block(&series.blocks[0], ColumnSelection::Fields(&[FieldId(99)]))
            .await
            .expect("failed to read the file");
        assert_eq!(nothing, BlockRows::default());
    });
}

#[test]
fn following_blocks_are_prefetched() {
    block_on(async {
        let disk = disk();
        write_to(&disk, PATH, &cpu_model(1, 4000), Encodings::HOT).await;
        let reader = open(&disk, PATH).await;
        let user = reader.schema().await.expect("failed to read the file").fields_of(b"cpu")[1].0;
        let series =
            reader.cursor(b"").next().await.expect("failed to read the file").expect("file has no series");
        assert_eq!(series.blocks.len(), 4);
        for at in 0..series.blocks.len() {
            let reads = disk.reads();
            let prefetched = reader
                .read_with_prefetch(&series.blocks[at..], ColumnSelection::Fields(&[user]))
                .await
                .expect("failed to read the file");
            assert_eq!(disk.reads() - reads, u64::from(at == 0), "block {at}");
            let direct = open(&disk, PATH)
                .await
                .read_block(&series.blocks[at], ColumnSelection::Fields(&[user]))
                .await;
            assert_eq!(prefetched, direct.expect("failed to read the file"));
        }
    });
}

#[test]
fn newly_written_blocks_are_read_from_the_cache() {
    block_on(async {
        let disk = disk();
        let cache = BlockCache::new(64 << 20);
        let model = cpu_model(3, 2000);
        let writer = TsmWriter::create(&disk, PATH, Encodings::HOT)
            .await
            .expect("failed to create the file")
            .with_cache(&cache);
        write_with(writer, &model).await;
        let reader = TsmReader::open(&disk, PATH, cache.clone()).await.expect("failed to open the file");
        reader.schema().await.expect("failed to read the file");
        let mut cursor = reader.cursor(b"");
        let mut rows = 0;
        let reads = disk.reads();
        let mut uncached_reads = 0;
        while let Some(series) = cursor.next().await.expect("failed to read the file") {
            for block in &series.blocks {
                let mut fields: Vec<FieldId> = block.layout().columns().map(|column| column.field).collect();
                fields.sort_unstable();
                let read = reader
                    .read_block(block, ColumnSelection::Fields(&fields))
                    .await
                    .expect("failed to read the file");
                let before = disk.reads();
                let other = open(&disk, PATH).await.read_block(block, ColumnSelection::Fields(&fields)).await;
                assert_eq!(read, other.expect("failed to read the file"));
                uncached_reads += disk.reads() - before;
                rows += read.times.len();
            }
        }
        assert_eq!((rows, disk.reads() - reads), (6000, uncached_reads));
        drop(cursor);
        drop(reader);
        assert_eq!(cache.bytes(), 0, "closing the file must evict its entries");

        let writer = TsmWriter::create(&disk, PATH, Encodings::HOT)
            .await
            .expect("failed to create the file")
            .with_cache(&cache);
        drop(writer);
        let mut writer = TsmWriter::create(&disk, PATH, Encodings::HOT)
            .await
            .expect("failed to create the file")
            .with_cache(&cache);
        writer.begin_series(b"cpu").expect("failed to begin a series");
        let field = writer.intern_field(b"v", FieldType::Integer);
        let column = Column {
            data: ColumnData::Integer((0..20_000).map(|row| row * row * row % 1_000_003).collect()),
            present: None,
        };
        let times: Vec<i64> = (0..20_000).collect();
        writer.write_rows(&times, &[(field, &column)]).await.expect("failed to write the file");
        assert!(cache.bytes() > 0);
        writer.abandon().await.expect("failed to abandon the file");
        assert_eq!(cache.bytes(), 0, "abandoning the file must evict its entries");
    });
}

#[test]
fn corrupt_column_leaves_other_columns_readable() {
    block_on(async {
        let disk = disk();
        write_to(&disk, PATH, &cpu_model(1, 1000), Encodings::HOT).await;
        let reader = open(&disk, PATH).await;
        let schema = reader.schema().await.expect("failed to read the file");
        let fields: Vec<FieldId> = schema.fields_of(b"cpu").into_iter().map(|(field, ..)| field).collect();
        let series =
            reader.cursor(b"").next().await.expect("failed to read the file").expect("file has no series");
        let block = &series.blocks[0];
        let (groups, _) = reader.chunks(block).expect("failed to read the file");
        let corrupt = &groups[0].columns[1];
        disk.flip_bits(PATH, block.data_at as usize + corrupt.chunk.at, 4);
        for field in fields {
            for _ in 0..2 {
                let read = reader.read_block(block, ColumnSelection::Fields(&[field])).await;
                assert_eq!(read.is_err(), field == corrupt.layout.field, "{field:?}");
            }
        }
    });
}

#[test]
fn copied_blocks_have_their_field_ids_remapped() {
    block_on(async {
        let disk = disk();
        let model = cpu_model(40, 1500);
        write_to(&disk, PATH, &model, Encodings::HOT).await;
        let reader = open(&disk, PATH).await;
        let mut writer =
            TsmWriter::create(&disk, "data/2.tsm", Encodings::HOT).await.expect("failed to create the file");
        writer.begin_series(b"aaa").expect("failed to begin a series");
        let field = writer.intern_field(b"user", FieldType::Float);
        let column = Column { data: ColumnData::Float(vec![1.5]), present: None };
        writer.write_rows(&[5], &[(field, &column)]).await.expect("failed to write the file");
        let mut cursor = reader.cursor(b"");
        while let Some(series) = cursor.next().await.expect("failed to read the file") {
            writer.begin_series(&series.key).expect("failed to begin a series");
            for block in &series.blocks {
                let data = reader.read_block_bytes(block).await.expect("failed to read a block");
                writer.copy_block_bytes(&reader, block, data).await.expect("failed to copy a block");
            }
        }
        writer.finish(Version::default(), Version::default()).await.expect("failed to finish the file");
        let copy = open(&disk, "data/2.tsm").await;
        copy.verify().await.expect("file failed verification");
        let mut read = read_all(&copy).await.expect("failed to read the file");
        assert!(read.remove(b"aaa".as_slice()).is_some());
        assert_eq!(read, model);
    });
}

#[test]
fn out_of_order_writes_are_rejected() {
    block_on(async {
        let disk = disk();
        let mut writer =
            TsmWriter::create(&disk, PATH, Encodings::HOT).await.expect("failed to create the file");
        let column = Column { data: ColumnData::Integer(vec![1, 2]), present: None };
        assert!(writer.write_rows(&[1, 2], &[]).await.is_err(), "writing rows before begin_series must fail");
        writer.begin_series(b"b").expect("failed to begin a series");
        let field = writer.intern_field(b"v", FieldType::Integer);
        writer.write_rows(&[1, 2], &[(field, &column)]).await.expect("failed to write the file");
        assert!(writer.write_rows(&[2, 3], &[(field, &column)]).await.is_err());
        assert!(writer.begin_series(b"b").is_err());
        assert!(writer.begin_series(b"a").is_err());
        writer.abandon().await.expect("failed to abandon the file");
        assert!(disk.list("data").await.expect("failed to list the directory").is_empty());
        let writer = TsmWriter::create(&disk, PATH, Encodings::HOT).await.expect("failed to create the file");
        assert_eq!(writer.finish(Version::default(), Version::default()).await, Ok(None));
        assert!(disk.list("data").await.expect("failed to list the directory").is_empty());
    });
}

/// After a power loss before `finish` returns, the final path holds either a complete file or no file.
#[test]
fn power_loss_never_leaves_a_partial_file() {
    let model = cpu_model(50, 200);
    let changes = {
        let disk = disk();
        let before = disk.changes();
        block_on(write_to(&disk, PATH, &model, Encodings::HOT));
        disk.changes() - before
    };
    for change in 0..changes {
        let disk = disk();
        disk.stop_at_change(change, crate::disk::sim::StopMode::Fails);
        block_on(async {
            let Ok(mut writer) = TsmWriter::create(&disk, PATH, Encodings::HOT).await else { return };
            for (key, fields) in &model {
                writer.begin_series(key).expect("failed to begin a series");
                let (times, columns) = to_columns(fields);
                let columns: Vec<_> = columns
                    .iter()
                    .map(|(name, column)| (writer.intern_field(name, column.field_type()), column))
                    .collect();
                if writer.write_rows(&times, &columns).await.is_err() {
                    return;
                }
            }
            let _ = writer.finish(Version::new(1, 1), Version::new(2, 2)).await;
        });
        let disk = disk.crash();
        block_on(async {
            if let Ok(reader) = TsmReader::open(&disk, PATH, BlockCache::new(0)).await {
                assert_eq!(read_all(&reader).await.expect("file is incomplete after the crash"), model);
            } else {
                let names = disk.list("data").await.expect("failed to list the directory");
                assert!(names.iter().all(|entry| entry.name.ends_with(TEMPORARY_SUFFIX)), "{names:?}");
            }
        });
    }
}

fn value_strategy(kind: u8) -> BoxedStrategy<Value> {
    match kind {
        0 => any::<f64>().prop_filter("not NaN", |value| !value.is_nan()).prop_map(Value::Float).boxed(),
        1 => (-500i64..500).prop_map(Value::Integer).boxed(),
        2 => any::<u64>().prop_map(Value::Unsigned).boxed(),
        3 => any::<bool>().prop_map(Value::Boolean).boxed(),
        _ => proptest::collection::vec(any::<u8>(), 0..12).prop_map(Value::String).boxed(),
    }
}

fn fields() -> impl Strategy<Value = BTreeMap<Vec<u8>, BTreeMap<i64, Value>>> {
    let values = |kind: u8| {
        prop_oneof![
            proptest::collection::btree_map(0i64..40, value_strategy(kind), 1..40),
            proptest::collection::btree_map(0i64..3000, value_strategy(kind), 1..400),
            proptest::collection::btree_map(any::<i64>(), value_strategy(kind), 1..10),
        ]
    };
    proptest::collection::btree_map(0u8..12, Just(()), 1..6).prop_flat_map(move |names| {
        names
            .into_keys()
            .map(|name| values(name % 5).prop_map(move |values| (vec![b'f', b'a' + name], values)))
            .collect::<Vec<_>>()
            .prop_map(|fields| fields.into_iter().collect())
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn arbitrary_rows_round_trip(series in proptest::collection::vec(fields(), 1..8), is_cold: bool) {
        let model: Model = (0u32..)
            .zip(series)
            .map(|(at, fields)| (format!("m{},t={at}", at % 2).into_bytes(), fields))
            .collect();
        let encodings = if is_cold { Encodings::COLD } else { Encodings::HOT };
        block_on(async {
            let disk = disk();
            let meta = write_to(&disk, PATH, &model, encodings).await;
            let reader = open(&disk, PATH).await;
            prop_assert_eq!(&read_all(&reader).await.expect("failed to read the file"), &model);
            reader.verify().await.expect("file failed verification");
            let times = model.values().flat_map(|fields| fields.values().flat_map(|values| values.keys()));
            prop_assert_eq!(Some(&meta.min_time), times.clone().min());
            prop_assert_eq!(Some(&meta.max_time), times.max());
            Ok(())
        })?;
    }
}

#[test]
fn invalid_file_is_reported_as_corrupt() {
    block_on(async {
        let disk = disk();
        for bytes in [vec![], vec![0; 10], vec![7; 5000]] {
            disk.put_file("data/x.tsm", bytes);
            let Err(error) = TsmReader::open(&disk, "data/x.tsm", BlockCache::new(0)).await else {
                panic!("an invalid file was opened")
            };
            assert!(matches!(&error, Error::Corrupted { file, .. } if file == "data/x.tsm"), "{error}");
        }
    });
}
