//! Cache snapshots and compaction of TSM files.
//!
//! * [`snapshot`] writes a shard's sealed cache to a level-1 TSM file.
//! * [`plan`] chooses which files to compact next. It performs no I/O.
//! * [`merge`] incrementally merges several files into one and applies tombstones. Series with only a few
//!   rows take a fast path.
//! * `content` reads all rows of a replica, to compare it with another or to merge the two.
//! * `ordering` sorts and deduplicates rows, yielding periodically on large inputs.
//! * [`tombstone`] represents deletes as predicates.
//! * [`manifest`] lists a shard's files. Replacing it atomically switches from the old files to the new.

mod cache_input;
pub(crate) mod content;
pub mod file;
pub(crate) mod gap;
mod input;
pub mod manifest;
pub(crate) mod merge;
pub mod offline;
pub(crate) mod ordering;
pub(crate) mod plan;
mod small;
pub(crate) mod snapshot;
pub mod tombstone;
