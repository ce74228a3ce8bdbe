//! Imports and exports whole shard files on a core.

use std::rc::Rc;

use tidemark_engine::data::coverage::Span;
use tidemark_engine::data::replica_state::ReplicaState;
use tidemark_engine::data::{ShardRef, Version, binary};
use tidemark_engine::disk::Disk;
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::limits::FIELD_REQUEST_FIELDS_MAX;
use tidemark_engine::store::{FileOrigin, Transfer};
use tidemark_engine::{Error, Result};
use tidemark_runtime::Priority;

use super::Server;
use crate::cores::file_request::{FileRequest, READ_BYTES_MAX};

impl<D: Disk> Server<D> {
    pub(super) async fn serve_file_request(self: &Rc<Self>, request: FileRequest) -> Result<Vec<u8>> {
        match request {
            FileRequest::Put { shard, name, offset, bytes } => {
                self.store.put_part(shard, name, offset, &bytes).await?;
            }
            FileRequest::Install { shard, name, import_id: None, .. } => {
                self.import_without_id(shard, name).await?;
            }
            FileRequest::Install { shard, name, import_id: Some(import_id), position } => {
                return Ok(binary::encode(&self.import(shard, name, import_id, position.as_deref()).await?));
            }
            FileRequest::CompleteImport { shard, import_id } => {
                return Ok(binary::encode(&self.store.complete_import(shard, import_id).await?));
            }
            FileRequest::Restore { shard, request } => {
                let restored = self.restore(shard, (*request).clone()).await;
                self.store.discard_uploads(shard, &request.uploads).await;
                return Ok(binary::encode(&restored?));
            }
            FileRequest::BeginRepair { shard } => {
                return Ok(binary::encode(&self.store.begin_repair(shard).await?));
            }
            FileRequest::InstallTransfer { shard, transfer, before } => {
                self.install_transfer(shard, &transfer, &before).await?;
            }
            FileRequest::EndRepair { shard, uploads } => {
                self.store.discard_uploads(shard, &uploads).await;
                self.store.end_repair(shard);
            }
            FileRequest::State { shard } => {
                self.check_may_leave(shard)?;
                return Ok(binary::encode(&self.store.read_replica_state(shard).await?));
            }
            FileRequest::RemoveReplica { shard } => {
                return Ok(binary::encode(&self.remove_replica(shard).await?));
            }
            FileRequest::FinishRemoval { shard, index } => self.finish_removal(shard, index),
            FileRequest::List { shard, format } => {
                // A caller with old metadata must not back up a replica that is joining or being removed.
                self.check_serving(shard)?;
                return self
                    .unless_moved(&[shard], self.store.export_files(shard, format, self.now_ns()))
                    .await;
            }
            FileRequest::Export { shard, receiver, token } => {
                let meta = self.cores.view().current();
                let info = meta.live_group(shard.group).and_then(|group| group.shard(shard.shard));
                if receiver.is_none() && info.is_some_and(|info| info.serving_replicas().count() == 1) {
                    self.store.mark_baseline(shard, token).await?;
                }
                let transfer = self.store.export_transfer(shard, receiver.as_deref(), token, self.now_ns());
                return Ok(binary::encode(&transfer.await?));
            }
            FileRequest::Read { shard, file, offset, length } => {
                let length = length.min(READ_BYTES_MAX) as usize;
                return self.store.read_export(shard, file, offset, length, self.now_ns()).await;
            }
            FileRequest::Digest { shard, first_key } => {
                return Ok(binary::encode(&self.digest_part(shard, &first_key).await?));
            }
            FileRequest::RequestRepair { shard, request } => {
                self.store.count_differing_ranges(request.ranges);
                self.cores.repair_requests().borrow_mut().insert(shard.shard, request);
            }
            FileRequest::Unite { shard, source } => {
                let token = self.cores.runtime().random();
                return Ok(binary::encode(&self.store.unite(shard, &source, token).await?));
            }
            FileRequest::Salvage { shard, donors } => {
                let last_delete = self.last_delete(shard)?;
                let token = self.cores.runtime().random();
                let salvaged = self.store.salvage(shard, &donors, last_delete, token);
                return Ok(binary::encode(&salvaged.await?));
            }
            FileRequest::Verify { shard } => self.spawn_verification(shard),
            FileRequest::Check { shard, check } => {
                return self.checks.serve(&self.cores, self.store.clone(), shard, check).await;
            }
            FileRequest::WalPosition { shard } => {
                return Ok(binary::encode(&self.store.replay_position(shard)));
            }
            FileRequest::FreeSpace => return Ok(binary::encode(&self.store.free_bytes().await?)),
        }
        Ok(Vec::new())
    }

