//! Looks up, registers and removes field types.
//!
//! The *field type authority* is the core that decides a shard group's field types.

use std::cell::RefCell;
use std::rc::Rc;

use super::Store;
use crate::disk::Disk;
use crate::error::Result;
use crate::index::fields::{FieldDefinition, FieldTypes, UnknownFields};
use crate::journal::Corruption;
use crate::model::{Batch, FieldSet, ShardGroupId};

impl<D: Disk> Store<D> {
    /// Returns the fields in `batch` whose types this core does not know. Register them with the group's
    /// field type authority before calling `write`.
    pub fn unknown_fields<'a>(&self, group: ShardGroupId, batch: &'a Batch) -> UnknownFields<'a> {
        self.0.fields.borrow().unknown_fields(group, batch)
    }

    /// Assigns types to fields and returns the effective definitions in request order. The first type
    /// registered for a field wins. New types are durable on return.
    ///
    /// Call this on the core that is the group's field type authority.
    pub async fn register_fields(
        &self,
        group: ShardGroupId,
        requested: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>> {
        if let Some(error) = self.read_only_error() {
            return Err(error);
        }
        self.stop_on_write_error(self.0.type_authority.register(group, &requested).await)
    }

    /// Returns the registered definitions of the requested fields, omitting fields that have no type yet.
    ///
    /// Call this on the core that is the group's field type authority.
    pub async fn registered_fields(
        &self,
        group: ShardGroupId,
        requested: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>> {
        self.0.type_authority.existing_types(group, requested).await
    }

    /// Like [`registered_fields`](Self::registered_fields), for all fields of the group.
    pub async fn journaled_types(&self, group: ShardGroupId) -> Result<FieldTypes> {
        // Loads the journal.
        self.0.type_authority.existing_types(group, Vec::new()).await?;
        Ok(self.0.fields.borrow().of_group(group))
    }

    /// Returns this core's copy of the field types, so that callers can validate batches before writing them.
    pub fn field_types(&self) -> Rc<RefCell<FieldTypes>> {
        self.0.fields.clone()
    }

    /// Caches definitions returned by the field type authority.
    pub fn cache_field_types(&self, group: ShardGroupId, definitions: &[FieldDefinition]) {
        self.0.fields.borrow_mut().insert(group, definitions);
    }

    /// Empties the cache of a group's types, so that they are fetched again. Journaled types are kept.
    pub async fn evict_field_types(&self, group: ShardGroupId) -> Result<()> {
        self.0.type_authority.evict(group).await
    }

    /// Removes a measurement's field types from a shard group. On the field type authority, the removal is
    /// durable.
    ///
    /// Call this on every core after [`Store::delete`] has removed the measurement's last series.
    pub async fn forget_measurement(&self, group: ShardGroupId, measurement: &[u8]) -> Result<()> {
        if (self.0.options.is_type_authority)(group) {
            return self
                .stop_on_write_error(self.0.type_authority.remove_measurement(group, measurement).await);
        }
        self.0.fields.borrow_mut().remove_measurement(group, measurement);
        Ok(())
    }

    /// Like [`forget_measurement`](Self::forget_measurement), but removes only the types of `fields`.
    pub async fn forget_fields(
        &self,
        group: ShardGroupId,
        measurement: &[u8],
        fields: &FieldSet,
    ) -> Result<()> {
        if (self.0.options.is_type_authority)(group) {
            let removed = self.0.type_authority.remove_fields(group, measurement, fields).await;
            return self.stop_on_write_error(removed);
        }
        self.0.fields.borrow_mut().remove_fields(group, measurement, fields);
        Ok(())
    }

    /// Returns the corruption found in field type journals since the last call. The caller must report it to
    /// the operator.
    pub fn take_field_corruptions(&self) -> Vec<Corruption> {
        self.0.field_corruptions.take()
    }
}
