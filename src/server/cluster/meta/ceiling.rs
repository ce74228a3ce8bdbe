//! The *ceiling*: a saved timestamp of the hybrid logical clock (HLC) that no promise of this node exceeds.
//!
//! While the cluster is being written, the ceiling is kept a few seconds ahead of the clock, so that promises
//! do not wait for the disk. A clean stop replaces it with the clock's last reading.
//!
//! A record of the journal is a ceiling, or else a 0 followed by the [`Header`] of the ceilings after it.
//! Release 0.1.2 skips the second kind.

use futures_lite::future::or;
use tidemark_engine::data::binary::{decode_exact, encode};
use tidemark_engine::disk::{BLOCK_BYTES, Disk};
use tidemark_engine::journal::{Journal, JournalOptions};
use tidemark_engine::{Result, binary_struct};
use tidemark_meta::LossCause;
use tidemark_net::mux::handshake::CLOCK_SKEW_MAX_NS;
use tidemark_runtime::{LocalFuture, Priority, Runtime};

use crate::cores::clock_history::ClockHistory;
use crate::cores::{CLOCK_ERROR_MAX_NS, Cores, losses};

/// Holds a journal whose last record is the ceiling. Does not exist if the node has never had peers.
const DIR: &str = "ceiling";

/// How far ahead of the clock a ceiling is saved. A node may have to wait this long after a crash, while a
/// shorter lead costs more disk writes.
const LEAD_NS: u64 = 3_000_000_000;

/// The ceiling is raised when a node needs a promise this close to it: one housekeeping tick, and a second
/// for the write. A slower disk only delays the watermarks. An idle cluster needs no promises.
const MARGIN_NS: u64 = 2_000_000_000;

/// The lead of release 0.1.2, which does not record it.
const UNSTATED_LEAD_NS: u64 = 30_000_000_000;

/// A smaller change of a [`Header`] is not saved.
const DRIFT_MAX_NS: u64 = CLOCK_ERROR_MAX_NS / 2;

/// Covers a clock that was set to any time zone. A greater offset more likely comes from clocks that were
/// reset, and must not be added once they are right again.
const OFFSET_MAX_NS: i64 = 86_400_000_000_000;

/// A reboot can move a right system clock by this much.
const HARDWARE_CLOCK_TICK_NS: u64 = 1_000_000_000;

/// Size at which the journal is replaced by its last record: after 256 records.
const JOURNAL_BYTES_MAX: u64 = 1 << 20;

/// Relates a ceiling to the clocks at the time when it was saved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Header {
    /// How far the ceiling was ahead of the HLC. Zero after a clean stop.
    lead_ns: u64,
    boot: Option<Boot>,
    /// How far the HLC was ahead of both this node's system clock and the median one of a majority. Either
    /// alone would make the node run ahead: after its slow clock is corrected, or while its fast one is not.
    /// If the HLC was behind this node's clock, it is that negative difference.
    offset_ns: i64,
    /// How far the system clock has been set back during this boot. The next boot may start as fast as this
    /// one, so adding this part of the offset would increase the HLC's lead with every reboot.
    set_back_ns: u64,
    history: ClockHistory,
}

/// A boot of the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Boot {
    id: u64,
    /// The HLC minus the uptime. It advances when the node observes a clock that is ahead.
    timestamp: u64,
}

binary_struct!(Header { lead_ns, boot, offset_ns, set_back_ns, history });
binary_struct!(Boot { id, timestamp });

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Ceiling {
    pub timestamp: u64,
    /// `None` if release 0.1.2 saved the ceiling, or if there is none.
    header: Option<Header>,
}

impl Ceiling {
    pub(super) fn is_from_previous_release(self) -> bool {
        self.header.is_none()
    }

    /// Returns what the HLC read when this ceiling was saved.
    pub(super) fn saved_at(self) -> u64 {
        self.timestamp.saturating_sub(self.header.map_or(UNSTATED_LEAD_NS, |header| header.lead_ns))
    }

