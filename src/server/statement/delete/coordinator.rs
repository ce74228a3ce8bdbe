//! Runs deletes on every node that may hold matching data.
//!
//! 1. The meta store assigns the delete an ID and records it as pending on those nodes.
//! 2. The coordinator (the node that received the statement) sends the delete to all of them, and responds
//!    once the reachable ones have applied it. This runs in a separate task, so a client that disconnects
//!    cannot leave a delete half done.
//! 3. The delete stays pending on nodes that were down or had a disk error. They apply it as soon as they
//!    can, before they serve any rows.
//!
//! If the coordinator crashes, a delete may be partially applied. Replicas must converge, so the delete is
//! completed even though the client never saw it succeed. Rows written in the meantime are safe, because
//! every write and delete has a version (a hybrid logical clock timestamp), and a delete removes only rows
//! with a lower version than its own. A standalone node stores no versions, so it logs a warning at the next
//! startup and abandons the delete.
//!
//! If a delete commits to the meta store only after the coordinator has timed out waiting for it, no node has
//! started it. It is then discarded.
//!
//! When a measurement's last series in a shard group is deleted, its field types in that group are freed, so
//! that later writes may use other types. See [`emptied`].
//!
//! Two metadata commands close a delete. `AcknowledgeDelete` records which nodes have applied it, and makes
//! the remaining nodes apply it on their own. `FinishDelete` discards it, so that no further node applies it.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::zip;
use tidemark_engine::Error;
use tidemark_engine::data::binary::{decode_prefix, encode};
use tidemark_engine::data::{NodeId, ShardRef, Version};
use tidemark_engine::store::DeleteRequest;
use tidemark_engine::task::join::join_all;
use tidemark_meta::{ClusterMeta, Command, ContainerName, DeleteTarget, Feature, MetaError, PendingDelete};
use tidemark_query::error::{QueryError, Result};
use tidemark_runtime::Priority;

use super::{barrier, emptied};
use crate::cluster::replication::status::{StatusRequest, local_status};
use crate::cluster::{Responder, RpcError, RpcMethod};
use crate::cores::{CoreRequest, Cores};
use crate::read::FanOut;
use crate::read::messages::{ReadMessage, send, with_keepalive};
use crate::read::remote::{Peers, RemoteError};

/// Delay before retrying a missed delete or a metadata command that failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How long a node that receives a delete waits for its metadata to catch up. After a timeout, the node
/// treats the delete as missed and applies it later.
const META_WAIT_MAX: Duration = Duration::from_secs(1);

/// A coordinator that is unreachable for this long is assumed to have abandoned its deletes.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(15);

/// A core's handle for running cluster-wide deletes. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Deletes {
    cores: Cores,
    peers: Peers,
    /// Whether a task is applying the deletes that this node missed.
    is_catching_up: Rc<Cell<bool>>,
}

impl Deletes {
    pub(crate) fn new(cores: Cores, peers: Peers) -> Self {
        Self { cores, peers, is_catching_up: Rc::default() }
    }

    pub(crate) async fn wait_for_writes(&self) -> Option<NodeId> {
        barrier::wait_for_writes(&self.cores, &self.peers).await
    }

    /// Runs a delete on all nodes. The delete continues if the future is dropped.
    /// `name` is the name from which the statement resolved the target.
    pub(crate) async fn run(&self, target: DeleteTarget, name: ContainerName) -> Result<()> {
        let deletes = self.clone();
        run_detached(&self.cores, async move { deletes.delete_and_free_types(target, &name).await })
            .await
            .unwrap_or(Err(QueryError::Engine(Error::Closed)))
    }

    /// Deletes the rows, then frees the field types of measurements that have no series left.
    async fn delete_and_free_types(&self, mut target: DeleteTarget, name: &ContainerName) -> Result<()> {
        self.cores.refuse_if_draining().map_err(QueryError::statement)?;
        let _request = self.cores.in_flight().begin_request();
        if !self.cores.view().current().supports(Feature::DeletePatterns) {
            target.inline_pattern();
        }
        let source =
            FanOut::new(self.cores.clone(), self.peers.clone()).for_statement(self.cores.clone(), false);
        let affected = emptied::affected(&source, &self.cores.view().current(), &target).await;
        self.run_on_cluster(target.clone(), name).await?;
        let freed = async {
            for types in emptied::types_to_free(&source, &target, affected?).await? {
                // The types belong to the rows that were deleted, even after a rename.
                let meta = self.cores.view().current();
                let Some(database) = meta.database_by_id(types.database) else { break };
                let name = ContainerName { database: database.name.clone(), retention_policy: None };
                self.run_on_cluster(types, &name).await?;
            }
            Ok::<(), QueryError>(())
        };
        // The rows are gone, so the statement has succeeded even if some shard cannot be read now.
        if let Err(error) = freed.await {
            tracing::warn!(
                %error,
                "failed to free the field types of measurements that a delete may have emptied; \
                 DROP MEASUREMENT frees them"
            );
        }
        Ok(())
    }

