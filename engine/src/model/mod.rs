//! The data model: points, series, fields and batches.
//!
//! A *point* is one line of line protocol: a series key, a timestamp and fields. Inside the engine, a *row*
//! holds the fields of one series at one timestamp, and a *row layout* is a measurement plus the ordered list
//! of fields that a row has. Measurement, tag and field names are byte strings, because line protocol does
//! not require UTF-8.

pub mod batch;
pub mod binary;
pub(crate) mod column;
pub(crate) mod column_binary;
pub mod coverage;
pub(crate) mod field;
mod field_set;
pub(crate) mod id;
mod id_set;
mod imports;
pub mod kernel;
mod mixed_types;
pub mod replica_state;
mod reuse;
mod row_order;
pub(crate) mod rows;
pub mod series_key;
mod tag_filter;
mod tag_names;
pub(crate) mod time;
mod time_order;
mod union;
pub mod varint;
pub mod versions;

pub use batch::{Batch, BatchBuilder, RowLayoutRef, RowRef, SeriesTable};
pub use column::{Bitmap, Column, ColumnData, StringColumn};
pub use field::{FieldType, Value};
pub use field_set::FieldSet;
pub use id::{DatabaseId, NodeId, RetentionPolicyId, ShardGroupId, ShardId, ShardRef};
pub(crate) use id_set::IdSet;
pub use imports::Imports;
pub(crate) use reuse::keep_range;
pub use rows::{Field, Rows};
pub use series_key::SeriesKey;
pub use tag_filter::TagFilter;
pub use tag_names::TagNames;
pub use time::{TIME_MAX, TIME_MIN, TimeRange, Window};
pub(crate) use time_order::IncrementalSort;
pub(crate) use union::split_for_merge;
pub use versions::Version;
