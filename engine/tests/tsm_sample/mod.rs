//! A deterministic sample TSM file that uses every feature of the format.

use futures_lite::future::block_on;
use tidemark_engine::Result;
use tidemark_engine::codec::{Encodings, Format};
use tidemark_engine::data::{Column, Version};
use tidemark_engine::disk::Disk;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::tsm::{ColumnSelection, FileMeta, TsmReader, TsmWriter};
use tidemark_model::{FieldType, TimeRange, Value, series_key};

pub const PATH: &str = "data/7/12/1.tsm";

pub fn disk() -> SimDisk {
    let disk = SimDisk::new(1);
    block_on(disk.create_dir_all("data/7/12")).expect("failed to create directory");
    disk
}

pub fn file_bytes(disk: &SimDisk) -> Vec<u8> {
    let files = disk.files();
    files.into_iter().find(|(path, _)| path.ends_with("1.tsm")).expect("sample file not found").1
}

/// Returns the value of `field` in a row, if the row has one.
fn value(series: i64, row: i64, field: &str) -> Option<Value> {
    let noise = (series * 31 + row) * 7919 % 1009;
    Some(match field {
        "counter" => Value::Unsigned((row * 1000 + noise) as u64),
        "decimal" => Value::Float(noise as f64 / 10.0),
        "gauge" => Value::Integer(noise % 100 - 20),
        "rare" if row % 10 == 0 => Value::Integer(row),
        "real" => Value::Float(1.0 / (noise + 3) as f64),
        "sparse" if row % 4 != 0 => Value::Float(f64::from(noise as i32)),
        "state" => Value::String([b"ok".as_slice(), b"warning", b"critical"][noise as usize % 3].to_vec()),
        "text" if row % 3 == 0 => Value::String(format!("line {noise} of series {series}").into_bytes()),
        "up" => Value::Boolean(row / 17 % 2 == 0),
        _ => return None,
    })
}

const FIELDS: [(&str, FieldType); 9] = [
    ("counter", FieldType::Unsigned),
    ("decimal", FieldType::Float),
    ("gauge", FieldType::Integer),
    ("rare", FieldType::Integer),
    ("real", FieldType::Float),
    ("sparse", FieldType::Float),
    ("state", FieldType::String),
    ("text", FieldType::String),
    ("up", FieldType::Boolean),
];

pub fn write(disk: &SimDisk, encodings: Encodings) -> FileMeta {
    block_on(async {
        let mut writer = TsmWriter::create(disk, PATH, encodings).await.expect("failed to create writer");
        for (series, (measurement, rows)) in
            [("cpu", 1), ("cpu", 5), ("cpu", 70), ("disk io", 1100), ("mem", 3)].into_iter().enumerate()
        {
            let host = format!("host {series}");
            let key = series_key::SeriesKey::build(
                measurement.as_bytes(),
                &[(b"host", host.as_bytes()), (b"region", [b"eu".as_slice(), b"us"][series % 2])],
            );
            writer.begin_series(&key.0).expect("series is out of order");
            let series = series as i64;
            let times: Vec<i64> = (0..rows)
                .map(|row| {
                    (1_700_000_000 + row * 10) * 1_000_000_000 + series % 2 * (row * row % 7) * 1_000_000
                })
                .collect();
            let columns: Vec<Column> = FIELDS
                .iter()
                .map(|(name, field_type)| {
                    let mut column = Column::empty(*field_type);
                    (0..rows).for_each(|row| column.push(value(series, row, name).as_ref()));
                    column
                })
                .collect();
            let columns: Vec<_> = FIELDS
                .iter()
                .zip(&columns)
                .filter(|((name, _), _)| series == 3 || *name < "rare")
                .map(|((name, field_type), column)| {
                    (writer.intern_field(name.as_bytes(), *field_type), column)
                })
                .collect();
            writer.write_rows(&times, &columns).await.expect("write failed");
        }
        if encodings.format == Format::Extended {
            write_extended_series(&mut writer).await;
        }
        writer
            .finish(Version::new(7, 1), Version::new(9, 2))
            .await
            .expect("failed to finish file")
            .expect("file is empty")
    })
}

