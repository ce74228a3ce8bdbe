//! The caller and callee sides of a [`Message::Call`] between two cores.
//!
//! A read-only request is cancelled when its caller goes away. A mutating request always runs to completion,
//! because dropping its future could leave the change half applied.
//!
//! A *credit* is a reservation of space in the target core's mailbox. It bounds the memory of queued
//! requests.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use tidemark_engine::{Error, Result};
use tidemark_memory::Reservation;
use tidemark_runtime::{LocalFuture, Priority, Runtime};

use super::cancellation::{CancelledWork, cancel_channel, until_cancelled};
use super::message::Message;
use super::{CoreReply, CoreRequest};

/// A reply that has not arrived yet. If this is dropped early, a spawned task holds the request's mailbox
/// credit until the reply arrives or the request is canceled.
pub(crate) struct PendingReply<'a> {
    receiver: flume::Receiver<CoreReply>,
    credit: Option<Reservation>,
    /// Cancels the request. Set only for read-only requests.
    cancel_sender: Option<flume::Sender<()>>,
    cancelled: &'a CancelledWork,
    runtime: &'a Runtime,
}

impl<'a> PendingReply<'a> {
    /// Returns the message for a request and the handle to its reply. The credit is released only when the
    /// core has replied, even if the caller is gone, because the request occupies the mailbox until then.
    pub(crate) fn for_request(
        request: CoreRequest,
        credit: Reservation,
        cancelled: &'a CancelledWork,
        runtime: &'a Runtime,
    ) -> (Message, Self) {
        let (reply, receiver) = flume::bounded(1);
        let (cancel_sender, cancel) = request.is_cancellable_read().then(cancel_channel).unzip();
        (
            Message::Call { request, reply, cancel },
            Self { receiver, credit: Some(credit), cancel_sender, cancelled, runtime },
        )
    }

    pub(crate) async fn wait(mut self) -> Result<CoreReply> {
        let reply = self.receiver.recv_async().await.map_err(|_| Error::Closed);
        self.credit = None;
        reply
    }
}

impl Drop for PendingReply<'_> {
    fn drop(&mut self) {
        let Some(credit) = self.credit.take() else { return };
        if let Some(cancel_sender) = &self.cancel_sender {
            self.cancelled.add(cancel_sender);
        }
        let receiver = self.receiver.clone();
        self.runtime.spawn(Priority::Control, async move {
            let _ = receiver.recv_async().await;
            drop(credit);
        });
    }
}

/// A mutating request on the caller's own core. The caller polls it inline; if the caller is dropped, a
/// spawned task finishes it.
pub(crate) struct RunToCompletion<'a> {
    work: Option<LocalFuture<CoreReply>>,
    priority: Priority,
    runtime: &'a Runtime,
}

impl<'a> RunToCompletion<'a> {
    pub(crate) fn new(work: LocalFuture<CoreReply>, priority: Priority, runtime: &'a Runtime) -> Self {
        Self { work: Some(work), priority, runtime }
    }
}

impl Future for RunToCompletion<'_> {
    type Output = CoreReply;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<CoreReply> {
        let Some(mut work) = self.work.take() else { return Poll::Pending };
        let polled = work.as_mut().poll(context);
        if polled.is_pending() {
            self.work = Some(work);
        }
        polled
    }
}

impl Drop for RunToCompletion<'_> {
    fn drop(&mut self) {
        if let Some(work) = self.work.take() {
            self.runtime.spawn(self.priority, async move {
                work.await;
            });
        }
    }
}

