//! Persistent storage for Raft: a journal with a snapshot followed by log entries. The format is specified in
//! docs/internals/formats/meta.md.
//!
//! A snapshot atomically replaces all earlier records. A journal from a release without clustering is loaded
//! as a single-node Raft group and rewritten at the first change.

pub mod offline;
pub mod recover;

use ::raft::eraftpb::{ConfState, Entry, EntryType, HardState};
use tidemark_engine::Error;
use tidemark_engine::data::NodeId;
use tidemark_engine::data::binary::{BinaryCodec, Malformed};
use tidemark_engine::disk::Disk;
use tidemark_engine::journal::{Journal, JournalOptions, ReplayReport};

use super::apply::apply;
use super::codec;
use super::data::ClusterMeta;
use super::raft::log::Log;
use super::raft::message::{
    decode_configuration, decode_entries, decode_hard_state, encode_configuration, encode_entries,
    encode_hard_state,
};
use super::raft::state_machine::{MemberRole, StateMachine, decode_changes};

/// Record kinds from releases without clustering.
const KIND_COMMAND: u8 = 1;
const KIND_META: u8 = 2;

const KIND_ENTRIES: u8 = 3;
const KIND_SNAPSHOT: u8 = 4;

/// Number of entries between small snapshots. Replaying this many takes a few milliseconds.
pub(crate) const ENTRIES_MAX: u64 = 1024;

/// A large snapshot waits for one entry per this many of its bytes, so that its cost per entry is constant.
const SNAPSHOT_BYTES_PER_ENTRY: u64 = 256;

/// A snapshot is written early if the journal grows to this multiple of the last snapshot's size.
const GROWTH_MAX: u64 = 8;

/// A journal smaller than this never triggers a snapshot by its size.
const JOURNAL_BYTES_MIN: u64 = 1024 * 1024;

/// On a full disk, the journal grows into the reserve, so it is compacted after about 64 records.
const FULL_DISK_GROWTH_BYTES: u64 = 256 << 10;

/// The node id used by releases without clustering.
const ONLY_NODE: NodeId = NodeId(1);

/// The Raft journal, owned by the task that drives Raft.
pub(crate) struct Store<D: Disk> {
    journal: Journal<D>,
    disk: D,
    /// The size of the journal when the free space was last checked, and whether there was too little.
    checked_bytes: u64,
    is_disk_full: bool,
    /// Set while the journal has no snapshot. The next write must include one.
    pub needs_snapshot: bool,
    /// Number of log entries appended since the last snapshot.
    entries: u64,
    snapshot_bytes: u64,
}

/// A snapshot of the state machine and the configuration at a log index.
pub(crate) struct SnapshotState {
    /// This node's Raft member id, generated once per journal.
    pub raft_id: u64,
    pub index: u64,
    pub term: u64,
    pub conf_state: ConfState,
    pub state_machine: StateMachine,
}

impl SnapshotState {
    /// Returns the highest index of `log`, which follows this snapshot, that is known to be committed.
    ///
    /// A sole voter commits an entry by persisting it, so its stored commit index lags behind. Whether this
    /// node is the sole voter depends on the configuration at each entry, not on that of the snapshot.
    pub(crate) fn known_commit_index(&self, log: &Log) -> u64 {
        let mut commit = log.hard_state.commit;
        let mut voters = self.conf_state.voters.clone();
        let mut is_joint = !self.conf_state.voters_outgoing.is_empty();
        for entry in log.all_entries().iter().filter(|entry| entry.index > self.index) {
            if entry.index > commit && (is_joint || voters != [self.raft_id]) {
                break;
            }
            if entry.get_entry_type() != EntryType::EntryNormal {
                let Ok(changes) = decode_changes(&entry.context) else { break };
                // Several changes enter a joint configuration, and an empty list leaves it.
                is_joint = changes.len() > 1;
                for change in changes {
                    voters.retain(|voter| *voter != change.member);
                    voters.extend((change.role == MemberRole::Voter).then_some(change.member));
                }
            }
            commit = commit.max(entry.index);
        }
        commit
    }
}

/// How to initialize a meta store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartMode {
    /// If the journal is empty, bootstraps a single-node group.
    Bootstrap,
    /// If the journal is empty, starts without a configuration and waits for a snapshot from the leader.
    Join,
    /// Behaves like `Join`, but also discards the contents of an existing journal.
    Rejoin,
}

impl<D: Disk> Store<D> {
    /// Replays the journal in `dir`. `raft_id` becomes the Raft member id if the journal has none. Corruption
    /// is an error, because Raft cannot continue from a log with missing entries. A torn last record is
    /// skipped and listed in the report, because it is indistinguishable from an interrupted write.
    pub(crate) async fn open(
        disk: D,
        dir: &str,
        raft_id: u64,
        mode: StartMode,
    ) -> Result<(Self, SnapshotState, Log, ReplayReport), Error> {
        let mut replayed = ReplayState::default();
        let (journal, report) =
            Journal::open(disk.clone(), dir, JournalOptions::without_preallocation(), |sequence, body| {
                replayed.apply_record(body).map_err(|Malformed(reason)| Error::Corrupted {
                    file: dir.to_owned(),
                    offset: sequence,
                    what: reason.to_owned(),
                })
            })
            .await?;
        if mode == StartMode::Rejoin {
            replayed = ReplayState::default();
        }
        if let Some(corruption) = report.corruptions.first() {
            return Err(Error::Corrupted {
                file: corruption.file.clone(),
                offset: corruption.offset,
                what: corruption.reason.clone(),
            });
        }
        let store = Self {
            journal,
            disk,
            checked_bytes: 0,
            is_disk_full: false,
            needs_snapshot: replayed.state.is_none(),
            entries: replayed.log.all_entries().len() as u64,
            snapshot_bytes: replayed.snapshot_bytes,
        };
        let (state, log) = match replayed.state {
            Some(state) => (state, replayed.log),
            None => initial_state(raft_id, replayed.legacy_meta, mode),
        };
        Ok((store, state, log, report))
    }

