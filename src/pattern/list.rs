//! A list of alternatives, such as `a|b\.c`. It is sorted, so the items with a common prefix are adjacent,
//! and a search narrows them down byte by byte, as in a trie.

use std::ops::Range;

/// These bytes never occur in UTF-8, and stand for `^`, `$` and `.` in an item. They sort after all others.
const START: u8 = 0xfd;
const END: u8 = 0xfe;
const ANY: u8 = 0xff;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Case {
    Sensitive,
    Ignored,
}

/// The characters that `.` matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dot {
    /// All but a line break.
    InLine,
    Any,
}

#[derive(Debug, Clone)]
pub(crate) struct List {
    bytes: Vec<u8>,
    /// Ranges of `bytes`, whose contents are sorted and distinct. Never empty.
    items: Vec<Range<u32>>,
    case: Case,
    dot: Dot,
    /// Whether a match can begin at a byte of this value.
    may_begin: [bool; 256],
}

/// The items whose first `depth` bytes match the text up to `at`.
struct Branch<'a> {
    items: &'a [Range<u32>],
    depth: usize,
    at: usize,
}

/// Returns the length of the longest prefix of `pattern` that is a list.
pub(crate) fn list_length(pattern: &[u8]) -> usize {
    let mut length = 0;
    loop {
        length += match pattern[length..] {
            // These are word boundaries.
            [b'\\', b'<' | b'>', ..] => return length,
            [b'\\', escaped, ..] if escaped.is_ascii_punctuation() => 2,
            [] | [b'\\' | b'+' | b'*' | b'?' | b'(' | b')' | b'[' | b'{', ..] => return length,
            _ => 1,
        };
    }
}

impl List {
    /// Parses text that [`list_length`] accepts. Returns `None` if it needs Unicode's case folding.
    pub(crate) fn new(pattern: &str, case: Case, dot: Dot) -> Option<Self> {
        if u32::try_from(pattern.len()).is_err() || case == Case::Ignored && !pattern.is_ascii() {
            return None;
        }
        let mut bytes = Vec::with_capacity(pattern.len());
        let mut items = Vec::with_capacity(1 + pattern.matches('|').count());
        let (mut input, mut start) = (pattern.bytes(), 0);
        while let Some(byte) = input.next() {
            match byte {
                b'|' => items.push(std::mem::replace(&mut start, bytes.len() as u32)..bytes.len() as u32),
                b'\\' => bytes.extend(input.next()),
                b'^' => bytes.push(START),
                b'$' => bytes.push(END),
                b'.' => bytes.push(ANY),
                _ if case == Case::Ignored => bytes.push(byte.to_ascii_lowercase()),
                _ => bytes.push(byte),
            }
        }
        items.push(start..bytes.len() as u32);
        items.sort_unstable_by_key(|item| slice(&bytes, item));
        items.dedup_by_key(|item| slice(&bytes, item));
        let mut may_begin = [false; 256];
        for item in &items {
            match slice(&bytes, item).iter().find(|byte| **byte != START) {
                Some(&byte) if byte < START => may_begin[usize::from(byte)] = true,
                _ => may_begin.fill(true),
            }
        }
        Some(Self { bytes, items, case, dot, may_begin })
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes.capacity() + self.items.capacity() * size_of::<Range<u32>>()
    }

    /// Returns whether every item begins with `^`.
    pub(crate) fn is_anchored(&self) -> bool {
        self.items.iter().all(|item| self.byte(item, 0) == Some(START))
    }

    /// Returns whether an item matches `text` from `start` to an end that `accept` returns true for.
    #[inline]
    pub(crate) fn is_match_at(
        &self,
        text: &[u8],
        start: usize,
        mut accept: impl FnMut(usize) -> bool,
    ) -> bool {
        if self.read(&text[start..]).is_some_and(|(byte, _)| !self.may_begin[usize::from(byte)]) {
            return false;
        }
        let (mut next, mut later) = (Some(Branch { items: &self.items, depth: 0, at: start }), Vec::new());
        while let Some(Branch { items, depth, at }) = next.take().or_else(|| later.pop()) {
            if items[0].len() == depth && accept(at) {
                return true;
            }
            let mut follow = |byte: u8, length: usize| {
                let items = self.narrow(items, depth, byte);
                if !items.is_empty() {
                    later.extend(next.replace(Branch { items, depth: depth + 1, at: at + length }));
                }
            };
            if let Some((byte, length)) = self.read(&text[at..]) {
                follow(byte, length);
            }
            if self.byte(&items[items.len() - 1], depth) >= Some(START) {
                if at == 0 {
                    follow(START, 0);
                }
                if at == text.len() {
                    follow(END, 0);
                }
                if let Some(char) =
                    first_char(&text[at..]).filter(|char| *char != '\n' || self.dot == Dot::Any)
                {
                    follow(ANY, char.len_utf8());
                }
            }
        }
        false
    }

    /// Returns the byte that an item needs to match the start of `text`, and the length of that match.
    #[inline]
    fn read(&self, text: &[u8]) -> Option<(u8, usize)> {
        match (self.case, text) {
            (_, [] | [START..=ANY, ..]) => None,
            (Case::Sensitive, [byte, ..]) => Some((*byte, 1)),
            // The Kelvin sign and the long s are the only other characters that fold to ASCII.
            (Case::Ignored, [0xe2, 0x84, 0xaa, ..]) => Some((b'k', 3)),
            (Case::Ignored, [0xc5, 0xbf, ..]) => Some((b's', 2)),
            (Case::Ignored, [byte, ..]) => Some((byte.to_ascii_lowercase(), 1)),
        }
    }

    /// Returns those of a branch's items that have `byte` at `depth`.
    #[inline]
    fn narrow<'a>(&self, items: &'a [Range<u32>], depth: usize, byte: u8) -> &'a [Range<u32>] {
        let (first, last) = (self.byte(&items[0], depth), self.byte(&items[items.len() - 1], depth));
        if first == last {
            return if first == Some(byte) { items } else { &[] };
        }
        let items = &items[items.partition_point(|item| self.byte(item, depth) < Some(byte))..];
        &items[..items.partition_point(|item| self.byte(item, depth) == Some(byte))]
    }

    #[inline]
    fn byte(&self, item: &Range<u32>, depth: usize) -> Option<u8> {
        slice(&self.bytes, item).get(depth).copied()
    }
}

#[inline]
fn slice<'a>(bytes: &'a [u8], range: &Range<u32>) -> &'a [u8] {
    &bytes[range.start as usize..range.end as usize]
}

fn first_char(text: &[u8]) -> Option<char> {
    text[..text.len().min(4)].utf8_chunks().next()?.valid().chars().next()
}
