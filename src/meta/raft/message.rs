//! Encoding of Raft messages and log entries, specified in docs/internals/formats/meta.md. It is written
//! by hand so that only our own parser reads bytes from peers.
//!
//! The Raft library panics on messages that violate its assumptions, so [`decode_message`] rejects them.

use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Message, MessageType, Snapshot};
use tidemark_engine::data::binary::{self, BinaryCodec, Malformed, take_byte};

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

pub(crate) fn encode_entry(out: &mut Vec<u8>, entry: &Entry) {
    out.push(match entry.get_entry_type() {
        EntryType::EntryNormal => 0,
        EntryType::EntryConfChange => 1,
        EntryType::EntryConfChangeV2 => 2,
    });
    (entry.index, entry.term).put(out);
    entry.data.to_vec().put(out);
    entry.context.to_vec().put(out);
}

pub(crate) fn decode_entry(bytes: &mut &[u8]) -> Result<Entry, Malformed> {
    let mut entry = Entry::default();
    entry.set_entry_type(match take_byte(bytes)? {
        0 => EntryType::EntryNormal,
        1 => EntryType::EntryConfChange,
        2 => EntryType::EntryConfChangeV2,
        _ => return Err(Malformed("invalid entry type")),
    });
    (entry.index, entry.term) = BinaryCodec::take(bytes)?;
    entry.data = Vec::<u8>::take(bytes)?.into();
    entry.context = Vec::<u8>::take(bytes)?.into();
    Ok(entry)
}

pub(crate) fn encode_entries(out: &mut Vec<u8>, entries: &[Entry]) {
    (entries.len() as u64).put(out);
    entries.iter().for_each(|entry| encode_entry(out, entry));
}

/// Decodes a list of entries and checks that they are consecutive.
pub(crate) fn decode_entries(bytes: &mut &[u8]) -> Result<Vec<Entry>, Malformed> {
    let count = u64::take(bytes)?;
    if count > bytes.len() as u64 {
        return Err(Malformed("invalid entry count"));
    }
    let entries: Vec<Entry> = (0..count).map(|_| decode_entry(bytes)).collect::<Result<_, _>>()?;
    let is_consecutive =
        |pair: &[Entry]| pair[0].index.checked_add(1) == Some(pair[1].index) && pair[0].term <= pair[1].term;
    if entries.windows(2).all(is_consecutive) {
        Ok(entries)
    } else {
        Err(Malformed("Raft log entries are out of order"))
    }
}

pub(crate) fn encode_hard_state(out: &mut Vec<u8>, state: &HardState) {
    (state.term, state.vote, state.commit).put(out);
}

pub(crate) fn decode_hard_state(bytes: &mut &[u8]) -> Result<HardState, Malformed> {
    let (term, vote, commit) = BinaryCodec::take(bytes)?;
    Ok(HardState { term, vote, commit, ..HardState::default() })
}

pub(crate) fn encode_configuration(out: &mut Vec<u8>, members: &ConfState) {
    for list in [&members.voters, &members.learners, &members.voters_outgoing, &members.learners_next] {
        list.to_vec().put(out);
    }
    members.auto_leave.put(out);
}

/// Decodes and validates a configuration. It is empty on a node that has not joined yet.
pub(crate) fn decode_configuration(bytes: &mut &[u8]) -> Result<ConfState, Malformed> {
    let members = ConfState {
        voters: decode_members(bytes)?,
        learners: decode_members(bytes)?,
        voters_outgoing: decode_members(bytes)?,
        learners_next: decode_members(bytes)?,
        auto_leave: BinaryCodec::take(bytes)?,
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

fn decode_members(bytes: &mut &[u8]) -> Result<Vec<u64>, Malformed> {
    let members = Vec::<u64>::take(bytes)?;
    let is_valid = |(at, id): (usize, &u64)| *id != 0 && !members[..at].contains(id);
    match members.len() <= MEMBERS_MAX && members.iter().enumerate().all(is_valid) {
        true => Ok(members),
        false => Err(Malformed("invalid member list")),
    }
}

fn encode_snapshot(out: &mut Vec<u8>, snapshot: &Snapshot) {
    let meta = snapshot.get_metadata();
    (meta.index, meta.term).put(out);
    encode_configuration(out, meta.get_conf_state());
    snapshot.data.to_vec().put(out);
}

fn decode_snapshot(bytes: &mut &[u8]) -> Result<Snapshot, Malformed> {
    let mut snapshot = Snapshot::default();
    let (index, term) = BinaryCodec::take(bytes)?;
    let members = decode_configuration(bytes)?;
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
pub fn encode_message(message: &Message) -> Option<Vec<u8>> {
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
    encode_entries(&mut out, &message.entries);
    if has_snapshot {
        encode_snapshot(&mut out, message.get_snapshot());
    }
    Some(out)
}

/// Decodes and validates a message addressed to the member `recipient`.
pub(crate) fn decode_message(bytes: &[u8], recipient: u64) -> Result<Message, Malformed> {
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
        *number = BinaryCodec::take(bytes)?;
    }
    message.context = Vec::<u8>::take(bytes)?.into();
    let entries = decode_entries(bytes)?;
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
        *message.mut_snapshot() = decode_snapshot(bytes)?;
    }
    // The library would treat a message with term 0 as local.
    if !bytes.is_empty()
        || message.to != recipient
        || message.from == recipient
        || message.from == 0
        || message.term == 0
    {
        return Err(Malformed("message has trailing bytes or an invalid recipient, sender or term"));
    }
    Ok(message)
}

/// Combines encoded messages into one RPC body.
pub fn bundle(messages: &Vec<Vec<u8>>) -> Vec<u8> {
    binary::encode(messages)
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
    fn messages_round_trip_and_truncated_ones_are_rejected() {
        for message in [append(), snapshot()] {
            let bytes = encode_message(&message).expect("failed to encode the message");
            assert_eq!(decode_message(&bytes, 2), Ok(message));
            for length in 0..bytes.len() {
                assert!(decode_message(&bytes[..length], 2).is_err());
            }
        }
    }

    #[test]
    fn messages_that_would_panic_the_library_are_rejected() {
        let is_rejected = |change: fn(&mut Message)| {
            let mut message = append();
            change(&mut message);
            decode_message(&encode_message(&message).expect("failed to encode the message"), 2).is_err()
        };
        assert!(!is_rejected(|_| ()));
        assert!(is_rejected(|message| message.to = 3));
        assert!(is_rejected(|message| message.from = 2));
        assert!(is_rejected(|message| message.term = 0));
        assert!(is_rejected(|message| message.term = 4), "an entry of a later term");
        assert!(is_rejected(|message| message.index = 6), "a gap before the entries");
        assert!(is_rejected(|message| message.entries[1].index = 10), "a gap between the entries");
        let mut snapshot = snapshot();
        snapshot.mut_snapshot().mut_metadata().mut_conf_state().learners = vec![1];
        assert!(
            decode_message(&encode_message(&snapshot).expect("failed to encode the message"), 2).is_err()
        );
        let mut local = append();
        local.set_msg_type(MessageType::MsgHup);
        assert_eq!(encode_message(&local), None);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode_message(&bytes, 2);
        }
    }
}
