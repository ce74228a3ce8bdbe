//! The clock of versions never goes back over a restart, whatever the wall clock says.
//!
//! Owners take a write that is older than their mark for one that was sent twice. A node that began behind the others would have its
//! writes acknowledged and left out. So before it serves it takes over the clock of any node that has set its own. If none answers it
//! begins at its *ceiling*: a clock some seconds ahead, which it keeps on disk, and which no mark passes ([`watch`](super::watch)).
//! The ceiling is the last resort, since the writes of a node that is ahead win over later ones until the others have heard it.
//!
//! [`Call::Clock`]: asked varint the asker's clock, answered option the clock; none while it is not set.

use std::time::Duration;

use tidemark_engine::Result;
use tidemark_engine::disk::Disk;
use tidemark_engine::journal::{Journal, JournalOptions};
use tidemark_engine::model::coded::{bytes_of, whole};
use tidemark_engine::together::together;

use super::raft_link::CatalogueCalls;
use super::{Call, Nodes};
use crate::cores::Cores;

/// A journal whose last record counts. A node that never had others beside it has none.
const FOLDER: &str = "ceiling";

/// How far a new ceiling is ahead, and how near the clock comes before it is raised, ns.
const AHEAD_NS: u64 = 30_000_000_000;
const NEAR_NS: u64 = 10_000_000_000;

/// Size at which the journal is replaced by its last record: about once an hour.
const JOURNAL_BYTES_MAX: u64 = 1 << 20;

/// A start waits twice as long for a node whose machine is gone.
const ANSWER_MAX: Duration = Duration::from_millis(400);

/// On core 0, before anything gets a version.
pub async fn set<D: Disk>(cores: &Cores, nodes: &dyn Nodes, calls: &CatalogueCalls, disk: &D) -> Result<()> {
    let others = calls.present().nodes.into_iter().filter(|node| node.id.0 != cores.node());
    let addresses: Vec<String> = others.map(|node| node.tcp_address).collect();
    if !exchange(cores, nodes, &addresses).await && !disk.list(FOLDER).await?.is_empty() {
        let (journal, ceiling) = open(disk).await?;
        journal.close().await?;
        cores.see_clock(ceiling);
    }
    calls.tell_clock_of(cores);
    // Of two nodes that start together the later one finds the other's clock set.
    exchange(cores, nodes, &addresses).await;
    Ok(())
}

/// Tells others this node's clock and takes over theirs; whether any of them has one.
async fn exchange(cores: &Cores, nodes: &dyn Nodes, addresses: &[String]) -> bool {
    let ask = async |address: &String| {
        let call = nodes.call_at(address.clone(), Call::Clock, bytes_of(&cores.version().0), ANSWER_MAX);
        let answer = cores.runtime().timeout(ANSWER_MAX, call).await?.ok()?;
        whole::<Option<u64>>(&answer).ok()?.inspect(|clock| cores.see_clock(*clock))
    };
    together(addresses.iter().map(ask).collect()).await.iter().any(Option::is_some)
}

/// Answers [`Call::Clock`], without `cores` while the clock is not set. `None`: the body is of another release.
pub(super) fn serve(cores: Option<&Cores>, body: &[u8]) -> Option<Vec<u8>> {
    let clock = whole(body).ok()?;
    Some(bytes_of(&cores.map(|cores| {
        cores.see_clock(clock);
        cores.version().0
    })))
}

/// On core 0, as long as the node runs.
pub async fn keep_ceiling<D: Disk>(cores: Cores, disk: D) {
    let (mut journal, mut has_failed) = (None, false);
    loop {
        let (data, clock) = (cores.view().current(), cores.version().0);
        if data.nodes.len() < 2 {
            cores.view().reached(data.index + 1).await;
            continue;
        }
        if cores.ceiling() < clock.saturating_add(NEAR_NS) {
            let ceiling = clock.saturating_add(AHEAD_NS);
            let saved = save(&disk, &mut journal, ceiling).await;
            match &saved {
                Ok(()) => cores.set_ceiling(ceiling),
                Err(_) if has_failed => {}
                Err(error) => {
                    tracing::warn!(%error, "the clock is not saved: files keep versions until it is")
                }
            }
            has_failed = saved.is_err();
        }
        cores.runtime().beat().await;
    }
}

/// Appends a ceiling, which costs one block. `kept` holds the journal between calls; after an error it is opened again.
async fn save<D: Disk>(disk: &D, kept: &mut Option<Journal<D>>, ceiling: u64) -> Result<()> {
    let journal = match kept.take() {
        Some(journal) => journal,
        None => open(disk).await?.0,
    };
    let body = bytes_of(&ceiling);
    if journal.live_bytes() < JOURNAL_BYTES_MAX {
        journal.append(&body).await?;
    } else {
        journal.rewrite(&[&body]).await?;
    }
    *kept = Some(journal);
    Ok(())
}

async fn open<D: Disk>(disk: &D) -> Result<(Journal<D>, u64)> {
    let mut ceiling = 0;
    let take = |_, body: &[u8]| {
        ceiling = whole(body).unwrap_or(ceiling);
        Ok(())
    };
    let (journal, report) = Journal::open(disk.clone(), FOLDER, JournalOptions::growing(), take).await?;
    for damage in &report.damages {
        tracing::error!(
            file = damage.file,
            offset = damage.offset,
            what = damage.what,
            "saved clock damaged"
        );
    }
    Ok((journal, ceiling))
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use tidemark_engine::disk::sim::SimDisk;

    use super::*;

    #[test]
    fn saving_the_ceiling_is_one_write_and_takes_bounded_room() {
        futures_lite::future::block_on(async {
            let (disk, mut journal) = (SimDisk::new(1), None);
            for ceiling in 1..=600 {
                save(&disk, &mut journal, ceiling).await.expect("saved");
                assert!(disk.used_bytes() <= JOURNAL_BYTES_MAX);
            }
            assert!(disk.changes() < 650, "{} changes", disk.changes());
            assert_eq!(open(&disk.crash()).await.expect("opens").1, 600);
        });
    }
}
