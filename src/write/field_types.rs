//! Checks field types for batches that have replicas on other nodes. The coordinator drops conflicting rows
//! before it sends a batch, so that every replica accepts all of it.
//!
//! One data node is the type authority of each shard group, and the first type that it sees for a field wins.
//! Each core requests a field's type once and caches it.

use std::cell::RefCell;

use tidemark_engine::index::fields::{FieldDefinition, FieldTypes, look_up};
use tidemark_engine::model::ShardGroupId;
use tidemark_engine::store::WriteOutcome;

use super::{Routed, WriteError};

/// The source of authoritative field types.
pub trait Registrar {
    async fn decide(
        &self,
        routed: &Routed,
        asked: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>, WriteError>;
}

/// Removes the rows with conflicting field types and reports them in the outcome. Fails if the types cannot
/// be resolved; the batch must then not be sent.
pub async fn check(
    routed: &mut Routed,
    types: &RefCell<FieldTypes>,
    registrar: &impl Registrar,
) -> Result<WriteOutcome, WriteError> {
    let group: ShardGroupId = routed.write.group;
    let unknown = types.borrow().unknown(group, &routed.write.batch);
    for asked in unknown {
        let decided = look_up(types, || registrar.decide(routed, asked.clone())).await?;
        types.borrow_mut().learn(group, &decided);
    }
    Ok(types.borrow().admit(group, &mut routed.write.batch).into())
}
