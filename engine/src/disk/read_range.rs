//! Reads any range of a file that allows only aligned reads.

use super::{AlignedBuffer, BLOCK_BYTES};
use crate::error::Result;

/// The largest single read. It bounds the buffer of one operation; larger reads would not be faster.
const READ_BYTES_MAX: usize = 1024 * 1024;

/// The most memory that a read allocates up front, because the file may be shorter than the caller expects.
const READ_PREALLOCATION_MAX: usize = 16 * 1024 * 1024;

/// Reads `length` bytes at `offset`, or fewer at the end of the file. Calls `read_blocks` with aligned
/// offsets and lengths.
pub(super) async fn read_range<F>(
    offset: u64,
    length: usize,
    read_blocks: impl Fn(u64, usize) -> F,
) -> Result<Vec<u8>>
where
    F: Future<Output = Result<AlignedBuffer>>,
{
    let mut bytes = Vec::with_capacity(length.min(READ_PREALLOCATION_MAX));
    while bytes.len() < length {
        let from = offset + bytes.len() as u64;
        let aligned = from & !(BLOCK_BYTES as u64 - 1);
        let skipped = (from - aligned) as usize;
        let chunk_len = (length - bytes.len()).min(READ_BYTES_MAX - BLOCK_BYTES);
        let read = read_blocks(aligned, (skipped + chunk_len).next_multiple_of(BLOCK_BYTES)).await?;
        let read = read.as_slice();
        if read.len() <= skipped {
            break;
        }
        bytes.extend_from_slice(&read[skipped..read.len().min(skipped + chunk_len)]);
    }
    Ok(bytes)
}
