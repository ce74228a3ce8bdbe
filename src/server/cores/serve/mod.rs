//! A core's work once its store is open: serving requests, applying metadata changes and running background
//! tasks.
//!
//! - One task drains the mailbox and spawns a task per request at that request's priority.
//! - Snapshots and compactions run in small increments, one at a time, at a low priority.
//!
//! Only this module and [`super::start`] access a [`Store`].

mod background;
mod commit_pacer;
mod corruption;
mod digest;
mod dropped_shards;
pub(crate) mod files;
mod imports;
mod moved_shards;
pub(crate) mod observer;
mod opening_reads;
mod read_batch;
mod replica_check;
mod replication;
mod schema_leases;
mod server;
mod services;
mod stall;

use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;

use tidemark_engine::Error;
use tidemark_engine::data::{NodeId, ShardGroupId, ShardRef};
use tidemark_engine::disk::Disk;
use tidemark_engine::store::Store;
use tidemark_meta::MetaUpdate;
use tidemark_net::socket::system::AcceptedConnection;
use tidemark_query::encode::parallel::run_worker;
use tidemark_runtime::Runtime;

use super::calls::serve_call;
use super::handle::RequestHandler;
use super::message::Message;
use super::shard_record::ShardRecord;
use super::{CoreRequest, Cores};

pub(super) use background::{log_field_corruption, log_file_cleanup_problem, run_background_work};
pub(super) use commit_pacer::ClusterPacer;
pub(super) use corruption::CorruptionWatch;
pub(crate) use server::Server;
pub use services::NodeServices;

/// Dispatches incoming messages. Never waits for anything except the mailbox.
pub(super) async fn run_mailbox_loop<D: Disk>(
    mailbox: flume::Receiver<Message>,
    server: Rc<Server<D>>,
    runtime: Runtime,
    connections: flume::Sender<AcceptedConnection>,
) {
    while let Ok(message) = mailbox.recv_async().await {
        match message {
            // A batch is scheduled like the scans that it holds.
            Message::Call { request: CoreRequest::ReadBatch(batch), reply, cancel } => {
                let (is_long, work) = (batch.is_long, server.serve(CoreRequest::ReadBatch(batch)));
                runtime.spawn_query(is_long, serve_call(work, reply, cancel));
            }
            Message::Call { request, reply, cancel } => {
                let server = Rc::clone(&server);
                runtime.spawn(request.priority(), async move {
                    serve_call(pin!(server.handle(request)), reply, cancel).await;
                });
            }
            Message::Scan { request, account, is_long, batches, cancel } => {
                runtime.spawn_query(is_long, server.send_scan(request, account, batches, cancel));
            }
            Message::Encode { jobs, is_long } => runtime.spawn_query(is_long, run_worker(jobs)),
            Message::WakeForScan => runtime.spin_briefly(),
            Message::Connection(connection) => {
                let _ = connections.send(connection);
            }
        }
    }
}

/// Makes all cores read-only once this core's store fails, because they share the disk and depend on each
/// other's writes.
pub(super) async fn propagate_read_only<D: Disk>(store: Store<D>, cores: Cores) {
    let reason = store.wait_until_read_only().await;
    tracing::error!(%reason, core = cores.this(), "node is read-only; restart it to accept writes again");
    cores.broadcast(|| CoreRequest::SetReadOnly(reason.clone())).await;
}

/// Fences this node when `failure`, the failure of its meta store, completes. A single node keeps serving,
/// because no other node can change its metadata.
pub(super) async fn fence_on_meta_failure(cores: Cores, failure: impl Future<Output = Error>) {
    let error = failure.await;
    if cores.view().current().nodes.len() > 1 {
        cores.fence(format!(
            "this node cannot update its cluster metadata ({error}); fix the cause and restart it"
        ));
    }
}

/// Installs each committed metadata version on all cores, in order, and removes dropped shards. Runs as its
/// own task on core 0, so that a cancelled caller cannot interrupt it.
pub(super) async fn follow_metadata<D: Disk>(
    server: Rc<Server<D>>,
    record: ShardRecord,
    unconfirmed_groups: BTreeSet<ShardGroupId>,
    updates: flume::Receiver<MetaUpdate>,
) {
    while let Ok(MetaUpdate { mut meta, mut dropped_shards }) = updates.recv_async().await {
        for newer in updates.drain() {
            meta = newer.meta;
            dropped_shards.extend(newer.dropped_shards);
        }
        if meta.has_removed(NodeId(server.cores.node())) {
            // In this version the node owns no shards, so installing it would delete their files.
            return server
                .cores
                .fence_as_removed(meta.topology.was_decommissioned(NodeId(server.cores.node())));
        }
        if let Err(error) = record.admit(&meta).await {
            return server.cores.fence(error.to_string());
        }
        // An operator who drops a shard cannot see a retained replica that is not listed here.
        let (installed, node) = (server.cores.view().current(), NodeId(server.cores.node()));
        dropped_shards.retain(|(group, shard)| {
            !unconfirmed_groups.contains(group)
                || installed.live_group(*group).and_then(|group| group.shard(*shard)?.owner(node)).is_some()
        });
        drop(installed);
        server.install_metadata(meta).await;
        if !dropped_shards.is_empty() {
            let dropped = dropped_shards.into_iter().map(|(group, shard)| ShardRef { shard, group });
            server.spawn_drop_shards(dropped.collect());
        }
    }
}