/// Runs a request and sends its reply. Stops early if a read-only request is cancelled.
pub(crate) async fn serve_call(
    work: impl Future<Output = CoreReply>,
    reply: flume::Sender<CoreReply>,
    cancel: Option<flume::Receiver<()>>,
) {
    let respond = async {
        let _ = reply.send(work.await);
    };
    match cancel {
        None => respond.await,
        Some(cancel) => until_cancelled(respond, cancel).await,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::cell::{Cell, RefCell};
    use std::future::pending;
    use std::rc::Rc;
    use std::time::Duration;

    use futures_lite::future::{block_on, poll_once, zip};
    use tidemark_engine::scan::request::{SchemaQuery, SchemaQueryKind, SchemaQueryReply};
    use tidemark_memory::Pool;
    use tidemark_model::TimeRange;
    use tidemark_runtime::RuntimeBackend;

    use super::*;

    /// A runtime that collects spawned tasks without running them.
    #[derive(Default)]
    pub struct TaskCollector(RefCell<Vec<LocalFuture<()>>>);

    impl TaskCollector {
        pub fn take(&self) -> Vec<LocalFuture<()>> {
            self.0.take()
        }
    }

    impl RuntimeBackend for TaskCollector {
        fn spawn(&self, _: Priority, task: LocalFuture<()>) {
            self.0.borrow_mut().push(task);
        }
        fn sleep(&self, _: Duration) -> LocalFuture<()> {
            Box::pin(pending())
        }
        fn wall_ns(&self) -> i64 {
            0
        }
        fn monotonic_ns(&self) -> u64 {
            0
        }
        fn random(&self) -> u64 {
            0
        }
        fn offload(&self, _: Box<dyn FnOnce() + Send>) {}
    }

    pub fn read_request() -> CoreRequest {
        CoreRequest::SchemaQuery(
            SchemaQuery {
                shards: Vec::new(),
                measurements: None,
                time: TimeRange::ALL,
                series: None,
                kind: SchemaQueryKind::Measurements,
                limit: 0,
                budget_bytes: 0,
            },
            Default::default(),
        )
    }

    /// The caller's side of a call. Each test plays the serving core.
    struct Caller {
        tasks: Rc<TaskCollector>,
        runtime: Runtime,
        cancelled: CancelledWork,
        credits: Pool,
    }

    impl Caller {
        fn new() -> Self {
            let tasks = Rc::new(TaskCollector::default());
            let runtime = Runtime::new(tasks.clone());
            Self { tasks, runtime, cancelled: CancelledWork::default(), credits: Pool::new("credits", 100) }
        }

        fn send(&self, request: CoreRequest) -> (Message, PendingReply<'_>) {
            let credit = self.credits.try_reserve(60).expect("failed to reserve credit");
            PendingReply::for_request(request, credit, &self.cancelled, &self.runtime)
        }
    }

    fn serve_message(message: Message, work: impl Future<Output = CoreReply>) -> impl Future<Output = ()> {
        let Message::Call { reply, cancel, .. } = message else { panic!("expected Message::Call") };
        serve_call(work, reply, cancel)
    }

    #[test]
    fn dropped_read_request_is_cancelled_and_awaited() {
        let caller = Caller::new();
        let (message, pending_reply) = caller.send(read_request());
        let mut serving = Box::pin(serve_message(message, pending()));
        assert!(block_on(poll_once(&mut serving)).is_none());
        drop(pending_reply);
        assert!(
            block_on(poll_once(caller.cancelled.wait_stopped())).is_none(),
            "the request may still hold memory"
        );
        block_on(zip(caller.cancelled.wait_stopped(), serving));
        let credit_task = caller.tasks.0.borrow_mut().pop().expect("no task was spawned to hold the credit");
        assert_eq!(caller.credits.used(), 60);
        block_on(credit_task);
        assert_eq!(caller.credits.used(), 0);
    }

    #[test]
    fn completed_read_request_is_not_awaited() {
        let caller = Caller::new();
        let (message, pending_reply) = caller.send(read_request());
        let work = async { CoreReply::Schema(Ok(SchemaQueryReply::Measurements(Vec::new()))) };
        let (reply, ()) = block_on(zip(pending_reply.wait(), serve_message(message, work)));
        assert!(matches!(reply, Ok(CoreReply::Schema(Ok(_)))));
        assert!(caller.cancelled.is_empty() && caller.tasks.0.borrow().is_empty());
        assert_eq!(caller.credits.used(), 0);
    }

    #[test]
    fn mutation_completes_after_caller_is_dropped() {
        let caller = Caller::new();
        let (message, pending_reply) = caller.send(CoreRequest::SetReadOnly(Error::Closed));
        let (resume, is_done) = (flume::bounded(1), Cell::new(false));
        let work = async {
            let _ = resume.1.recv_async().await;
            is_done.set(true);
            CoreReply::Done(Ok(()))
        };
        let mut serving = Box::pin(serve_message(message, work));
        drop(pending_reply);
        assert!(block_on(poll_once(&mut serving)).is_none());
        resume.0.send(()).expect("failed to resume the request");
        block_on(serving);
        assert!(is_done.get() && caller.cancelled.is_empty());
    }
}
