//! Shows the points of a finished write to late-write tracking and to subscriptions, and those of a new
//! write to a series gate that may defer it, and to the count of its new shard groups.

use std::cell::{Cell, RefCell};

use tidemark_line_protocol::{Sink, Step};
use tidemark_meta::RetentionPolicyInfo;

use super::backend::Backend;
use super::buffers::{BufferPool, WriteBuffers};
use super::forward_path::ForwardPath;
use super::markers::WithoutMarkers;
use super::new_groups::NewGroupProbe;
use super::router::Router;
use super::series_gate::{Admitted, DeferralProbe, SeriesGate};
use super::subscription_tap::{LineCollector, Lines};
use super::workspace::{Body, Input};
use super::{LateTracker, SubscriberQueues, WriteRequest};

pub(super) struct Observers<'a, B> {
    pub backend: &'a B,
    pub buffers: &'a BufferPool,
    pub late_tracker: &'a LateTracker,
    pub taps: &'a SubscriberQueues,
}

impl<B: Backend> Observers<'_, B> {
    /// Parses the body again if an observer needs its points. `router` has routed them.
    pub(super) async fn notify(
        &self,
        request: &WriteRequest<'_>,
        body: Body<'_>,
        path: ForwardPath,
        router: &Router,
    ) {
        if self.late_tracker.is_empty() && self.taps.is_empty() {
            return;
        }
        let Some(earliest) = router.earliest_timestamp() else { return };
        let Some(policy) = request.destination_id.and_then(|id| id.retention_policy) else { return };
        // Check for late points even if the write failed, because it may have stored some of them.
        let is_late = self.late_tracker.may_be_late(policy, earliest, request.now);
        let is_subscribed = router.may_be_stored && self.taps.has_tap_for(policy);
        if is_late {
            let recorder = || WithoutMarkers(self.late_tracker.recorder(policy, request.now));
            Box::pin(self.reparse(request, body, recorder, |_| 0)).await;
        }
        if is_subscribed {
            let published = Cell::new(0);
            let publish = |lines: Lines| {
                let earlier_bytes = self.buffers.bodies.request_limit().min(published.get());
                published.set(published.get() + lines.bytes.len() as u64);
                self.taps.publish(policy, &Lines { path: path.clone(), ..lines }, earlier_bytes);
            };
            let (gate, bytes_max) = (router.gate.as_deref(), self.buffers.memory.limit());
            let collector =
                || Admitted { gate, sink: WithoutMarkers(LineCollector::new(bytes_max, &publish)) };
            Box::pin(self.reparse(request, body, collector, |it| it.sink.0.allocated_bytes())).await;
        }
    }

    /// Returns whether `gate` defers a point of `body`.
    pub(super) async fn is_deferred(
        &self,
        request: &WriteRequest<'_>,
        body: Body<'_>,
        gate: &SeriesGate,
    ) -> bool {
        let is_found = &Cell::new(false);
        if gate.may_defer() {
            self.reparse(request, body, || DeferralProbe { gate, is_found }, |_| 0).await;
        }
        is_found.get()
    }

    /// Returns whether the groups that `body` still needs would take the write of `router` past its limit.
    pub(super) async fn needs_too_many_groups(
        &self,
        request: &WriteRequest<'_>,
        body: Body<'_>,
        policy: &RetentionPolicyInfo,
        router: &Router,
    ) -> bool {
        let (starts, groups_max) = (&RefCell::default(), self.buffers.groups_max - router.groups_created);
        let probe = || NewGroupProbe { policy, window: router.window, groups_max, starts };
        let admitted = || Admitted { gate: router.gate.as_deref(), sink: probe() };
        self.reparse(request, body, admitted, |it| it.sink.allocated_bytes()).await;
        probe().is_exceeded()
    }

    /// Passes the points of `body` to a sink, which is replaced whenever memory is short.
    async fn reparse<S: Sink>(
        &self,
        request: &WriteRequest<'_>,
        body: Body<'_>,
        new_sink: impl Fn() -> S,
        sink_bytes: impl Fn(&S) -> usize,
    ) {
        let WriteBuffers { scratch, mut router, mut memory } = self.buffers.take();
        let (mut input, mut sink) = (Input::new(body, request, scratch), new_sink());
        loop {
            let step = input.step(&mut sink);
            let bytes = input.allocated_bytes() + router.allocated_bytes() + sink_bytes(&sink);
            if !self.buffers.charge(&mut memory, bytes) {
                input.release_memory();
                router.release_memory();
                sink = new_sink();
                memory.set(input.allocated_bytes() as u64);
            }
            if step != Step::More {
                break;
            }
            self.backend.yield_now().await;
        }
        drop((sink, memory));
        self.buffers.put(input.finish(), router);
    }
}
