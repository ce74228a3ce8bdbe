//! CRC-32C, the checksum used by all on-disk formats.

#[cfg(feature = "sim")]
use std::cell::Cell;

/// Returns the checksum of `bytes`.
pub fn of(bytes: &[u8]) -> u32 {
    crc32c::crc32c(bytes)
}

/// Returns whether `checksum` matches `bytes`.
pub fn is(bytes: &[u8], checksum: u32) -> bool {
    #[cfg(feature = "sim")]
    if ANY_IS_RIGHT.get() {
        return true;
    }
    of(bytes) == checksum
}

#[cfg(feature = "sim")]
thread_local! {
    static ANY_IS_RIGHT: Cell<bool> = const { Cell::new(false) };
}

/// Makes every checksum match on this thread, so that fuzz targets can feed corrupt bytes to the decoders.
#[cfg(feature = "sim")]
pub fn take_any() {
    ANY_IS_RIGHT.set(true);
}
