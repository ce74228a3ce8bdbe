//! Tests that every processor writes the same TSM bytes. The golden files cover the layout; these tests cover
//! the arithmetic in the encoders and the statistics.

use futures_lite::future::block_on;
use tidemark_engine::codec::Encodings;
use tidemark_engine::data::{Column, Version};
use tidemark_engine::tsm::TsmWriter;
use tidemark_model::{FieldType, SeriesKey, Value};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::tsm_sample::{PATH, disk, file_bytes, write};

/// Each field's name and type, and a function that derives its value from random bits.
const FIELDS: [(&str, FieldType, fn(u64) -> Value); 6] = [
    ("decimal", FieldType::Float, |bits| Value::Float(bits as f64 / 1000.0)),
    ("integer", FieldType::Integer, |bits| Value::Integer(bits as i64)),
    // Partial sums overflow in both directions, so the sum of a large block is NaN.
    ("overflow", FieldType::Float, |bits| Value::Float([f64::MAX, f64::MIN][bits as usize % 2])),
    ("real", FieldType::Float, |bits| Value::Float(1.0 / (bits as f64 + 3.0))),
    ("subnormal", FieldType::Float, |bits| Value::Float(f64::from_bits(bits % (1 << 52)))),
    ("zero", FieldType::Float, |bits| Value::Float([0.0, -0.0][bits as usize % 2])),
];

#[test]
fn extreme_values_encode_identically_on_all_processors() {
    let disk = disk();
    block_on(async {
        let mut writer = TsmWriter::create(&disk, PATH, Encodings::HOT).await.unwrap();
        for width in 1..=64 {
            writer.begin_series(&SeriesKey::build(format!("m{width:02}").as_bytes(), &[]).0).unwrap();
            let times: Vec<i64> = (0..[37, 130, 601][width as usize % 3]).collect();
            let columns = FIELDS.map(|(name, field_type, value)| {
                let mut column = Column::empty(field_type);
                for time in &times {
                    column.push(Some(&value(xxh3_64_with_seed(&time.to_le_bytes(), width) >> (64 - width))));
                }
                (writer.intern_field(name.as_bytes(), field_type), column)
            });
            writer.write_rows(&times, &columns.each_ref().map(|(id, column)| (*id, column))).await.unwrap();
        }
        writer.finish(Version::new(7, 1), Version::new(9, 2)).await.unwrap();
    });
    assert_eq!(xxh3_64(&file_bytes(&disk)), 15_451_589_864_123_705_370);
}

/// An upgrade of zstd, pco, or of the math library that guides its choices, may change this checksum without
/// changing the format.
#[test]
fn cold_tier_encodes_identically_on_all_processors() {
    let disk = disk();
    write(&disk, Encodings::COLD);
    assert_eq!(xxh3_64(&file_bytes(&disk)), 7_308_077_627_253_387_082);
}
