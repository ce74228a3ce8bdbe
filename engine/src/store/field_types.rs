//! Looks up, registers and removes field types.
//!
//! The *field type authority* is the core that decides a shard group's field types.

use std::cell::RefCell;
use std::rc::Rc;

use super::{ShardWrite, Store, WriteOutcome};
use crate::data::{Batch, FieldSet, ShardGroupId};
use crate::disk::Disk;
use crate::error::Result;
use crate::index::fields::{FieldDefinition, FieldTypes, GroupPin, GroupTypes, UnknownFields};
use crate::journal::Corruption;

impl<D: Disk> Store<D> {
    /// Returns whether `write` needs no [`resolve_types`](Self::resolve_types).
    pub fn accepts_types(&self, write: &ShardWrite) -> bool {
        // A delayed batch, such as one from hinted handoff, must not restore types that a delete has freed.
        self.0.fields.borrow().accepts(write.group, &write.batch)
            || write.batch.are_types_checked() && self.may_be_deleted(write)
    }

    /// Passes the unknown fields of `write` to `register`, which calls the field type authority. Then removes
    /// the rows with a type conflict, because the types may be evicted before the batch is written.
    pub async fn resolve_types<F: Future<Output = Result<Vec<FieldDefinition>>>>(
        &self,
        write: &mut ShardWrite,
        register: impl Fn(Vec<FieldDefinition>) -> F,
    ) -> Result<WriteOutcome> {
        let pin = GroupPin::new(&self.0.fields, write.group);
        let is_full = pin.fetch_unknown(&[&write.batch], register).await?;
        let has_conflict = self.0.fields.borrow().check(write.group, &write.batch).rejected_rows > 0;
        Ok(if has_conflict || is_full {
            self.remove_type_conflicts(write, is_full)
        } else {
            WriteOutcome::default()
        })
    }

    /// Returns the fields in `batch` whose types this core does not know.
    pub fn unknown_fields<'a>(&self, group: ShardGroupId, batch: &'a Batch) -> UnknownFields<'a> {
        self.0.fields.borrow().unknown_fields(group, &[batch])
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
        self.register_fields_within(group, requested, u64::MAX).await
    }

    /// Like [`register_fields`](Self::register_fields), but omits new fields if the types of the group
    /// already use `bytes_max`.
    pub async fn register_fields_within(
        &self,
        group: ShardGroupId,
        requested: Vec<FieldDefinition>,
        bytes_max: u64,
    ) -> Result<Vec<FieldDefinition>> {
        if let Some(error) = self.read_only_error() {
            return Err(error);
        }
        self.stop_on_write_error(self.0.type_authority.register(group, &requested, bytes_max).await)
    }

    /// Durably gives fields other types, in one step. Stored values keep theirs.
    ///
    /// Call this on the core that is the group's field type authority, and then
    /// [`evict_field_types`](Self::evict_field_types) on the others.
    pub async fn replace_field_types(&self, group: ShardGroupId, types: &[FieldDefinition]) -> Result<()> {
        if let Some(error) = self.read_only_error() {
            return Err(error);
        }
        self.stop_on_write_error(self.0.type_authority.replace(group, types).await)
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
    pub async fn journaled_types(&self, group: ShardGroupId) -> Result<GroupTypes> {
        let _pin = self.0.type_authority.load(group).await?;
        Ok(self.0.fields.borrow().of_group(group).cloned().unwrap_or_default())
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
