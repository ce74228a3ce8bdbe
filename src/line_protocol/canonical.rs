//! Converts a series key that contains no escape sequences to canonical form, with tags sorted by name and no
//! duplicates.
//!
//! A client usually sends the same tag names in the same order (the same *tag layout*) on every line. The
//! sort order computed for one key is therefore cached and reused for all keys with the same layout.

use super::Options;
use super::limits::FAST_KEY_BYTES_MAX;
use super::masks::Classifier;
use super::predict::ExpectedText;
use super::structure::{DelimiterCursor, Delimiters};

/// Segments up to this length are copied with one fixed-size vector copy.
const COPY_BYTES: usize = 64;

/// A new key that starts with this byte goes to the slow path, which skips byte-order marks. No cached key
/// starts with a byte-order mark, so lines of cached series need no check.
const BOM_FIRST_BYTE: u8 = super::BYTE_ORDER_MARK[0];

/// Whether a key was already canonical as sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyForm {
    Canonical,
    /// The tags were out of order. [`Canonicalizer::key`] returns the canonical form.
    Reordered,
}

/// Canonicalizes keys, caching the tag layout of the last valid key.
#[derive(Debug, Default)]
pub(super) struct Canonicalizer {
    /// The tag names in the order sent, each in the form `,name=`.
    names: Vec<ExpectedText>,
    /// For the current key, the position of the comma before each tag, then of the space after the key.
    starts: Vec<u32>,
    /// The segments to concatenate into the canonical key. Empty if the tags are already sorted.
    segments: Vec<Segment>,
    /// The canonical key is the first `length` bytes.
    buffer: Vec<u8>,
    length: usize,
}

/// A run of tags that are adjacent in both the raw and the canonical key. The first segment starts with the
/// measurement. Both fields are indexes into [`Canonicalizer::starts`].
#[derive(Debug, Clone, Copy)]
struct Segment {
    /// The end of this segment.
    end: usize,
    /// The start of the next segment.
    next_start: usize,
}

impl Canonicalizer {
    /// Returns the canonical form of the last [`KeyForm::Reordered`] key.
    #[inline]
    pub(crate) fn key(&self) -> &[u8] {
        &self.buffer[..self.length]
    }

    /// Canonicalizes the key at `at`. Returns `None` if the key needs the slow path.
    #[inline(always)]
    pub(crate) fn read(
        &mut self,
        body: &[u8],
        at: usize,
        delimiters: Delimiters<'_>,
        options: &Options,
    ) -> Option<KeyForm> {
        let Delimiters { positions: delimiters, none_adjacent } = delimiters;
        let (name_end, end) = (*delimiters.first()? as usize, *delimiters.last()? as usize);
        if name_end == at
            || !none_adjacent
            || end - at > FAST_KEY_BYTES_MAX
            || options.validate_keys
            || matches!(body[at], b'\t' | 0 | b'#' | BOM_FIRST_BYTE)
        {
            return None;
        }
        if !self.matches_layout(body, delimiters) {
            self.update_layout(body, delimiters)?;
        }
        for (start, delimiter) in self.starts.iter_mut().zip(delimiters.iter().step_by(2)) {
            *start = *delimiter;
        }
        Some(self.canonicalize(body, at))
    }

    /// Canonicalizes the key at `at` if it has the cached tag layout, and returns its end and form. The
    /// measurement must contain no escape sequences and end at `name_end`. Only the tag values are scanned.
    #[inline(always)]
    pub(crate) fn read_same_layout(
        &mut self,
        cpu: impl Classifier,
        body: &[u8],
        at: usize,
        name_end: usize,
    ) -> Option<(usize, KeyForm)> {
        let mut end = name_end;
        let mut cursor = DelimiterCursor::new(cpu, body, end)?;
        for (name, start) in self.names.iter().zip(&mut self.starts) {
            if !name.matches_at(body, end) {
                return None;
            }
            *start = end as u32;
            let value_start = end + name.length as usize;
            end = cursor.next(body, value_start)?;
            if end == value_start {
                return None;
            }
        }
        *self.starts.last_mut()? = end as u32;
        (body.get(end) == Some(&b' ') && end - at <= FAST_KEY_BYTES_MAX)
            .then(|| (end, self.canonicalize(body, at)))
    }

    /// Reorders the tags if necessary. `starts` must already describe the key.
    #[inline(always)]
    fn canonicalize(&mut self, body: &[u8], at: usize) -> KeyForm {
        if self.segments.is_empty() {
            return KeyForm::Canonical;
        }
        self.reorder_tags(body, at);
        KeyForm::Reordered
    }