    /// Persists the entries and the hard state in one record.
    pub(crate) async fn append(&mut self, hard_state: &HardState, entries: &[Entry]) -> Result<(), Error> {
        self.journal.append(&entries_record(hard_state, entries)).await?;
        self.entries += entries.len() as u64;
        if self.journal.live_bytes() >= self.checked_bytes + FULL_DISK_GROWTH_BYTES {
            self.checked_bytes = self.journal.live_bytes();
            self.is_disk_full = self.disk.is_nearly_full().await;
        }
        Ok(())
    }

    /// Atomically replaces the journal with a snapshot and `entries`. `log_base` is the index and term just
    /// before the first of those entries.
    pub(crate) async fn replace(
        &mut self,
        state: &SnapshotState,
        log_base: (u64, u64),
        hard_state: &HardState,
        entries: &[Entry],
    ) -> Result<(), Error> {
        let mut record = vec![KIND_SNAPSHOT];
        (state.raft_id, state.index, state.term).put(&mut record);
        log_base.put(&mut record);
        encode_configuration(&mut record, &state.conf_state);
        record.extend_from_slice(&state.state_machine.to_bytes());
        self.is_disk_full = false;
        self.journal.rewrite(&[&record, &entries_record(hard_state, entries)]).await?;
        self.disk.refill_reserve().await;
        self.checked_bytes = self.journal.live_bytes();
        self.needs_snapshot = false;
        self.entries = 0;
        self.snapshot_bytes = record.len() as u64;
        Ok(())
    }

    /// Returns whether the journal has grown enough to be compacted into a snapshot.
    pub(crate) fn should_snapshot(&self) -> bool {
        let bytes_max = self.snapshot_bytes.saturating_mul(GROWTH_MAX).max(JOURNAL_BYTES_MIN);
        let entries_max = ENTRIES_MAX.max(self.snapshot_bytes / SNAPSHOT_BYTES_PER_ENTRY);
        self.is_disk_full || self.entries >= entries_max || self.journal.live_bytes() > bytes_max
    }

    pub(crate) async fn close(&self) -> Result<(), Error> {
        self.journal.close().await
    }
}

fn entries_record(hard_state: &HardState, entries: &[Entry]) -> Vec<u8> {
    let mut record = vec![KIND_ENTRIES];
    encode_hard_state(&mut record, hard_state);
    encode_entries(&mut record, entries);
    record
}

/// The state accumulated during journal replay.
#[derive(Default)]
struct ReplayState {
    /// Metadata from records of releases without clustering.
    legacy_meta: ClusterMeta,
    state: Option<SnapshotState>,
    snapshot_bytes: u64,
    log: Log,
}

impl ReplayState {
    fn apply_record(&mut self, body: &[u8]) -> Result<(), Malformed> {
        let (kind, mut rest) = body.split_first().ok_or(Malformed("empty record"))?;
        match (*kind, self.state.is_some()) {
            (KIND_COMMAND, false) => {
                let command = codec::decode_command(rest)?;
                apply(&mut self.legacy_meta, &command)
                    .map_err(|_| Malformed("failed to replay a stored metadata command"))?;
            }
            (KIND_META, false) => self.legacy_meta = codec::decode_meta(rest)?,
            (KIND_SNAPSHOT, _) => {
                let (raft_id, index, term) = BinaryCodec::take(&mut rest)?;
                let (prev_log_index, prev_log_term) = BinaryCodec::take(&mut rest)?;
                let conf_state = decode_configuration(&mut rest)?;
                let state_machine = StateMachine::from_bytes(rest)?;
                self.log = Log::after(prev_log_index, prev_log_term, conf_state.clone());
                self.state = Some(SnapshotState { raft_id, index, term, conf_state, state_machine });
                self.snapshot_bytes = body.len() as u64;
            }
            (KIND_ENTRIES, true) => {
                self.log.hard_state = decode_hard_state(&mut rest)?;
                let entries = decode_entries(&mut rest)?;
                if !rest.is_empty() || !self.log.append(&entries) {
                    return Err(Malformed("log entries are not contiguous"));
                }
            }
            _ => return Err(Malformed("unknown or unexpected record kind")),
        }
        Ok(())
    }
}

/// Builds the initial state for a journal without a snapshot, which is either new or from a release without
/// clustering.
fn initial_state(raft_id: u64, meta: ClusterMeta, mode: StartMode) -> (SnapshotState, Log) {
    let is_new = meta.index == 0;
    if is_new && mode != StartMode::Bootstrap {
        let state_machine = StateMachine::default();
        let state =
            SnapshotState { raft_id, index: 0, term: 0, conf_state: ConfState::default(), state_machine };
        return (state, Log::default());
    }
    let conf_state = ConfState { voters: vec![raft_id], ..ConfState::default() };
    // The Raft library reserves index 0 for an empty log.
    let (index, term) = (meta.index.max(1), 1);
    let state_machine = StateMachine::new(meta, vec![(raft_id, ONLY_NODE)]);
    let log = Log::after(index, term, conf_state.clone());
    (SnapshotState { raft_id, index, term, conf_state, state_machine }, log)
}

#[cfg(all(test, feature = "sim"))]
mod tests;
