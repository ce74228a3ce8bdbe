//! Converts an unescaped series key to canonical form, with tags sorted by name and no duplicates.
//!
//! A client usually sends the same tag names in the same order on every line. The sort order computed for one
//! key is therefore cached and reused for all keys with the same tag layout.

use super::Options;
use super::fast::KEY_BYTES_PLAIN;
use super::predict::ExpectedText;
use super::structure::{Ends, Marks};

/// Segments up to this length are copied with one fixed-size vector copy.
const PIECE: usize = 64;

/// A new key that starts with this byte goes to the slow path, which skips byte-order marks. No cached key
/// starts with a byte-order mark, so lines of cached series need no check.
const MARK_START: u8 = super::BYTE_ORDER_MARK[0];

/// Whether a key was already canonical as sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Spelled {
    Canonical,
    /// The tags were out of order. [`Canonicalizer::key`] returns the canonical form.
    Otherwise,
}

/// Canonicalizes keys, caching the tag layout of the last valid key.
#[derive(Debug, Default)]
pub(super) struct Canonical {
    /// The tag names in the order sent, each in the form `,name=`.
    names: Vec<ExpectedText>,
    /// For the current key, the position of the comma before each tag, then of the space after the key.
    starts: Vec<u32>,
    /// The segments to concatenate into the canonical key. Empty if the tags are already sorted.
    pieces: Vec<Piece>,
    /// The canonical key is the first `length` bytes.
    buffer: Vec<u8>,
    length: usize,
}

/// A run of tags that are adjacent in both the raw and the canonical key. The first segment starts with the
/// measurement. Both fields are indexes into [`Canonicalizer::starts`].
#[derive(Debug, Clone, Copy)]
struct Piece {
    /// The end of this segment.
    to: usize,
    /// The start of the next segment.
    next: usize,
}

impl Canonical {
    /// Returns the canonical form of the last [`KeyForm::Reordered`] key.
    #[inline]
    pub fn key(&self) -> &[u8] {
        &self.buffer[..self.length]
    }

    /// Canonicalizes the key at `at`. Returns `None` if the key needs the slow path.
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

    /// Canonicalizes the key at `at` if it has the cached tag layout, and returns its end and form. The
    /// measurement must be unescaped and end at `name_end`. Only the tag values are scanned.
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

    /// Reorders the tags if necessary. `starts` must already describe the key.
    #[inline(always)]
    fn spell(&mut self, body: &[u8], at: usize) -> Spelled {
        if self.pieces.is_empty() {
            return Spelled::Canonical;
        }
        self.put_together(body, at);
        Spelled::Otherwise
    }

    /// Returns true if the tag names match the cached layout. Only every second delimiter needs checking,
    /// because a match on `,name=` also covers the equals sign.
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

    /// Replaces the cached layout with that of this key. Returns `None` if its tags are malformed, duplicated
    /// or named `time`.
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

    /// Copies the segments into `buffer` in canonical order.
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

/// Copies at least `length` bytes of `from`. Any excess is overwritten by the next segment or lies past the
/// end of the key.
#[inline(always)]
fn put(out: &mut [u8], from: &[u8], length: usize) {
    match (out.first_chunk_mut::<PIECE>(), from.first_chunk::<PIECE>()) {
        (Some(out), Some(piece)) if length <= PIECE => *out = *piece,
        _ => put_long(&mut out[..length], &from[..length]),
    }
}

/// Copies a segment of any length. Not inlined, because the compiler would merge both branches of
/// [`copy_segment`] into one `memcpy` call.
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
            keys in prop::collection::vec(
                ("m{1,18}", "(,(a|b|host)=[a-c\"=\\\\ ]{0,2}[a-c]{0,40}){0,3}"),
                1..8,
            ),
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
                    let (wanted_end, wanted_spelled, key) = wanted.expect("the full scan succeeds");
                    prop_assert_eq!((end, spelled), (wanted_end, wanted_spelled));
                    prop_assert!(spelled == Spelled::Canonical || alike.key() == key);
                }
                // A truncated body yields either the same key or none.
                let cut = alike.read_alike(&body[..cut.index(body.len())], 0, name.len());
                prop_assert!(cut.is_none() || cut == read);
                if let Some(marks) = structure.find(&body, 0) {
                    alike.read(&body, 0, marks, &OPTIONS);
                }
            }
        }
    }
}