    /// Returns true if the tag names match the cached layout. Only every second delimiter needs checking,
    /// because a match on `,name=` also covers the equals sign.
    #[inline]
    fn matches_layout(&self, body: &[u8], delimiters: &[u32]) -> bool {
        if delimiters.len() != 2 * self.names.len() + 1 {
            return false;
        }
        for (nth, name) in self.names.iter().enumerate() {
            if !name.matches_at(body, delimiters[2 * nth] as usize) {
                return false;
            }
        }
        true
    }

    /// Replaces the cached layout with that of this key. Returns `None` if its tags are malformed, duplicated
    /// or named `time`.
    #[cold]
    fn update_layout(&mut self, body: &[u8], delimiters: &[u32]) -> Option<()> {
        self.names.clear();
        self.segments.clear();
        let is_well_formed = delimiters.len() % 2 == 1;
        let mut tags = Vec::with_capacity(delimiters.len() / 2);
        for (nth, delimiters) in delimiters.as_chunks::<2>().0.iter().enumerate() {
            let (comma, equals) = (delimiters[0] as usize, delimiters[1] as usize);
            let name = &body[comma + 1..equals];
            if !is_well_formed || body[comma] != b',' || body[equals] != b'=' || name == b"time" {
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
            let mut last = Segment { end: 0, next_start: 0 };
            for &(_, nth) in &tags {
                if last.end != nth {
                    self.segments.push(Segment { next_start: nth, ..last });
                }
                last = Segment { end: nth + 1, next_start: 0 };
            }
            self.segments.push(last);
        }
        Some(())
    }

    /// Copies the segments into `buffer` in canonical order.
    #[inline]
    fn reorder_tags(&mut self, body: &[u8], at: usize) {
        let starts = self.starts.as_slice();
        let capacity = starts[starts.len() - 1] as usize - at + COPY_BYTES;
        if self.buffer.len() < capacity {
            self.buffer.resize(2 * capacity, 0);
        }
        let mut out = self.buffer.as_mut_slice();
        let mut from = at;
        for segment in &self.segments {
            let length = starts[segment.end] as usize - from;
            copy_segment(out, &body[from..], length);
            out = &mut out[length..];
            from = starts[segment.next_start] as usize;
        }
        self.length = capacity - COPY_BYTES;
    }
}

/// Copies at least `length` bytes of `from`. Any excess is overwritten by the next segment or lies past the
/// end of the key.
#[inline(always)]
fn copy_segment(out: &mut [u8], from: &[u8], length: usize) {
    match (out.first_chunk_mut::<COPY_BYTES>(), from.first_chunk::<COPY_BYTES>()) {
        (Some(out), Some(segment)) if length <= COPY_BYTES => *out = *segment,
        _ => copy_long_segment(&mut out[..length], &from[..length]),
    }
}

/// Copies a segment of any length. Not inlined, because the compiler would merge both branches of
/// [`copy_segment`] into one `memcpy` call.
#[cold]
#[inline(never)]
fn copy_long_segment(out: &mut [u8], segment: &[u8]) {
    out.copy_from_slice(segment);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tidemark_model::cpu::Baseline;

    use super::super::structure::DelimiterScanner;
    use super::super::{Options, Precision};
    use super::*;

    const OPTIONS: Options =
        Options { precision: Precision::Nanosecond, now: 0, unsigned: false, validate_keys: false };

    proptest! {
        #[test]
        fn cached_layout_matches_a_full_delimiter_scan(
            keys in prop::collection::vec(
                ("m{1,18}", "(,(a|b|host)=[a-c\"=\\\\ ]{0,2}[a-c]{0,40}){0,3}"),
                1..8,
            ),
            truncate_at: prop::sample::Index,
        ) {
            let (mut cached, mut scanned, mut scanner) =
                (Canonicalizer::default(), Canonicalizer::default(), DelimiterScanner::default());
            for (name, tags) in keys {
                let body = format!("{name}{tags} v=1 {}", "1".repeat(64)).into_bytes();
                let expected = scanner.find(&body, 0).and_then(|delimiters| {
                    let end = *delimiters.positions.last()? as usize;
                    let form = scanned.read(&body, 0, delimiters, &OPTIONS)?;
                    Some((end, form, scanned.key().to_vec()))
                });
                let read = cached.read_same_layout(Baseline, &body, 0, name.len());
                if let Some((end, form)) = read {
                    let (expected_end, expected_form, key) = expected.expect("the full scan failed");
                    prop_assert_eq!((end, form), (expected_end, expected_form));
                    prop_assert!(form == KeyForm::Canonical || cached.key() == key);
                }
                // A truncated body yields either the same key or none.
                let length = truncate_at.index(body.len());
                let truncated = cached.read_same_layout(Baseline, &body[..length], 0, name.len());
                prop_assert!(truncated.is_none() || truncated == read);
                if let Some(delimiters) = scanner.find(&body, 0) {
                    cached.read(&body, 0, delimiters, &OPTIONS);
                }
            }
        }
    }
}
