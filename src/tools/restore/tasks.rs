//! Maps the selected data to the shard groups of the target.

use std::collections::BTreeMap;

use tidemark_engine::index::fields::FieldDefinition;
use tidemark_meta::ClusterMeta;
use tidemark_model::TimeRange;

use crate::common::shard_groups::{RequiredRange, subtract};
use crate::select::Part;

/// The new names of the database and the retention policy, if they change.
#[derive(Clone, Copy)]
pub(crate) struct NewNames<'a> {
    pub database: Option<&'a str>,
    pub policy: Option<&'a str>,
}

/// A shard group of the target, which may not exist yet, and the data for it.
pub(super) struct Task<'s> {
    pub target: RequiredRange,
    pub parts: Vec<Part<'s>>,
    /// The fields and types to leave out.
    pub excluded: Vec<FieldDefinition>,
}

impl Task<'_> {
    /// Returns the size of the source files.
    pub(super) fn bytes(&self) -> u64 {
        let shards = self.parts.iter().flat_map(|part| {
            part.group.info.shards.iter().filter_map(|shard| part.snapshot.shard(shard.id).ok())
        });
        shards.flat_map(|shard| &shard.files).map(|file| file.bytes).fold(0, u64::saturating_add)
    }
}

/// Returns the tasks in order of database, policy and time. Where the target has no shard group, it gets one
/// with the range of the source's.
pub(super) fn tasks<'s>(parts: &[Part<'s>], names: NewNames<'_>, target: &ClusterMeta) -> Vec<Task<'s>> {
    let mut policies: BTreeMap<(&str, &str), BTreeMap<i64, Task<'s>>> = BTreeMap::new();
    for part in parts {
        let database = names.database.unwrap_or(&part.group.database.name);
        let policy = names.policy.unwrap_or(&part.group.policy.name);
        let (tasks, source_range) =
            (policies.entry((database, policy)).or_default(), part.group.info.range());
        let existing = target.retention_policy(database, policy).into_iter();
        let mut ranges: Vec<TimeRange> =
            existing.flat_map(|it| it.groups_in(source_range)).map(|it| it.range()).collect();
        let planned = tasks.range(..source_range.end).rev().map(|(_, task)| task.target.time);
        ranges.extend(planned.take_while(|time| time.overlaps(&source_range)));
        ranges.extend(subtract(source_range, ranges.clone()));
        ranges.sort_by_key(|time| time.start);
        ranges.dedup();
        for time in ranges.into_iter().filter(|time| time.overlaps(&part.time)) {
            let shards = part.group.info.shards.len() as u32;
            let target = RequiredRange { shards, ..RequiredRange::new(database, policy, time) };
            let task =
                tasks.entry(time.start).or_insert(Task { target, parts: Vec::new(), excluded: Vec::new() });
            task.parts.push(Part { time: part.time.intersect(&time), ..*part });
        }
    }
    policies.into_values().flat_map(BTreeMap::into_values).collect()
}
