//! CRC-32 (IEEE) of TSM blocks. At high cardinality a block has only about 30 bytes, and the per-call
//! overhead of `flate2::Crc` would dominate, so short inputs use lookup tables instead.

/// Inputs shorter than this use the lookup tables.
const TABLE_LOOKUP_MAX_BYTES: usize = 64;

/// Slicing-by-8 tables. The last table applies to the first byte of each 8-byte word.
static TABLES: [[u32; 256]; 8] = tables();

const fn tables() -> [[u32; 256]; 8] {
    let mut tables = [[0; 256]; 8];
    let mut byte = 0;
    while byte < 256 {
        let (mut crc, mut bit) = (byte as u32, 0);
        while bit < 8 {
            crc = if crc & 1 == 1 { crc >> 1 ^ 0xedb8_8320 } else { crc >> 1 };
            bit += 1;
        }
        tables[0][byte] = crc;
        byte += 1;
    }
    let mut at = 256;
    while at < 8 * 256 {
        let before: u32 = tables[at / 256 - 1][at % 256];
        tables[at / 256][at % 256] = before >> 8 ^ tables[0][(before & 0xff) as usize];
        at += 1;
    }
    tables
}

pub(crate) fn crc32(bytes: &[u8]) -> u32 {
    if bytes.len() >= TABLE_LOOKUP_MAX_BYTES {
        let mut crc = flate2::Crc::new();
        crc.update(bytes);
        return crc.sum();
    }
    let (words, rest) = bytes.as_chunks::<8>();
    let mut crc = !0u32;
    for word in words {
        let mixed = (u64::from_le_bytes(*word) ^ u64::from(crc)).to_le_bytes();
        crc = mixed
            .iter()
            .zip(TABLES.iter().rev())
            .fold(0, |crc, (byte, table)| crc ^ table[usize::from(*byte)]);
    }
    for byte in rest {
        crc = crc >> 8 ^ TABLES[0][usize::from(crc as u8 ^ byte)];
    }
    !crc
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
