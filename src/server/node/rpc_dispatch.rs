//! Routes every inbound RPC to its handler. The server and the simulator both use this dispatcher.
//!
//! Any core may receive any RPC. Metadata RPCs are forwarded to core 0, which runs the meta store, and wait
//! there until it is open. Data RPCs run on the receiving core. Until that core's store is open they get no
//! response, and callers retry or use another replica.

use std::cell::{OnceCell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::data::NodeId;
use tidemark_meta::RaftRpc;
use tidemark_runtime::{LocalFuture, Priority, Runtime};

use crate::cluster::meta::raft_transport::MetaService;
use crate::cluster::meta::{apply_barrier, clock_sync, membership};
use crate::cluster::placement::{usage, width};
use crate::cluster::repair::{anti_entropy, backup_source, confirmation, shard_files};
use crate::cluster::replication::remote_write::{self, ReplicaService};
use crate::cluster::replication::{field_types, status};
use crate::cluster::{Responder, RpcError, RpcMethod, Service, admin, schema_lease};
use crate::cores::Cores;
use crate::statement::executor::Executor;

/// Polling interval while waiting for the meta store to open.
const META_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The complete response body, or `None` if the request is not supported.
type Response = Option<Vec<u8>>;

/// An RPC ended without a complete response, because the node is starting or stopping or the caller is gone.
struct NoResponse;

impl From<RpcError> for NoResponse {
    fn from(_: RpcError) -> Self {
        Self
    }
}

/// Routes the inbound RPCs of one core.
pub struct RpcDispatcher {
    /// Sends metadata RPCs to core 0.
    meta: flume::Sender<ForwardedRpc>,
    /// Set once this core's store is open.
    data: OnceCell<DataHandlers>,
    /// A method that gets no response, as if the node were too busy for it.
    #[cfg(feature = "sim")]
    pub ignored: std::cell::Cell<Option<RpcMethod>>,
}

/// The handlers that need the core's store.
struct DataHandlers {
    cores: Cores,
    replica: ReplicaService,
    executor: Executor,
}

impl RpcDispatcher {
    pub fn new(channel: &MetaRpcChannel) -> Rc<Self> {
        Rc::new(Self {
            meta: channel.0.clone(),
            data: OnceCell::new(),
            #[cfg(feature = "sim")]
            ignored: Default::default(),
        })
    }

    /// Starts serving data RPCs.
    pub fn enable_data_rpcs(&self, cores: Cores, replica: ReplicaService, executor: Executor) {
        let _ = self.data.set(DataHandlers { cores, replica, executor });
    }

    /// Handles one RPC, and completes after sending the last chunk of its response.
    pub async fn dispatch(
        &self,
        from: NodeId,
        method: RpcMethod,
        body: Vec<u8>,
        responder: &mut dyn Responder,
    ) {
        #[cfg(feature = "sim")]
        if self.ignored.get() == Some(method) {
            return std::future::pending().await;
        }
        // The caller treats a missing response as a failure, so there is nothing more to report.
        let _ = self.route(from, method, body, responder).await;
    }

    async fn route(
        &self,
        from: NodeId,
        method: RpcMethod,
        body: Vec<u8>,
        responder: &mut dyn Responder,
    ) -> Result<(), NoResponse> {
        let data = || self.data.get().ok_or(NoResponse);
        if self.data.get().is_some_and(|data| is_refused(&data.cores, from, method)) {
            return Err(NoResponse);
        }
        let response = match method {
            // Metadata.
            RpcMethod::Raft => self.forward_to_raft(from, RaftRpc::Messages, body).await?,
            RpcMethod::Propose => self.forward_to_raft(from, RaftRpc::Propose, body).await?,
            RpcMethod::ReadIndex => self.forward_to_raft(from, RaftRpc::ReadIndex, body).await?,
            RpcMethod::Lease => self.forward_to_raft(from, RaftRpc::Lease, body).await?,
            RpcMethod::LeaseReport => self.forward_to_raft(from, RaftRpc::LeaseReport, body).await?,
            RpcMethod::Survey => self.forward_to_raft(from, RaftRpc::Survey, body).await?,
            RpcMethod::SnapshotPiece => self.forward_to_raft(from, RaftRpc::SnapshotPiece, body).await?,
            RpcMethod::Join => self.forward(async move |meta| meta.serve_join(&body).await).await?,
            RpcMethod::Identify => self.forward(async |meta| Some(meta.serve_identify())).await?,
            RpcMethod::Discover => self.forward(async move |meta| meta.serve_discover(&body)).await?,
            RpcMethod::RecoveryNotice => {
                self.forward(async move |meta| Some(meta.serve_recovery_notice(&body))).await?
            }
            RpcMethod::SyncClock => {
                self.forward(async move |meta| clock_sync::serve(meta.cores(), &body)).await?
            }
            RpcMethod::WaitApplied => {
                self.forward(async move |meta| apply_barrier::serve(meta.cores(), &body).await).await?
            }
            RpcMethod::CheckMembership => {
                data()?.cores.readiness().record_caller(from);
                let current = data()?.cores.view().current();
                if let Some(announcement) = membership::Announcement::newer_than(&current, from, &body) {
                    self.forward(async move |meta| {
                        meta.adopt_announcement(announcement);
                        None
                    })
                    .await?;
                }
                Some(membership::serve(&current, from))
            }

            // Replication and repair.
            RpcMethod::Write => data()?.replica.write(&body).await.inspect(|response| {
                if remote_write::reports_stored_batch(response) {
                    responder.record_stored();
                }
            }),
            RpcMethod::RegisterFields => data()?.replica.register_fields(&body).await,
            RpcMethod::KnownFields => field_types::serve_known_fields(&data()?.cores, &body).await,
            RpcMethod::ReplicationStatus => status::serve(&data()?.cores, from, &body).await,
            RpcMethod::DrainReport => Some(admin::decommission::drain::serve(&data()?.cores).await),
            RpcMethod::NodeReport => admin::report::serve(&data()?.cores).await,
            RpcMethod::GroupLoad => width::serve(&data()?.cores, &body).await,
            RpcMethod::DiskUsage => usage::serve(&data()?.cores).await,
            RpcMethod::ShardFiles => shard_files::serve(&data()?.cores, &body).await,
            RpcMethod::CheckReplica => anti_entropy::replicas::serve(&data()?.cores, &body).await,
            RpcMethod::ConfirmReplicas => {
                data()?;
                self.forward(async move |meta| confirmation::serve(meta.cores()?, &body).await).await?
            }
            RpcMethod::ImportFiles => backup_source::serve(&data()?.cores, &body).await,

            // Statements. The handlers that take the responder stream their responses.
            RpcMethod::SchemaLease => schema_lease::serve_request(&data()?.cores, from, &body).await,
            RpcMethod::RevokeSchemaLease => Some(schema_lease::serve_revocation(&data()?.cores, from)),
            RpcMethod::ReportShortage => Some(data()?.executor.fan_out().serve_shortage_report()),
            RpcMethod::Core => data()?.executor.serve_node_request(&body).await,
            RpcMethod::Delete => return Ok(data()?.executor.serve_delete(&body, responder).await?),
            RpcMethod::Scan => {
                return Ok(data()?.executor.fan_out().serve_scan(from, &body, responder).await?);
            }
            RpcMethod::ReadBatch => {
                return Ok(data()?.executor.fan_out().serve_batch(&body, responder).await?);
            }
            RpcMethod::Schema => {
                return Ok(data()?.executor.fan_out().serve_schema_query(&body, responder).await?);
            }
        };
        match response {
            Some(bytes) => responder.send(bytes).await?,
            None => responder.unsupported(),
        }
        Ok(())
    }

    async fn forward_to_raft(
        &self,
        from: NodeId,
        kind: RaftRpc,
        body: Vec<u8>,
    ) -> Result<Response, NoResponse> {
        self.forward(async move |meta| Some(meta.serve_raft(from, kind, body).await)).await
    }

    /// Runs `handler` on core 0. It runs to completion even if this future is dropped.
    async fn forward(
        &self,
        handler: impl AsyncFnOnce(&MetaService) -> Response + Send + 'static,
    ) -> Result<Response, NoResponse> {
        let handler: MetaHandler = Box::new(move |meta| Box::pin(async move { handler(&meta).await }));
        let (response, receiver) = flume::bounded(1);
        let _ = self.meta.send(ForwardedRpc { handler, response });
        receiver.recv_async().await.map_err(|_| NoResponse)
    }
}

/// Returns whether an RPC gets no response. A removed caller may only learn of its removal. A fenced node is
/// not a usable replica, but it still reports its status and lets other nodes copy its files.
fn is_refused(cores: &Cores, from: NodeId, method: RpcMethod) -> bool {
    use RpcMethod::{CheckMembership, ImportFiles, Join, ReadBatch, RegisterFields, Scan, Schema, Write};
    if cores.view().current().has_removed(from) {
        return !matches!(method, CheckMembership | Join);
    }
    cores.fence_reason().is_some()
        && matches!(method, Write | RegisterFields | ImportFiles | Scan | Schema | ReadBatch)
}

impl Service for Rc<RpcDispatcher> {
    fn serve(
        &self,
        from: NodeId,
        method: RpcMethod,
        body: Vec<u8>,
        mut responder: Box<dyn Responder>,
    ) -> LocalFuture<()> {
        let dispatcher = Rc::clone(self);
        Box::pin(async move { dispatcher.dispatch(from, method, body, &mut *responder).await })
    }

    fn plain_len(&self, method: RpcMethod, body: &[u8]) -> usize {
        if method == RpcMethod::Write { remote_write::plain_len(body) } else { body.len() }
    }
}

/// Carries metadata RPCs from every core to core 0.
pub type MetaRpcChannel = (flume::Sender<ForwardedRpc>, flume::Receiver<ForwardedRpc>);

type MetaHandler = Box<dyn FnOnce(Rc<MetaService>) -> LocalFuture<Response> + Send>;

/// A metadata RPC forwarded to core 0.
pub struct ForwardedRpc {
    handler: MetaHandler,
    response: flume::Sender<Response>,
}

impl ForwardedRpc {
    /// Runs the handler and sends its response to the core that received the RPC.
    pub(super) async fn run(self, meta: Rc<MetaService>) {
        // The caller may have disconnected.
        let _ = self.response.try_send((self.handler)(meta).await);
    }
}

/// Serves metadata RPCs on core 0, waiting for the meta store to open first.
pub(super) async fn serve_meta_rpcs(
    runtime: Runtime,
    requests: flume::Receiver<ForwardedRpc>,
    service: Rc<RefCell<Option<Rc<MetaService>>>>,
) {
    while let Ok(request) = requests.recv_async().await {
        let meta = loop {
            let current = service.borrow().clone();
            match current {
                Some(meta) => break meta,
                None => runtime.sleep(META_POLL_INTERVAL).await,
            }
        };
        runtime.spawn(Priority::Control, request.run(meta));
    }
}
