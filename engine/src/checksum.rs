//! CRC-32C, the checksum used by all on-disk formats.

#[cfg(feature = "sim")]
use std::cell::Cell;

/// Returns the checksum of `bytes`.
pub(crate) fn compute(bytes: &[u8]) -> u32 {
    crc32c::crc32c(bytes)
}

/// Returns whether `checksum` matches `bytes`.
pub(crate) fn verify(bytes: &[u8], checksum: u32) -> bool {
    #[cfg(feature = "sim")]
    if VERIFICATION_DISABLED.get() {
        return true;
    }
    compute(bytes) == checksum
}

#[cfg(feature = "sim")]
thread_local! {
    static VERIFICATION_DISABLED: Cell<bool> = const { Cell::new(false) };
}

/// Makes every checksum match on this thread, so that fuzz targets can feed corrupt bytes to the decoders.
#[cfg(feature = "sim")]
pub fn disable_verification() {
    VERIFICATION_DISABLED.set(true);
}
