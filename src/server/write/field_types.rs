//! Checks field types for batches that have replicas on other nodes. The coordinator drops conflicting rows
//! before it sends a batch, so that every replica accepts all of it.
//!
//! Replicas must agree on each field's type. One data node per shard group, its type authority, therefore
//! decides: the first type that it sees for a field wins. Each core requests a field's type once and caches
//! it. A write requests all new fields of a group together, however many shards it reaches.

use std::cell::RefCell;
use std::collections::BTreeMap;

use tidemark_engine::data::{Batch, ShardGroupId};
use tidemark_engine::index::fields::{FieldDefinition, FieldTypes, GroupPin, UnknownFields};
use tidemark_engine::store::WriteOutcome;

use super::{RoutedBatch, WriteError};

type CheckResult = Result<WriteOutcome, WriteError>;

/// The source of authoritative field types.
pub(crate) trait TypeAuthority {
    /// Registers the `requested` fields in a shard group, and returns their authoritative types.
    async fn resolve_types(
        &self,
        group: ShardGroupId,
        requested: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>, WriteError>;

    /// Makes this node drop the types that acknowledged deletes have freed in `group`, and take the
    /// authority's types for the `conflicting` fields.
    async fn refresh_types(
        &self,
        group: ShardGroupId,
        conflicting: UnknownFields<'_>,
    ) -> Result<(), WriteError>;
}

/// Removes the rows with conflicting field types, and reports them in one result per batch. A batch fails if
/// its types cannot be resolved, and must then not be sent.
pub(crate) async fn remove_conflicting_rows(
    batches: &mut [RoutedBatch],
    types: &RefCell<FieldTypes>,
    authority: &impl TypeAuthority,
) -> Vec<CheckResult> {
    let mut results = Vec::with_capacity(batches.len());
    let mut unchecked = BTreeMap::<ShardGroupId, Vec<(usize, &mut RoutedBatch)>>::new();
    for (at, routed) in batches.iter_mut().enumerate() {
        results.push(Ok(WriteOutcome::default()));
        if types.borrow().accepts(routed.write.group, &routed.write.batch) {
            routed.write.batch.mark_types_checked();
        } else {
            unchecked.entry(routed.write.group).or_default().push((at, routed));
        }
    }
    for (group, of_group) in unchecked {
        // New fields are rare, so their large future is kept out of the future of every write.
        Box::pin(check_group(group, of_group, &mut results, types, authority)).await;
    }
    results
}

/// Checks batches of one shard group, each of which is given with its position in `results`.
async fn check_group(
    group: ShardGroupId,
    mut batches: Vec<(usize, &mut RoutedBatch)>,
    results: &mut [CheckResult],
    types: &RefCell<FieldTypes>,
    authority: &impl TypeAuthority,
) {
    let pin = GroupPin::new(types, group);
    let fetch = |requested| authority.resolve_types(group, requested);
    let mut fetched = pin.fetch_unknown(&contents(&batches), fetch).await;
    if let Ok(is_full) = fetched {
        batches.retain_mut(|(_, routed)| {
            let is_accepted = types.borrow().accepts(group, &routed.write.batch);
            if is_accepted {
                routed.write.batch.mark_types_checked();
            }
            !is_accepted
        });
        let doubtful = contents(&batches);
        let conflicting = types.borrow().conflicting_fields(group, &doubtful);
        // Clients discard rejected rows, so an outdated type must not reject any.
        if is_full || !conflicting.is_empty() {
            fetched = match authority.refresh_types(group, conflicting).await {
                Ok(()) => pin.fetch_unknown(&doubtful, fetch).await,
                Err(error) => Err(error),
            };
        }
    }
    for (at, routed) in batches {
        let check = |is_full| types.borrow().remove_conflicts(group, &mut routed.write.batch, is_full);
        results[at] = fetched.clone().map(check).map(Into::into);
    }
}

fn contents<'a>(batches: &'a [(usize, &mut RoutedBatch)]) -> Vec<&'a Batch> {
    batches.iter().map(|(_, routed)| &routed.write.batch).collect()
}