    /// Returns the HLC's last reading, if a clean stop saved this ceiling.
    pub(super) fn stopped_at(self) -> Option<u64> {
        (self.header?.lead_ns == 0).then_some(self.timestamp)
    }

    /// Returns the header as it applies to the machine's current boot.
    fn current_header(self, runtime: &Runtime) -> Header {
        let header = self.header.unwrap_or_default();
        match header.boot.zip(runtime.uptime()) {
            Some((boot, uptime)) if boot.id == uptime.boot_id => header,
            // A clock that is still behind the saved HLC has not started fast again.
            _ if (runtime.wall_ns().max(0) as u64) < self.saved_at() => {
                Header { offset_ns: header.offset_ns, ..Header::default() }
            }
            _ => {
                let reduced_ns = header.offset_ns.saturating_sub_unsigned(header.set_back_ns).max(0);
                Header { offset_ns: header.offset_ns.min(reduced_ns), ..Header::default() }
            }
        }
    }

    pub(super) fn history(self) -> ClockHistory {
        self.header.unwrap_or_default().history
    }

    /// Returns what the HLC would read now if the node had kept running, or `None` after a reboot.
    pub(super) fn continued(self, runtime: &Runtime) -> Option<u64> {
        // A container's time namespace can shift the uptime by any amount.
        let limit = self.estimated(runtime).max(runtime.wall_ns().max(0) as u64) + CLOCK_SKEW_MAX_NS;
        let timestamp = self.current_header(runtime).boot?.timestamp.saturating_add(runtime.uptime()?.ns);
        (timestamp.saturating_add(CLOCK_ERROR_MAX_NS) >= self.saved_at()).then_some(timestamp.min(limit))
    }

    /// Estimates the same from the system clock.
    pub(super) fn estimated(self, runtime: &Runtime) -> u64 {
        let with_offset = |offset_ns| runtime.wall_ns().saturating_add(offset_ns).max(0) as u64;
        let timestamp = with_offset(self.current_header(runtime).offset_ns);
        // A result in the past shows that a fast system clock has been corrected.
        if timestamp.saturating_add(HARDWARE_CLOCK_TICK_NS) < self.saved_at() {
            timestamp.max(with_offset(0))
        } else {
            timestamp
        }
    }
}

/// Returns the current [`Header::offset_ns`], which is `saved_ns` unless a majority's clocks contradict that.
fn measure_offset(cores: &Cores, saved_ns: i64) -> i64 {
    let Some(origin) = cores.cluster_progress().median_time_origin else { return saved_ns };
    let (now, runtime) = (cores.next_version().timestamp, cores.runtime());
    let (median, own) = (origin.after(runtime.monotonic_ns()), runtime.wall_ns());
    let lead_over = |time: i64| (now as i64).saturating_sub(time);
    let offset_from = |median: i64| lead_over(median).clamp(0, OFFSET_MAX_NS).min(lead_over(own));
    let (least, greatest) = (offset_from(median.latest), offset_from(median.earliest));
    if saved_ns.clamp(least, greatest).abs_diff(saved_ns) > DRIFT_MAX_NS { greatest } else { saved_ns }
}

/// Reads the HLC and then the uptime, so that a delay in between can only lower the boot's timestamp.
fn read_clock(cores: &Cores) -> (u64, Option<Boot>) {
    let (now, uptime) = (cores.next_version().timestamp, cores.runtime().uptime());
    (now, uptime.map(|uptime| Boot { id: uptime.boot_id, timestamp: now.saturating_sub(uptime.ns) }))
}

/// Returns the saved ceiling, which is 0 if there is none.
pub(crate) async fn load<D: Disk>(disk: &D) -> Result<Ceiling> {
    if disk.list(DIR).await?.is_empty() {
        return Ok(Ceiling::default());
    }
    let (journal, ceiling) = open(disk).await?;
    journal.close().await?;
    Ok(ceiling)
}

