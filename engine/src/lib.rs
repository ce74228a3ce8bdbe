//! The storage engine of one core: WAL, cache, TSM files, compaction and scans.
//!
//! [`store::Store`] is the entry point. In reading order:
//!
//! | Module | Job |
//! |---|---|
//! | [`data`] | batches, columns and versions |
//! | [`disk`] | the file I/O traits, with production and simulated implementations |
//! | [`codec`] | column encodings |
//! | [`journal`], [`wal`] | a segmented log of records, and the write-ahead log built on it |
//! | [`index`] | active series, field types and tag filters |
//! | [`cache`] | rows that are not yet in files |
//! | [`tsm`] | the immutable file format, with its writer and reader |
//! | [`compact`] | snapshots, compactions, manifests and tombstones |
//! | [`scan`] | reads, filters and aggregates rows from caches and files |
//! | [`shard`] | one shard's cache and files |
//! | [`store`] | a core's shards, their shared WAL and the background work |
//!
//! They share [`task`] (cooperative yielding and synchronization), [`pool`] (memory limits),
//! [`postings`], [`checksum`], [`limits`], [`stats`] and [`error`].
//!
//! This crate must not know about task spawning, clocks, sockets, query text or other cores. Callers pass in
//! the time and random seeds, long operations run in bounded steps, and all disk access goes through a trait
//! that also has a simulated implementation.

pub mod cache;
pub mod checksum;
pub mod codec;
pub mod compact;
pub mod data;
pub mod disk;
pub mod error;
pub mod index;
pub mod journal;
pub mod limits;
pub mod pool;
mod postings;
mod prefetch;
pub mod scan;
pub mod shard;
pub mod stats;
pub mod store;
pub mod task;
pub mod tsm;
pub mod wal;

pub use error::{Error, Result};
