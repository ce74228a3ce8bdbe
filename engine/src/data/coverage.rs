//! Coverage: the set of batches and deletes that a replica has stored. See docs/internals/replication.md.
//!
//! A *stream* is the sequence of batches that one core of one process sends to a shard. Each batch stands for
//! a *span* of hybrid logical clock (HLC) timestamps that starts just after the stream's previous batch and
//! ends with its own version. Spans that touch are merged, so a stream without holes is one span:
//!
//! ```text
//! batches     10      20      30      40
//! replica A   [===========================)     one span, 10..41
//! replica B   [========)       [==========)     lacks 21..31
//! ```
//!
//! A span does not record where the batches inside it lie. Only its end is known to be a batch.

use tidemark_model::series_key;

use super::Version;
use super::binary::{BinaryCodec, Malformed};
use crate::binary_struct;

/// Identifies a sequence of batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stream {
    /// The node and core that issued the versions.
    pub issuer: u64,
    /// Distinguishes the processes of a node, whose clocks may overlap after a rollback.
    pub process: u64,
}

/// The `process` of the stream that stands for a replica's rows from batches without a stream.
const UNTRACKED: u64 = 0;

/// The HLC timestamps `start..end` of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span {
    pub stream: Stream,
    pub start: u64,
    pub end: u64,
}

binary_struct!(Stream { issuer, process });

impl Span {
    /// Returns the span of something that is not part of a sequence: a delete, or a part of a split batch.
    /// `content` distinguishes it from others with the same version.
    pub fn standalone(Version { timestamp, issuer }: Version, content: &[u8]) -> Self {
        let stream = Stream { issuer, process: series_key::hash(content) | 1 };
        Self { stream, start: timestamp, end: timestamp.saturating_add(1) }
    }

    /// Returns the span of a restore whose rows replace existing values, and have this version.
    pub fn restore(version: Version) -> Self {
        Self::standalone(version, b"restore")
    }

    /// Returns the span of the rows up to `timestamp` that `node` stored without a stream. They come from an
    /// earlier release or from a time when the node had no peers. Other replicas lack this span until they
    /// have fetched those rows.
    pub(crate) fn untracked(node: u64, timestamp: u64) -> Self {
        Self {
            stream: Stream { issuer: node, process: UNTRACKED },
            start: 0,
            end: timestamp.saturating_add(1),
        }
    }

    pub fn is_untracked(&self) -> bool {
        self.stream.process == UNTRACKED
    }
}

/// A set of spans. They are sorted and not empty, and no two of one stream overlap or touch.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Coverage(Vec<Span>);

