//! The footer occupies the last [`FOOTER_BYTES`] of a file. It locates the sections and summarizes the
//! contents. The *top level* is the sparse index that locates the index pages. A *cold* file uses the slower,
//! more compact encoding for rarely read data. A row's *version* (hybrid logical clock timestamp and node)
//! decides which write wins when two have the same series and time.
//!
//! ```text
//!   0  8 bytes  "TideTSM1"
//!   8  u32      format: 1; 2 if rows have versions; 3 with the extended encodings
//!  12  u32      flags (1: cold; 2: rows have versions, in format 3)
//!  16  u64      top level offset  24  u32  length  28  u32  crc32c
//!  32  u64      schema offset     40  u32  length  44  u32  crc32c
//!  48  i64      min time          56  i64  max time
//!  64  u32      series            68  u32  index pages
//!  72  u64      blocks            80  u64  rows    88  u64  values
//!  96  u64 u64  min version (HLC timestamp, node)
//! 112  u64 u64  max version
//! 128  u64      file length
//! 136           zeros
//! 252  u32      crc32c of the preceding bytes
//! ```

use crate::checksum;
use crate::codec::varint::{take_bytes, take_u32, take_u64};
use crate::codec::{DecodeError, Format};
use crate::data::Version;

pub const FOOTER_BYTES: usize = 256;
pub(crate) const MAGIC: &[u8; 8] = b"TideTSM1";
const FORMAT: u32 = 1;
/// The format of files with version columns, which older releases would mistake for fields.
const FORMAT_VERSIONS: u32 = 2;
const FORMAT_EXTENDED: u32 = 3;
const COLD: u32 = 1;
const HAS_VERSIONS: u32 = 2;

/// A byte range of the file and its checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Section {
    pub offset: u64,
    pub length: u32,
    pub crc: u32,
}

/// A summary of a file's contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FileMeta {
    pub min_time: i64,
    pub max_time: i64,
    pub series: u32,
    pub index_pages: u32,
    pub blocks: u64,
    /// Total rows across all series.
    pub rows: u64,
    /// Total non-null field values.
    pub values: u64,
    pub version_min: Version,
    pub version_max: Version,
    /// True if any row has a version.
    pub has_versions: bool,
    /// Length of the file.
    pub bytes: u64,
    /// True if the file uses the cold encodings.
    pub is_cold: bool,
    pub format: Format,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Footer {
    pub meta: FileMeta,
    pub top: Section,
    pub schema: Section,
}

impl Footer {
    pub(crate) fn to_bytes(self) -> [u8; FOOTER_BYTES] {
        let meta = &self.meta;
        let mut out = Vec::with_capacity(FOOTER_BYTES);
        out.extend_from_slice(MAGIC);
        let (format, versions_flag) = match (meta.format, meta.has_versions) {
            (Format::Basic, false) => (FORMAT, 0),
            (Format::Basic, true) => (FORMAT_VERSIONS, 0),
            (Format::Extended, has_versions) => (FORMAT_EXTENDED, u32::from(has_versions) * HAS_VERSIONS),
        };
        out.extend_from_slice(&format.to_le_bytes());
        out.extend_from_slice(&((u32::from(meta.is_cold) * COLD) | versions_flag).to_le_bytes());
        for section in [self.top, self.schema] {
            out.extend_from_slice(&section.offset.to_le_bytes());
            out.extend_from_slice(&section.length.to_le_bytes());
            out.extend_from_slice(&section.crc.to_le_bytes());
        }
        out.extend_from_slice(&meta.min_time.to_le_bytes());
        out.extend_from_slice(&meta.max_time.to_le_bytes());
        out.extend_from_slice(&meta.series.to_le_bytes());
        out.extend_from_slice(&meta.index_pages.to_le_bytes());
        for number in [
            meta.blocks,
            meta.rows,
            meta.values,
            meta.version_min.timestamp,
            meta.version_min.issuer,
            meta.version_max.timestamp,
            meta.version_max.issuer,
            meta.bytes,
        ] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        let mut bytes = [0; FOOTER_BYTES];
        bytes[..out.len()].copy_from_slice(&out);
        let crc = checksum::compute(&bytes[..FOOTER_BYTES - 4]);
        bytes[FOOTER_BYTES - 4..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes and validates the footer of a file that is `length` bytes long.
    pub(crate) fn from_bytes(bytes: &[u8], length: u64) -> Result<Self, DecodeError> {
        let (mut bytes, tail) =
            bytes.split_at_checked(FOOTER_BYTES - 4).ok_or(DecodeError("footer: truncated"))?;
        if bytes[..8] != MAGIC[..] {
            return Err(DecodeError("footer: not a Tidemark TSM file"));
        }
        let stored_crc = tail.try_into().map_err(|_| DecodeError("footer: invalid length"))?;
        if !checksum::verify(bytes, u32::from_le_bytes(stored_crc)) {
            return Err(DecodeError("footer: checksum mismatch"));
        }
        let bytes = &mut bytes;
        take_bytes(bytes, 8)?;
        let (number, flags) = (take_u32(bytes)?, take_u32(bytes)?);
        let (format, has_versions) = match number {
            FORMAT | FORMAT_VERSIONS => (Format::Basic, number == FORMAT_VERSIONS),
            FORMAT_EXTENDED => (Format::Extended, flags & HAS_VERSIONS != 0),
            _ => return Err(DecodeError("footer: unsupported format version")),
        };
        let take_section = |bytes: &mut &[u8]| -> Result<Section, DecodeError> {
            let section =
                Section { offset: take_u64(bytes)?, length: take_u32(bytes)?, crc: take_u32(bytes)? };
            let end = section.offset.checked_add(u64::from(section.length));
            if end.is_none_or(|end| end > length) {
                Err(DecodeError("footer: section is out of bounds"))
            } else {
                Ok(section)
            }
        };
        let (top, schema) = (take_section(bytes)?, take_section(bytes)?);
        let meta = FileMeta {
            min_time: take_u64(bytes)? as i64,
            max_time: take_u64(bytes)? as i64,
            series: take_u32(bytes)?,
            index_pages: take_u32(bytes)?,
            blocks: take_u64(bytes)?,
            rows: take_u64(bytes)?,
            values: take_u64(bytes)?,
            version_min: Version::new(take_u64(bytes)?, take_u64(bytes)?),
            version_max: Version::new(take_u64(bytes)?, take_u64(bytes)?),
            has_versions,
            bytes: take_u64(bytes)?,
            is_cold: flags & COLD != 0,
            format,
        };
        if meta.bytes != length {
            return Err(DecodeError("footer: file length mismatch"));
        }
        Ok(Self { meta, top, schema })
    }
}