/// Starts the task that maintains the ceiling, on core 0. If the clock's history has changed, waits for the
/// first save, so that no write gets its version from a generation that a crash could erase.
///
/// Awaiting the result ends the node's promises, and saves the exact ceiling of a clean stop.
pub(crate) async fn start<D: Disk>(cores: &Cores, disk: D, loaded: Ceiling) -> LocalFuture<()> {
    let ((stop, stopped), (running, finished)) = (flume::bounded(1), flume::bounded::<()>(0));
    // The task's own sender keeps it running if the result is dropped.
    let (guards, task_cores) = ((stop.clone(), running), cores.clone());
    let (round_ended, first_round) = flume::bounded(1);
    cores.runtime().spawn(Priority::Control, async move {
        maintain(&task_cores, &disk, loaded, &stopped, &round_ended).await;
        drop(guards);
    });
    if cores.clock().history() != loaded.history() {
        let _ = first_round.recv_async().await;
    }
    Box::pin(async move {
        let _ = stop.try_send(());
        let _ = finished.recv_async().await;
    })
}

async fn maintain<D: Disk>(
    cores: &Cores,
    disk: &D,
    loaded: Ceiling,
    stopped: &flume::Receiver<()>,
    round_ended: &flume::Sender<()>,
) {
    let (mut journal, mut has_failed, mut reported_at) = (None, false, 0);
    let inherited = loaded.current_header(cores.runtime());
    let mut saved_header = Header { boot: None, ..inherited };
    // Returns the HLC and a header that keeps the saved values unless they have drifted.
    let measure = |saved: Header| {
        let (now, boot) = read_clock(cores);
        let timestamp = |boot: Option<Boot>| boot.map_or(0, |boot| boot.timestamp);
        let has_drifted = timestamp(boot).saturating_sub(timestamp(saved.boot)) > DRIFT_MAX_NS;
        let set_back_ns = inherited.set_back_ns.saturating_add(cores.wall_set_back_ns());
        let is_set_back = set_back_ns.abs_diff(saved.set_back_ns) > DRIFT_MAX_NS;
        let header = Header {
            lead_ns: LEAD_NS,
            boot: if has_drifted { boot } else { saved.boot },
            offset_ns: measure_offset(cores, saved.offset_ns),
            set_back_ns: if is_set_back { set_back_ns } else { saved.set_back_ns },
            history: cores.clock().history(),
        };
        (now, header)
    };
    loop {
        let meta = cores.view().current();
        let (has_peers, next_index) = (meta.nodes.len() > 1, meta.index + 1);
        drop(meta);
        let (now, header) = measure(saved_header);
        report_if_superseded(cores, disk, &mut reported_at).await;
        let is_due = cores.hlc_upper_bound() < cores.promise_wanted().min(now).saturating_add(MARGIN_NS);
        if has_peers && (is_due || header != saved_header) {
            let ceiling = now.saturating_add(LEAD_NS);
            let saved = save(disk, &mut journal, ceiling, header).await;
            match &saved {
                Ok(()) => {
                    cores.set_hlc_upper_bound(ceiling);
                    saved_header = header;
                }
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
        let _ = round_ended.try_send(());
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
        let (now, header) = measure(Header { boot: None, ..saved_header });
        report_if_superseded(cores, disk, &mut reported_at).await;
        // If this fails, the previous ceiling remains valid.
        let _ = save(disk, &mut journal, now, Header { lead_ns: 0, ..header }).await;
    }
}

/// Must precede each save, because a later process can tell only from the old generation.
async fn report_if_superseded<D: Disk>(cores: &Cores, disk: &D, reported_at: &mut u64) {
    let superseded_at = cores.clock().superseded_at();
    if std::mem::replace(reported_at, superseded_at) < superseded_at {
        tracing::warn!("the other nodes restarted with another clock while this one was away; see SHOW LOSS");
        losses::record_and_report(cores, disk, LossCause::WrongClock).await;
    }
}

/// Appends a ceiling to the journal, which usually writes one disk block. `cached` keeps the journal open
/// between calls, with its last header. After an error, the next call reopens it.
async fn save<D: Disk>(
    disk: &D,
    cached: &mut Option<(Journal<D>, Header)>,
    ceiling: u64,
    header: Header,
) -> Result<()> {
    let (journal, stated_header) = match cached.take() {
        Some((journal, header)) => (journal, Some(header)),
        None => (open(disk).await?.0, None),
    };
    let (record, timestamp) = (encode(&(0_u64, header)), encode(&ceiling));
    if journal.live_bytes() + 2 * BLOCK_BYTES as u64 > JOURNAL_BYTES_MAX || disk.is_nearly_full().await {
        journal.rewrite(&[&record, &timestamp]).await?;
    } else {
        if stated_header != Some(header) {
            journal.append(&record).await?;
        }
        journal.append(&timestamp).await?;
    }
    *cached = Some((journal, header));
    Ok(())
}

/// Opens the journal. Also returns the last ceiling in it.
async fn open<D: Disk>(disk: &D) -> Result<(Journal<D>, Ceiling)> {
    let (mut ceiling, mut header) = (Ceiling::default(), None::<Header>);
    let on_record = |_, body: &[u8]| {
        if let Ok(timestamp) = decode_exact(body) {
            ceiling = Ceiling { timestamp, header };
            // After a clean stop, the next ceiling is from another process, which may write no header.
            header.take_if(|header| header.lead_ns == 0);
        } else if let Ok((0, stated)) = decode_exact::<(u64, Header)>(body) {
            header = Some(stated);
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
            let boot = Some(Boot { id: 4, timestamp: 5 });
            let header =
                Header { lead_ns: LEAD_NS, boot, offset_ns: -6, set_back_ns: 7, ..Header::default() };
            for ceiling in 1..=600 {
                save(&disk, &mut journal, ceiling, header).await.expect("failed to save the ceiling");
                assert!(disk.used_bytes() <= JOURNAL_BYTES_MAX);
            }
            assert!(disk.changes() < 650, "{} changes", disk.changes());
            let loaded = load(&disk.crash()).await.expect("failed to load the ceiling");
            assert_eq!(loaded, Ceiling { timestamp: 600, header: Some(header) });
        });
    }

    #[test]
    fn ceiling_of_the_previous_release_does_not_inherit_the_header_of_a_clean_stop() {
        futures_lite::future::block_on(async {
            let (disk, mut cached) = (SimDisk::new(1), None);
            let header = Header { lead_ns: 0, ..Header::default() };
            save(&disk, &mut cached, 6, header).await.expect("failed to save the ceiling");
            let (journal, _) = cached.expect("the journal is closed");
            journal.append(&encode(&7_u64)).await.expect("failed to append");
            let loaded = load(&disk.crash()).await.expect("failed to load the ceiling");
            assert_eq!(loaded, Ceiling { timestamp: 7, header: None });
        });
    }

    #[test]
    fn history_is_saved_and_only_a_clean_stop_has_a_last_reading() {
        futures_lite::future::block_on(async {
            let history = ClockHistory { started_at: 3, last_mismatch: 4, ..ClockHistory::default() };
            for (lead_ns, stopped_at) in [(0, Some(6)), (LEAD_NS, None)] {
                let (disk, mut journal) = (SimDisk::new(1), None);
                let header = Header { lead_ns, history, ..Header::default() };
                save(&disk, &mut journal, 6, header).await.expect("failed to save the ceiling");
                let loaded = load(&disk.crash()).await.expect("failed to load the ceiling");
                assert_eq!((loaded.stopped_at(), loaded.history()), (stopped_at, history));
            }
            assert_eq!(Ceiling { timestamp: 6, header: None }.stopped_at(), None);
        });
    }
}
