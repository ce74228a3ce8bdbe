//! The caller and callee sides of a [`Message::Call`](super::Message::Call) between two cores.
//!
//! A read-only request is cancelled when its caller goes away. A mutating request always runs to completion,
//! because dropping its future could leave the change half applied.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use tidemark_engine::{Error, Result};
use tidemark_net::pool::Reservation;
use tidemark_runtime::{LocalFuture, Priority, Runtime};

use super::cancellation::{Cancelled, part, until_cancelled};
use super::{CoreReply, CoreRequest, Message};

/// A reply that has not arrived yet. If this is dropped early, a task holds the credit until the reply
/// arrives or the request is cancelled.
pub struct Answered<'a> {
    receiver: flume::Receiver<CoreReply>,
    credit: Option<Reservation>,
    /// Cancels the request. Set only for read-only requests.
    end: Option<flume::Sender<()>>,
    cancelled: &'a Cancelled,
    runtime: &'a Runtime,
}

impl<'a> Answered<'a> {
    /// Returns the message for a request and the handle to its reply. The credit is released only when the
    /// core has replied, even if the caller is gone, because the request occupies the mailbox until then.
    pub fn to(
        request: CoreRequest,
        credit: Reservation,
        cancelled: &'a Cancelled,
        runtime: &'a Runtime,
    ) -> (Message, Self) {
        let (reply, receiver) = flume::bounded(1);
        let (end, cancel) = request.is_question().then(part).unzip();
        (
            Message::Call { request, reply, cancel },
            Self { receiver, credit: Some(credit), end, cancelled, runtime },
        )
    }

    pub async fn wait(mut self) -> Result<CoreReply> {
        let reply = self.receiver.recv_async().await.map_err(|_| Error::Closed);
        self.credit = None;
        reply
    }
}

impl Drop for Answered<'_> {
    fn drop(&mut self) {
        let Some(credit) = self.credit.take() else { return };
        if let Some(end) = &self.end {
            self.cancelled.add(end);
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
pub struct ToItsEnd<'a> {
    work: Option<LocalFuture<CoreReply>>,
    priority: Priority,
    runtime: &'a Runtime,
}

impl<'a> ToItsEnd<'a> {
    pub fn new(work: LocalFuture<CoreReply>, priority: Priority, runtime: &'a Runtime) -> Self {
        Self { work: Some(work), priority, runtime }
    }
}

impl Future for ToItsEnd<'_> {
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

impl Drop for ToItsEnd<'_> {
    fn drop(&mut self) {
        if let Some(work) = self.work.take() {
            self.runtime.spawn(self.priority, async move {
                work.await;
            });
        }
    }
}

/// Runs a request and sends its reply. Stops early if a read-only request is cancelled.
pub async fn answer(
    served: impl Future<Output = CoreReply>,
    reply: flume::Sender<CoreReply>,
    cancel: Option<flume::Receiver<()>>,
) {
    let answered = async {
        let _ = reply.send(served.await);
    };
    match cancel {
        None => answered.await,
        Some(cancel) => until_cancelled(answered, cancel).await,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::cell::{Cell, RefCell};
    use std::future::pending;
    use std::rc::Rc;
    use std::time::Duration;

    use futures_lite::future::{block_on, poll_once, zip};
    use tidemark_engine::model::TimeRange;
    use tidemark_engine::scan::request::{CatalogKind, CatalogReply, CatalogRequest};
    use tidemark_net::pool::Pool;
    use tidemark_runtime::Door;

    use super::*;

    /// A runtime that collects spawned tasks without running them.
    #[derive(Default)]
    pub struct Tasks(RefCell<Vec<LocalFuture<()>>>);

    impl Tasks {
        pub fn take(&self) -> Vec<LocalFuture<()>> {
            self.0.take()
        }
    }

    impl Door for Tasks {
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

    fn question() -> CoreRequest {
        CoreRequest::Catalog(CatalogRequest {
            shards: Vec::new(),
            measurements: None,
            time: TimeRange::ALL,
            series: None,
            what: CatalogKind::Measurements,
            limit: 0,
            budget_bytes: 0,
        })
    }

    /// The caller's side of a call. Each test plays the serving core.
    struct Asked {
        tasks: Rc<Tasks>,
        runtime: Runtime,
        cancelled: Cancelled,
        credits: Pool,
    }

    impl Asked {
        fn new() -> Self {
            let tasks = Rc::new(Tasks::default());
            let runtime = Runtime::new(tasks.clone());
            Self { tasks, runtime, cancelled: Cancelled::default(), credits: Pool::new(100) }
        }

        fn ask(&self, request: CoreRequest) -> (Message, Answered<'_>) {
            let credit = self.credits.try_reserve(60).expect("credit is available");
            Answered::to(request, credit, &self.cancelled, &self.runtime)
        }
    }

    fn served(message: Message, work: impl Future<Output = CoreReply>) -> impl Future<Output = ()> {
        let Message::Call { reply, cancel, .. } = message else { panic!("expected Message::Call") };
        answer(work, reply, cancel)
    }

    #[test]
    fn a_question_whose_asker_is_gone_ends_and_is_waited_for() {
        let asked = Asked::new();
        let (message, answered) = asked.ask(question());
        let mut serving = Box::pin(served(message, pending()));
        assert!(block_on(poll_once(&mut serving)).is_none());
        drop(answered);
        assert!(
            block_on(poll_once(asked.cancelled.are_over())).is_none(),
            "the request may still hold memory"
        );
        block_on(zip(asked.cancelled.are_over(), serving));
        let keeps_credit = asked.tasks.0.borrow_mut().pop().expect("a task keeps the credit");
        assert_eq!(asked.credits.used(), 60);
        block_on(keeps_credit);
        assert_eq!(asked.credits.used(), 0);
    }

    #[test]
    fn a_question_that_was_answered_is_not_waited_for() {
        let asked = Asked::new();
        let (message, answered) = asked.ask(question());
        let work = async { CoreReply::Catalog(Ok(CatalogReply::Measurements(Vec::new()))) };
        let (reply, ()) = block_on(zip(answered.wait(), served(message, work)));
        assert!(matches!(reply, Ok(CoreReply::Catalog(Ok(_)))));
        assert!(asked.cancelled.is_empty() && asked.tasks.0.borrow().is_empty());
        assert_eq!(asked.credits.used(), 0);
    }

    #[test]
    fn a_change_runs_to_its_end_without_its_asker() {
        let asked = Asked::new();
        let (message, answered) = asked.ask(CoreRequest::Refuse(Error::Closed));
        let (is_wanted, is_done) = (flume::bounded(1), Cell::new(false));
        let work = async {
            let _ = is_wanted.1.recv_async().await;
            is_done.set(true);
            CoreReply::Done(Ok(()))
        };
        let mut serving = Box::pin(served(message, work));
        drop(answered);
        assert!(block_on(poll_once(&mut serving)).is_none());
        is_wanted.0.send(()).expect("the request is waiting");
        block_on(serving);
        assert!(is_done.get() && asked.cancelled.is_empty());
    }
}
