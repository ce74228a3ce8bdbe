//! The *ceiling*: a saved timestamp of the hybrid logical clock (HLC) that no promise of this node exceeds.
//!
//! While the cluster is being written, the ceiling is kept a few seconds ahead of the clock, so that promises
//! do not wait for the disk. A clean stop replaces it with the clock's last reading.
//!
//! A record of the journal is a ceiling, or else a 0 followed by the lead of the ceilings after it, in
//! nanoseconds. Release b23b4cde skips the second kind.

use std::time::Duration;

use futures_lite::future::or;
use tidemark_engine::Result;
use tidemark_engine::disk::{BLOCK_BYTES, Disk};
use tidemark_engine::journal::{Journal, JournalOptions};
use tidemark_engine::model::binary::{decode_exact, encode};
use tidemark_runtime::{LocalFuture, Priority};

use crate::cores::Cores;

/// Holds a journal whose last record is the ceiling. Does not exist if the node has never had peers.
const DIR: &str = "ceiling";

/// How far ahead of the clock a ceiling is saved. A node may have to wait this long after a crash, while a
/// shorter lead costs more disk writes.
const LEAD: Duration = Duration::from_secs(3);

/// The ceiling is raised when a node needs a promise this close to it: one housekeeping tick, and a second
/// for the write. A slower disk only delays the watermarks. An idle cluster needs no promises.
const MARGIN: Duration = Duration::from_secs(2);

/// The lead of release b23b4cde, which does not record it.
const UNSTATED_LEAD: Duration = Duration::from_secs(30);

/// Size at which the journal is replaced by its last record: after 256 records.
const JOURNAL_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Ceiling {
    pub timestamp: u64,
    /// How far `timestamp` was ahead of the clock when it was saved.
    lead: Duration,
}

impl Ceiling {
    fn ahead_of_clock(cores: &Cores, lead: Duration) -> Self {
        Self { timestamp: cores.next_version().0.saturating_add(lead.as_nanos() as u64), lead }
    }

    pub(super) fn is_from_previous_release(self) -> bool {
        self.lead == UNSTATED_LEAD
    }

    /// Returns what the clock read when this ceiling was saved.
    pub(super) fn saved_at(self) -> u64 {
        self.timestamp.saturating_sub(self.lead.as_nanos() as u64)
    }
}

/// Returns the saved ceiling, which is 0 if there is none.
pub(super) async fn load<D: Disk>(disk: &D) -> Result<Ceiling> {
    if disk.list(DIR).await?.is_empty() {
        return Ok(Ceiling::default());
    }
    let (journal, ceiling) = open(disk).await?;
    journal.close().await?;
    Ok(ceiling)
}

/// Starts the task that maintains the ceiling, on core 0. Awaiting the result ends the node's promises, and
/// saves the exact ceiling of a clean stop.
pub(crate) fn start<D: Disk>(cores: &Cores, disk: D) -> LocalFuture<()> {
    let ((stop, stopped), (running, finished)) = (flume::bounded(1), flume::bounded::<()>(0));
    // The task's own sender keeps it running if the result is dropped.
    let (guards, task_cores) = ((stop.clone(), running), cores.clone());
    cores.runtime().spawn(Priority::Control, async move {
        maintain(&task_cores, &disk, &stopped).await;
        drop(guards);
    });
    Box::pin(async move {
        let _ = stop.try_send(());
        let _ = finished.recv_async().await;
    })
}

async fn maintain<D: Disk>(cores: &Cores, disk: &D, stopped: &flume::Receiver<()>) {
    let (mut journal, mut has_failed) = (None, false);
    loop {
        let meta = cores.view().current();
        let (has_peers, next_index) = (meta.nodes.len() > 1, meta.index + 1);
        drop(meta);
        let wanted = cores.promise_wanted().min(cores.next_version().0);
        if has_peers && cores.hlc_upper_bound() < wanted.saturating_add(MARGIN.as_nanos() as u64) {
            let ceiling = Ceiling::ahead_of_clock(cores, LEAD);
            let saved = save(disk, &mut journal, ceiling).await;
            match &saved {
                Ok(()) => cores.set_hlc_upper_bound(ceiling.timestamp),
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
        let pause = async {
            match has_peers {
                true => cores.runtime().housekeeping_tick().await,
                false => _ = cores.view().wait_for_index(next_index).await,
            }
            false
        };
        if or(async { stopped.recv_async().await.is_ok() }, pause).await {
            break;
        }
    }
    if cores.hlc_upper_bound() > 0 {
        // This comes first, so that every promise precedes the reading of the clock.
        cores.set_hlc_upper_bound(0);
        // If this fails, the previous ceiling remains valid.
        let _ = save(disk, &mut journal, Ceiling::ahead_of_clock(cores, Duration::ZERO)).await;
    }
}

/// Appends a ceiling to the journal, which usually writes one disk block. `cached` keeps the journal open
/// between calls, with the lead that it states. After an error, the next call reopens it.
async fn save<D: Disk>(
    disk: &D,
    cached: &mut Option<(Journal<D>, Duration)>,
    ceiling: Ceiling,
) -> Result<()> {
    let (journal, stated_lead) = match cached.take() {
        Some((journal, lead)) => (journal, Some(lead)),
        None => (open(disk).await?.0, None),
    };
    let (lead, timestamp) = (encode(&(0_u64, ceiling.lead.as_nanos() as u64)), encode(&ceiling.timestamp));
    if journal.live_bytes() + 2 * BLOCK_BYTES as u64 > JOURNAL_BYTES_MAX || disk.is_nearly_full().await {
        journal.rewrite(&[&lead, &timestamp]).await?;
    } else {
        if stated_lead != Some(ceiling.lead) {
            journal.append(&lead).await?;
        }
        journal.append(&timestamp).await?;
    }
    *cached = Some((journal, ceiling.lead));
    Ok(())
}

/// Opens the journal. Also returns the last ceiling in it.
async fn open<D: Disk>(disk: &D) -> Result<(Journal<D>, Ceiling)> {
    let (mut ceiling, mut lead) = (Ceiling::default(), UNSTATED_LEAD);
    let on_record = |_, body: &[u8]| {
        if let Ok(timestamp) = decode_exact(body) {
            ceiling = Ceiling { timestamp, lead };
        } else if let Ok((0, lead_ns)) = decode_exact::<(u64, u64)>(body) {
            lead = Duration::from_nanos(lead_ns);
        }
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
            for timestamp in 1..=600 {
                let ceiling = Ceiling { timestamp, lead: LEAD };
                save(&disk, &mut journal, ceiling).await.expect("failed to save the ceiling");
                assert!(disk.used_bytes() <= JOURNAL_BYTES_MAX);
            }
            assert!(disk.changes() < 650, "{} changes", disk.changes());
            let loaded = load(&disk.crash()).await.expect("failed to load the ceiling");
            assert_eq!(loaded, Ceiling { timestamp: 600, lead: LEAD });
        });
    }

    #[test]
    fn ceiling_of_the_previous_release_has_its_lead() {
        futures_lite::future::block_on(async {
            let disk = SimDisk::new(1);
            let (journal, _) = open(&disk).await.expect("failed to open the journal");
            journal.append(&encode(&7_u64)).await.expect("failed to append");
            let loaded = load(&disk.crash()).await.expect("failed to load the ceiling");
            assert_eq!(loaded, Ceiling { timestamp: 7, lead: UNSTATED_LEAD });
        });
    }
}
