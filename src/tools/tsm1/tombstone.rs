//! Reads tombstone files, which list inclusive time ranges deleted from the TSM file of the same name.
//!
//! ```text
//! no header    one key per line, deleted for all time
//! 0000 1502    records: u32 length · key · i64 from · i64 to
//! 0000 1503    records, in a gzip member
//! 0000 1504    records, in one gzip member or several
//! ```

use std::io::Read;

use flate2::read::MultiGzDecoder;
use tidemark_engine::model::binary::Malformed;

use super::{ByteReader, Result, key};

const V2_HEADER: u32 = 0x1502;
const V3_HEADER: u32 = 0x1503;
const V4_HEADER: u32 = 0x1504;

/// Deletes a key's values in `from..=to`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Tombstone {
    pub key: Vec<u8>,
    pub from: i64,
    pub to: i64,
}

/// The tombstones of a file.
#[derive(Debug, Default)]
pub(crate) struct Tombstones {
    pub entries: Vec<Tombstone>,
    /// Whether the file has the v2 format. InfluxDB 1.4 and later misread it, and may return the deleted
    /// values.
    pub is_v2: bool,
}

pub(crate) fn read(bytes: &[u8]) -> Result<Tombstones> {
    let mut rest = ByteReader(bytes);
    match rest.u32() {
        Ok(V2_HEADER) => Ok(Tombstones { entries: records(rest.0)?, is_v2: true }),
        Ok(V3_HEADER | V4_HEADER) => {
            let mut decompressed = Vec::new();
            MultiGzDecoder::new(rest.0)
                .read_to_end(&mut decompressed)
                .map_err(|_| Malformed("invalid gzip data in tombstone file"))?;
            Ok(Tombstones { entries: records(&decompressed)?, is_v2: false })
        }
        // Any file that is damaged at its start would otherwise pass for the format without a header.
        _ if bytes.contains(&0) || key::split(bytes).is_none() => Err(Malformed("not a tombstone file")),
        _ => {
            let keys = bytes.split(|byte| *byte == b'\n').filter(|key| !key.is_empty());
            let delete_all = |key: &[u8]| Tombstone { key: key.to_vec(), from: i64::MIN, to: i64::MAX };
            Ok(Tombstones { entries: keys.map(delete_all).collect(), is_v2: false })
        }
    }
}

fn records(bytes: &[u8]) -> Result<Vec<Tombstone>> {
    let (mut bytes, mut tombstones) = (ByteReader(bytes), Vec::new());
    while !bytes.is_empty() {
        let length = bytes.u32()? as usize;
        tombstones.push(Tombstone {
            key: bytes.bytes(length)?.to_vec(),
            from: bytes.i64()?,
            to: bytes.i64()?,
        });
    }
    Ok(tombstones)
}
