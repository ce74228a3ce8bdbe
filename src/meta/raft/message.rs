//! Encoding of Raft messages and log entries, specified in docs/formats/meta.md. It is written by hand so
//! that only our own parser reads bytes from peers.
//!
//! The Raft library panics on messages that violate its assumptions, so [`decode_message`] rejects them.

use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Message, MessageType, Snapshot};
use tidemark_engine::model::binary::{self, Coded, Malformed, take_byte};

/// Maximum size of a Raft group, and of each list in a configuration.
const MEMBERS_MAX: usize = 64;

/// The message types that members exchange, indexed by wire number. The library's other types are local.
const KINDS: [MessageType; 10] = [
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgSnapshot,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgTimeoutNow,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
];

const IS_REJECTED: u8 = 1;
const HAS_SNAPSHOT: u8 = 2;

pub fn put_entry(out: &mut Vec<u8>, entry: &Entry) {
    out.push(match entry.get_entry_type() {
        EntryType::EntryNormal => 0,
        EntryType::EntryConfChange => 1,
        EntryType::EntryConfChangeV2 => 2,
    });
    (entry.index, entry.term).put(out);
    entry.data.to_vec().put(out);
    entry.context.to_vec().put(out);
}

pub fn take_entry(bytes: &mut &[u8]) -> Result<Entry, Malformed> {
    let mut entry = Entry::default();
    entry.set_entry_type(match take_byte(bytes)? {
        0 => EntryType::EntryNormal,
        1 => EntryType::EntryConfChange,
        2 => EntryType::EntryConfChangeV2,
        _ => return Err(Malformed("invalid entry type")),
    });
    (entry.index, entry.term) = Coded::take(bytes)?;
    entry.data = Vec::<u8>::take(bytes)?.into();
    entry.context = Vec::<u8>::take(bytes)?.into();
    Ok(entry)
}

pub fn put_entries(out: &mut Vec<u8>, entries: &[Entry]) {
    (entries.len() as u64).put(out);
    entries.iter().for_each(|entry| put_entry(out, entry));
}

/// Decodes a list of entries and checks that they are consecutive.
pub fn take_entries(bytes: &mut &[u8]) -> Result<Vec<Entry>, Malformed> {
    let count = u64::take(bytes)?;
    if count > bytes.len() as u64 {
        return Err(Malformed("invalid entry count"));
    }
    let entries: Vec<Entry> = (0..count).map(|_| take_entry(bytes)).collect::<Result<_, _>>()?;
    let follow =
        |pair: &[Entry]| pair[0].index.checked_add(1) == Some(pair[1].index) && pair[0].term <= pair[1].term;
    if entries.windows(2).all(follow) { Ok(entries) } else { Err(Malformed("entries out of order")) }
}

pub fn put_hard_state(out: &mut Vec<u8>, state: &HardState) {
    state.term.put(out);
    state.vote.put(out);
    state.commit.put(out);
}

pub fn take_hard_state(bytes: &mut &[u8]) -> Result<HardState, Malformed> {
    let (term, vote, commit) = (Coded::take(bytes)?, Coded::take(bytes)?, Coded::take(bytes)?);
    Ok(HardState { term, vote, commit, ..HardState::default() })
}

pub fn put_configuration(out: &mut Vec<u8>, members: &ConfState) {
    for list in [&members.voters, &members.learners, &members.voters_outgoing, &members.learners_next] {
        list.to_vec().put(out);
    }
    members.auto_leave.put(out);
}

/// Decodes and validates a configuration. It is empty on a node that has not joined yet.
pub fn take_configuration(bytes: &mut &[u8]) -> Result<ConfState, Malformed> {
    let members = ConfState {
        voters: take_members(bytes)?,
        learners: take_members(bytes)?,
        voters_outgoing: take_members(bytes)?,
        learners_next: take_members(bytes)?,
        auto_leave: Coded::take(bytes)?,
        ..ConfState::default()
    };
    let (voters, outgoing) = (&members.voters, &members.voters_outgoing);
    let is_voter = |id: &u64| voters.contains(id) || outgoing.contains(id);
    if members.learners.iter().any(is_voter)
        || members.learners_next.iter().any(|id| !outgoing.contains(id) || voters.contains(id))
        || voters.is_empty() && members != ConfState::default()
    {
        return Err(Malformed("invalid Raft configuration"));
    }
    Ok(members)
}

fn take_members(bytes: &mut &[u8]) -> Result<Vec<u64>, Malformed> {
    let members = Vec::<u64>::take(bytes)?;
    let is_sound = |(at, id): (usize, &u64)| *id != 0 && !members[..at].contains(id);
    match members.len() <= MEMBERS_MAX && members.iter().enumerate().all(is_sound) {
        true => Ok(members),
        false => Err(Malformed("invalid member list")),
    }
}

fn put_snapshot(out: &mut Vec<u8>, snapshot: &Snapshot) {
    let meta = snapshot.get_metadata();
    (meta.index, meta.term).put(out);
    put_configuration(out, meta.get_conf_state());
    snapshot.data.to_vec().put(out);
}

fn take_snapshot(bytes: &mut &[u8]) -> Result<Snapshot, Malformed> {
    let mut snapshot = Snapshot::default();
    let (index, term) = Coded::take(bytes)?;
    let members = take_configuration(bytes)?;
    if index == 0 || members.voters.is_empty() {
        return Err(Malformed("empty snapshot"));
    }
    let meta = snapshot.mut_metadata();
    (meta.index, meta.term) = (index, term);
    *meta.mut_conf_state() = members;
    snapshot.data = Vec::<u8>::take(bytes)?.into();
    Ok(snapshot)
}

