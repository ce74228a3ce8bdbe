//! Persistent storage for Raft: a journal with a snapshot followed by log entries. The format is specified in
//! docs/formats/meta.md.
//!
//! A snapshot atomically replaces all earlier records. A journal from a release without clustering holds the
//! commands and metadata of one node. It is read as a single-node group and rewritten at the first change.

pub mod offline;

use ::raft::eraftpb::{ConfState, Entry, HardState};
use tidemark_engine::disk::Disk;
use tidemark_engine::journal::{Journal, JournalOptions, ReplayReport};
use tidemark_engine::model::NodeId;
use tidemark_engine::model::binary::{Coded, Malformed};
use tidemark_engine::{Error, coded_struct};

use super::apply::apply;
use super::codec;
use super::data::Data;
use super::raft::log::Log;
use super::raft::message::{
    put_configuration, put_entries, put_hard_state, take_configuration, take_entries, take_hard_state,
};
use super::raft::state_machine::Catalogue;

/// Record kinds from releases without clustering.
const KIND_COMMAND: u8 = 1;
const KIND_DATA: u8 = 2;

const KIND_ENTRIES: u8 = 3;
const KIND_STATE: u8 = 4;

/// Number of entries between snapshots. Replaying this many takes a few milliseconds.
pub const ENTRIES_MAX: u64 = 1024;

/// A snapshot is written early if the journal grows to this multiple of the last snapshot's size.
const GROWTH_MAX: u64 = 8;

/// A journal smaller than this never triggers a snapshot by its size.
const JOURNAL_BYTES_MIN: u64 = 1024 * 1024;

/// The node id used by releases without clustering.
const ONLY_NODE: NodeId = NodeId(1);

/// The Raft journal, owned by the driver.
pub struct Store<D: Disk> {
    journal: Journal<D>,
    /// Set while the journal has no snapshot. The next write must include one.
    pub needs_state: bool,
    entries: u64,
    state_bytes: u64,
}

/// A snapshot of the state machine and the configuration at a log index.
pub struct State {
    /// This node's Raft member id, generated once per journal.
    pub member: u64,
    pub index: u64,
    pub term: u64,
    pub members: ConfState,
    pub catalogue: Catalogue,
}

/// The header of a snapshot record.
struct Head {
    member: u64,
    index: u64,
    term: u64,
    /// Index and term just before the first entry that follows the snapshot.
    log_index: u64,
    log_term: u64,
}

coded_struct!(Head { member, index, term, log_index, log_term });

/// How to initialize a meta store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Beginning {
    /// If the journal is empty, bootstraps a single-node group.
    Alone,
    /// If the journal is empty, starts without a configuration and waits for a snapshot from the leader.
    Joining,
    /// Behaves like `Join`, but also discards the contents of an existing journal.
    Anew,
}

impl<D: Disk> Store<D> {
    /// Replays the journal in `dir`. Corruption is an error, because Raft cannot continue from a log with a
    /// gap. A torn last record is skipped and listed in the report, because it is indistinguishable from an
    /// interrupted write.
    pub async fn open(
        disk: D,
        folder: &str,
        member: u64,
        beginning: Beginning,
    ) -> Result<(Self, State, Log, ReplayReport), Error> {
        let mut found = Found::default();
        let (journal, report) = Journal::open(disk, folder, JournalOptions::growing(), |sequence, body| {
            found.take(body).map_err(|Malformed(what)| Error::Corrupted {
                file: folder.to_owned(),
                offset: sequence,
                what: what.to_owned(),
            })
        })
        .await?;
        if beginning == Beginning::Anew {
            found = Found::default();
        }
        if let Some(damage) = report.damages.first() {
            return Err(Error::Corrupted {
                file: damage.file.clone(),
                offset: damage.offset,
                what: damage.what.clone(),
            });
        }
        let store = Self {
            journal,
            needs_state: found.state.is_none(),
            entries: found.log.all().len() as u64,
            state_bytes: found.state_bytes,
        };
        let (state, log) = match found.state {
            Some(state) => (state, found.log),
            None => begin(member, found.data, beginning),
        };
        Ok((store, state, log, report))
    }

