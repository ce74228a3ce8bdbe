//! The arguments and results of writes and deletes.

use tidemark_model::TimeRange;

use crate::data::{Batch, FieldSet, ShardGroupId, ShardId, ShardRef, TagFilter, Version};
use crate::index::fields::{FieldDefinition, FieldTypeConflict, TypeCheck};

/// A batch for one shard of this core.
pub struct ShardWrite {
    pub shard: ShardId,
    pub group: ShardGroupId,
    pub batch: Batch,
}

/// The result of one [`ShardWrite`]. Unless it was refused, all rows that were not dropped are durable.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WriteOutcome {
    /// Number of dropped rows.
    pub dropped: u32,
    /// The index in the batch of the first dropped row, and the reason for dropping it.
    pub first_dropped: Option<(u32, DropReason)>,
    /// The indexes in the batch of all dropped rows, in order. They are not sent to other nodes.
    pub dropped_rows: Vec<u32>,
    /// True if nothing was stored, because the batch's version is below the replica's fence or watermark.
    pub is_refused: bool,
}

impl From<TypeCheck> for WriteOutcome {
    fn from(type_check: TypeCheck) -> Self {
        let conflict = type_check.conflict.map(DropReason::FieldTypeConflict);
        let reason = type_check.refused.map(DropReason::TooManyNames).or(conflict);
        let first = reason.map(|reason| (type_check.first_rejected_row, reason));
        let (dropped, dropped_rows) = (type_check.rejected_rows, type_check.removed_rows);
        Self { dropped, first_dropped: first, dropped_rows, is_refused: false }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DropReason {
    FieldTypeConflict(FieldTypeConflict),
    /// The field is new, and the shard group has no room for more names.
    TooManyNames(FieldDefinition),
}

/// Selects rows to delete from `shards`.
///
/// A row is deleted if it belongs to `measurement`, its series matches `series`, its timestamp is within
/// `time`, and its version is below `version`. A condition that is `None` matches all existing rows.
#[derive(Debug, Clone, PartialEq)]
pub struct DeleteRequest {
    pub shards: Vec<ShardRef>,
    pub measurement: Option<Vec<u8>>,
    pub series: Option<TagFilter>,
    pub time: TimeRange,
    pub version: Option<Version>,
    /// If set, only the values of these fields are deleted. Requires a measurement, all series and all times.
    pub fields: Option<FieldSet>,
}
