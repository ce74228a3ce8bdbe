//! The WAL entry format. A record's body is a sequence of entries:
//!
//!      0  u8   kind: 1 write, 2 delete, 3 shard dropped
//!      1  u8   three zero bytes
//!      4  u32  length of the body
//!      8  u64  shard
//!     16  u64  shard group
//!     24  ...  body: the batch for a write (docs/internals/formats/batch.md), store-defined bytes for a
//!              delete

use crate::data::{ShardGroupId, ShardId, ShardRef};
use crate::journal::Record;

pub(crate) const ENTRY_HEADER_BYTES: usize = 24;

const WRITE: u8 = 1;
const DELETE: u8 = 2;
const SHARD_DROPPED: u8 = 3;

/// The kind of an [`Entry`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum EntryKind {
    Write = WRITE,
    Delete = DELETE,
    ShardDropped = SHARD_DROPPED,
}

/// A WAL entry that borrows its payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Entry<'a> {
    /// `batch` is stored in its wire format.
    Write {
        shard: ShardId,
        group: ShardGroupId,
        batch: &'a [u8],
    },
    Delete {
        shard: ShardId,
        group: ShardGroupId,
        body: &'a [u8],
    },
    /// Makes all earlier entries for this shard obsolete.
    ShardDropped {
        shard: ShardId,
        group: ShardGroupId,
    },
}

impl<'a> Entry<'a> {
    pub fn shard(&self) -> ShardId {
        self.parts().0.shard
    }

    /// Returns the entry's shard, kind and body.
    pub fn parts(&self) -> (ShardRef, EntryKind, &'a [u8]) {
        match *self {
            Self::Write { shard, group, batch } => (ShardRef { shard, group }, EntryKind::Write, batch),
            Self::Delete { shard, group, body } => (ShardRef { shard, group }, EntryKind::Delete, body),
            Self::ShardDropped { shard, group } => (ShardRef { shard, group }, EntryKind::ShardDropped, &[]),
        }
    }

    /// Returns the entry's size in a record.
    pub(crate) fn encoded_len(&self) -> usize {
        ENTRY_HEADER_BYTES + self.parts().2.len()
    }

    fn encode(&self, record: &mut Record) {
        let (ShardRef { shard, group }, kind, body) = self.parts();
        let length = u32::try_from(body.len()).expect("BUG: batches are far below 4 GiB");
        let mut header = [0; ENTRY_HEADER_BYTES];
        header[0] = kind as u8;
        header[4..8].copy_from_slice(&length.to_le_bytes());
        header[8..16].copy_from_slice(&shard.0.to_le_bytes());
        header[16..24].copy_from_slice(&group.0.to_le_bytes());
        record.extend_from_slice(&header);
        record.extend_from_slice(body);
    }

    /// Decodes one entry and advances `bytes` past it. Returns `None` if the entry is invalid.
    fn decode(bytes: &mut &'a [u8]) -> Option<Self> {
        let (header, rest) = bytes.split_first_chunk::<ENTRY_HEADER_BYTES>()?;
        let [kind, zeros @ .., l0, l1, l2, l3] = header.first_chunk::<8>()?;
        let length = u32::from_le_bytes([*l0, *l1, *l2, *l3]) as usize;
        let shard = ShardId(u64::from_le_bytes(*header[8..].first_chunk()?));
        let group = ShardGroupId(u64::from_le_bytes(*header[16..].first_chunk()?));
        let (body, rest) = rest.split_at_checked(length)?;
        let entry = match (*kind, zeros, length) {
            (WRITE, [0, 0, 0], _) => Self::Write { shard, group, batch: body },
            (DELETE, [0, 0, 0], _) => Self::Delete { shard, group, body },
            (SHARD_DROPPED, [0, 0, 0], 0) => Self::ShardDropped { shard, group },
            _ => return None,
        };
        *bytes = rest;
        Some(entry)
    }
}

/// Encodes `entries` as one record.
pub fn encode_record(entries: &[Entry<'_>]) -> Record {
    let mut record = Record::with_capacity(entries.iter().map(Entry::encoded_len).sum());
    entries.iter().for_each(|entry| entry.encode(&mut record));
    record
}

/// Decodes a record's body. Returns `None` unless it consists entirely of valid entries.
pub fn decode_entries(mut body: &[u8]) -> Option<Vec<Entry<'_>>> {
    let mut entries = Vec::new();
    while !body.is_empty() {
        entries.push(Entry::decode(&mut body)?);
    }
    Some(entries)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn entries_round_trip_and_partial_entries_are_rejected() {
        let (shard, group) = (ShardId(3), ShardGroupId(u64::MAX));
        let entries = [
            Entry::Write { shard, group, batch: b"batch" },
            Entry::ShardDropped { shard, group },
            Entry::Delete { shard: ShardId(4), group, body: b"" },
        ];
        let mut record = Record::new();
        let mut ends = vec![0];
        for entry in &entries {
            let before = record.body_len();
            entry.encode(&mut record);
            ends.push(record.body_len());
            assert_eq!(record.body_len() - before, entry.encoded_len());
        }
        for length in 0..=record.body_len() {
            let read = decode_entries(&record.body()[..length]);
            match ends.iter().position(|end| *end == length) {
                Some(count) => assert_eq!(read.as_deref(), Some(&entries[..count])),
                None => assert_eq!(read, None, "{length} bytes"),
            }
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(0u8..5, 0..200)) {
            let _ = decode_entries(&bytes);
        }
    }
}
