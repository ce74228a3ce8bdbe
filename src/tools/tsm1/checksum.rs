//! CRC-32 (IEEE) of TSM blocks. At high cardinality a block has only about 30 bytes, and the per-call
//! overhead of `flate2::Crc` would dominate, so short inputs use lookup tables instead.

use crc::{CRC_32_ISO_HDLC, Crc, Table};

/// Inputs shorter than this use the lookup tables.
const TABLE_LOOKUP_MAX_BYTES: usize = 64;

static TABLES: Crc<u32, Table<16>> = Crc::<u32, Table<16>>::new(&CRC_32_ISO_HDLC);

pub(crate) fn crc32(bytes: &[u8]) -> u32 {
    if bytes.len() < TABLE_LOOKUP_MAX_BYTES {
        return TABLES.checksum(bytes);
    }
    let mut crc = flate2::Crc::new();
    crc.update(bytes);
    crc.sum()
}

#[cfg(test)]
mod tests {
    #[test]
    fn checksum_matches_gzip_for_all_lengths() {
        assert_eq!(super::crc32(b"123456789"), 0xcbf4_3926);
        let bytes: Vec<u8> = (0..200u32).map(|at| (at * 7919 % 251) as u8).collect();
        for length in 0..bytes.len() {
            let mut crc = flate2::Crc::new();
            crc.update(&bytes[..length]);
            assert_eq!(super::crc32(&bytes[..length]), crc.sum(), "{length} bytes");
        }
    }
}
