//! Sets the hybrid logical clock (HLC) of a new process.
//!
//! The process continues the clock of the previous one unless the machine has rebooted, and adopts the clock
//! of any peer that has one. Only if it can do neither does it use system time, which starts a new
//! [generation](crate::cores::clock_history).
//!
//! It then waits for its saved [`Ceiling`] to pass, because it has promised to send no write below that. If
//! it jumped there instead, its writes would outlive later deletes on other nodes.
//!
//! [`RpcMethod::SyncClock`]: the request is a [`Request`]. The response is `None` if the peer's clock is not
//! set yet, or else its timestamp and [`ClockHistory`]. Release 0.1.2 sends only the first field of each.

use std::cell::RefCell;
use std::time::Duration;

use tidemark_engine::binary_struct;
use tidemark_engine::data::binary::{decode_prefix, encode};
use tidemark_engine::task::join::join_all;

use super::ceiling::Ceiling;
use super::raft_transport::MetaService;
use crate::cluster::{Nodes, RpcMethod};
use crate::cores::clock_history::{ClockHistory, Generation};
use crate::cores::{CLOCK_ERROR_MAX_NS, Cores};

/// Covers up to five round trips, because each exchange opens a connection. An unreachable peer delays
/// startup by twice this timeout, because there are two exchanges.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason that clients get with their 503.
const NO_PEER: &str = "no peer responds, so it waits up to 30 s for its saved clock ceiling to pass";

/// Two clocks drift apart by at most 200 ppm, twice the tolerance of a cheap crystal.
const ELAPSED_PER_DRIFT: u64 = 5_000;

/// The caller's own clock. It leaves out what it has adopted, or two peers could become equal through it
/// without noticing that they differed.
#[derive(Clone, Copy)]
struct Request {
    /// The same as `previous`, or an estimate that has versioned nothing yet.
    timestamp: u64,
    /// A timestamp that the previous process's clock has reached by now, and its generation.
    previous: u64,
    generation: Generation,
    /// How far that clock can have drifted since it was saved.
    drift_ns: u64,
    /// Its last reading, if the process stopped cleanly.
    stopped_at: Option<u64>,
    /// False after a reboot, when `previous` is only a lower bound.
    is_continued: bool,
}

binary_struct!(Request { timestamp, previous, generation, drift_ns, stopped_at, is_continued });

impl Request {
    /// Observes the caller's previous clock on the peer, or the peer's on the caller. Whichever is behind
    /// records the mismatch. A clock that both once shared may have drifted while the caller was down.
    fn compare(self, cores: &Cores, timestamp: u64, peer: Generation) {
        let drift_ns = if peer == self.generation { self.drift_ns } else { 0 };
        cores.observe_timestamp(timestamp.saturating_sub(drift_ns));
        cores.observe_unused_timestamp(timestamp);
    }

    /// Returns whether the caller stopped before the peer's generation started, by timestamp and by elapsed
    /// time. Their versions are then in order, however the clocks differ.
    fn stopped_before(self, peer_now: u64, peer: ClockHistory) -> bool {
        let age_ns = peer_now.saturating_sub(peer.started_at);
        peer.generation.follows(self.generation)
            && !self.generation.skips_to(peer.generation)
            && self
                .stopped_at
                .is_some_and(|at| at < peer.started_at && age_ns < self.previous.saturating_sub(at))
    }
}

/// Sets the clock. Must run on core 0 before any write gets its version (its HLC timestamp and node ID).
pub(crate) async fn initialize(
    cores: &Cores,
    nodes: &dyn Nodes,
    meta_service: &MetaService,
    ceiling: Ceiling,
    waiting_for: &RefCell<Option<String>>,
) {
    let (clock, runtime) = (cores.clock(), cores.runtime());
    let meta = meta_service.meta_with_current_addresses();
    // These have certainly passed, but a peer that has just started may not know that.
    let removals = meta.removals.iter().map(|removal| removal.version.timestamp);
    cores.observe_timestamp(removals.fold(ceiling.saved_at(), u64::max));
    let others = meta.nodes.into_iter().filter(|node| node.id.0 != cores.node());
    let addresses: Vec<String> = others.map(|node| node.tcp_address).collect();
    let is_continued = resume(cores, ceiling);
    let origin = || cores.next_version().timestamp.saturating_sub(runtime.monotonic_ns());
    let (previous_origin, generation) = (origin(), ceiling.history().generation);
    let rebooted_at = (!is_continued).then(|| ceiling.timestamp.max(cores.next_version().timestamp));
    let exchange_with_all = async |own_origin: u64| {
        let [timestamp, previous] =
            [own_origin, previous_origin].map(|it| it.saturating_add(runtime.monotonic_ns()));
        let drift_ns = previous.saturating_sub(ceiling.saved_at()) / ELAPSED_PER_DRIFT;
        let request = Request {
            timestamp,
            previous,
            generation,
            drift_ns,
            stopped_at: ceiling.stopped_at(),
            is_continued,
        };
        let exchanges = addresses.iter().map(|it| exchange(cores, nodes, it, request, rebooted_at));
        join_all(exchanges.collect()).await.into_iter().flatten().max()
    };
    let round_trip_ns = exchange_with_all(previous_origin).await;
    let (has_peer, mut own_origin, mut history) = (round_trip_ns.is_some(), previous_origin, clock.history());
    if !has_peer && !is_continued {
        cores.observe_unused_timestamp(ceiling.estimated(runtime));
        (own_origin, history.generation) = (origin(), generation.next(runtime.random()));
        history.started_at = cores.next_version().timestamp;
    }
    history.generation = history.generation.max(Generation::FIRST);
    clock.merge_history(history, runtime.monotonic_ns());
    waiting_for.replace((!has_peer).then(|| NO_PEER.to_owned()));
    // A rolling upgrade would otherwise wait up to 30 s for each node.
    if !(has_peer && ceiling.is_from_previous_release()) {
        wait_until(cores, ceiling.timestamp).await;
    }
    waiting_for.take();
    meta_service.enable_clock_sync(cores);
    // If two nodes start concurrently, this second exchange lets the later one see the other's clock.
    clock.record_accuracy(exchange_with_all(own_origin).await.or(round_trip_ns).unwrap_or(0));
}

