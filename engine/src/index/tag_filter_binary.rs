//! Binary encoding of tag filters for cluster metadata and RPCs.
//!
//! Tombstones and the WAL use different numbers for the same variants (see
//! [`put_filter`](super::tag_filter::put_filter)). Both encodings are stored on disk, so neither can change.

use crate::data::TagFilter;
use crate::data::binary::{BinaryCodec, Malformed, take_byte};

/// Filters nested deeper than this are rejected as malformed. The parser's own limit is lower.
const FILTER_DEPTH_MAX: u32 = 256;

impl BinaryCodec for TagFilter {
    fn put(&self, out: &mut Vec<u8>) {
        let mut put_leaf = |kind: u8, name: &Vec<u8>, value: &[u8]| {
            out.push(kind);
            name.put(out);
            value.to_vec().put(out);
        };
        match self {
            Self::Equal { name, value } => put_leaf(0, name, value),
            Self::NotEqual { name, value } => put_leaf(1, name, value),
            Self::Matches { name, pattern } => put_leaf(2, name, pattern.as_bytes()),
            Self::NotMatches { name, pattern } => put_leaf(3, name, pattern.as_bytes()),
            Self::And(parts) | Self::Or(parts) => {
                out.push(if matches!(self, Self::And(_)) { 4 } else { 5 });
                parts.put(out);
            }
            Self::Constant(value) => {
                out.push(6);
                value.put(out);
            }
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        take_filter(bytes, 0)
    }
}

fn take_filter(bytes: &mut &[u8], depth: u32) -> Result<TagFilter, Malformed> {
    if depth > FILTER_DEPTH_MAX {
        return Err(Malformed("tag filter is nested too deeply"));
    }
    let kind = take_byte(bytes)?;
    Ok(match kind {
        0 => TagFilter::Equal { name: BinaryCodec::take(bytes)?, value: BinaryCodec::take(bytes)? },
        1 => TagFilter::NotEqual { name: BinaryCodec::take(bytes)?, value: BinaryCodec::take(bytes)? },
        2 => TagFilter::Matches { name: BinaryCodec::take(bytes)?, pattern: BinaryCodec::take(bytes)? },
        3 => TagFilter::NotMatches { name: BinaryCodec::take(bytes)?, pattern: BinaryCodec::take(bytes)? },
        4 | 5 => {
            let count = u64::take(bytes)?;
            let parts: Vec<TagFilter> =
                (0..count).map(|_| take_filter(bytes, depth + 1)).collect::<Result<_, _>>()?;
            if kind == 4 { TagFilter::And(parts) } else { TagFilter::Or(parts) }
        }
        6 => TagFilter::Constant(BinaryCodec::take(bytes)?),
        _ => return Err(Malformed("unknown tag filter kind")),
    })
}
