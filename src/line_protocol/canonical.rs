//! A key without escapes → its canonical form: tags in the order of their names, none twice.
//!
//! A sender's keys have the same tag names in the same order, line after line: what was found out about them holds for
//! every key in which the same names stand in the same places.

use super::Options;
use super::expected::ExpectedText;
use super::fast::KEY_BYTES_PLAIN;
use super::structure::{Ends, Marks};

/// Pieces up to this length are copied as vectors.
const PIECE: usize = 64;

/// A new key that starts with this byte is left to the plain parser, which skips byte-order marks. No known
/// key starts with a mark, so lines of known series need no check.
const MARK_START: u8 = super::BYTE_ORDER_MARK[0];

/// How a key was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Spelled {
    Canonical,
    /// Its tags are in another order: its canonical form is [`Canonical::key`].
    Otherwise,
}

/// What the last good key was like, and a buffer.
#[derive(Debug, Default)]
pub(super) struct Canonical {
    /// Its tag names as sent, each with the comma before it and the equals sign after it.
    names: Vec<ExpectedText>,
    /// Of the key being read: where the comma before each tag stands, then the blank after the key.
    starts: Vec<u32>,
    /// What its canonical form is put together from; empty when that is the key as sent.
    pieces: Vec<Piece>,
    /// The canonical key is the first `length` bytes.
    buffer: Vec<u8>,
    length: usize,
}

/// Tags that follow each other in both forms of a key; the first piece begins with the measurement. Told by positions in
/// [`Canonical::starts`].
#[derive(Debug, Clone, Copy)]
struct Piece {
    /// Where it ends.
    to: usize,
    /// Where the next one begins.
    next: usize,
}

impl Canonical {
    /// The canonical form of the last key that was [`Spelled::Otherwise`].
    #[inline]
    pub fn key(&self) -> &[u8] {
        &self.buffer[..self.length]
    }

    /// Reads the key at `at`. `None` when anything about it is unusual.
    #[inline(always)]
    pub fn read(&mut self, body: &[u8], at: usize, marks: Marks<'_>, options: &Options) -> Option<Spelled> {
        let Marks { places: marks, are_apart } = marks;
        let (name_end, end) = (*marks.first()? as usize, *marks.last()? as usize);
        if name_end == at
            || !are_apart
            || end - at > KEY_BYTES_PLAIN
            || options.validate_keys
            || matches!(body[at], b'\t' | 0 | b'#' | MARK_START)
        {
            return None;
        }
        if !self.is_like_the_last(body, marks) {
            self.learn(body, marks)?;
        }
        for (start, mark) in self.starts.iter_mut().zip(marks.iter().step_by(2)) {
            *start = *mark;
        }
        Some(self.spell(body, at))
    }

    /// Reads the key at `at`, whose measurement ends at `name_end` and is not escaped, when it has the tags of the last key:
    /// where it ends. Nothing is searched for but the end of each value.
    #[inline(always)]
    pub fn read_alike(&mut self, body: &[u8], at: usize, name_end: usize) -> Option<(usize, Spelled)> {
        let mut end = name_end;
        let mut ends = Ends::new(body, end)?;
        for (name, start) in self.names.iter().zip(&mut self.starts) {
            if !name.is_at(body, end) {
                return None;
            }
            *start = end as u32;
            let value = end + name.length as usize;
            end = ends.next(body, value)?;
            if end == value {
                return None;
            }
        }
        *self.starts.last_mut()? = end as u32;
        (body.get(end) == Some(&b' ') && end - at <= KEY_BYTES_PLAIN).then(|| (end, self.spell(body, at)))
    }

    /// Makes the canonical form of a key whose `starts` are known, where it is another.
    #[inline(always)]
    fn spell(&mut self, body: &[u8], at: usize) -> Spelled {
        if self.pieces.is_empty() {
            return Spelled::Canonical;
        }
        self.put_together(body, at);
        Spelled::Otherwise
    }

    /// Whether the names of the tags are those of the last key. Only every second mark is looked at: where a name and its equals
    /// sign follow a comma, that sign is the mark after it.
    #[inline]
    fn is_like_the_last(&self, body: &[u8], marks: &[u32]) -> bool {
        if marks.len() != 2 * self.names.len() + 1 {
            return false;
        }
        for (nth, name) in self.names.iter().enumerate() {
            if !name.is_at(body, marks[2 * nth] as usize) {
                return false;
            }
        }
        true
    }

