//! The unit in which lines are queued, stored and sent, and its compression.
//!
//! Deflated chunks refer to nothing before them and end at a byte boundary. A sender can therefore join them
//! into one gzip stream without compressing them again.

use std::cell::RefCell;
use std::ops::Range;

use bytes::Bytes;
use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress};
use tidemark_engine::data::binary::Malformed;

/// Shorter text stays plain, because it compresses better together with other writes.
const DEFLATED_BYTES_MIN: usize = 32 << 10;

/// Deflate expands its input by at most this factor.
const EXPANSION_MAX: usize = 1_032;

thread_local! {
    /// About 300 KiB, allocated when the core first compresses a chunk.
    static COMPRESSOR: RefCell<Compress> = RefCell::new(Compress::new(Compression::fast(), false));
}

/// Whole lines, each with a timestamp in nanoseconds and a newline.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Chunk {
    pub text: Text,
    /// The number of lines, at least 1. A line may contain newlines.
    pub points: u32,
    /// The ids of the clusters that the lines passed through before this one, oldest first.
    pub path: Vec<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Text {
    Plain(Bytes),
    /// Raw deflate blocks, none of them final, that end with a sync flush. `crc32` is that of the text.
    Deflated {
        blocks: Bytes,
        crc32: u32,
        text_bytes: u32,
    },
}

impl Chunk {
    /// Returns the memory that the chunk holds.
    pub(crate) fn memory_bytes(&self) -> u64 {
        (size_of::<Self>() + size_of_val(&self.path[..]) + self.text.stored().len()) as u64
    }

    /// Returns the chunk without some of its lines, which are given as byte ranges of the text, in order.
    /// Returns `None` if no line remains.
    pub(crate) fn without(&self, lines: &[Range<u32>]) -> Option<Self> {
        let points = self.points - lines.len() as u32;
        if points == 0 {
            return None;
        }
        let text = self.text.inflate().expect("BUG: failed to inflate a chunk that was never stored");
        let (mut kept, mut at) = (Vec::with_capacity(text.len()), 0);
        for line in lines {
            kept.extend_from_slice(&text[at..line.start as usize]);
            at = line.end as usize;
        }
        kept.extend_from_slice(&text[at..]);
        Some(Self { text: Text::new(&kept), points, path: self.path.clone() })
    }
}

impl Text {
    /// Copies `text`, or compresses it if it is long enough. That takes 1 to 3 ns per byte.
    pub(crate) fn new(text: &[u8]) -> Self {
        if text.len() < DEFLATED_BYTES_MIN {
            return Self::Plain(Bytes::copy_from_slice(text));
        }
        // The fastest level has fixed codes of up to 9 bits per byte.
        let mut blocks = Vec::with_capacity(text.len() + text.len() / 4);
        COMPRESSOR.with_borrow_mut(|compressor| {
            compressor.reset();
            let status = compressor.compress_vec(text, &mut blocks, FlushCompress::Sync);
            let is_complete = compressor.total_in() == text.len() as u64 && blocks.len() < blocks.capacity();
            assert!(status.is_ok() && is_complete, "BUG: a chunk exceeds the bound on its deflated size");
        });
        let (blocks, crc32) = (Bytes::copy_from_slice(&blocks), zlib_rs::crc32::crc32(0, text));
        Self::Deflated { blocks, crc32, text_bytes: text.len() as u32 }
    }

    /// Returns the length of the lines.
    pub(crate) fn text_bytes(&self) -> usize {
        match self {
            Self::Plain(text) => text.len(),
            Self::Deflated { text_bytes, .. } => *text_bytes as usize,
        }
    }

    /// Returns the text or the blocks.
    pub(crate) fn stored(&self) -> &Bytes {
        match self {
            Self::Plain(bytes) | Self::Deflated { blocks: bytes, .. } => bytes,
        }
    }

    /// Returns the lines. Fails if the blocks do not match the length or the checksum.
    pub(crate) fn inflate(&self) -> Result<Bytes, Malformed> {
        let Self::Deflated { blocks, crc32, .. } = self else { return Ok(self.stored().clone()) };
        // The spare byte reveals text that is too long.
        let mut text = Vec::with_capacity(self.text_bytes().min(blocks.len() * EXPANSION_MAX) + 1);
        let status = Decompress::new(false).decompress_vec(blocks, &mut text, FlushDecompress::Sync);
        match status.is_ok() && text.len() == self.text_bytes() && zlib_rs::crc32::crc32(0, &text) == *crc32 {
            true => Ok(text.into()),
            false => Err(Malformed("compressed lines do not match their checksum")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns bytes that do not compress, and that have the longest fixed codes.
    fn noise(length: usize) -> Vec<u8> {
        (0..length).map(|at| xxhash_rust::xxh3::xxh3_64(&at.to_le_bytes()) as u8 | 0x90).collect()
    }

    #[test]
    fn joined_blocks_inflate_to_the_joined_texts() {
        let texts = [b"m v=1 1\n".repeat(20_000), noise(DEFLATED_BYTES_MIN), noise(1 << 20)];
        let blocks = Vec::from_iter(texts.iter().flat_map(|text| Text::new(text).stored().clone()));
        let text = texts.concat();
        let (crc32, text_bytes) = (zlib_rs::crc32::crc32(0, &text), text.len() as u32);
        assert_eq!(Text::Deflated { blocks: blocks.into(), crc32, text_bytes }.inflate(), Ok(text.into()));
    }

    #[test]
    fn wrong_length_or_checksum_is_an_error() {
        let Text::Deflated { blocks, crc32, text_bytes } = Text::new(&[b'a'; DEFLATED_BYTES_MIN]) else {
            panic!("the text was not compressed");
        };
        for (crc32, text_bytes) in [(!crc32, text_bytes), (crc32, text_bytes - 1), (crc32, u32::MAX)] {
            assert!(Text::Deflated { blocks: blocks.clone(), crc32, text_bytes }.inflate().is_err());
        }
    }
}
