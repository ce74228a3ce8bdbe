//! Checks field types for batches that have replicas on other nodes. The coordinator drops conflicting rows
//! before it sends a batch, so that every replica accepts all of it.
//!
//! Replicas must agree on each field's type. One data node per shard group, its type authority, therefore
//! decides: the first type that it sees for a field wins. Each core requests a field's type once and caches
//! it.

use std::cell::RefCell;

use tidemark_engine::data::ShardGroupId;
use tidemark_engine::index::fields::{FieldDefinition, FieldTypes, GroupPin};
use tidemark_engine::store::WriteOutcome;

use super::{RoutedBatch, WriteError};

/// The source of authoritative field types.
pub(crate) trait TypeAuthority {
    /// Registers the `requested` fields in the batch's shard group, and returns their authoritative types.
    async fn resolve_types(
        &self,
        routed: &RoutedBatch,
        requested: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>, WriteError>;

    /// Waits until this node has dropped the types that acknowledged deletes freed in `group`.
    async fn wait_for_freed_types(&self, group: ShardGroupId) -> Result<(), WriteError>;
}

/// Removes the rows with conflicting field types and reports them in the outcome. Fails if the types cannot
/// be resolved; the batch must then not be sent.
pub(crate) async fn remove_conflicting_rows(
    routed: &mut RoutedBatch,
    types: &RefCell<FieldTypes>,
    authority: &impl TypeAuthority,
) -> Result<WriteOutcome, WriteError> {
    if types.borrow().accepts(routed.write.group, &routed.write.batch) {
        routed.write.batch.mark_types_checked();
        return Ok(WriteOutcome::default());
    }
    // New fields are rare, so their large future is kept out of the future of every write.
    Box::pin(fetch_and_check(routed, types, authority)).await
}

async fn fetch_and_check(
    routed: &mut RoutedBatch,
    types: &RefCell<FieldTypes>,
    authority: &impl TypeAuthority,
) -> Result<WriteOutcome, WriteError> {
    let (group, unchecked) = (routed.write.group, &*routed);
    let pin = GroupPin::new(types, group);
    let fetch = |requested| authority.resolve_types(unchecked, requested);
    let mut is_full = pin.fetch_unknown(&unchecked.write.batch, fetch).await?;
    if is_full || types.borrow().check(group, &unchecked.write.batch).rejected_rows > 0 {
        // Clients discard rejected rows, so an outdated type must not reject any.
        authority.wait_for_freed_types(group).await?;
        is_full = pin.fetch_unknown(&unchecked.write.batch, fetch).await?;
    }
    Ok(types.borrow().remove_conflicts(group, &mut routed.write.batch, is_full).into())
}