/// Continues the previous process's clock. After a reboot, keeps only its last mismatch and returns false.
fn resume(cores: &Cores, ceiling: Ceiling) -> bool {
    let (clock, found) = (cores.clock(), cores.next_version().timestamp);
    clock.record_mismatch(ceiling.history().last_mismatch);
    let Some(timestamp) = ceiling.continued(cores.runtime()) else { return false };
    cores.observe_unused_timestamp(timestamp);
    clock.merge_history(ceiling.history(), cores.runtime().monotonic_ns());
    clock.record_accuracy(0);
    // The files or the metadata have a version from a clock that is ahead. A single node has system time.
    if found.saturating_sub(timestamp) > CLOCK_ERROR_MAX_NS && cores.view().current().nodes.len() > 1 {
        clock.record_mismatch(found);
    }
    true
}

/// Waits until the clock has passed the ceiling. That takes at most its lead, even if the wall clock was set
/// back, because the clock has already observed the time at which it was saved.
async fn wait_until(cores: &Cores, ceiling: u64) {
    let wait = Duration::from_nanos(ceiling.saturating_sub(cores.next_version().timestamp));
    if !wait.is_zero() {
        tracing::info!(?wait, "waiting for the saved upper bound of the clock to pass");
        cores.runtime().sleep(wait).await;
    }
    cores.observe_timestamp(ceiling);
}

/// Exchanges clocks with a peer. Returns the round trip in nanoseconds, if the peer has a clock.
/// `rebooted_at` is the last timestamp that this node knows from before its reboot.
async fn exchange(
    cores: &Cores,
    nodes: &dyn Nodes,
    address: &str,
    request: Request,
    rebooted_at: Option<u64>,
) -> Option<u64> {
    let (runtime, sent_ns) = (cores.runtime(), cores.runtime().monotonic_ns());
    let call = nodes.call_at(address.to_owned(), RpcMethod::SyncClock, encode(&request), RPC_TIMEOUT);
    let response = runtime.timeout(RPC_TIMEOUT, call).await?.ok()?;
    let timestamp = decode_prefix::<Option<u64>>(&response).ok()??;
    let (_, history) = decode_prefix::<(Option<u64>, ClockHistory)>(&response).unwrap_or_default();
    if request.stopped_before(timestamp, history) {
        cores.observe_unused_timestamp(timestamp);
        cores.clock().merge_history(history, runtime.monotonic_ns());
    } else {
        request.compare(cores, timestamp, history.generation);
        // The reboot has ended a generation that this peer never saw.
        if !request.is_continued && request.generation.is_new_to(history.generation) {
            cores.clock().record_mismatch(cores.next_version().timestamp);
        }
        // With no clock left to compare, the timestamps decide, as in any cold start.
        let is_earlier = rebooted_at.is_some_and(|at| at < history.started_at);
        match is_earlier && !request.generation.skips_to(history.generation) {
            true => cores.clock().merge_history(history, runtime.monotonic_ns()),
            false => cores.clock().rejoin(request.generation, history, runtime.monotonic_ns()),
        }
    }
    Some(runtime.monotonic_ns() - sent_ns)
}

/// Handles [`RpcMethod::SyncClock`]. `cores` is `None` until the clock is initialized. Returns `None` if the
/// request cannot be decoded.
pub(crate) fn serve(cores: Option<&Cores>, body: &[u8]) -> Option<Vec<u8>> {
    let timestamp = decode_prefix(body).ok()?;
    Some(encode(&cores.map(|cores| {
        if let Ok(request) = decode_prefix::<Request>(body) {
            let own = cores.clock().history().generation;
            request.compare(cores, request.previous, own);
            // The majority may have used that generation, which can no longer be compared.
            if !request.is_continued && request.generation.follows(own) && !cores.has_steady_lease() {
                cores.clock().record_superseded(cores.runtime().monotonic_ns());
            }
        }
        cores.observe_unused_timestamp(timestamp);
        (cores.next_version().timestamp, cores.clock().history())
    })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stop_must_precede_the_next_generation_by_timestamp_and_by_elapsed_time() {
        let (first, second) = (Generation::FIRST, Generation::FIRST.next(0));
        let check = |stopped_at: Option<u64>, generation: Generation, started_at: u64, peer_now: u64| {
            let request = Request {
                timestamp: 1_000,
                previous: 1_000,
                generation: first,
                drift_ns: 0,
                stopped_at,
                is_continued: true,
            };
            request.stopped_before(peer_now, ClockHistory { generation, started_at, last_mismatch: 0 })
        };
        assert!(check(Some(100), second, 500, 1_000));
        assert!(check(Some(100), second, 5_000, 5_899));
        assert!(!check(Some(100), second, 5_000, 5_900), "a fast clock that overlapped");
        assert!(!check(Some(100), second, 100, 200), "a slow clock");
        assert!(!check(None, second, 500, 1_000), "a crash");
        assert!(!check(Some(100), first, 500, 1_000), "the same generation");
        assert!(!check(Some(100), second.next(0), 500, 1_000), "a skipped generation");
        assert!(!check(Some(100), Generation::default(), 500, 1_000), "release 0.1.2");
    }
}
