//! Encodes columns as TSM blocks, in the format specified in block.rs.

use std::ops::Range;

use tidemark_engine::data::ColumnData;
use tidemark_model::FieldType;
use tidemark_model::varint::{put_varint, zigzag};

use super::block::TYPES;
use super::{checksum, float, simple8b};

/// The largest power of ten that InfluxDB uses to scale timestamp deltas.
const POWER_MAX: u8 = 12;

/// Encodes `range` of `times` and `values` as a block and appends it to `out`. The range must not be empty.
pub(crate) fn put_block(times: &[i64], values: &ColumnData, range: Range<usize>, out: &mut Vec<u8>) {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    out.push(type_number(values.field_type()));
    let mut encoded = Vec::new();
    put_times(&times[range.clone()], &mut encoded);
    put_varint(out, encoded.len() as u64);
    out.extend_from_slice(&encoded);
    put_values(values, range, out);
    let checksum = checksum::crc32(&out[start + 4..]);
    out[start..start + 4].copy_from_slice(&checksum.to_be_bytes());
}

/// Returns the TSM type code of a field type.
pub(crate) fn type_number(field_type: FieldType) -> u8 {
    TYPES.iter().position(|candidate| *candidate == field_type).unwrap_or_default() as u8
}

fn put_times(times: &[i64], out: &mut Vec<u8>) {
    let deltas: Vec<u64> = times.windows(2).map(|pair| pair[1].wrapping_sub(pair[0]) as u64).collect();
    let divides_all = |power: &u8| {
        let scale = 10u64.pow(u32::from(*power));
        deltas.iter().all(|delta| delta.is_multiple_of(scale))
    };
    let power = (0..=POWER_MAX).rev().find(divides_all).unwrap_or(0);
    let scale = 10u64.pow(u32::from(power));
    let scaled: Vec<u64> = deltas.iter().map(|delta| delta / scale).collect();
    put_deltas(times[0] as u64, &scaled, power, times.len(), out);
}

/// Appends a section of timestamps or integers in its shortest encoding. `deltas` have been divided by
/// 10^`power`, and `run_length` is the count that the run-length encoding stores.
fn put_deltas(first: u64, deltas: &[u64], power: u8, run_length: usize, out: &mut Vec<u8>) {
    let head = out.len();
    out.push(0);
    out.extend_from_slice(&first.to_be_bytes());
    if let Some(&delta) = deltas.first().filter(|first| deltas.iter().all(|other| other == *first)) {
        out[head] = 2 << 4 | power;
        put_varint(out, delta);
        put_varint(out, run_length as u64);
    } else if simple8b::encode(deltas, out) {
        out[head] = 1 << 4 | power;
    } else {
        let scale = 10u64.pow(u32::from(power));
        deltas.iter().for_each(|delta| out.extend_from_slice(&(delta * scale).to_be_bytes()));
    }
}

fn put_values(values: &ColumnData, range: Range<usize>, out: &mut Vec<u8>) {
    match values {
        ColumnData::Float(values) => {
            out.push(1 << 4);
            float::encode(&values[range], out);
        }
        ColumnData::Integer(values) => put_integers(values[range].iter().copied(), out),
        ColumnData::Unsigned(values) => put_integers(values[range].iter().map(|value| *value as i64), out),
        ColumnData::Boolean(values) => {
            out.push(1 << 4);
            put_varint(out, range.len() as u64);
            let byte = |bits: &[bool]| {
                bits.iter().zip(0..).fold(0, |byte, (bit, at)| byte | u8::from(*bit) << (7 - at))
            };
            out.extend(values[range].chunks(8).map(byte));
        }
        ColumnData::String(values) => {
            let mut texts = Vec::new();
            for at in range {
                let text = values.get(at);
                put_varint(&mut texts, text.len() as u64);
                texts.extend_from_slice(text);
            }
            out.push(1 << 4);
            let start = out.len();
            out.resize(start + snap::raw::max_compress_len(texts.len()), 0);
            let written = snap::raw::Encoder::new().compress(&texts, &mut out[start..]);
            out.truncate(start + written.expect("BUG: string block is too large for Snappy"));
        }
    }
}

fn put_integers(values: impl Iterator<Item = i64>, out: &mut Vec<u8>) {
    let mut previous = 0i64;
    let zigzag_delta = |value: i64| zigzag(value.wrapping_sub(std::mem::replace(&mut previous, value)));
    let deltas: Vec<u64> = values.map(zigzag_delta).collect();
    put_deltas(deltas[0], &deltas[1..], 0, deltas.len() - 1, out);
}
