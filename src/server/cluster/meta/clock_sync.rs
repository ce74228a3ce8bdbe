//! Keeps the hybrid logical clock (HLC) from going backward across restarts, regardless of the wall clock.
//!
//! A node promises its peers that it will send no write below some timestamp, and replicas then refuse such
//! writes. A node that started with its clock behind would break that promise.
//! Before serving, a node therefore adopts the clock of any peer whose clock is initialized.
//!
//! If no peer responds, the node starts from its *ceiling*: a persisted upper bound on its promises,
//! which is kept some seconds ahead of the clock while the cluster is being written. The ceiling is the last
//! resort because it puts the node's clock ahead. Until the peers have observed that clock, this node's
//! writes take precedence over writes that the peers accept later.
//!
//! [`RpcMethod::SyncClock`]: the request is the caller's timestamp as a varint. The response is the peer's
//! timestamp, or `None` if its clock is not initialized yet.

use std::time::Duration;

use tidemark_engine::Result;
use tidemark_engine::disk::Disk;
use tidemark_engine::journal::{Journal, JournalOptions};
use tidemark_engine::model::binary::{decode_exact, decode_prefix, encode};
use tidemark_engine::task::join::join_all;

use super::raft_transport::MetaService;
use crate::cluster::{Nodes, RpcMethod};
use crate::cores::Cores;

/// Holds a journal whose last record is the ceiling. Does not exist if the node has never had peers.
const DIR: &str = "ceiling";

/// When a node needs a promise within `CEILING_MARGIN_NS` of the ceiling, the ceiling is moved to
/// `CEILING_LEAD_NS` ahead of the clock. An idle cluster needs none, and so writes nothing.
const CEILING_LEAD_NS: u64 = 30_000_000_000;
const CEILING_MARGIN_NS: u64 = 10_000_000_000;

/// Size at which the journal is replaced by its last record: about once an hour.
const JOURNAL_BYTES_MAX: u64 = 1 << 20;

/// An unreachable peer delays startup by twice this timeout, because there are two exchanges.
const RPC_TIMEOUT: Duration = Duration::from_millis(400);

/// Initializes the clock. Must run on core 0 before any write gets its version (its HLC timestamp and node
/// ID).
pub(crate) async fn initialize<D: Disk>(
    cores: &Cores,
    nodes: &dyn Nodes,
    meta_service: &MetaService,
    disk: &D,
) -> Result<()> {
    let others =
        meta_service.meta_with_current_addresses().nodes.into_iter().filter(|node| node.id.0 != cores.node());
    let addresses: Vec<String> = others.map(|node| node.tcp_address).collect();
    if !exchange(cores, nodes, &addresses).await && !disk.list(DIR).await?.is_empty() {
        let (journal, ceiling) = open(disk).await?;
        journal.close().await?;
        cores.observe_timestamp(ceiling);
    }
    meta_service.enable_clock_sync(cores);
    // If two nodes start concurrently, this second exchange lets the later one see the other's clock.
    exchange(cores, nodes, &addresses).await;
    Ok(())
}

/// Sends this node's timestamp to the peers and observes theirs. Returns true if any peer returned one.
async fn exchange(cores: &Cores, nodes: &dyn Nodes, addresses: &[String]) -> bool {
    let exchange_with = async |address: &String| {
        let request = nodes.call_at(
            address.clone(),
            RpcMethod::SyncClock,
            encode(&cores.next_version().0),
            RPC_TIMEOUT,
        );
        let response = cores.runtime().timeout(RPC_TIMEOUT, request).await?.ok()?;
        decode_prefix::<Option<u64>>(&response).ok()?.inspect(|timestamp| cores.observe_timestamp(*timestamp))
    };
    join_all(addresses.iter().map(exchange_with).collect()).await.iter().any(Option::is_some)
}

/// Handles [`RpcMethod::SyncClock`]. `cores` is `None` until the clock is initialized. Returns `None` if the
/// request cannot be decoded.
pub(crate) fn serve(cores: Option<&Cores>, body: &[u8]) -> Option<Vec<u8>> {
    let timestamp = decode_prefix(body).ok()?;
    Some(encode(&cores.map(|cores| {
        cores.observe_timestamp(timestamp);
        cores.next_version().0
    })))
}

/// Keeps the persisted ceiling ahead of the promises that nodes need. Runs on core 0 until shutdown.
pub(crate) async fn maintain_ceiling<D: Disk>(cores: Cores, disk: D) {
    let (mut journal, mut has_failed) = (None, false);
    loop {
        let (meta, now) = (cores.view().current(), cores.next_version().0);
        if meta.nodes.len() < 2 {
            cores.view().wait_for_index(meta.index + 1).await;
            continue;
        }
        if cores.hlc_upper_bound() < cores.promise_wanted().min(now).saturating_add(CEILING_MARGIN_NS) {
            let ceiling = now.saturating_add(CEILING_LEAD_NS);
            let saved = save(&disk, &mut journal, ceiling).await;
            match &saved {
                Ok(()) => cores.set_hlc_upper_bound(ceiling),
                Err(_) if has_failed => {}
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "failed to persist the clock's upper bound; files retain row versions until a retry \
                         succeeds"
                    )
                }
            }
            has_failed = saved.is_err();
        }
        cores.runtime().housekeeping_tick().await;
    }
}

/// Appends a ceiling to the journal, which writes one disk block. `cached_journal` keeps the journal open
/// between calls. After an error, the next call reopens it.
async fn save<D: Disk>(disk: &D, cached_journal: &mut Option<Journal<D>>, ceiling: u64) -> Result<()> {
    let journal = match cached_journal.take() {
        Some(journal) => journal,
        None => open(disk).await?.0,
    };
    let body = encode(&ceiling);
    if journal.live_bytes() < JOURNAL_BYTES_MAX && !disk.is_nearly_full().await {
        journal.append(&body).await?;
    } else {
        journal.rewrite(&[&body]).await?;
    }
    *cached_journal = Some(journal);
    Ok(())
}

/// Opens the journal. Also returns the last ceiling in it, or 0 if there is none.
async fn open<D: Disk>(disk: &D) -> Result<(Journal<D>, u64)> {
    let mut ceiling = 0;
    let on_record = |_, body: &[u8]| {
        ceiling = decode_exact(body).unwrap_or(ceiling);
        Ok(())
    };
    let (journal, report) =
        Journal::open(disk.clone(), DIR, JournalOptions::without_preallocation(), on_record).await?;
    for corruption in &report.corruptions {
        tracing::error!(
            file = corruption.file,
            offset = corruption.offset,
            reason = corruption.reason,
            "the file that stores the hybrid logical clock's upper bound is corrupt"
        );
    }
    Ok((journal, ceiling))
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use tidemark_engine::disk::sim::SimDisk;

    use super::*;

    #[test]
    fn saving_ceiling_takes_one_write_and_bounded_space() {
        futures_lite::future::block_on(async {
            let (disk, mut journal) = (SimDisk::new(1), None);
            for ceiling in 1..=600 {
                save(&disk, &mut journal, ceiling).await.expect("failed to save the ceiling");
                assert!(disk.used_bytes() <= JOURNAL_BYTES_MAX);
            }
            assert!(disk.changes() < 650, "{} changes", disk.changes());
            assert_eq!(open(&disk.crash()).await.expect("failed to open the journal").1, 600);
        });
    }
}
