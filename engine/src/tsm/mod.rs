//! TSM files are immutable, columnar, sorted by series key and time, and contain their own index. The format
//! is specified in `docs/internals/formats/tsm.md`.
//!
//! ```text
//! "TideTSM1" · (block data · index page)… · tag pages · schema · top level · zeros · footer
//! ```
//! A chain of checksums covers every byte that is read. The footer holds its own checksum and those of the
//! top level and the schema. The top level holds the checksums of the index pages, each index page those of
//! its chunks (the encoded columns of its blocks), and the schema those of the tag pages. The top level is
//! the sparse index that locates the index pages.
//!
//! # Writing
//!
//! ```ignore
//! let mut writer = TsmWriter::create(&disk, "data/7/12/000000001.tsm", Encodings::HOT).await?;
//! writer.begin_series(b"cpu,host=a")?;                   // canonical keys, strictly ascending
//! let usage = writer.intern_field(b"usage", FieldType::Float); // one ID for all series of the measurement
//! writer.write_rows(&times, &[(usage, &column)]).await?; // any number of rows, strictly ascending times
//! writer.copy_block_bytes(&reader, &block, data).await?; // or copy a block from another file
//! let meta = writer.finish(version_min, version_max).await?; // syncs and renames; None if empty
//! ```
//!
//! # Reading
//!
//! ```ignore
//! let reader = TsmReader::open(&disk, path, cache).await?; // reads the footer and the top level
//!
//! // Iterate over series in key order, or look them up.
//! let mut cursor = reader.cursor(from_key);
//! while let Some(series) = cursor.next().await? { … }
//! reader.find(key, time).await?;
//! reader.series_at(position, time).await?;
//! reader.keys_at(&positions).await?;
//!
//! // Read blocks.
//! reader.summaries(&block)?;                               // column counts and statistics, without I/O
//! reader.read_block(&block, ColumnSelection::Fields(&fields)).await?;
//! reader.read_blocks(&blocks, ColumnSelection::All).await?; // as many blocks as fit in one read
//!
//! // Query the schema and the tag index.
//! let schema = reader.schema().await?;
//! reader.measurement_positions(measurement).await?;
//! reader.tag_positions(measurement, key, value).await?;
//! let mut values = reader.tag_values(measurement, key).await?;
//! while let Some(value) = values.next().await? { values.positions(&mut positions)?; }
//!
//! reader.verify().await?;
//! ```
//! Measurement, tag and field names are unescaped everywhere except in series keys. Corruption is reported as
//! [`Error::Corrupted`](crate::Error::Corrupted), with the file, offset and a description.

pub mod block;
pub(crate) mod block_cache;
mod cache_entries;
mod catalog;
mod derived;
mod evictable;
mod eviction;
pub(crate) mod extent;
pub mod footer;
pub(crate) mod index;
pub(crate) mod inline_block;
mod key_compression;
pub(crate) mod key_set;
mod open_file;
mod page_compression;
mod page_layouts;
mod posting_list;
mod reader;
pub(crate) mod schema;
pub(crate) mod scrub;
mod shared_catalog;
pub(crate) mod statistics;
pub(crate) mod tag_key;
mod tag_page;
mod tag_reuse;
pub(crate) mod tags;
pub(crate) mod writer;

#[cfg(test)]
mod tests;

pub(crate) use crate::limits::BLOCK_ROWS_MAX;
pub(crate) use block::BLOCK_STRING_BYTES_MAX;
pub use block::BlockRows;
pub use block_cache::BlockCache;
pub(crate) use catalog::{Catalog, FileColumn, FileMeasurement, SchemaName};
pub(crate) use derived::{DerivedValue, DerivedValues, InputDigest};
pub(crate) use evictable::Charged;
pub use footer::FileMeta;
pub use index::BlockEntry;
pub(crate) use key_set::{FingerprintBuilder, SeriesFingerprint};
pub(crate) use reader::{ChunkTable, FieldPositions, TAIL_BYTES, TableColumn, TsmFile};
pub use reader::{
    ColumnSelection, ColumnSummary, LazyBlockList, SeriesCursor, SeriesEntry, TagValues, TsmReader,
};
pub use schema::{FieldId, Schema};
pub use scrub::Scrub;
pub use statistics::{Aggregates, Statistics};
pub(crate) use writer::TEMPORARY_SUFFIX;
pub use writer::TsmWriter;
