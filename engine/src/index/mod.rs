//! Indexes of series, tags and field types.
//!
//! Only active series (those that have, or recently had, rows in the cache) are indexed in memory, in
//! [`active`]. All other series are found through the indexes of the TSM files. A write never reads a file,
//! so a "new" series is simply one that is not active.
//!
//! The *field type authority* is the core that decides a shard group's field types (`type_authority`), and
//! [`fields`] caches its decisions on every core. [`tag_filter`] evaluates tag conditions against series
//! keys, and [`catalog`] finds the active series that can match.

pub mod active;
pub(crate) mod catalog;
pub mod fields;
mod group_types;
mod order;
pub(crate) mod prefixes;
mod slots;
pub(crate) mod tag_filter;
mod tag_filter_binary;
pub(crate) mod type_authority;