    async fn run_on_cluster(&self, target: DeleteTarget, name: &ContainerName) -> Result<()> {
        let (coordinator, version) = (self.local_node(), self.cores.next_version());
        let in_flight = self.cores.in_flight().hold_promise(version);
        // During an upgrade, the deletes that earlier releases support must keep working.
        let is_named = target.fields.is_some()
            || name.retention_policy.is_some()
            || self.cores.view().current().supports(Feature::SchemaChanges);
        let start_command = match is_named {
            true => {
                Command::StartNamedDelete { version, coordinator, target: target.clone(), name: name.clone() }
            }
            false => Command::StartDelete { version, coordinator, target: target.clone() },
        };
        let id = self.cores.propose(start_command).await?.id;
        let meta = self.cores.view().current();
        let is_single_node = meta.nodes.len() < 2;
        if meta.database_by_id(target.database).is_none() {
            return Err(QueryError::not_found("database not found: it was dropped during the statement"));
        }
        let pending_nodes =
            meta.pending_deletes.iter().find(|delete| delete.id == id).map(|delete| &delete.remaining);
        let pending_nodes = pending_nodes.map_or(&[][..], |remaining| remaining);
        let requests = pending_nodes.iter().map(|node| self.run_on_node(*node, version, &target)).collect();
        let (outcomes, ()) =
            zip(join_all(requests), self.run_on_non_holders(pending_nodes, version, &target)).await;
        let (mut applied_nodes, mut fatal_error) = (Vec::new(), None);
        for (node, outcome) in pending_nodes.iter().zip(outcomes) {
            match outcome {
                Ok(()) => applied_nodes.push(*node),
                Err(RemoteError::Fatal(error)) => fatal_error = Some(error),
                // Only reads can fail as `Stale`.
                Err(RemoteError::Stale(_)) => {}
                Err(RemoteError::Overloaded(error)) => {
                    tracing::info!(%node, id, %error, "overloaded node will apply the delete later");
                }
                Err(RemoteError::Unavailable(reason)) => {
                    tracing::info!(%node, id, reason, "unavailable node will apply the delete later");
                }
            }
        }
        // A failed delete is not retried on any node, because the client receives the error.
        let end_command = match fatal_error {
            Some(_) => Command::FinishDelete { id },
            None => Command::AcknowledgeDelete { id, applied_by: applied_nodes },
        };
        let recorded = self.cores.propose(end_command.clone()).await;
        if recorded.is_err() && !is_single_node {
            // Nodes that missed the delete do not apply it until the outcome is recorded.
            let (cores, guard) = (self.cores.clone(), self.cores.in_flight().hold_promise(version));
            self.cores.runtime().spawn(Priority::Ingest, async move {
                while cores.propose(end_command.clone()).await.is_err() {
                    cores.runtime().sleep(RETRY_DELAY).await;
                }
                drop(guard);
            });
        }
        drop(in_flight);
        fatal_error.map_or(Ok(()), |error| Err(QueryError::Engine(error)))?;
        recorded?;
        Ok(())
    }

    /// Sends a delete to the reachable nodes that hold none of its shards, if the delete frees field types.
    /// Those nodes cache field types for the writes that they coordinate. `holders` then includes all data
    /// nodes from feature level 4, and all nodes from level 6.
    async fn run_on_non_holders(&self, holders: &[NodeId], version: Version, target: &DeleteTarget) {
        let meta = self.cores.view().current();
        if !target.frees_types(&meta) {
            return;
        }
        let others = meta.nodes.iter().map(|node| node.id).filter(|node| !holders.contains(node));
        let reachable = others.filter(|node| *node == self.local_node() || self.peers.is_reachable(*node));
        let requests = reachable.map(|node| async move {
            if self.run_on_node(node, version, target).await.is_err() {
                tracing::warn!(
                    node = self.peers.name(node),
                    "failed to free field types on a node without shards; repeat the delete"
                );
            }
        });
        join_all(requests.collect()).await;
    }

