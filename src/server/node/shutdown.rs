//! The time limits of a shutdown, and the steps in which a core waits for its work to finish.
//!
//! ```text
//! signal  drain period   0 s                      20 s                                            30 s
//!   │ fail /ready, serve │ finish requests, scans │ cancel │ deliver │ resign │ close RPC │ flush │ exit
//! ```
//!
//! Each step ends as soon as its work is done. Until the RPC port closes, the node stores the writes of other
//! nodes and takes part in Raft.

use std::time::Duration;

use futures_lite::future::zip;
use tidemark_net::http1::Connections;
use tidemark_runtime::Runtime;

use super::accept::Listeners;
use super::services::Services;
use crate::cluster::Server;
use crate::input::shutdown::Shutdown;
use crate::service::subscriber::Subscriber;

/// Time limit for a clean shutdown, after which the process exits.
pub(super) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// How long running requests, and the scans of other nodes, may take to finish.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// How much of the remaining [`DRAIN_TIMEOUT`] subscriptions may take to send their queues.
const SUBSCRIPTIONS_TIMEOUT: Duration = Duration::from_secs(5);

/// The limit for each of three steps that normally take one round trip: sending the errors of canceled
/// queries, delivering acknowledged writes, and the peers' closing of their connections.
const ROUND_TRIP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a leader may take to persist its late ranges and transfer its leadership. Neither can succeed if
/// the other nodes have already stopped.
pub(super) const RESIGN_TIMEOUT: Duration = Duration::from_secs(3);

/// The part of [`RESIGN_TIMEOUT`] for the late ranges, which queue behind a running continuous query.
pub(super) const LATE_RANGES_TIMEOUT: Duration = Duration::from_secs(RESIGN_TIMEOUT.as_secs() - 1);

/// How long a store may spend flushing its caches, and the time that it must leave for closing the journals.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(15);
const CLOSE_RESERVE: Duration = Duration::from_secs(3);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A lower bound on the socket events that the reactor collects before it fires a timer.
const EVENTS_PER_TIMER_MIN: usize = 128;

const _: () = assert!(
    DRAIN_TIMEOUT.as_secs()
        + 3 * ROUND_TRIP_TIMEOUT.as_secs()
        + RESIGN_TIMEOUT.as_secs()
        + CLOSE_RESERVE.as_secs()
        < SHUTDOWN_TIMEOUT.as_secs()
);

/// Takes no new work, and waits for this core's requests, inputs, scans and subscriptions.
pub(super) async fn drain(
    services: &Services,
    listeners: Listeners,
    inputs: &Shutdown,
    subscriber: Option<&Subscriber>,
) {
    let Services { cores, executor, connections, .. } = services;
    let (runtime, remote_reads) = (cores.runtime(), executor.fan_out().remote_reads());
    let started_ns = runtime.monotonic_ns();
    let time_left =
        || DRAIN_TIMEOUT.saturating_sub(Duration::from_nanos(runtime.monotonic_ns() - started_ns));
    drop(listeners);
    remote_reads.close();
    let requests = async {
        close_connections(runtime, connections).await;
        // Any core's listener may assign a connection to this core, where it is open only after a handshake.
        wait_until(runtime, time_left(), || cores.listeners().sum() == 0).await;
        let has_none_assigned = || cores.connections().get(cores.this()) == 0;
        wait_until(runtime, time_left().min(ROUND_TRIP_TIMEOUT), has_none_assigned).await;
        let is_idle = || connections.open_count() == 0 && remote_reads.running() == 0;
        if !wait_until(runtime, time_left(), is_idle).await {
            let (connections, scans) = (connections.open_count(), remote_reads.running());
            tracing::warn!(connections, scans, "timed out waiting for requests to finish; canceling them");
        }
        executor.tracker().cancel_all();
        wait_until(runtime, ROUND_TRIP_TIMEOUT, || connections.open_count() == 0).await;
    };
    let inputs = async {
        if runtime.timeout(DRAIN_TIMEOUT, inputs.finish()).await.is_none() {
            tracing::warn!("timed out waiting for listeners to write their last points; some may be lost");
        }
    };
    zip(requests, inputs).await;
    wait_until(runtime, time_left().min(SUBSCRIPTIONS_TIMEOUT), || {
        !subscriber.is_some_and(Subscriber::is_delivering)
    })
    .await;
    // A write is acknowledged before every replica has it. The others would lack it until this node is back.
    wait_until(runtime, ROUND_TRIP_TIMEOUT, || cores.in_flight().is_idle()).await;
}

/// Makes each connection close once it has answered the request that has arrived, if any.
async fn close_connections(runtime: &Runtime, connections: &Connections) {
    connections.disable_keep_alive();
    // A socket seems empty until the reactor has seen its event. Connections that were just accepted also
    // need a turn before they count as open.
    for _ in 0..=connections.open_count() / EVENTS_PER_TIMER_MIN {
        runtime.sleep(Duration::from_millis(1)).await;
    }
    connections.begin_shutdown();
}

/// Closes the RPC port. A peer closes its connections once it has received all its responses.
pub(super) async fn stop_rpc(runtime: &Runtime, server: &Server) {
    server.begin_shutdown();
    wait_until(runtime, ROUND_TRIP_TIMEOUT, || server.connection_count() == 0).await;
}

/// Returns how long a store may flush its caches, `elapsed` after the drain began.
pub(super) fn flush_timeout(elapsed: Duration) -> Duration {
    SHUTDOWN_TIMEOUT.saturating_sub(elapsed + CLOSE_RESERVE).min(FLUSH_TIMEOUT)
}

/// Polls until `condition` is true. Returns `false` on timeout.
async fn wait_until(runtime: &Runtime, timeout: Duration, condition: impl Fn() -> bool) -> bool {
    let polling = async {
        while !condition() {
            runtime.sleep(POLL_INTERVAL).await;
        }
    };
    runtime.timeout(timeout, polling).await.is_some()
}
