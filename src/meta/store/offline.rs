//! Read-only access to the metadata of a stopped server, for offline tools.

use std::sync::Arc;

use ::raft::eraftpb::EntryType;
use tidemark_engine::Error;
use tidemark_engine::disk::Disk;
use tidemark_engine::journal::{JournalOptions, Replay, ReplayReport};
use tidemark_engine::model::binary::{self, Malformed};

use super::{Found, State};
use crate::Data;
use crate::raft::state_machine::Proposal;

/// The readable contents of a metadata journal.
#[derive(Debug, Default)]
pub struct Stopped {
    /// The metadata that this node knew to be committed.
    pub data: Arc<Data>,
    pub report: ReplayReport,
    /// The error that ended the replay early, if any.
    pub error: Option<Error>,
}

/// Reads the journal in `folder`.
pub async fn read<D: Disk>(disk: D, folder: &str) -> Stopped {
    let (mut found, mut stopped) = (Found::default(), Stopped::default());
    stopped.error = take_all(disk, folder, &mut found, &mut stopped.report).await.err();
    stopped.data = match found.state.take() {
        None => Arc::new(found.data),
        Some(state) => decide(state, &found).unwrap_or_else(|(data, what)| {
            stopped.error.get_or_insert(corrupted(folder, what));
            data
        }),
    };
    stopped
}

fn corrupted(folder: &str, Malformed(what): Malformed) -> Error {
    Error::Corrupted { file: folder.to_owned(), offset: 0, what: what.to_owned() }
}

async fn take_all<D: Disk>(
    disk: D,
    folder: &str,
    found: &mut Found,
    report: &mut ReplayReport,
) -> Result<(), Error> {
    let mut replay = Replay::open(disk, folder, JournalOptions::growing()).await?;
    while let Some(record) = replay.next().await? {
        found.take(record.body).map_err(|malformed| corrupted(folder, malformed))?;
    }
    report.clone_from(replay.report());
    Ok(())
}

/// Applies the committed entries. If one is malformed, the error includes the state just before it.
fn decide(mut state: State, found: &Found) -> Result<Arc<Data>, (Arc<Data>, Malformed)> {
    // Every entry that the only voter has persisted is committed.
    let is_alone = state.members.voters == [state.member] && state.members.voters_outgoing.is_empty();
    let decided = if is_alone { found.log.last() } else { found.log.hard_state.commit };
    let entries = found.log.all().iter().filter(|entry| (state.index + 1..=decided).contains(&entry.index));
    for entry in entries {
        if entry.get_entry_type() != EntryType::EntryNormal || entry.data.is_empty() {
            continue;
        }
        match binary::whole::<Proposal>(&entry.data) {
            Ok(proposal) => _ = state.catalogue.decide(entry.index, &proposal),
            Err(malformed) => return Err((state.catalogue.data, malformed)),
        }
    }
    Ok(state.catalogue.data)
}
