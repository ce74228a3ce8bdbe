//! Compresses strings and pages with zstd, whose entropy coder halves the hexadecimal ids and digits that LZ4
//! leaves as they are.
//!
//! Each thread has one context for each direction, because creating one costs as much as compressing a page.
//! Together they take less than a megabyte.

use std::cell::RefCell;

use zstd_safe::{CCtx, DCtx};

use super::DecodeError;

/// The fastest level that has the entropy coder.
const LEVEL: i32 = 1;

/// Smaller input gains too little to pay for the frame and its tables.
const BYTES_MIN: usize = 256;
/// Larger input would hold up the core. This also bounds what a corrupt frame can allocate.
const BYTES_MAX: usize = 512 << 10;

const MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

thread_local! {
    static COMPRESSOR: RefCell<CCtx<'static>> = RefCell::new(CCtx::create());
    static DECOMPRESSOR: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
}

/// Returns a frame that states its length when decompressed, or `None` if `bytes` are too few or too many.
pub(crate) fn compress(bytes: &[u8]) -> Option<Vec<u8>> {
    if !(BYTES_MIN..=BYTES_MAX).contains(&bytes.len()) {
        return None;
    }
    let mut frame = Vec::with_capacity(zstd_safe::compress_bound(bytes.len()));
    COMPRESSOR.with_borrow_mut(|context| context.compress(&mut frame, bytes, LEVEL)).ok()?;
    Some(frame)
}

pub(crate) fn is_frame(bytes: &[u8]) -> bool {
    bytes.starts_with(&MAGIC)
}

pub(crate) fn decompress(frame: &[u8]) -> Result<Vec<u8>, DecodeError> {
    const MALFORMED: DecodeError = DecodeError("invalid zstd frame");
    let length = zstd_safe::get_frame_content_size(frame).ok().flatten();
    let length = length.filter(|length| *length <= BYTES_MAX as u64).ok_or(MALFORMED)? as usize;
    let mut bytes = Vec::with_capacity(length);
    DECOMPRESSOR.with_borrow_mut(|context| context.decompress(&mut bytes, frame)).map_err(|_| MALFORMED)?;
    if bytes.len() == length { Ok(bytes) } else { Err(MALFORMED) }
}
