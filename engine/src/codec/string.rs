//! Encoding of string columns.
//!
//! ```text
//! 0 list        varint length of each · u8 0 raw, 1 LZ4, 2 zstd (format 3) · (unless raw: varint length)
//!               · bytes
//! 1 dictionary  distinct strings as a list, packed ids
//! 2 pairs       see pairs.rs (format 3)
//! ```

use tidemark_model::varint::put_prefixed;

use super::choice::keep_shorter;
use super::varint::{expect_end, put_varint, take_byte, take_bytes, take_count, take_length};
use super::{DecodeError, Format, dictionary, pairs, zstd};
use crate::data::StringColumn;

const LIST: u8 = 0;
const DICTIONARY: u8 = 1;
const PAIRS: u8 = 2;

const RAW: u8 = 0;
const LZ4: u8 = 1;
const ZSTD: u8 = 2;

/// Minimum number of bytes for which compression is tried.
const LZ4_BYTES_MIN: usize = 64;

/// If pairs take at most this many bytes each, the slower encodings are not tried.
const SHORT_PAIR_BYTES: usize = 5;

/// Maximum total string bytes in a decoded column. A block normally holds a few hundred KiB of strings, or a
/// single long string whose size is bounded by the request body limit.
pub(crate) const STRING_BYTES_MAX: usize = 256 << 20;

/// Appends the encoded column, or nothing if `values` is empty.
pub(crate) fn encode(values: &StringColumn, format: Format, out: &mut Vec<u8>) {
    if values.is_empty() {
        return;
    }
    let start = out.len();
    if format == Format::Extended && pairs::applies_to(values) {
        out.push(PAIRS);
        pairs::encode(values, out);
        if out.len() - start <= SHORT_PAIR_BYTES * values.len() {
            return;
        }
    }
    keep_shorter(start, out, |out| {
        if let Some((strings, ids)) = dictionary::build(values) {
            out.push(DICTIONARY);
            dictionary::encode(&strings, &ids, format, out);
        } else {
            out.push(LIST);
            put_list((0..values.len()).map(|at| values.get(at)), format, out);
        }
    });
}

/// Appends the string lengths and then the contents, compressed if that saves space.
pub(super) fn put_list<'a>(strings: impl Iterator<Item = &'a [u8]>, format: Format, out: &mut Vec<u8>) {
    let mut bytes = Vec::new();
    for string in strings {
        put_varint(out, string.len() as u64);
        bytes.extend_from_slice(string);
    }
    let zstd = (format == Format::Extended).then(|| zstd::compress(&bytes)).flatten();
    let lz4 = || (bytes.len() >= LZ4_BYTES_MIN).then(|| (LZ4, lz4_flex::block::compress(&bytes)));
    match zstd.map(|frame| (ZSTD, frame)).or_else(lz4) {
        Some((compression, compressed)) if compressed.len() + 10 < bytes.len() => {
            out.push(compression);
            put_prefixed(out, &compressed);
        }
        _ => {
            out.push(RAW);
            out.extend_from_slice(&bytes);
        }
    }
}

/// Decodes a list of `count` strings and advances `bytes`.
pub(super) fn take_list(
    bytes: &mut &[u8],
    count: usize,
    bytes_max: usize,
) -> Result<StringColumn, DecodeError> {
    // Each length takes at least one byte. Reject an impossible count before allocating.
    if count > bytes.len() {
        return Err(DecodeError("string count exceeds the data length"));
    }
    let mut list = StringColumn { ends: Vec::with_capacity(count), bytes: Vec::new() };
    let mut total = 0;
    for _ in 0..count {
        total += take_count(bytes, bytes_max - total)?;
        list.ends.push(total as u32);
    }
    list.bytes = match take_byte(bytes)? {
        RAW => take_bytes(bytes, total)?.to_vec(),
        LZ4 => {
            let length = take_length(bytes)?;
            let compressed = take_bytes(bytes, length)?;
            // LZ4 compresses by at most 255:1, which bounds the allocation that corrupt input can cause.
            if total / 255 > length {
                return Err(DecodeError("invalid compressed strings"));
            }
            let strings = lz4_flex::block::decompress(compressed, total)
                .map_err(|_| DecodeError("invalid compressed strings"))?;
            if strings.len() != total {
                return Err(DecodeError("invalid compressed strings"));
            }
            strings
        }
        ZSTD => {
            let length = take_length(bytes)?;
            let strings = zstd::decompress(take_bytes(bytes, length)?)?;
            if strings.len() != total {
                return Err(DecodeError("invalid compressed strings"));
            }
            strings
        }
        _ => return Err(DecodeError("unknown string list encoding")),
    };
    Ok(list)
}

