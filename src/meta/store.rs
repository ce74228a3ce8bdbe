//! The catalogue on disk: a journal of the log's entries, which begins with the whole state. Drawn in docs/formats/meta.md.
//!
//! A state replaces all records before it in one step. A journal of a release before the cluster holds commands and states
//! of one node; it is read as the state of a group of one, and written anew with the first change.

pub mod stopped;

use tidemark_engine::disk::Disk;
use tidemark_engine::journal::{Journal, JournalOptions, ReplayReport};
use tidemark_engine::model::NodeId;
use tidemark_engine::model::coded::{Coded, Malformed};
use tidemark_engine::{Error, coded_struct};

use ::raft::eraftpb::{ConfState, Entry, HardState};

use super::apply::apply;
use super::codec;
use super::data::Data;
use super::raft::catalogue::Catalogue;
use super::raft::log::Log;
use super::raft::message::{
    put_configuration, put_entries, put_hard_state, take_configuration, take_entries, take_hard_state,
};

/// Of the releases before the cluster.
const KIND_COMMAND: u8 = 1;
const KIND_DATA: u8 = 2;

const KIND_ENTRIES: u8 = 3;
const KIND_STATE: u8 = 4;

/// Entries between states. A replay of this many takes some milliseconds.
pub const ENTRIES_MAX: u64 = 1024;

/// A state is written earlier when the journal outgrows it this many times.
const GROWTH_MAX: u64 = 8;

/// Below this the journal's size is no reason for a state.
const JOURNAL_BYTES_MIN: u64 = 1024 * 1024;

/// The node that had a catalogue before there were clusters.
const ONLY_NODE: NodeId = NodeId(1);

/// One per driver.
pub struct Store<D: Disk> {
    journal: Journal<D>,
    /// The journal does not begin with a state yet: the next record has to bring one.
    pub needs_state: bool,
    entries: u64,
    state_bytes: u64,
}

/// The catalogue as of an index of the log.
pub struct State {
    /// This node's number in the group, made once for each journal.
    pub member: u64,
    pub index: u64,
    pub term: u64,
    pub members: ConfState,
    pub catalogue: Catalogue,
}

/// The numbers at the head of a state.
struct Head {
    member: u64,
    index: u64,
    term: u64,
    /// Before the first entry that follows.
    log_index: u64,
    log_term: u64,
}

coded_struct!(Head { member, index, term, log_index, log_term });

/// How a journal without a word begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Beginning {
    /// As a group of one, whose node this is.
    Alone,
    /// As nobody, until the group it joins sends its state.
    Joining,
    /// So also where the journal has words.
    Anew,
}

impl<D: Disk> Store<D> {
    /// Reads the journal in `folder`. Damage in it is an error: a catalogue with a hole decides nothing. A last record that is
    /// not whole is left out, and stands in the report: nobody can tell it from one that was under way.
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

    /// Makes entries and the hard state durable, in one record.
    pub async fn append(&mut self, hard_state: &HardState, entries: &[Entry]) -> Result<(), Error> {
        self.journal.append(&entries_record(hard_state, entries)).await?;
        self.entries += entries.len() as u64;
        Ok(())
    }

    /// Replaces all there is by a state and the entries to go on with, in one step. Those begin behind `log`: index and term.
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

    /// Whether the entries have become so many that a state should replace them.
    pub fn wants_state(&self) -> bool {
        let outgrown = self.state_bytes.saturating_mul(GROWTH_MAX).max(JOURNAL_BYTES_MIN);
        self.entries >= ENTRIES_MAX || self.journal.live_bytes() > outgrown
    }

    /// Why nothing is written any more, if so.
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

/// What was read so far.
#[derive(Default)]
struct Found {
    /// From records of the releases before the cluster.
    data: Data,
    state: Option<State>,
    state_bytes: u64,
    log: Log,
}

impl Found {
    fn take(&mut self, body: &[u8]) -> Result<(), Malformed> {
        let (kind, mut rest) = body.split_first().ok_or(Malformed("an empty record"))?;
        match (*kind, self.state.is_some()) {
            (KIND_COMMAND, false) => {
                let command = codec::decode_command(rest)?;
                apply(&mut self.data, &command).map_err(|_| Malformed("a command that is refused"))?;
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
                    return Err(Malformed("entries that do not follow"));
                }
            }
            _ => return Err(Malformed("a record of unknown kind, or out of place")),
        }
        Ok(())
    }
}

/// The state of a journal that has none: of a release before the cluster, or new.
fn begin(member: u64, data: Data, beginning: Beginning) -> (State, Log) {
    let is_new = data.index == 0;
    if is_new && beginning != Beginning::Alone {
        let catalogue = Catalogue::default();
        let state = State { member, index: 0, term: 0, members: ConfState::default(), catalogue };
        return (state, Log::default());
    }
    let members = ConfState { voters: vec![member], ..ConfState::default() };
    // The library takes 0 for "nothing yet".
    let (index, term) = (data.index.max(1), 1);
    let catalogue = Catalogue::new(data, vec![(member, ONLY_NODE)]);
    let log = Log::after(index, term, members.clone());
    (State { member, index, term, members, catalogue }, log)
}

#[cfg(all(test, feature = "sim"))]
mod tests;
