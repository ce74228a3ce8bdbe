//! Read-only access to the metadata of a stopped server, for offline tools.

use std::sync::Arc;

use ::raft::eraftpb::EntryType;
use tidemark_engine::Error;
use tidemark_engine::data::binary::{self, Malformed};
use tidemark_engine::disk::Disk;
use tidemark_engine::journal::{JournalOptions, Replay, ReplayReport};

use super::{ReplayState, SnapshotState};
use crate::ClusterMeta;
use crate::raft::log::Log;
use crate::raft::state_machine::Proposal;

/// The readable contents of a metadata journal.
#[derive(Debug, Default)]
pub struct OfflineMeta {
    /// The metadata that this node knew to be committed.
    pub meta: Arc<ClusterMeta>,
    pub report: ReplayReport,
    /// The error that ended the replay early, if any.
    pub error: Option<Error>,
}

/// Reads the journal in `dir`.
pub async fn read<D: Disk>(disk: D, dir: &str) -> OfflineMeta {
    read_up_to(disk, dir, u64::MAX).await
}

/// Like [`read`], but applies no entry after `last_index` to the journal's snapshot.
pub async fn read_up_to<D: Disk>(disk: D, dir: &str, last_index: u64) -> OfflineMeta {
    let (mut replayed, mut result) = (ReplayState::default(), OfflineMeta::default());
    result.error = replay_journal(disk, dir, &mut replayed, &mut result.report).await.err();
    result.meta = match replayed.state.take() {
        None => Arc::new(replayed.legacy_meta),
        Some(mut state) => {
            if let Err(malformed) = apply_committed(&mut state, &replayed.log, last_index) {
                result.error.get_or_insert(corrupted(dir, malformed));
            }
            state.state_machine.meta
        }
    };
    result
}

pub(super) fn corrupted(dir: &str, Malformed(reason): Malformed) -> Error {
    Error::Corrupted { file: dir.to_owned(), offset: 0, what: reason.to_owned() }
}

pub(super) async fn replay_journal<D: Disk>(
    disk: D,
    dir: &str,
    replayed: &mut ReplayState,
    report: &mut ReplayReport,
) -> Result<(), Error> {
    let mut replay = Replay::open(disk, dir, JournalOptions::without_preallocation()).await?;
    while let Some(record) = replay.next().await? {
        replayed.apply_record(record.body).map_err(|malformed| corrupted(dir, malformed))?;
    }
    report.clone_from(replay.report());
    Ok(())
}

/// Applies the committed entries. If one is malformed, `state` is left as it was just before it.
fn apply_committed(state: &mut SnapshotState, log: &Log, last_index: u64) -> Result<(), Malformed> {
    let committed = state.index + 1..=state.known_commit_index(log).min(last_index);
    for entry in log.all_entries().iter().filter(|entry| committed.contains(&entry.index)) {
        if entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty() {
            let proposal: Proposal = binary::decode_exact(&entry.data)?;
            state.state_machine.apply_proposal(entry.index, &proposal);
        }
    }
    Ok(())
}