/// Appends `count` decoded values to `out`. Fails unless `bytes` contains exactly that many, or if they
/// exceed [`STRING_BYTES_MAX`].
pub(crate) fn decode(mut bytes: &[u8], count: usize, out: &mut StringColumn) -> Result<(), DecodeError> {
    if count == 0 {
        return expect_end(bytes, "empty string column has trailing bytes");
    }
    let bytes = &mut bytes;
    match take_byte(bytes)? {
        LIST => {
            let list = take_list(bytes, count, STRING_BYTES_MAX)?;
            expect_end(bytes, "string column has trailing bytes")?;
            if out.is_empty() {
                *out = list;
            } else {
                for at in 0..list.len() {
                    out.push(list.get(at));
                }
            }
            Ok(())
        }
        DICTIONARY => dictionary::decode(bytes, count, STRING_BYTES_MAX, out),
        PAIRS => pairs::decode(bytes, count, out),
        _ => Err(DecodeError("unknown string encoding")),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::data::Version;
    use crate::data::versions::to_bytes;

    fn column<T: AsRef<[u8]>>(values: &[T]) -> StringColumn {
        let mut column = StringColumn::default();
        for value in values {
            column.push(value.as_ref());
        }
        column
    }

    /// Checks both formats, and returns the newer encoding.
    fn check<T: AsRef<[u8]>>(values: &[T]) -> Vec<u8> {
        assert_ne!(check_in(Format::Basic, values).first(), Some(&PAIRS));
        check_in(Format::Extended, values)
    }

    fn check_in<T: AsRef<[u8]>>(format: Format, values: &[T]) -> Vec<u8> {
        let values = column(values);
        let mut out = Vec::new();
        encode(&values, format, &mut out);
        // Decoding must append to existing values.
        let mut read = column(&["there", ""]);
        decode(&out, values.len(), &mut read).expect("failed to decode");
        let mut expected = column(&["there", ""]);
        (0..values.len()).for_each(|at| expected.push(values.get(at)));
        assert_eq!(read, expected);
        out
    }

    #[test]
    fn few_distinct_strings_use_a_dictionary() {
        let states = ["ok", "warning", "critical", "unknown"];
        let values: Vec<&str> = (0..1024).map(|at| states[at * 7919 % 4]).collect();
        assert!(check(&values).len() < 300);
        assert!(check(&["same"; 1000]).len() < 16);
    }

    #[test]
    fn lines_of_text_are_compressed() {
        let lines: Vec<String> =
            (0..500).map(|at| format!("GET /item/{at} answered 200 in {} ms", at % 17)).collect();
        let raw: usize = lines.iter().map(String::len).sum();
        assert!(check(&lines).len() < raw / 2);
        check(&["", "", ""]);
        check::<&str>(&[]);
        check(&["x"]);
    }

    #[test]
    fn hexadecimal_ids_take_half_their_length() {
        let id = |at: u32| format!("{:032x}", xxhash_rust::xxh3::xxh3_128(&at.to_le_bytes()));
        assert!(check(&Vec::from_iter((0..500).map(id))).len() < 500 * 18);
    }

    #[test]
    fn row_versions_take_few_bytes() {
        let version = |at: u64| {
            let timestamp = 1_800_000_000_000_000_000 + at * 15_000_000_000 + at * at * 7919 % 9_000_000;
            to_bytes(Version::new(timestamp, ((at * at % 7 % 4) << 48) | (at % 2 + 1)))
        };
        let bytes = check(&Vec::from_iter((0..1000).map(version)));
        assert!(bytes[0] == PAIRS && bytes.len() < 3600, "encoded size is {} bytes", bytes.len());
    }

    proptest! {
        #[test]
        fn strings_of_16_bytes_round_trip(halves in prop::collection::vec((any::<u64>(), 0u64..3), 0..100)) {
            check(&Vec::from_iter(halves.iter().map(|(a, b)| to_bytes(Version::new(a >> b, *b)))));
        }

        #[test]
        fn strings_round_trip(
            values in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..20), 0..100),
        ) {
            check(&values);
        }

        #[test]
        fn any_bytes_never_panic(mut bytes: Vec<u8>, tag in 0u8..4, count in 0usize..1100) {
            bytes.insert(0, tag);
            let _ = decode(&bytes, count, &mut StringColumn::default());
        }

        #[test]
        fn mutated_bytes_never_panic(
            values in prop_oneof![
                proptest::collection::vec("[a-c]{0,30}", 1..60),
                proptest::collection::vec("a{7}[a-c]b{7}[a-c]", 1..60),
            ],
            at: usize,
            byte: u8,
            cut: usize,
        ) {
            let mut out = Vec::new();
            encode(&column(&values), Format::Extended, &mut out);
            let at = at % out.len();
            out[at] = byte;
            let _ = decode(&out, values.len(), &mut StringColumn::default());
            out.truncate(cut % out.len().max(1));
            let _ = decode(&out, values.len(), &mut StringColumn::default());
        }
    }
}
