use std::cell::{Cell, RefCell};
use std::future::pending;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::{block_on, poll_once};
use tidemark_engine::data::{ShardGroupId, ShardId, ShardRef};
use tidemark_engine::index::fields::FieldTypes;
use tidemark_engine::scan::request::ScanRequest;
use tidemark_engine::store::{EntryKind, ForeignEntry};
use tidemark_engine::{Error, Result};
use tidemark_memory::QueryAccount;
use tidemark_meta::{Command, View};
use tidemark_runtime::{LocalFuture, Runtime};

use super::calls::tests::{TaskCollector, read_request};
use super::handle::RequestHandler;
use super::message::Message;
use super::*;

/// A handler that blocks each request until `resumed` receives a message.
struct BlockedHandler {
    resumed: flume::Receiver<()>,
    is_done: Rc<Cell<bool>>,
}

impl RequestHandler for BlockedHandler {
    fn field_types(&self) -> Rc<RefCell<FieldTypes>> {
        Rc::default()
    }

    fn serve(&self, _: CoreRequest) -> LocalFuture<CoreReply> {
        let (resumed, is_done) = (self.resumed.clone(), Rc::clone(&self.is_done));
        Box::pin(async move {
            let _ = resumed.recv_async().await;
            is_done.set(true);
            CoreReply::Done(Ok(()))
        })
    }

    fn scan(&self, _: ScanRequest, _: QueryAccount) -> LocalFuture<Result<Box<dyn OnDemandScan>>> {
        Box::pin(pending())
    }

    fn send_scan(
        &self,
        _: ScanRequest,
        _: QueryAccount,
        _: flume::Sender<Result<ScanBatch>>,
        _: flume::Receiver<()>,
    ) -> LocalFuture<()> {
        Box::pin(pending())
    }
}

/// Returns the handle of core 0 and the mailbox of core 1.
fn two_core_mesh(tasks: &Rc<TaskCollector>) -> (Cores, flume::Receiver<Message>) {
    let mut endpoints = MeshEndpoint::create_all(2, 64 << 20);
    let other_mailbox = endpoints.pop().expect("the mesh has no endpoints").receiver;
    let runtime = Runtime::new(Rc::clone(tasks) as _);
    (Cores::new(&endpoints[0], runtime, View::default(), 1, Duration::from_secs(10)), other_mailbox)
}

impl Cores {
    /// Returns the handle of a node with one core of 64 MiB, which serves no requests.
    pub(crate) fn without_store(runtime: Runtime, view: View) -> Self {
        Self::new(&MeshEndpoint::create_all(1, 64 << 20)[0], runtime, view, 1, Duration::from_secs(10))
    }
}

/// Returns a request that needs about `bytes` of mailbox credit.
fn request_of_size(bytes: u64) -> CoreRequest {
    let shard = ShardRef { shard: ShardId(1), group: ShardGroupId(1) };
    CoreRequest::AdoptWalEntries(vec![ForeignEntry {
        shard,
        wal_id: 0,
        sequence: 1,
        kind: EntryKind::Write,
        body: vec![0; bytes as usize],
    }])
}

#[test]
fn local_mutation_completes_after_caller_is_dropped() {
    let tasks = Rc::new(TaskCollector::default());
    let (cores, _other) = two_core_mesh(&tasks);
    let (resume, resumed) = flume::bounded(1);
    let is_done = Rc::new(Cell::new(false));
    cores.set_handler(Rc::new(BlockedHandler { resumed, is_done: Rc::clone(&is_done) }));
    let mut call = Box::pin(cores.call(0, CoreRequest::Propose(Command::Bootstrap { cluster_id: 1 })));
    assert!(block_on(poll_once(&mut call)).is_none());
    drop(call);
    resume.send(()).expect("failed to resume the request");
    let unfinished_task = tasks.take().pop().expect("the unfinished request was not spawned as a task");
    block_on(unfinished_task);
    assert!(is_done.get());
}

#[test]
fn reads_and_control_requests_bypass_a_full_mailbox() {
    let tasks = Rc::new(TaskCollector::default());
    let (cores, other_mailbox) = two_core_mesh(&tasks);
    let mut writing = Box::pin(cores.call(1, request_of_size(cores.memory().mailbox)));
    assert!(block_on(poll_once(&mut writing)).is_none());
    assert_eq!(other_mailbox.drain().count(), 1);
    for request in [
        read_request(),
        CoreRequest::InstallMetadata(Arc::default()),
        CoreRequest::SetReadOnly(Error::Closed),
        CoreRequest::DropShards(Vec::new()),
        CoreRequest::RegisterFields { group: ShardGroupId(1), requested: Vec::new(), bytes_max: 0 },
    ] {
        let mut call = Box::pin(cores.call(1, request));
        assert!(block_on(poll_once(&mut call)).is_none());
        assert_eq!(other_mailbox.drain().count(), 1, "the request must be delivered immediately");
    }
}

#[test]
fn small_write_does_not_overtake_a_waiting_large_one() {
    let tasks = Rc::new(TaskCollector::default());
    let (cores, other_mailbox) = two_core_mesh(&tasks);
    let mut writes: Vec<_> = [cores.memory().mailbox / 2, cores.memory().mailbox, 100]
        .map(|bytes| Box::pin(cores.call(1, request_of_size(bytes))))
        .into_iter()
        .collect();
    for write in &mut writes {
        assert!(block_on(poll_once(write)).is_none());
    }
    assert_eq!(other_mailbox.drain().count(), 1, "the other two writes must wait in order");
}
