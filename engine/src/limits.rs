//! The engine's fixed limits and the reasons for them. Configurable limits are in `StoreOptions`.

/// Maximum rows per block. A block is the unit of decoding, and one column of this size fits in the L1 cache.
pub(crate) const BLOCK_ROWS_MAX: usize = 1024;

/// Maximum length of a series key, in bytes. The active index stores the length in 17 bits. Line protocol
/// allows 65,535.
pub(crate) const KEY_BYTES_MAX: usize = (1 << 17) - 1;

/// Maximum batch bytes in one group commit. A 64 KiB write costs the same as a 4 KiB one, but beyond a few
/// MiB a larger group only delays the first waiter.
pub(crate) const COMMIT_BYTES_MAX: usize = 4 << 20;

/// Maximum row bytes in one cache generation (the rows that one snapshot writes to a file), because row
/// addresses are 32 bits.
pub(crate) const CACHE_GENERATION_BYTES_MAX: u64 = 3 << 30;

/// Maximum bytes of batches waiting to be applied to a core's caches after startup. In the cache, a batch
/// takes up to 12 times its size if every row has a different series. Dividing by 24 therefore limits the
/// result to half of [`CACHE_GENERATION_BYTES_MAX`].
pub(crate) const DEFERRED_WRITE_BYTES_MAX: u64 = CACHE_GENERATION_BYTES_MAX / 24;

/// Maximum cells (rows × columns) in a chunk of more than one row: 2 MB. Columns reserve a slot for every
/// field in every row, so wide, sparse rows would otherwise use far more memory than their values. A full TSM
/// block fits if it has up to 256 fields.
pub(crate) const CELLS_MAX: usize = 1 << 18;

/// Returns the maximum rows in a chunk with `columns` columns, rounded down to whole blocks if more than one
/// fits.
pub(crate) fn rows_max(columns: usize) -> usize {
    match CELLS_MAX / columns.max(1) {
        rows if rows > BLOCK_ROWS_MAX => rows - rows % BLOCK_ROWS_MAX,
        rows => rows.max(1),
    }
}

/// Maximum bytes of uncompressed values in a chunk of rows. This limit is needed because strings can be long.
pub(crate) const CHUNK_BYTES_MAX: usize = 4 << 20;

/// Maximum fields in one request to the core that assigns a shard group's field types. This takes about half
/// a millisecond to process.
pub const FIELD_REQUEST_FIELDS_MAX: usize = 1_024;

/// The total size of measurement and field names at which a field type request is split. A request must fit
/// in the smallest node's request pool.
pub(crate) const FIELD_REQUEST_BYTES_MAX: usize = 512 << 10;

/// The units of background work between yields. A unit is one byte processed, about a nanosecond or less, so
/// a task yields well within a millisecond.
pub(crate) const YIELD_BUDGET_UNITS: u64 = 200_000;

/// The units of work between checks of whether the time slice has expired.
pub(crate) const YIELD_CHECK_UNITS: u64 = 4_000;

/// Maximum input files of one compaction. This bounds its memory, because it holds one block of each.
pub(crate) const COMPACTION_FILES_MAX: usize = 16;

/// Maximum number of series that the active index sorts without yielding. At about 100 ns each, this takes
/// under a millisecond.
pub(crate) const SORT_RUN_MAX: usize = 4096;

const _: () = assert!(COMMIT_BYTES_MAX < CACHE_GENERATION_BYTES_MAX as usize);
