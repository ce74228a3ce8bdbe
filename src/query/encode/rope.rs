//! Output whose earlier parts may be in a file. The caller does the I/O.

use std::ops::Range;

/// A part of a response.
#[derive(Debug)]
pub enum Piece {
    Bytes(Vec<u8>),
    /// A range of the caller's file. Never empty.
    Spilled(Range<u64>),
}

/// A sequence of bytes: the pieces, followed by the tail. There are pieces only if some are spilled.
#[derive(Debug, Default)]
pub(super) struct Rope {
    pieces: Vec<Piece>,
    /// The length of the pieces that are in memory.
    piece_bytes: usize,
    pub tail: Vec<u8>,
}

impl Rope {
    pub(super) fn memory_bytes(&self) -> usize {
        self.pieces.len() * size_of::<Piece>() + self.piece_bytes + self.tail.len()
    }

    pub(super) fn has_spilled(&self) -> bool {
        !self.pieces.is_empty()
    }

    pub(super) fn append(&mut self, other: Self) {
        if !other.has_spilled() {
            return self.tail.extend_from_slice(&other.tail);
        }
        self.piece_bytes += self.tail.len() + other.piece_bytes;
        self.pieces.push(Piece::Bytes(std::mem::replace(&mut self.tail, other.tail)));
        self.pieces.extend(other.pieces);
    }

    /// Frees the tail, which the file has at `offset`. Returns the offset of its end.
    pub(super) fn mark_spilled(&mut self, offset: u64) -> u64 {
        let end = offset + std::mem::take(&mut self.tail).len() as u64;
        self.pieces.extend((end > offset).then_some(Piece::Spilled(offset..end)));
        end
    }

    pub(super) fn take_pieces(&mut self) -> Vec<Piece> {
        self.piece_bytes = 0;
        std::mem::take(&mut self.pieces)
    }
}
