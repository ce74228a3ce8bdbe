//! Checks field types for batches that have replicas on other nodes. The coordinator drops conflicting rows
//! before it sends a batch, so that every replica accepts all of it.
//!
//! Replicas must agree on each field's type. One data node per shard group, its type authority, therefore
//! decides: the first type that it sees for a field wins. Each core requests a field's type once and caches
//! it.

use std::cell::RefCell;

use tidemark_engine::index::fields::{FieldDefinition, FieldTypes, fetch_types};
use tidemark_engine::model::ShardGroupId;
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
    let group = routed.write.group;
    fetch_unknown_types(routed, types, authority).await?;
    let check = types.borrow().check(group, &routed.write.batch);
    if check.rejected_rows == 0 {
        routed.write.batch.mark_types_checked();
        return Ok(check.into());
    }
    // Clients discard rejected rows, so an outdated type must not reject any.
    Box::pin(authority.wait_for_freed_types(group)).await?;
    fetch_unknown_types(routed, types, authority).await?;
    Ok(types.borrow().remove_conflicts(group, &mut routed.write.batch).into())
}

async fn fetch_unknown_types(
    routed: &RoutedBatch,
    types: &RefCell<FieldTypes>,
    authority: &impl TypeAuthority,
) -> Result<(), WriteError> {
    let group = routed.write.group;
    let unresolved_fields = types.borrow().unknown_fields(group, &routed.write.batch);
    for requested in unresolved_fields {
        // New fields are rare, so their large future is kept out of the future of every write.
        let resolved =
            Box::pin(fetch_types(types, || authority.resolve_types(routed, requested.clone()))).await?;
        types.borrow_mut().insert(group, &resolved);
    }
    Ok(())
}
