//! Adds the files of a restore or an import to a shard on this core. See docs/internals/replication.md.

use std::collections::BTreeSet;
use std::time::Duration;

use tidemark_engine::data::{NodeId, ShardRef, Version};
use tidemark_engine::disk::Disk;
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::store::{FileOrigin, ImportPosition, RestoreOutcome, RestoreRequest};
use tidemark_engine::{Error, Result};
use tidemark_meta::{OwnerState, PendingDelete, ShardInfo};

use super::Server;
use crate::cores::ClusterProgress;

/// How long an import waits for the replica to catch up, and how often it checks. The wait must allow for the
/// repair of an unfinished import, which starts after 30 seconds, and be below the timeout of the request.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How far the version from another owner may be ahead of this node's clock: twice the tolerated skew.
const VERSION_LEAD_MAX_NS: u64 = 600_000_000_000;

struct RegisteredTypes {
    fields: Vec<FieldDefinition>,
    /// The shard group's last delete before the registration.
    last_delete: Version,
}

impl<D: Disk> Server<D> {
    pub(super) async fn import(
        &self,
        shard: ShardRef,
        upload: u64,
        import_id: u64,
        position: Option<&ImportPosition>,
    ) -> Result<Option<ImportPosition>> {
        let deferred = self.prepare_replica(shard, position).await?;
        let types = self.register_uploads(shard, &[upload], FileOrigin::import(import_id, position)).await?;
        let position = self.store.import_as_oldest(shard, upload, import_id, position).await?;
        self.store.discard_uploads(shard, &[upload]).await;
        self.register_again(shard, &types, position.as_ref()).await?;
        Ok(position.or(deferred))
    }

    /// Serves the tools of release 0.1.1, which do not notice that a shard has moved. An owner that starts
    /// to leave after this has succeeded keeps its replica until the other owners have the import.
    pub(super) async fn import_without_id(&self, shard: ShardRef, upload: u64) -> Result<()> {
        let deletes = self.wait_until_ready(shard).await?;
        self.register_uploads(shard, &[upload], FileOrigin::NewImport).await?;
        self.check_not_leaving(shard)?;
        self.store.import_without_id(shard, upload, &deletes).await?;
        self.cores.catch_up().await;
        self.check_not_leaving(shard)
    }

    pub(super) async fn restore(
        &self,
        shard: ShardRef,
        mut request: RestoreRequest,
    ) -> Result<RestoreOutcome> {
        if request.uploads.is_empty() {
            self.store.verify_shard(shard).await?;
            return Ok(RestoreOutcome { position: None, is_repaired: false });
        }
        let deferred = self.prepare_replica(shard, request.position.as_ref()).await?;
        let origin = FileOrigin::import(request.import_id, request.position.as_ref());
        let types = self.register_uploads(shard, &request.uploads, origin).await?;
        // Another replica may have rows that the backup lacks, so it is the better source for a repair.
        request.repair &= self.shard_info(shard)?.owners.len() == 1;
        let version = self.restore_version(shard, &request).await?;
        let is_new_write = request.replace && request.position.is_none();
        let _promise = is_new_write.then(|| self.cores.in_flight().hold_promise(version));
        let outcome = self.store.restore(shard, &request, version, self.cores.runtime().random()).await?;
        if outcome.is_repaired {
            tracing::warn!(
                shard = shard.shard.0,
                "a restore replaced corrupt files; points that were only in their unreadable parts, which \
                 are kept in quarantine/, are lost"
            );
        }
        self.register_again(shard, &types, outcome.position.as_ref()).await?;
        Ok(RestoreOutcome { position: outcome.position.or(deferred), ..outcome })
    }

    /// Verifies uploads and registers their field types. The sender has done so too, but a delete may have
    /// freed them since.
    async fn register_uploads(
        &self,
        shard: ShardRef,
        uploads: &[u64],
        origin: FileOrigin<'_>,
    ) -> Result<RegisteredTypes> {
        let (last_delete, mut fields) = (self.last_delete(shard)?, BTreeSet::new());
        for upload in uploads {
            fields.extend(self.store.verify_live_fields(shard, *upload, origin).await?);
        }
        let fields = Vec::from_iter(fields);
        self.register_incoming(shard, &fields).await?;
        Ok(RegisteredTypes { fields, last_delete })
    }

    /// Registers `types` again if a delete came between their registration and the installation.
    async fn register_again(
        &self,
        shard: ShardRef,
        types: &RegisteredTypes,
        installed_at: Option<&ImportPosition>,
    ) -> Result<()> {
        let last_delete = self.last_delete(shard)?;
        if last_delete != types.last_delete && installed_at.is_some_and(|it| !it.precedes(last_delete)) {
            self.register_incoming(shard, &types.fields).await?;
        }
        Ok(())
    }

