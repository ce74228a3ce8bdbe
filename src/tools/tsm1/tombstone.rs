//! Reads tombstone files, which list inclusive time ranges deleted from the TSM file of the same name.
//!
//! ```text
//! no header    one key per line, deleted for all time
//! 0000 1502    records: u32 length · key · i64 from · i64 to
//! 0000 1503    records, in a gzip member
//! 0000 1504    records, in one gzip member or several
//! ```

use std::collections::HashMap;
use std::io::Read;

use flate2::read::MultiGzDecoder;
use tidemark_engine::data::binary::Malformed;

use super::{ByteReader, Result, key};

const V2_HEADER: u32 = 0x1502;
const V3_HEADER: u32 = 0x1503;
const V4_HEADER: u32 = 0x1504;

/// The inclusive time ranges that are deleted, by key.
pub(crate) type DeletedRanges = HashMap<Vec<u8>, Vec<(i64, i64)>>;

/// Returns whether a file has the format that InfluxDB 1.4 and later misread.
pub(crate) fn is_v2(bytes: &[u8]) -> bool {
    bytes.starts_with(&V2_HEADER.to_be_bytes())
}

pub(crate) fn read(bytes: &[u8]) -> Result<DeletedRanges> {
    let mut rest = ByteReader(bytes);
    match rest.u32() {
        Ok(V2_HEADER) => records(rest.0),
        Ok(V3_HEADER | V4_HEADER) => {
            let mut decompressed = Vec::new();
            let read = MultiGzDecoder::new(rest.0).read_to_end(&mut decompressed);
            read.map_err(|_| Malformed("invalid gzip data in tombstone file"))?;
            records(&decompressed)
        }
        // Any file that is damaged at its start would otherwise pass for the format without a header.
        _ if bytes.contains(&0) || key::split(bytes).is_none() => Err(Malformed("not a tombstone file")),
        _ => {
            let keys = bytes.split(|byte| *byte == b'\n').filter(|key| !key.is_empty());
            Ok(keys.map(|key| (key.to_vec(), vec![(i64::MIN, i64::MAX)])).collect())
        }
    }
}

fn records(bytes: &[u8]) -> Result<DeletedRanges> {
    let (mut bytes, mut deleted) = (ByteReader(bytes), DeletedRanges::new());
    while !bytes.is_empty() {
        let length = bytes.u32()? as usize;
        deleted.entry(bytes.bytes(length)?.to_vec()).or_default().push((bytes.i64()?, bytes.i64()?));
    }
    Ok(deleted)
}
