//! Types of fields, where a batch has owners on other nodes: rows of another type than their field has are left out before it
//! leaves, and its owners take all of it.
//!
//! The group's registrar decides, a data node: first arrival wins. Each core asks for a field once and remembers the answer.

use std::cell::RefCell;

use tidemark_engine::index::fields::{FieldDefinition, FieldTypes, look_up};
use tidemark_engine::model::ShardGroupId;
use tidemark_engine::store::WriteOutcome;

use super::{Routed, WriteError};

/// Who is asked for the types that hold.
pub trait Registrar {
    async fn decide(
        &self,
        routed: &Routed,
        asked: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>, WriteError>;
}

/// Leaves out what may not be stored; what was. An error: nobody could say, and the batch goes nowhere.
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