    async fn run_on_node(
        &self,
        node: NodeId,
        version: Version,
        target: &DeleteTarget,
    ) -> Result<(), RemoteError> {
        if node == self.local_node() {
            let deleted = apply_locally(&self.cores, version, target).await;
            // Other replicas delete the rows even if the local disk fails.
            let has_others = self.cores.view().current().nodes.len() > 1;
            return deleted.map_err(if has_others { RemoteError::from } else { RemoteError::Fatal });
        }
        let epoch =
            self.cores.view().current().live_shards().map(|(_, shard)| shard.epoch).max().unwrap_or(0);
        self.peers.execute(node, RpcMethod::Delete, encode(&(version, target.clone(), epoch))).await
    }

    /// Handles an [`RpcMethod::Delete`] RPC. The body holds the version, the target and the newest shard
    /// epoch, which is the metadata index that this node must reach before it applies the delete.
    pub(crate) async fn serve(&self, body: &[u8], responder: &mut dyn Responder) -> Result<(), RpcError> {
        let Ok((version, target, epoch)) = decode_prefix::<(Version, DeleteTarget, u64)>(body) else {
            responder.unsupported();
            return Ok(());
        };
        self.cores.observe_timestamp(version.timestamp);
        let cores = self.cores.clone();
        let deleted = run_detached(&self.cores, async move {
            // Wait for the metadata, or shards that this node does not know yet would keep their rows.
            let caught_up = cores.runtime().timeout(META_WAIT_MAX, cores.view().wait_for_index(epoch)).await;
            caught_up.ok_or(Error::Cancelled)?;
            apply_locally(&cores, version, &target).await
        });
        let deleted = with_keepalive(self.cores.runtime(), deleted, responder).await?;
        let chunk = match deleted.unwrap_or(Err(Error::Closed)) {
            Ok(()) => ReadMessage::Part { bytes: Vec::new(), is_last: true },
            Err(error) => ReadMessage::Failed(error),
        };
        send(responder, &chunk).await
    }

    /// Starts a task to resolve interrupted and missed deletes, if there are any. Called on core 0 after
    /// every metadata change.
    pub(crate) fn spawn_catch_up(&self) {
        if is_caught_up(&self.cores) || self.is_catching_up.replace(true) {
            return;
        }
        let deletes = self.clone();
        self.cores.runtime().spawn(Priority::Ingest, async move {
            let mut is_logged = false;
            while let Err(error) = catch_up(&deletes.cores).await {
                if !std::mem::replace(&mut is_logged, true) {
                    tracing::warn!(%error, "failed to apply a delete that this node missed; retrying");
                }
                deletes.cores.runtime().sleep(RETRY_DELAY).await;
            }
            deletes.is_catching_up.set(false);
        });
    }

    /// Closes deletes that their coordinator has abandoned. Runs on core 0 until shutdown.
    pub(crate) async fn close_abandoned(self) {
        let runtime = self.cores.runtime();
        loop {
            runtime.housekeeping_tick().await;
            let meta = self.cores.view().current();
            let is_gone = |node| {
                self.peers.nodes().is_some_and(|nodes| nodes.unreachable_for(node) >= COORDINATOR_TIMEOUT)
            };
            for delete in meta.pending_deletes.iter().filter(|delete| !delete.is_acknowledged) {
                let command = match delete.coordinator == self.local_node() {
                    true if meta.nodes.len() > 1 && self.committed_too_late(delete).await => {
                        Command::FinishDelete { id: delete.id }
                    }
                    false if is_gone(delete.coordinator) => {
                        Command::AcknowledgeDelete { id: delete.id, applied_by: Vec::new() }
                    }
                    _ => continue,
                };
                // If there is no leader, the next tick retries.
                let _ = self.cores.propose(command).await;
                break;
            }
        }
    }

    /// Returns whether this process proposed the delete, stopped waiting for it, and only then saw it commit.
    /// The sign is that the delete is still pending although `in_flight_since` has passed its version, which
    /// means that no core is running it.
    async fn committed_too_late(&self, delete: &PendingDelete) -> bool {
        let timestamp = delete.version.timestamp;
        timestamp > self.cores.start_timestamp()
            && local_status(&self.cores, self.local_node(), &StatusRequest::default())
                .await
                .is_some_and(|status| status.in_flight_since > timestamp)
            && self.cores.view().current().pending_deletes.contains(delete)
    }

    fn local_node(&self) -> NodeId {
        NodeId(self.cores.node())
    }
}

