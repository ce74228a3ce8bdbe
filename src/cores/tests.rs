use std::cell::Cell;
use std::future::pending;
use std::sync::Arc;

use futures_lite::future::block_on;
use tidemark_engine::model::{ShardGroupId, ShardRef};
use tidemark_engine::store::{EntryKind, ForeignEntry};
use tidemark_meta::Command;

use super::calls::tests::Tasks;
use super::*;

/// A handler that blocks each request until `resumed` receives a message.
struct Slow {
    goes_on: flume::Receiver<()>,
    is_done: Rc<Cell<bool>>,
}

impl Local for Slow {
    fn field_types(&self) -> Rc<RefCell<FieldTypes>> {
        Rc::default()
    }

    fn serve(&self, _: CoreRequest) -> LocalFuture<CoreReply> {
        let (goes_on, is_done) = (self.goes_on.clone(), Rc::clone(&self.is_done));
        Box::pin(async move {
            let _ = goes_on.recv_async().await;
            is_done.set(true);
            CoreReply::Done(Ok(()))
        })
    }

    fn scan(&self, _: ScanRequest) -> LocalFuture<Result<Box<dyn PulledScan>>> {
        Box::pin(pending())
    }

    fn send_scan(
        &self,
        _: ScanRequest,
        _: flume::Sender<Result<ScanPiece>>,
        _: flume::Receiver<()>,
    ) -> LocalFuture<()> {
        Box::pin(pending())
    }
}

/// Returns the handle of core 0 and the mailbox of core 1.
fn first_of_two(tasks: &Rc<Tasks>) -> (Cores, flume::Receiver<Message>) {
    let mut ends = MeshEnd::of_all(2);
    let other = ends.pop().expect("two cores").receiver;
    let runtime = Runtime::new(Rc::clone(tasks) as _);
    (Cores::new(&ends[0], runtime, View::default(), 1, Duration::from_secs(10)), other)
}

/// Returns a request that needs about `bytes` of mailbox credit.
fn data_of(bytes: u64) -> CoreRequest {
    let shard = ShardRef { shard: ShardId(1), group: ShardGroupId(1) };
    CoreRequest::Adopt(vec![ForeignEntry {
        shard,
        wal_id: 0,
        sequence: 1,
        kind: EntryKind::Write,
        body: vec![0; bytes as usize],
    }])
}

#[test]
fn a_change_on_the_own_core_runs_to_its_end_without_its_asker() {
    let tasks = Rc::new(Tasks::default());
    let (cores, _other) = first_of_two(&tasks);
    let (go_on, goes_on) = flume::bounded(1);
    let is_done = Rc::new(Cell::new(false));
    let _ = cores.0.local.set(Rc::new(Slow { goes_on, is_done: Rc::clone(&is_done) }));
    let mut asking = Box::pin(cores.call(0, CoreRequest::Propose(Command::Found { cluster_id: 1 })));
    assert!(block_on(poll_once(&mut asking)).is_none());
    drop(asking);
    go_on.send(()).expect("the request is waiting");
    let rest = tasks.take().pop().expect("the unfinished request was spawned as a task");
    block_on(rest);
    assert!(is_done.get());
}

#[test]
fn a_word_about_the_catalogue_passes_writes_that_wait_for_room() {
    let tasks = Rc::new(Tasks::default());
    let (cores, other) = first_of_two(&tasks);
    let mut writing = Box::pin(cores.call(1, data_of(PAIR_BYTES_MAX)));
    assert!(block_on(poll_once(&mut writing)).is_none());
    assert_eq!(other.drain().count(), 1);
    for small in [
        CoreRequest::Install(Arc::default()),
        CoreRequest::Refuse(Error::Closed),
        CoreRequest::DropShards(Vec::new()),
        CoreRequest::RegisterFields { group: ShardGroupId(1), asked: Vec::new() },
    ] {
        let mut asking = Box::pin(cores.call(1, small));
        assert!(block_on(poll_once(&mut asking)).is_none());
        assert_eq!(other.drain().count(), 1, "the request must be delivered immediately");
    }
}

#[test]
fn a_small_write_does_not_pass_a_large_one_that_waits_for_room() {
    let tasks = Rc::new(Tasks::default());
    let (cores, other) = first_of_two(&tasks);
    let mut writes: Vec<_> = [PAIR_BYTES_MAX / 2, PAIR_BYTES_MAX, 100]
        .map(|bytes| Box::pin(cores.call(1, data_of(bytes))))
        .into_iter()
        .collect();
    for write in &mut writes {
        assert!(block_on(poll_once(write)).is_none());
    }
    assert_eq!(other.drain().count(), 1, "the other two writes must wait in order");
}