impl Coverage {
    pub fn spans(&self) -> &[Span] {
        &self.0
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the timestamp just after the newest batch, or 0 if there is none.
    pub fn end(&self) -> u64 {
        self.0.iter().map(|span| span.end).max().unwrap_or(0)
    }

    /// Returns the position of the first span that overlaps, touches or follows `span`.
    fn position(&self, span: &Span) -> usize {
        self.0.partition_point(|other| (other.stream, other.end) < (span.stream, span.start))
    }

    pub fn add(&mut self, mut span: Span) {
        if span.start >= span.end {
            return;
        }
        let first = self.position(&span);
        let touches = |other: &&Span| other.stream == span.stream && other.start <= span.end;
        let count = self.0[first..].iter().take_while(touches).count();
        for other in &self.0[first..first + count] {
            (span.start, span.end) = (span.start.min(other.start), span.end.max(other.end));
        }
        self.0.splice(first..first + count, [span]);
    }

    pub fn add_all(&mut self, other: &Self) {
        other.0.iter().for_each(|span| self.add(*span));
    }

    pub fn contains(&self, span: &Span) -> bool {
        let covers =
            |other: &Span| other.stream == span.stream && other.start <= span.start && span.end <= other.end;
        self.0.get(self.position(span)).is_some_and(covers)
    }

    /// Returns whether a delete with this version was applied.
    pub fn contains_delete(&self, Version { timestamp, issuer }: Version) -> bool {
        self.0
            .iter()
            .any(|span| span.stream.issuer == issuer && (span.start, span.end - 1) == (timestamp, timestamp))
    }

    /// Returns whether a row with this version may be from a batch in the set.
    pub fn may_contain(&self, Version { timestamp, issuer }: Version) -> bool {
        let is_issuer = |span: &&Span| span.stream.issuer == issuer || span.is_untracked();
        self.0.iter().filter(is_issuer).any(|span| (span.start..span.end).contains(&timestamp))
    }

    /// Returns the parts of this set that are not in `other`.
    pub fn without(&self, other: &Self) -> Self {
        let mut rest = Vec::new();
        for span in &self.0 {
            let mut start = span.start;
            let following = other.0[other.position(span)..].iter();
            for removed in following.take_while(|other| other.stream == span.stream && other.start < span.end)
            {
                if start < removed.start {
                    rest.push(Span { start, end: removed.start, ..*span });
                }
                start = start.max(removed.end);
            }
            if start < span.end {
                rest.push(Span { start, ..*span });
            }
        }
        Self(rest)
    }

    /// Returns the parts of this set that are also in `other`.
    pub fn intersection(&self, other: &Self) -> Self {
        self.without(&self.without(other))
    }

    /// Removes the spans whose batches are all below `timestamp`.
    pub fn remove_below(&mut self, timestamp: u64) {
        self.0.retain(|span| span.end > timestamp);
    }
}

impl FromIterator<Span> for Coverage {
    fn from_iter<I: IntoIterator<Item = Span>>(spans: I) -> Self {
        let mut coverage = Self::default();
        spans.into_iter().for_each(|span| coverage.add(span));
        coverage
    }
}

/// A count, and for each span its stream, end and length.
impl BinaryCodec for Coverage {
    fn put(&self, out: &mut Vec<u8>) {
        (self.0.len() as u64).put(out);
        self.0.iter().for_each(|span| (span.stream, span.end, span.end - span.start).put(out));
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let mut spans: Vec<Span> = Vec::new();
        for (stream, end, length) in Vec::<(Stream, u64, u64)>::take(bytes)? {
            let start = end.checked_sub(length).filter(|start| *start < end);
            let start = start.ok_or(Malformed("coverage has a span with an invalid length"))?;
            if spans.last().is_some_and(|last| (last.stream, last.end) >= (stream, start)) {
                return Err(Malformed("coverage has spans out of order"));
            }
            spans.push(Span { stream, start, end });
        }
        Ok(Self(spans))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::data::binary::{decode_exact, encode};

    fn span() -> impl Strategy<Value = Span> {
        (0u64..3, 0u64..30, 1u64..6).prop_map(|(issuer, start, length)| Span {
            stream: Stream { issuer, process: 1 },
            start,
            end: start + length,
        })
    }

    fn points(spans: &[Span]) -> BTreeSet<(Stream, u64)> {
        spans.iter().flat_map(|span| (span.start..span.end).map(|at| (span.stream, at))).collect()
    }

    proptest! {
        #[test]
        fn coverage_behaves_like_a_set_of_timestamps(
            one in prop::collection::vec(span(), 0..12),
            other in prop::collection::vec(span(), 0..12),
            probe in span(),
        ) {
            let [a, b] = [&one, &other].map(|spans| spans.iter().copied().collect::<Coverage>());
            let (one, other) = (points(&one), points(&other));
            prop_assert_eq!(&points(a.spans()), &one);
            prop_assert_eq!(points(a.without(&b).spans()), &one - &other);
            prop_assert_eq!(points(a.intersection(&b).spans()), &one & &other);
            prop_assert_eq!(a.contains(&probe), points(&[probe]).is_subset(&one));
            let version = Version::new(probe.start, probe.stream.issuer);
            prop_assert_eq!(a.may_contain(version), one.contains(&(probe.stream, probe.start)));
            // Decoding also checks that the spans are sorted and merged.
            for set in [a.without(&b), a.intersection(&b), a] {
                prop_assert_eq!(decode_exact(&encode(&set)), Ok(set));
            }
        }
    }
}