    /// Learns the tags of a key of another kind than the last.
    #[cold]
    fn learn(&mut self, body: &[u8], marks: &[u32]) -> Option<()> {
        self.names.clear();
        self.pieces.clear();
        let is_whole = marks.len() % 2 == 1;
        let mut tags = Vec::with_capacity(marks.len() / 2);
        for (nth, marks) in marks.chunks_exact(2).enumerate() {
            let (comma, equals) = (marks[0] as usize, marks[1] as usize);
            let name = &body[comma + 1..equals];
            if !is_whole || body[comma] != b',' || body[equals] != b'=' || name == b"time" {
                return None;
            }
            tags.push((name, nth));
        }
        let is_canonical = tags.is_sorted();
        let names: Vec<_> =
            tags.iter().map(|(name, _)| ExpectedText::new(&[b",", *name, b"="].concat())).collect();
        tags.sort_unstable();
        if tags.windows(2).any(|pair| pair[0].0 == pair[1].0) {
            return None;
        }
        self.starts.resize(names.len() + 1, 0);
        self.names = names;
        if !is_canonical {
            let mut last = Piece { to: 0, next: 0 };
            for &(_, nth) in &tags {
                if last.to != nth {
                    self.pieces.push(Piece { next: nth, ..last });
                }
                last = Piece { to: nth + 1, next: 0 };
            }
            self.pieces.push(last);
        }
        Some(())
    }

    /// Makes the canonical form.
    #[inline]
    fn put_together(&mut self, body: &[u8], at: usize) {
        let starts = self.starts.as_slice();
        let room = starts[starts.len() - 1] as usize - at + PIECE;
        if self.buffer.len() < room {
            self.buffer.resize(2 * room, 0);
        }
        let mut out = self.buffer.as_mut_slice();
        let mut from = at;
        for piece in &self.pieces {
            let length = starts[piece.to] as usize - from;
            put(out, &body[from..], length);
            out = &mut out[length..];
            from = starts[piece.next] as usize;
        }
        self.length = room - PIECE;
    }
}

/// Copies the first bytes of `from`. What is copied beyond is written over by the next piece, or lies beyond the key.
#[inline(always)]
fn put(out: &mut [u8], from: &[u8], length: usize) {
    match (out.first_chunk_mut::<PIECE>(), from.first_chunk::<PIECE>()) {
        (Some(out), Some(piece)) if length <= PIECE => *out = *piece,
        _ => put_long(&mut out[..length], &from[..length]),
    }
}

/// Apart, or the compiler makes one call of both ways to copy.
#[cold]
#[inline(never)]
fn put_long(out: &mut [u8], piece: &[u8]) {
    out.copy_from_slice(piece);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::structure::Structure;
    use super::super::{Options, Precision};
    use super::*;

    const OPTIONS: Options =
        Options { precision: Precision::Nanosecond, now: 0, unsigned: false, validate_keys: false };

    proptest! {
        #[test]
        fn a_key_with_the_tags_of_the_last_one_is_read_as_if_its_marks_were_searched_for(
            keys in prop::collection::vec(("m{1,18}", "(,(a|b|host)=[a-c\"=\\\\ ]{0,2}[a-c]{0,40}){0,3}"), 1..8),
            cut: prop::sample::Index,
        ) {
            let (mut alike, mut searched, mut structure) =
                (Canonical::default(), Canonical::default(), Structure::default());
            for (name, tags) in keys {
                let body = format!("{name}{tags} v=1 {}", "1".repeat(64)).into_bytes();
                let wanted = structure.find(&body, 0).and_then(|marks| {
                    let end = *marks.places.last()? as usize;
                    let spelled = searched.read(&body, 0, marks, &OPTIONS)?;
                    Some((end, spelled, searched.key().to_vec()))
                });
                let read = alike.read_alike(&body, 0, name.len());
                if let Some((end, spelled)) = read {
                    let (wanted_end, wanted_spelled, key) = wanted.expect("it is a key");
                    prop_assert_eq!((end, spelled), (wanted_end, wanted_spelled));
                    prop_assert!(spelled == Spelled::Canonical || alike.key() == key);
                }
                // Wherever the body ends it is that key or none.
                let cut = alike.read_alike(&body[..cut.index(body.len())], 0, name.len());
                prop_assert!(cut.is_none() || cut == read);
                if let Some(marks) = structure.find(&body, 0) {
                    alike.read(&body, 0, marks, &OPTIONS);
                }
            }
        }
    }
}