/// Values for the encodings of format 3, in the order of their names. The first are the row versions.
const EXTENDED_FIELDS: [(&str, fn(i64) -> Value); 6] = [
    ("\n", |row| Value::String([(1i64 << 60) + row * 7919, 1 + row % 3].map(i64::to_be_bytes).concat())),
    ("bits", |row| Value::Float(((row / 20 + 2) as f64).sqrt())),
    ("dictionary", |row| Value::Integer((row * row % 17).pow(15) + row % 2)),
    ("factor", |row| Value::Integer(4096 * (row * row % 101))),
    ("float32", |row| Value::Float(f64::from((2000 + row * row % 307) as f32 / 10.0))),
    ("log", |row| Value::String(format!("GET /items/{:x} 200", row * row * 7919).into_bytes())),
];

/// Adds series that use each encoding of format 3, and have compressed pages.
async fn write_extended_series(writer: &mut TsmWriter<SimDisk>) {
    let times = Vec::from_iter((0..64).map(|row| row * 15_000_000 + i64::from(row % 29 == 7) * 3000));
    for pod in 0..3 {
        let key = format!("pod,id={pod}{}", "/kubepods/burstable".repeat(8));
        writer.begin_series(key.as_bytes()).expect("series is out of order");
        let columns = EXTENDED_FIELDS.map(|(name, value)| {
            let mut column = Column::empty(value(0).field_type());
            (0..64).for_each(|row| column.push(Some(&value(row))));
            (writer.intern_field(name.as_bytes(), column.field_type()), column)
        });
        let columns = columns.each_ref().map(|(id, column)| (*id, column));
        writer.write_rows(&times, &columns).await.expect("write failed");
    }
}

/// Everything that can be read from a file, in comparable form.
#[derive(Debug, PartialEq, Default)]
pub struct Contents {
    pub meta: FileMeta,
    /// The series key, field name, timestamps and values of each column of each block.
    pub columns: Vec<(Vec<u8>, Vec<u8>, Vec<i64>, Column)>,
    /// The statistics of each block, formatted with `Debug`.
    pub summaries: Vec<String>,
    /// Each measurement and its fields, formatted with `Debug`.
    pub schema: Vec<String>,
    /// Measurement, tag key, tag value and the positions of the matching series. An entry with an empty key
    /// and value lists all series of the measurement.
    pub postings: Vec<(Vec<u8>, Vec<u8>, Vec<u8>, Vec<u32>)>,
}

pub async fn contents<D: Disk>(reader: &TsmReader<D>) -> Result<Contents> {
    let mut contents = Contents { meta: *reader.meta(), ..Contents::default() };
    let schema = reader.schema().await?;
    let mut cursor = reader.cursor(b"");
    while let Some(series) = cursor.next().await? {
        for block in &series.blocks {
            contents.summaries.push(format!("{:?}", reader.summaries(block)?));
            let rows = reader.read_block(block, ColumnSelection::All).await?;
            for (field, column) in &rows.columns {
                let Some(field) = schema.field(*field) else {
                    return Err(reader.corrupted(block.page_offset(), "unknown field"));
                };
                contents.columns.push((
                    series.key.clone(),
                    field.name.clone(),
                    rows.times.clone(),
                    column.clone(),
                ));
            }
        }
        let entry = reader.find(&series.key, TimeRange::ALL).await?;
        assert_eq!(entry.map(|entry| entry.position), Some(series.position));
    }
    for measurement in schema.measurement_names() {
        contents.schema.push(format!("{measurement:?} {:?}", schema.fields_of(measurement)));
        let positions = reader.measurement_positions(measurement).await?;
        contents.postings.push((measurement.to_vec(), Vec::new(), Vec::new(), positions));
        for key in schema.tag_keys_of(measurement) {
            let mut values = reader.tag_values(measurement, key).await?;
            while let Some(value) = values.next().await? {
                let positions = reader.tag_positions(measurement, key, value).await?;
                contents.postings.push((measurement.to_vec(), key.to_vec(), value.to_vec(), positions));
            }
        }
    }
    Ok(contents)
}