    /// Persists the entries and the hard state in one record.
    pub async fn append(&mut self, hard_state: &HardState, entries: &[Entry]) -> Result<(), Error> {
        self.journal.append(&entries_record(hard_state, entries)).await?;
        self.entries += entries.len() as u64;
        Ok(())
    }

    /// Atomically replaces the journal with a snapshot and `entries`. `log_base` is the index and term just
    /// before the first of those entries.
    pub async fn replace(
        &mut self,
        state: &State,
        log: (u64, u64),
        hard_state: &HardState,
        entries: &[Entry],
    ) -> Result<(), Error> {
        let State { member, index, term, .. } = *state;
        let mut record = vec![KIND_STATE];
        Head { member, index, term, log_index: log.0, log_term: log.1 }.put(&mut record);
        put_configuration(&mut record, &state.members);
        record.extend_from_slice(&state.catalogue.bytes());
        self.journal.rewrite(&[&record, &entries_record(hard_state, entries)]).await?;
        self.needs_state = false;
        self.entries = 0;
        self.state_bytes = record.len() as u64;
        Ok(())
    }

    /// Returns whether the journal has grown enough to be compacted into a snapshot.
    pub fn wants_state(&self) -> bool {
        let outgrown = self.state_bytes.saturating_mul(GROWTH_MAX).max(JOURNAL_BYTES_MIN);
        self.entries >= ENTRIES_MAX || self.journal.live_bytes() > outgrown
    }

    /// Returns the error that stopped the journal from accepting writes, if any.
    pub fn refusal(&self) -> Option<Error> {
        self.journal.refusal()
    }

    pub async fn close(&self) -> Result<(), Error> {
        self.journal.close().await
    }
}

fn entries_record(hard_state: &HardState, entries: &[Entry]) -> Vec<u8> {
    let mut record = vec![KIND_ENTRIES];
    put_hard_state(&mut record, hard_state);
    put_entries(&mut record, entries);
    record
}

/// The state accumulated during journal replay.
#[derive(Default)]
struct Found {
    /// Metadata from records of releases without clustering.
    data: Data,
    state: Option<State>,
    state_bytes: u64,
    log: Log,
}

impl Found {
    fn take(&mut self, body: &[u8]) -> Result<(), Malformed> {
        let (kind, mut rest) = body.split_first().ok_or(Malformed("empty record"))?;
        match (*kind, self.state.is_some()) {
            (KIND_COMMAND, false) => {
                let command = codec::decode_command(rest)?;
                apply(&mut self.data, &command).map_err(|_| Malformed("stored command failed to apply"))?;
            }
            (KIND_DATA, false) => self.data = codec::decode_data(rest)?,
            (KIND_STATE, _) => {
                let Head { member, index, term, log_index, log_term } = Coded::take(&mut rest)?;
                let members = take_configuration(&mut rest)?;
                let catalogue = Catalogue::from_bytes(rest)?;
                self.log = Log::after(log_index, log_term, members.clone());
                self.state = Some(State { member, index, term, members, catalogue });
                self.state_bytes = body.len() as u64;
            }
            (KIND_ENTRIES, true) => {
                self.log.hard_state = take_hard_state(&mut rest)?;
                let entries = take_entries(&mut rest)?;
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
fn begin(member: u64, data: Data, beginning: Beginning) -> (State, Log) {
    let is_new = data.index == 0;
    if is_new && beginning != Beginning::Alone {
        let catalogue = Catalogue::default();
        let state = State { member, index: 0, term: 0, members: ConfState::default(), catalogue };
        return (state, Log::default());
    }
    let members = ConfState { voters: vec![member], ..ConfState::default() };
    // The Raft library reserves index 0 for an empty log.
    let (index, term) = (data.index.max(1), 1);
    let catalogue = Catalogue::new(data, vec![(member, ONLY_NODE)]);
    let log = Log::after(index, term, members.clone());
    (State { member, index, term, members, catalogue }, log)
}

#[cfg(all(test, feature = "sim"))]
mod tests;
