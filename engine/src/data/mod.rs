//! The forms in which the engine holds points: batches, rows and columns, with their ids and versions.
//!
//! A *row* holds the fields of one series at one timestamp, and a *row layout* is a measurement plus the
//! ordered list of fields that a row has. Values, series keys and times come from [`tidemark_model`].

pub mod batch;
pub mod binary;
pub(crate) mod column;
pub(crate) mod column_binary;
pub mod coverage;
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
mod shared_pattern;
mod tag_filter;
mod tag_names;
mod time_order;
mod union;
pub mod versions;
mod window;

pub use batch::{Batch, BatchBuilder, RowLayoutRef, RowRef, SeriesTable};
pub use column::{Bitmap, Column, ColumnData, StringColumn};
pub use field_set::FieldSet;
pub use id::{DatabaseId, NodeId, RetentionPolicyId, ShardGroupId, ShardId, ShardRef};
pub(crate) use id_set::IdSet;
pub use imports::Imports;
pub(crate) use reuse::keep_range;
pub use rows::{Field, Rows};
pub use shared_pattern::SharedPattern;
pub use tag_filter::TagFilter;
pub use tag_names::TagNames;
pub(crate) use time_order::IncrementalSort;
pub(crate) use union::split_for_merge;
pub use versions::Version;
pub use window::Window;
