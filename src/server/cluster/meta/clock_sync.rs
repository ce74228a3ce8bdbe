//! Keeps the hybrid logical clock (HLC) from going backward across restarts, regardless of the wall clock.
//!
//! A node promises its peers that it will send no write below some timestamp, and replicas then refuse such
//! writes. A node that started with its clock behind would break that promise. Before serving, a node
//! therefore adopts the clock of any peer whose clock is initialized, and passes its own saved [`Ceiling`].
//!
//! The clock never jumps to a ceiling that is still in the future. The node's writes would then outlive later
//! deletes on other nodes, and its deletes would remove their later writes. Nor may it fall behind the peers'
//! clocks, so a node that reaches none of them [extrapolates](Ceiling::extrapolate) its saved clock.
//!
//! Only clocks that may have versioned writes are compared. A new process starts at system time, which can be
//! ahead of all running HLCs without any fault, because they ignore steps of the system clock.
//!
//! [`RpcMethod::SyncClock`]: the request is the caller's timestamp and the one that its previous process has
//! [reached](Ceiling::reached), as varints. Release b23b4cde omits the second. The response is the peer's
//! timestamp from before the request, or `None` if its clock is not initialized yet.

use std::cell::RefCell;
use std::time::Duration;

use tidemark_engine::model::binary::{decode_prefix, encode};
use tidemark_engine::task::join::join_all;

use super::ceiling::Ceiling;
use super::raft_transport::MetaService;
use crate::cluster::{Nodes, RpcMethod};
use crate::cores::{CLOCK_ERROR_MAX_NS, Cores};

/// An unreachable peer delays startup by twice this timeout, because there are two exchanges.
const RPC_TIMEOUT: Duration = Duration::from_millis(400);

/// The reason that clients get with their 503.
const NO_PEER: &str = "no peer responds, so it waits up to 30 s for its saved clock ceiling to pass";

/// Initializes the clock. Must run on core 0 before any write gets its version (its HLC timestamp and node
/// ID). Returns true if a peer's clock shows that the previous process may have had a wrong one.
pub(crate) async fn initialize(
    cores: &Cores,
    nodes: &dyn Nodes,
    meta_service: &MetaService,
    ceiling: Ceiling,
    waiting_for: &RefCell<Option<String>>,
) -> bool {
    let meta = meta_service.meta_with_current_addresses();
    // These have certainly passed, but a peer that has just started may not know that.
    let removals = meta.removals.iter().map(|removal| removal.version.0);
    cores.observe_timestamp(removals.fold(ceiling.saved_at(), u64::max));
    let others = meta.nodes.into_iter().filter(|node| node.id.0 != cores.node());
    let addresses: Vec<String> = others.map(|node| node.tcp_address).collect();
    let before = ceiling.extrapolate(cores.runtime());
    let peer_clock = exchange(cores, nodes, &addresses, ceiling).await;
    let (has_peer, after) = (peer_clock.is_some(), ceiling.extrapolate(cores.runtime()));
    if !has_peer {
        cores.observe_timestamp(after);
        waiting_for.replace(Some(NO_PEER.to_owned()));
    }
    let origin = || cores.next_version().0.saturating_sub(cores.runtime().monotonic_ns());
    let resumed = origin();
    // A rolling upgrade would otherwise wait up to 30 s for each node.
    if !(has_peer && ceiling.is_from_previous_release()) {
        wait_until(cores, ceiling.timestamp).await;
    }
    waiting_for.take();
    meta_service.enable_clock_sync(cores);
    // If two nodes start concurrently, this second exchange lets the later one see the other's clock.
    exchange(cores, nodes, &addresses, ceiling).await;
    let expected = before.saturating_sub(CLOCK_ERROR_MAX_NS)..=after.saturating_add(CLOCK_ERROR_MAX_NS);
    match peer_clock {
        Some(timestamp) => !expected.contains(&timestamp),
        // Whichever message made the first contact since, the node that was behind has jumped. If that was
        // the peer, its status reports the mismatch.
        None => origin().saturating_sub(resumed) > CLOCK_ERROR_MAX_NS,
    }
}

/// Waits until the clock has passed the ceiling. That takes at most its lead, even if the wall clock was set
/// back, because the clock has already observed the time at which it was saved.
async fn wait_until(cores: &Cores, ceiling: u64) {
    let wait = Duration::from_nanos(ceiling.saturating_sub(cores.next_version().0));
    if !wait.is_zero() {
        tracing::info!(?wait, "waiting for the saved upper bound of the clock to pass");
        cores.runtime().sleep(wait).await;
    }
    cores.observe_timestamp(ceiling);
}

/// Sends this node's timestamp to the peers and observes theirs. Returns the greatest, if any peer has one.
async fn exchange(cores: &Cores, nodes: &dyn Nodes, addresses: &[String], ceiling: Ceiling) -> Option<u64> {
    let exchange_with = async |address: &String| {
        let request = nodes.call_at(
            address.clone(),
            RpcMethod::SyncClock,
            encode(&(cores.next_version().0, ceiling.reached(cores.runtime()))),
            RPC_TIMEOUT,
        );
        let response = cores.runtime().timeout(RPC_TIMEOUT, request).await?.ok()?;
        decode_prefix::<Option<u64>>(&response).ok()?.inspect(|timestamp| cores.observe_timestamp(*timestamp))
    };
    join_all(addresses.iter().map(exchange_with).collect()).await.into_iter().flatten().max()
}

/// Handles [`RpcMethod::SyncClock`]. `cores` is `None` until the clock is initialized. Returns `None` if the
/// request cannot be decoded.
pub(crate) fn serve(cores: Option<&Cores>, body: &[u8]) -> Option<Vec<u8>> {
    let timestamp = decode_prefix(body).ok()?;
    let previous = decode_prefix::<(u64, u64)>(body).map_or(0, |(_, previous)| previous);
    Some(encode(&cores.map(|cores| {
        let own = cores.next_version().0;
        // The caller may have extrapolated from a shifted uptime, so its estimate alone moves no clock.
        cores.observe_timestamp(previous.min(timestamp));
        cores.observe_unused_timestamp(timestamp);
        own
    })))
}