    /// Issues a version above the replica's writes and deletes, and above the one from the previous owner.
    async fn restore_version(&self, shard: ShardRef, request: &RestoreRequest) -> Result<Version> {
        let given = request.position.as_ref().and_then(|it| it.version).unwrap_or_default().timestamp;
        if given.saturating_sub(self.cores.next_version().timestamp) > VERSION_LEAD_MAX_NS {
            return Err(Error::Invalid("the version of the restored rows is in the future".to_owned()));
        }
        let state = self.store.replica_state(shard).await?;
        self.cores.observe_timestamp(given.max(state.coverage.end()).max(self.last_delete(shard)?.timestamp));
        Ok(self.cores.next_version())
    }

    fn shard_info(&self, shard: ShardRef) -> Result<ShardInfo> {
        let meta = self.cores.view().current();
        meta.live_group(shard.group).and_then(|group| group.shard(shard.shard)).cloned().ok_or(Error::Closed)
    }

    fn check_not_leaving(&self, shard: ShardRef) -> Result<()> {
        let (owners, local) = (self.shard_info(shard)?.owners, NodeId(self.cores.node()));
        match owners.iter().any(|owner| owner.node == local && owner.state != OwnerState::Leaving) {
            true => Ok(()),
            false => Err(Error::Invalid(format!(
                "shard {} is moving to another node; run the command again when it has moved, or use the \
                 tidemarkd of the cluster's release",
                shard.shard
            ))),
        }
    }

    /// Waits until the replica can take an import. Returns the position to respond with if the store refuses
    /// the import, provided that the replica is certain to copy it from another owner.
    ///
    /// A joining replica gets the deletes from before it joined only with its copy, which may be queued for
    /// hours, so it waits only for those that are sent to it. If it then still lacks one, it has not caught
    /// up. It cannot serve until it has, and that includes the imports that the other owners have now.
    async fn prepare_replica(
        &self,
        shard: ShardRef,
        position: Option<&ImportPosition>,
    ) -> Result<Option<ImportPosition>> {
        if let Some(position) = position {
            self.cores.catch_up().await;
            if self.store.replica_state(shard).await?.watermark == 0 && self.is_joining(shard)? {
                self.wait_for_pending_deletes(position).await?;
                // Rows with a version are refused for other reasons than a missing delete.
                return Ok(position.version.is_none().then(|| position.clone()));
            }
        }
        self.wait_until_ready(shard).await.map(|_| None)
    }

    /// Waits until no delete that comes before `position` is pending on this node.
    async fn wait_for_pending_deletes(&self, position: &ImportPosition) -> Result<()> {
        let (runtime, local) = (self.cores.runtime(), NodeId(self.cores.node()));
        let is_awaited = |it: &PendingDelete| it.remaining.contains(&local) && !position.precedes(it.version);
        let applied = async {
            while self.cores.view().current().pending_deletes.iter().any(is_awaited) {
                runtime.sleep(POLL_INTERVAL).await;
            }
        };
        runtime.timeout(CATCH_UP_TIMEOUT, applied).await.ok_or_else(not_caught_up)
    }

    fn is_joining(&self, shard: ShardRef) -> Result<bool> {
        let info = self.shard_info(shard)?;
        Ok(info.owner(NodeId(self.cores.node())).is_some_and(|owner| owner.state == OwnerState::Joining))
    }

    /// Waits until the replica has applied the deletes that the metadata lists now, and returns them. One
    /// that arrived after an import would remove the imported rows. Also waits for the repair of a
    /// replica that was rolled back, where imported values could take the place of those that it has lost.
    async fn wait_until_ready(&self, shard: ShardRef) -> Result<Vec<Version>> {
        self.cores.catch_up().await;
        let (runtime, newest) = (self.cores.runtime(), self.last_delete(shard)?);
        let deadline_ns = runtime.monotonic_ns() + CATCH_UP_TIMEOUT.as_nanos() as u64;
        loop {
            let state = self.store.replica_state(shard).await?;
            // List them again each time, because a delete may be discarded.
            let mut deletes = self.listed_deletes(shard);
            deletes.retain(|delete| *delete <= newest);
            let (info, local) = (self.shard_info(shard)?, NodeId(self.cores.node()));
            let staleness = self.cores.cluster_progress().replica_staleness(local, &info);
            let is_ready = staleness < ClusterProgress::MAX_STALENESS
                && !deletes.iter().any(|it| state.lacks_delete(*it));
            if is_ready || info.owners.len() == 1 {
                return Ok(deletes);
            }
            if runtime.monotonic_ns() >= deadline_ns {
                return Err(not_caught_up());
            }
            runtime.sleep(POLL_INTERVAL).await;
        }
    }

    fn listed_deletes(&self, shard: ShardRef) -> Vec<Version> {
        let meta = self.cores.view().current();
        let listed = meta.databases.iter().find_map(|database| {
            let group = database.retention_policies.iter().find_map(|it| it.shard_groups.get(shard.group))?;
            Some(meta.deletes_of(&database.name, group, shard.shard, 0))
        });
        listed.into_iter().flat_map(|(last, recent)| recent.into_iter().chain([last])).collect()
    }
}

fn not_caught_up() -> Error {
    Error::Invalid(
        "the replica has not caught up with the others; start or remove any node that is down, and try again \
         when SHOW REPLICATION lists all replicas as current"
            .to_owned(),
    )
}
