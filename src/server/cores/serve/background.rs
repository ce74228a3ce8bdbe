//! Runs a store's snapshots, compactions and scrubs, and logs the problems that they find.

use std::time::Duration;

use tidemark_engine::Error;
use tidemark_engine::data::ShardId;
use tidemark_engine::disk::Disk;
use tidemark_engine::journal::Corruption;
use tidemark_engine::store::{FileCleanupProblem, Step, Store};
use tidemark_runtime::Runtime;

/// Bytes that a compaction processes before it yields.
const BACKGROUND_STEP_BYTES: u64 = 256 << 10;

/// Delay before background work resumes after an error. It lets the disk recover and limits log volume.
const BACKGROUND_RETRY: Duration = Duration::from_secs(5);

/// The shorter delay after running out of space. The store postpones that work, and other work frees space.
const DISK_FULL_RETRY: Duration = Duration::from_millis(50);
const DISK_FULL_LOG_INTERVAL_NS: u64 = 60_000_000_000;

/// Interval between progress logs of a long compaction.
const COMPACTION_LOG_INTERVAL_NS: u64 = 10_000_000_000;

/// Periodically logs the progress of a long compaction.
#[derive(Default)]
struct CompactionLogger {
    shard: Option<ShardId>,
    last_logged_ns: u64,
}

impl CompactionLogger {
    fn update<D: Disk>(&mut self, store: &Store<D>, now_ns: u64) {
        let progress = store.compaction_progress();
        let shard = progress.map(|(shard, ..)| shard);
        if shard != self.shard {
            *self = Self { shard, last_logged_ns: now_ns };
        } else if let Some((shard, read, total)) = progress
            && now_ns >= self.last_logged_ns + COMPACTION_LOG_INTERVAL_NS
        {
            self.last_logged_ns = now_ns;
            let percent = read * 100 / total.max(1);
            tracing::info!(shard = shard.0, percent, bytes_read = read, bytes_total = total, "compacting");
        }
    }
}

/// Runs snapshots, compactions and scrubs in small increments, one at a time, until the store closes.
pub(crate) async fn run_background_work<D: Disk>(store: Store<D>, runtime: Runtime) {
    let mut logger = CompactionLogger::default();
    let mut next_disk_full_log_ns = 0;
    loop {
        log_field_corruption(&store);
        store.take_file_cleanup_problems().into_iter().for_each(log_file_cleanup_problem);
        while let Some(error) = store.take_scrub_error() {
            tracing::error!(%error, "scrub found corruption");
        }
        let now_ns = runtime.monotonic_ns();
        match store.background_step(now_ns, BACKGROUND_STEP_BYTES).await {
            Ok(Step::More) => {
                logger.update(&store, now_ns);
                futures_lite::future::yield_now().await;
            }
            Ok(Step::IdleUntil(until_ns)) => {
                let wait = Duration::from_nanos(until_ns.saturating_sub(runtime.monotonic_ns()));
                futures_lite::future::or(store.wait_for_background_work(), runtime.sleep(wait)).await;
            }
            Err(Error::Closed) => return,
            Err(error @ Error::DiskFull { .. }) => {
                if now_ns >= next_disk_full_log_ns {
                    next_disk_full_log_ns = now_ns + DISK_FULL_LOG_INTERVAL_NS;
                    tracing::error!(%error, "postponed a snapshot or compaction; drop data or add space");
                }
                runtime.sleep(DISK_FULL_RETRY).await;
            }
            Err(error) => {
                tracing::error!(%error, "background work failed");
                runtime.sleep(BACKGROUND_RETRY).await;
            }
        }
    }
}

pub(crate) fn log_file_cleanup_problem(notice: FileCleanupProblem) {
    match notice {
        FileCleanupProblem::Failed(error) => {
            tracing::warn!(%error, "failed to remove unused files; will retry")
        }
        FileCleanupProblem::ForeignFiles { directory } => {
            tracing::warn!(directory, "kept the directory of a dropped shard, because it holds other files");
        }
        FileCleanupProblem::Orphan { path } => tracing::warn!(
            path,
            "moved a file aside because its shard has no manifest; unless the server stopped during \
             the shard's first snapshot, restore the shard from a backup"
        ),
    }
}

/// Logs corruption in the field type journal. The affected fields may be registered again with other types.
pub(crate) fn log_field_corruption<D: Disk>(store: &Store<D>) {
    for Corruption { file, offset, reason, .. } in store.take_field_corruptions() {
        tracing::error!(file, offset, reason, "field type journal is corrupt; some field types were lost");
    }
}
