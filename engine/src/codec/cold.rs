//! The *cold* encoding: compression with the `pco` (Pcodec) crate, for numeric columns that are rarely read.
//! It is about a third smaller than the default (*hot*) encodings and several times slower to decode.
//!
//! ```text
//! u8 128 · pco wrapped header · metadata of one chunk · one page
//! ```

use pco::ChunkConfig;
use pco::data_types::Number;
use pco::wrapped::{FileCompressor, FileDecompressor};
use tidemark_model::FieldType;

use super::{DecodeError, Values};
use crate::data::ColumnData;

/// The first byte of a cold column. Hot encodings are numbered from 0.
pub(crate) const PCO: u8 = 128;

const COMPRESSION_LEVEL: usize = 8;
/// With fewer values, pco's metadata outweighs the savings.
const VALUES_MIN: usize = 64;

/// Replaces `out[start..]` with the pco encoding of `values` if that is smaller.
pub(crate) fn replace_if_smaller(values: Values<'_>, start: usize, out: &mut Vec<u8>) {
    let encoded = match values {
        Values::Float(values) => encode(values),
        Values::Integer(values) => encode(values),
        Values::Unsigned(values) => encode(values),
        Values::Boolean(_) | Values::String(_) => None,
    };
    if let Some(encoded) = encoded
        && encoded.len() < out.len() - start
    {
        out.truncate(start);
        out.extend_from_slice(&encoded);
    }
}

/// Encodes `values` and verifies that they round-trip, as a safeguard against bugs in the third-party codec.
fn encode<T: Number>(values: &[T]) -> Option<Vec<u8>> {
    if values.len() < VALUES_MIN {
        return None;
    }
    let config = ChunkConfig::default().with_compression_level(COMPRESSION_LEVEL);
    let compressor = FileCompressor::default();
    let mut chunk = compressor.chunk_compressor(values, &config).ok()?;
    let mut out = compressor.write_header(vec![PCO]).ok()?;
    out = chunk.write_meta(out).ok()?;
    out = chunk.write_page(0, out).ok()?;
    let decoded = decode_values::<T>(&out, values.len()).ok()?;
    let round_trips = decoded.iter().zip(values).all(|(a, b)| a.to_latent_ordered() == b.to_latent_ordered());
    round_trips.then_some(out)
}

pub(crate) fn decode(field_type: FieldType, bytes: &[u8], count: usize) -> Result<ColumnData, DecodeError> {
    Ok(match field_type {
        FieldType::Float => ColumnData::Float(decode_values(bytes, count)?),
        FieldType::Integer => ColumnData::Integer(decode_values(bytes, count)?),
        FieldType::Unsigned => ColumnData::Unsigned(decode_values(bytes, count)?),
        FieldType::Boolean | FieldType::String => {
            return Err(DecodeError("cold column has a non-numeric type"));
        }
    })
}

fn decode_values<T: Number>(bytes: &[u8], count: usize) -> Result<Vec<T>, DecodeError> {
    const MALFORMED: DecodeError = DecodeError("invalid cold column");
    let bytes = bytes.get(1..).ok_or(MALFORMED)?;
    let (file, bytes) = FileDecompressor::new(bytes).map_err(|_| MALFORMED)?;
    let (mut chunk, bytes) = file.chunk_decompressor::<T, _>(bytes).map_err(|_| MALFORMED)?;
    let mut page = chunk.page_decompressor(bytes, count).map_err(|_| MALFORMED)?;
    let mut values = vec![T::default(); count];
    let progress = page.read(&mut values).map_err(|_| MALFORMED)?;
    if progress.n_processed != count { Err(MALFORMED) } else { Ok(values) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{Encodings, decode_column, encode_column};

    #[test]
    fn cold_encoding_is_smaller_and_round_trips() {
        let mut state = 7u64;
        let mut level = 50i64;
        let walk: Vec<i64> = (0..1024)
            .map(|_| {
                state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
                level = (level + (state >> 60).count_ones() as i64 - 2).clamp(0, 100);
                level
            })
            .collect();
        let (mut hot, mut cold) = (Vec::new(), Vec::new());
        encode_column(Values::Integer(&walk), Encodings::HOT, &mut hot);
        encode_column(Values::Integer(&walk), Encodings::COLD, &mut cold);
        assert!(cold.len() < hot.len(), "cold encoding has {} bytes, hot only {}", cold.len(), hot.len());
        assert_eq!(cold[0], PCO);
        assert_eq!(decode_column(FieldType::Integer, &cold, 1024), Ok(ColumnData::Integer(walk)));
    }

    #[test]
    fn mutated_cold_bytes_never_panic() {
        let values: Vec<f64> = (0..500).map(|at| (at * at % 977) as f64 / 10.0).collect();
        let bytes = encode(&values).expect("failed to encode");
        for at in 0..bytes.len() {
            for byte in [0, 1, 0x7f, 0x80, 0xff, bytes[at] ^ 0x10] {
                let mut bytes = bytes.clone();
                bytes[at] = byte;
                let _ = decode(FieldType::Float, &bytes, 500);
            }
            let _ = decode(FieldType::Float, &bytes[..at], 500);
        }
    }
}
