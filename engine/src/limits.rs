//! Upper bounds of this crate, each with its reason. What a configuration may change stands in `StoreOptions`.

use crate::tsm::BLOCK_ROWS_MAX;

/// Most bytes of batches one group commit takes from the queue. A 64 KiB write costs what a 4 KiB one does; beyond
/// some MiB a larger group only makes the first waiter wait longer.
pub const COMMIT_BYTES_MAX: usize = 4 << 20;

/// Most bytes of rows the cache of one shard may address: row addresses are 32 bits.
pub const CACHE_GENERATION_BYTES_MAX: u64 = 3 << 30;

/// Most bytes of new batches that wait for their place in the caches of a core: there they take up to twelve times as much, should every
/// row be of another series, and half of a generation is free for them.
pub const BACKLOG_BYTES_MAX: u64 = CACHE_GENERATION_BYTES_MAX / 24;

/// Cells, rows × columns, of rows that are held or written together, if they are more than one row: 2 MB. Columns have room
/// for every field in every row, so that rows of many fields, each with a few of them, would take far more memory than their
/// values. A block of a file has all its rows up to 256 fields.
pub const CELLS_MAX: usize = 1 << 18;

/// Rows of so many columns that are held or written together: whole blocks, where there is room for more than one.
pub fn rows_max(columns: usize) -> usize {
    match CELLS_MAX / columns.max(1) {
        rows if rows > BLOCK_ROWS_MAX => rows - rows % BLOCK_ROWS_MAX,
        rows => rows.max(1),
    }
}

/// Bytes of values, as they came, of such rows: texts may be long.
pub const PIECE_BYTES_MAX: usize = 4 << 20;

/// Field definitions one (shard group, measurement) may have. Beyond it a new field is refused: a client is writing
/// values into field names.
pub const FIELDS_PER_MEASUREMENT_MAX: usize = 1 << 20;

/// Fields in one request to a registrar: about half a millisecond of its work.
pub const FIELD_REQUEST_FIELDS_MAX: usize = 1_024;

/// Bytes of names at which such a request ends. It must fit into the smallest node's pool for requests.
pub const FIELD_REQUEST_BYTES_MAX: usize = 512 << 10;

/// Units of background work (bytes handled, about a nanosecond or less each) between two yields: keeps a step of
/// background work well under a millisecond.
pub const PACE_UNITS: u64 = 200_000;

/// Of these units between two questions whether the turn is over.
pub const PACE_ASKED_UNITS: u64 = 4_000;

/// Files one compaction merges at most: bounds its memory, a block of each is held.
pub const COMPACTION_FILES_MAX: usize = 16;

/// Series that are sorted in one go by the active index; at about 100 ns each this is under a millisecond.
pub const SORT_RUN_MAX: usize = 4096;

const _: () = assert!(COMMIT_BYTES_MAX < CACHE_GENERATION_BYTES_MAX as usize);
