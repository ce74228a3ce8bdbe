//! Finds the measurements that a delete leaves without series in a shard group, so that their field types can
//! be freed.
//!
//! A delete of whole measurements frees their types itself ([`DeleteTarget::clears_field_types_in`]). After
//! any other delete, every shard of the group must be checked, and the shards may be on several nodes. The
//! coordinator therefore lists the affected measurements before the delete, and checks afterwards which of
//! them are gone.
//!
//! A write that arrives between that check and the freeing can leave values whose field has no registered
//! type. That is safe, because the engine can store values of different types for the same field.

use std::collections::BTreeSet;

use tidemark_engine::data::{RetentionPolicyId, TagFilter};
use tidemark_engine::scan::request::{SchemaQuery, SchemaQueryKind, SchemaQueryReply};
use tidemark_meta::{ClusterMeta, DeleteTarget};
use tidemark_model::TimeRange;
use tidemark_query::DataSource;
use tidemark_query::error::Result;
use tidemark_query::source::PolicyName;

/// Memory for the measurement names of one group on one core: about half a million names.
const NAMES_BYTES_MAX: u64 = 64 << 20;
/// This many adjacent groups share a search for any matching series, and are asked for their names only if it
/// finds one. It is about the square root of the number of daily groups in a few years.
const GROUPS_PER_SEARCH: usize = 32;

/// A shard group in which a delete may remove the last series of some measurements.
pub(crate) struct AffectedGroup {
    policy: RetentionPolicyId,
    /// The names of the group's database and retention policy.
    location: PolicyName,
    /// The group's time range.
    time: TimeRange,
    /// The measurements that had series matching the delete before it ran.
    measurements: Vec<Vec<u8>>,
}

/// Lists the groups and measurements to check after the delete. Call it before the delete.
pub(crate) async fn affected(
    source: &impl DataSource,
    meta: &ClusterMeta,
    target: &DeleteTarget,
) -> Result<Vec<AffectedGroup>> {
    let Some(database) = meta.database_by_id(target.database) else { return Ok(Vec::new()) };
    let mut affected = Vec::new();
    let groups =
        Vec::from_iter(target.groups(meta).filter(|(_, group)| !target.clears_field_types_in(group)));
    let policies = groups.chunk_by(|(one, _), (other, _)| one.id == other.id);
    for run in policies.flat_map(|groups| groups.chunks(GROUPS_PER_SEARCH)) {
        let ((policy, first), (_, last)) = (run[0], run[run.len() - 1]);
        let location = PolicyName { database: database.name.clone(), retention_policy: policy.name.clone() };
        let matching = |time, limit| {
            let (measurements, series) = (target.measurements.clone(), target.series.clone());
            measurements_with_series(source, &location, time, measurements, series, limit)
        };
        // The search is only a shortcut. If it fails, for example on its memory limit, single groups may not.
        let whole = TimeRange::new(first.range().start, last.range().end);
        if run.len() > 1 && matching(whole, 1).await.is_ok_and(|names| names.is_empty()) {
            continue;
        }
        for time in run.iter().map(|(_, group)| group.range()) {
            let measurements = Vec::from_iter(matching(time, 0).await?);
            if !measurements.is_empty() {
                affected.push(AffectedGroup {
                    policy: policy.id,
                    location: location.clone(),
                    time,
                    measurements,
                });
            }
        }
    }
    Ok(affected)
}

/// Returns follow-up deletes that remove no rows and only free the field types of the affected measurements
/// that have no series left.
pub(crate) async fn types_to_free(
    source: &impl DataSource,
    target: &DeleteTarget,
    affected: Vec<AffectedGroup>,
) -> Result<Vec<DeleteTarget>> {
    let mut deletes: Vec<DeleteTarget> = Vec::new();
    for AffectedGroup { policy, location, time, mut measurements } in affected {
        let remaining =
            measurements_with_series(source, &location, time, Some(measurements.clone()), None, 0).await?;
        measurements.retain(|name| !remaining.contains(name));
        if measurements.is_empty() {
            continue;
        }
        let next = DeleteTarget {
            database: target.database,
            retention_policy: Some(policy),
            measurements: Some(measurements),
            series: DeleteTarget::NO_SERIES,
            time,
            drops_measurements: true,
            pattern: None,
            fields: None,
        };
        // Each delete costs two metadata commands, so adjacent groups share one.
        let is_adjacent = |last: &&mut DeleteTarget| {
            (last.retention_policy, &last.measurements, last.time.end)
                == (Some(policy), &next.measurements, time.start)
        };
        match deletes.last_mut().filter(is_adjacent) {
            Some(last) => last.time.end = time.end,
            None => deletes.push(next),
        }
    }
    Ok(deletes)
}

/// Returns the subset of `measurements` (`None` means all) with a matching series in the groups within
/// `time`. Each core returns at most `limit` names, unless that is 0.
async fn measurements_with_series(
    source: &impl DataSource,
    location: &PolicyName,
    time: TimeRange,
    measurements: Option<Vec<Vec<u8>>>,
    series: Option<TagFilter>,
    limit: u64,
) -> Result<BTreeSet<Vec<u8>>> {
    let (kind, budget_bytes) = (SchemaQueryKind::Measurements, NAMES_BYTES_MAX);
    let request = SchemaQuery { shards: Vec::new(), measurements, time, series, kind, limit, budget_bytes };
    let mut matching_names = BTreeSet::new();
    for reply in source.query_schema(location, &request).await? {
        if let SchemaQueryReply::Measurements(names) = reply {
            matching_names.extend(names);
        }
    }
    Ok(matching_names)
}