/// Returns the command that closes a delete left unfinished before this node's last restart, if there is one.
fn interrupted_delete_command(cores: &Cores) -> Option<Command> {
    let (meta, local_node) = (cores.view().current(), NodeId(cores.node()));
    let mut local_deletes = meta
        .pending_deletes
        .iter()
        .filter(|delete| delete.coordinator == local_node && !delete.is_acknowledged);
    let id = local_deletes.find(|delete| delete.version.timestamp <= cores.start_timestamp())?.id;
    Some(match meta.nodes.len() {
        // On a single node, abandon the delete, because replaying it could remove rows that were written
        // after it. Such rows exist if the delete failed, a full disk prevented recording the failure, and
        // the WAL still had space for writes.
        1 => Command::FinishDelete { id },
        _ => Command::AcknowledgeDelete { id, applied_by: Vec::new() },
    })
}

fn is_caught_up(cores: &Cores) -> bool {
    interrupted_delete_command(cores).is_none()
        && cores.view().current().missed_delete(NodeId(cores.node())).is_none()
}

/// Closes the deletes left unfinished before this node's last restart, and applies the deletes that this node
/// missed.
pub(crate) async fn catch_up(cores: &Cores) -> Result<(), MetaError> {
    while let Some(command) = interrupted_delete_command(cores) {
        tracing::warn!(
            ?command,
            "a delete was in progress when the server stopped and may be partially applied"
        );
        cores.propose(command).await?;
    }
    let local_node = NodeId(cores.node());
    while let Some(delete) = cores.view().current().missed_delete(local_node).cloned() {
        let deleted = apply_locally(cores, delete.version, &delete.target).await;
        deleted.map_err(|error| MetaError::Unavailable(error.to_string()))?;
        tracing::info!(id = delete.id, "applied a delete that this node missed");
        cores.propose(Command::AcknowledgeDelete { id: delete.id, applied_by: vec![local_node] }).await?;
    }
    Ok(())
}

/// Runs `work` in a task that continues if the future is dropped. Returns `None` if the core shuts down.
async fn run_detached<T: 'static>(cores: &Cores, work: impl Future<Output = T> + 'static) -> Option<T> {
    let (sender, receiver) = flume::bounded(1);
    cores.runtime().spawn(Priority::Ingest, async move {
        let _ = sender.send(work.await);
    });
    receiver.recv_async().await.ok()
}

/// Applies a delete on this node: first the rows, then their field types.
async fn apply_locally(cores: &Cores, version: Version, target: &DeleteTarget) -> Result<(), Error> {
    let meta = cores.view().current();
    if target.series != DeleteTarget::NO_SERIES {
        delete_rows(cores, &meta, version, target).await?;
    }
    for (_, group) in target.groups(&meta).filter(|(_, group)| target.clears_field_types_in(group)) {
        for measurement in target.measurements.iter().flatten() {
            cores.drop_field_types(group.id, measurement, target.fields.as_ref()).await?;
        }
    }
    cores.record_type_reset(version).await;
    Ok(())
}

/// Deletes the target's rows from the shards of every core.
async fn delete_rows(
    cores: &Cores,
    meta: &ClusterMeta,
    version: Version,
    target: &DeleteTarget,
) -> Result<(), Error> {
    let mut target = target.clone();
    target.inline_pattern();
    // Otherwise no row can be newer than the delete.
    let version = cores.needs_versions().then_some(version);
    let mut shards: Vec<Vec<ShardRef>> = vec![Vec::new(); cores.count()];
    for (_, group) in target.groups(meta) {
        for shard in &group.shards {
            if let Some(core) = cores.core_of(shard) {
                shards[core].push(ShardRef { shard: shard.id, group: group.id });
            }
        }
    }
    let measurements: Vec<Option<Vec<u8>>> = match &target.measurements {
        None => vec![None],
        Some(names) => names.iter().cloned().map(Some).collect(),
    };
    for measurement in &measurements {
        call_all_cores(cores, |core| {
            let shards = shards[core].clone();
            (!shards.is_empty()).then(|| {
                CoreRequest::Delete(DeleteRequest {
                    shards,
                    measurement: measurement.clone(),
                    series: target.series.clone(),
                    time: target.time,
                    version,
                    fields: target.fields.clone(),
                })
            })
        })
        .await?;
    }
    Ok(())
}

/// Sends each core its request, if it has one, and waits for all of them concurrently.
async fn call_all_cores(cores: &Cores, request: impl Fn(usize) -> Option<CoreRequest>) -> Result<(), Error> {
    let calls = (0..cores.count()).filter_map(|core| Some((core, request(core)?)));
    let calls = calls.map(|(core, request)| cores.execute(core, request));
    join_all(calls.collect()).await.into_iter().collect()
}
