//! Compresses index pages and tag pages, whose keys share much more than their prefixes.
//!
//! A zstd frame is recognized by its first bytes. A plain tag page starts with a zero, and as an LZ4 block
//! these bytes would be a match that reaches before the start.

use crate::codec::{DecodeError, Format, zstd};

/// An index page with less than this per series is left to LZ4. Series that small cost so little to write and
/// scan that zstd would slow both down.
const ZSTD_SERIES_BYTES_MIN: usize = 128;

/// Returns `compressed` if it saves more than an eighth.
fn if_worthwhile(page: &[u8], compressed: Vec<u8>) -> Option<Vec<u8>> {
    (compressed.len() < page.len() - page.len() / 8).then_some(compressed)
}

/// Returns the bytes to write for a page of `series` series, and the decompressed length, which is 0 if the
/// page was not compressed.
pub(super) fn compress_index_page(page: Vec<u8>, series: u32, format: Format) -> (Vec<u8>, u32) {
    let uses_zstd = format == Format::Extended && page.len() >= ZSTD_SERIES_BYTES_MIN * series as usize;
    let frame = uses_zstd.then(|| zstd::compress(&page)).flatten();
    match if_worthwhile(&page, frame.unwrap_or_else(|| lz4_flex::block::compress(&page))) {
        Some(compressed) => (compressed, page.len() as u32),
        None => (page, 0),
    }
}

/// Reverses [`compress_index_page`].
pub(super) fn decompress_index_page(bytes: Vec<u8>, raw_length: u32) -> Result<Vec<u8>, DecodeError> {
    let page = match raw_length as usize {
        0 => return Ok(bytes),
        _ if zstd::is_frame(&bytes) => zstd::decompress(&bytes).ok(),
        // LZ4's ratio is at most 255:1, which bounds the allocation that a corrupt length can cause.
        length if length / 255 > bytes.len() => None,
        length => lz4_flex::block::decompress(&bytes, length).ok(),
    };
    page.filter(|page| page.len() == raw_length as usize)
        .ok_or(DecodeError("index page: decompression failed"))
}

pub(super) fn compress_tag_page(page: Vec<u8>, format: Format) -> Vec<u8> {
    let frame = (format == Format::Extended).then(|| zstd::compress(&page)).flatten();
    frame.and_then(|frame| if_worthwhile(&page, frame)).unwrap_or(page)
}

/// Reverses [`compress_tag_page`].
pub(super) fn decompress_tag_page(bytes: Vec<u8>) -> Result<Vec<u8>, DecodeError> {
    match zstd::is_frame(&bytes) {
        true => zstd::decompress(&bytes).map_err(|_| DecodeError("tag page: decompression failed")),
        false => Ok(bytes),
    }
}