/// Encodes a message. Returns `None` for message types that are local to a member.
pub fn message_bytes(message: &Message) -> Option<Vec<u8>> {
    let kind = KINDS.iter().position(|kind| *kind == message.get_msg_type())?;
    let has_snapshot = !message.get_snapshot().is_empty();
    let mut out = Vec::with_capacity(64);
    out.push(kind as u8);
    let rejected = if message.reject { IS_REJECTED } else { 0 };
    out.push(rejected | if has_snapshot { HAS_SNAPSHOT } else { 0 });
    for number in [
        message.to,
        message.from,
        message.term,
        message.log_term,
        message.index,
        message.commit,
        message.commit_term,
        message.request_snapshot,
        message.reject_hint,
    ] {
        number.put(&mut out);
    }
    message.context.to_vec().put(&mut out);
    put_entries(&mut out, &message.entries);
    if has_snapshot {
        put_snapshot(&mut out, message.get_snapshot());
    }
    Some(out)
}

/// Decodes and validates a message addressed to the member `recipient`.
pub fn take_message(bytes: &[u8], this: u64) -> Result<Message, Malformed> {
    let bytes = &mut &*bytes;
    let mut message = Message::default();
    let kind = *KINDS.get(usize::from(take_byte(bytes)?)).ok_or(Malformed("invalid message type"))?;
    let flags = take_byte(bytes)?;
    message.set_msg_type(kind);
    message.reject = flags & IS_REJECTED != 0;
    for number in [
        &mut message.to,
        &mut message.from,
        &mut message.term,
        &mut message.log_term,
        &mut message.index,
        &mut message.commit,
        &mut message.commit_term,
        &mut message.request_snapshot,
        &mut message.reject_hint,
    ] {
        *number = Coded::take(bytes)?;
    }
    message.context = Vec::<u8>::take(bytes)?.into();
    let entries = take_entries(bytes)?;
    let is_next = |entry: &Entry| message.index.checked_add(1) == Some(entry.index);
    if entries.first().is_some_and(|first| !is_next(first))
        || entries.last().is_some_and(|last| last.term > message.term)
        || !entries.is_empty() && kind != MessageType::MsgAppend
    {
        return Err(Malformed("invalid entries in message"));
    }
    message.entries = entries.into();
    if (flags & HAS_SNAPSHOT != 0) != (kind == MessageType::MsgSnapshot) {
        return Err(Malformed("snapshot flag does not match the message type"));
    }
    if kind == MessageType::MsgSnapshot {
        *message.mut_snapshot() = take_snapshot(bytes)?;
    }
    // The library would treat a message with term 0 as local.
    if !bytes.is_empty()
        || message.to != this
        || message.from == this
        || message.from == 0
        || message.term == 0
    {
        return Err(Malformed("message has trailing bytes or an invalid recipient, sender or term"));
    }
    Ok(message)
}

/// Combines encoded messages into one RPC body.
pub fn bundle(messages: &Vec<Vec<u8>>) -> Vec<u8> {
    binary::bytes_of(messages)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry(index: u64, term: u64) -> Entry {
        let mut entry = Entry::default();
        (entry.index, entry.term, entry.data) = (index, term, vec![index as u8; 3].into());
        entry
    }

    fn append() -> Message {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgAppend);
        (message.to, message.from, message.term, message.index, message.log_term) = (2, 1, 5, 7, 4);
        message.entries = vec![entry(8, 4), entry(9, 5)].into();
        message
    }

    fn snapshot() -> Message {
        let mut message = append();
        message.set_msg_type(MessageType::MsgSnapshot);
        message.entries = Vec::new().into();
        let meta = message.mut_snapshot().mut_metadata();
        (meta.index, meta.term) = (9, 3);
        meta.mut_conf_state().voters = vec![1, 3];
        meta.mut_conf_state().learners = vec![2];
        message.mut_snapshot().data = vec![1, 2, 3].into();
        message
    }

    #[test]
    fn messages_read_back_and_truncated_ones_are_refused() {
        for message in [append(), snapshot()] {
            let bytes = message_bytes(&message).expect("not a local message type");
            assert_eq!(take_message(&bytes, 2), Ok(message));
            for length in 0..bytes.len() {
                assert!(take_message(&bytes[..length], 2).is_err());
            }
        }
    }

    #[test]
    fn what_the_library_would_panic_on_is_refused() {
        let refused = |change: fn(&mut Message)| {
            let mut message = append();
            change(&mut message);
            take_message(&message_bytes(&message).expect("not a local message type"), 2).is_err()
        };
        assert!(!refused(|_| ()));
        assert!(refused(|message| message.to = 3));
        assert!(refused(|message| message.from = 2));
        assert!(refused(|message| message.term = 0));
        assert!(refused(|message| message.term = 4), "an entry of a later term");
        assert!(refused(|message| message.index = 6), "a gap before the entries");
        assert!(refused(|message| message.entries[1].index = 10), "a gap between the entries");
        let mut snapshot = snapshot();
        snapshot.mut_snapshot().mut_metadata().mut_conf_state().learners = vec![1];
        assert!(take_message(&message_bytes(&snapshot).expect("not a local type"), 2).is_err());
        let mut own = append();
        own.set_msg_type(MessageType::MsgHup);
        assert_eq!(message_bytes(&own), None);
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_without_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = take_message(&bytes, 2);
        }
    }
}