    fn check_serving(&self, shard: ShardRef) -> Result<()> {
        let meta = self.cores.view().current();
        let info = meta.live_group(shard.group).and_then(|group| group.shard(shard.shard));
        let mut serving = info.into_iter().flat_map(|info| info.serving_replicas());
        serving.any(|node| node.0 == self.cores.node()).then_some(()).ok_or(Error::Closed)
    }

    /// Verifies a shard in the background, unless that is already under way.
    fn spawn_verification(self: &Rc<Self>, shard: ShardRef) {
        if !self.verifying.borrow_mut().insert(shard.shard) {
            return;
        }
        let server = Rc::clone(self);
        self.cores.runtime().spawn(Priority::Background, async move {
            if let Err(error) = server.store.verify_shard(shard).await {
                tracing::warn!(shard = shard.shard.0, %error, "failed to verify a shard");
            }
            server.verifying.borrow_mut().remove(&shard.shard);
        });
    }

    async fn install_transfer(
        &self,
        shard: ShardRef,
        transfer: &Transfer,
        before: &ReplicaState,
    ) -> Result<()> {
        let coverage = transfer.manifest.coverage.clone().unwrap_or_default().coverage;
        let (missing, mut observers) = (before.missing(&coverage), Vec::new());
        let is_new = |version| missing.may_contain(version) && !coverage.contains(&Span::restore(version));
        for file in &transfer.manifest.files {
            let fields = self.store.verify_live_fields(shard, file.id, FileOrigin::Repair(transfer)).await?;
            self.register_incoming(shard, &fields).await?;
            // Only the rows that this replica lacked can be new to continuous queries, and only if they still
            // have versions. The others have been on every replica. Restored rows never count as new.
            if file.versions.is_some()
                && let Some(mut observer) = self.services.observe_write(shard.group, file.time_min)
            {
                let visit = |measurement: &[u8], rows: &[(i64, Version)]| {
                    let new = rows.iter().filter(|(_, version)| is_new(*version));
                    observer.add_rows(measurement, &new.copied().collect::<Vec<_>>());
                };
                self.store.visit_uploaded_rows(shard, file.id, transfer.manifest.watermark, visit).await?;
                observers.push(observer);
            }
        }
        let mut wal_positions = Vec::new();
        for core in 0..self.cores.count() {
            let response = self.cores.run_file_request(core, FileRequest::WalPosition { shard }).await?;
            wal_positions.extend(binary::decode_exact::<(u64, u64)>(&response));
        }
        self.store.install_transfer(shard, transfer, before, &wal_positions, self.now_ns()).await?;
        observers.iter_mut().for_each(|observer| observer.on_stored(self.cores.runtime().wall_ns()));
        Ok(())
    }

    pub(super) fn last_delete(&self, shard: ShardRef) -> Result<Version> {
        Ok(self.cores.view().current().live_group(shard.group).ok_or(Error::Closed)?.last_delete)
    }

    /// Registers the fields of an incoming file. A type conflict does not reject the file, because its values
    /// were already acknowledged. The shard then stores both types.
    pub(super) async fn register_incoming(&self, shard: ShardRef, fields: &[FieldDefinition]) -> Result<()> {
        let mut conflict = None;
        for requested in fields.chunks(FIELD_REQUEST_FIELDS_MAX) {
            let registered = self.cores.register_fields(shard.group, requested.to_vec()).await?;
            conflict = conflict.or(requested
                .iter()
                .zip(registered)
                .find(|(requested, registered)| *requested != registered));
        }
        if let Some((field, registered)) = conflict {
            tracing::warn!(
                shard = shard.shard.0,
                measurement = %String::from_utf8_lossy(&field.measurement),
                field = %String::from_utf8_lossy(&field.field),
                in_file = field.field_type.name(),
                registered = registered.field_type.name(),
                "an incoming file has a second type for a field; both are stored, and field::type selects one"
            );
        }
        Ok(())
    }
}
