//! The storage engine of one core: WAL, cache, TSM files, compaction and scans.
//!
//! Suggested reading order: [`model`] (points and batches), [`disk`] (the I/O abstraction), [`codec`],
//! [`journal`], [`wal`], [`cache`], [`tsm`], [`index`], [`compact`], [`scan`], [`shard`], [`store`].
//!
//! This crate must not know about task spawning, clocks, sockets, query text or other cores. Callers pass in
//! the time and random seeds, long operations run in bounded steps, and all disk access goes through a trait
//! that also has a simulated implementation.

pub mod cache;
pub mod checksum;
pub mod codec;
pub mod compact;
pub mod disk;
pub mod error;
pub mod index;
pub mod journal;
pub mod limits;
pub mod model;
pub mod pool;
pub mod postings;
mod prefetch;
pub mod scan;
pub mod shard;
pub mod stats;
pub mod store;
pub mod task;
pub mod tsm;
pub mod wal;

pub use error::{Error, Result};
