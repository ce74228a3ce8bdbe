//! Tombstones, which record the series, time range and files that a delete applies to.
//!
//! A tombstone selects rows by predicate, so deleting a million series takes one small record. Compactions
//! evaluate it for each series key, and scans look it up in the postings. It *masks* (hides matching rows in)
//! the files that existed when it was created. A file is removed from the tombstone's list once a compaction
//! has applied the delete, and a tombstone without files is dropped.
//!
//! In a replicated shard, a delete has a version (a hybrid logical clock timestamp and a node ID) and applies
//! only to rows with lower versions, including those that arrive late. Its tombstone is therefore retained,
//! even without files, until no such rows can arrive.
//!
//! The tombstone of a `DROP FIELD` masks only the values of some fields. It covers all series and times of
//! one measurement.
//!
//! ```text
//! predicate   u8 flags (1: has measurement, 2: has version, 4: has fields); [varint length, name];
//!             [u64 HLC, u64 node ID]; u8 has filter, [filter]; zigzag start, zigzag end;
//!             [varint field count; per field: varint length, name]
//! ```

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use tidemark_model::varint::{put_prefixed, take_prefixed};
use tidemark_model::{TimeRange, series_key};

use crate::data::binary::BinaryCodec;
use crate::data::coverage::Span;
use crate::data::{FieldSet, Rows, TagFilter, Version};
use crate::error::{Error, Result};
use crate::index::tag_filter::{TagMatcher, put_filter, take_filter};
use crate::tsm::{FileMeta, InputDigest};

/// Selects the rows that a delete applies to.
#[derive(Debug, Clone, PartialEq)]
pub struct Predicate {
    /// `None` matches every measurement.
    pub measurement: Option<Vec<u8>>,
    /// `None` matches every series.
    pub series: Option<TagFilter>,
    pub time: TimeRange,
    /// If set, only rows with a lower version match. Otherwise all existing rows match.
    pub before: Option<Version>,
    /// If set, only the values of these fields are deleted. Requires a measurement, all series and all times.
    pub fields: Option<FieldSet>,
}

/// The deleted rows of one series in one file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mask {
    pub time: TimeRange,
    /// If set, only rows with a lower version are deleted.
    pub before: Option<Version>,
    /// If set, only the values of these fields are deleted, at all times.
    pub fields: Option<FieldSet>,
}

impl From<TimeRange> for Mask {
    fn from(time: TimeRange) -> Self {
        Self { time, before: None, fields: None }
    }
}

impl Mask {
    /// Specializes the mask for a file. Drops the version condition in the common case that the file has no
    /// rows newer than the delete.
    pub(crate) fn for_file(self, meta: &FileMeta) -> Self {
        let has_newer_rows = |before: &Version| meta.has_versions && meta.version_max >= *before;
        Self { before: self.before.filter(has_newer_rows), ..self }
    }

    /// Returns whether every row from `first` to `last`, both inclusive, is deleted.
    pub(crate) fn covers_rows(&self, first: i64, last: i64) -> bool {
        self.before.is_none()
            && self.fields.is_none()
            && self.time.contains(first)
            && self.time.contains(last)
    }

    /// Returns the fields that lose all their values, if this mask drops fields regardless of version.
    pub(crate) fn covered_fields(&self) -> Option<&FieldSet> {
        self.fields.as_ref().filter(|_| self.before.is_none())
    }

    /// Removes the deleted rows. `rows` must be sorted by time.
    pub fn apply(&self, rows: &mut Rows) {
        match (&self.fields, self.before) {
            (Some(fields), before) => rows.remove_fields(|name| fields.contains(name), before),
            (None, None) => rows.remove(self.time),
            (None, Some(before)) => rows.remove_older(self.time, before),
        }
    }
}

/// A compiled predicate and the files that it applies to.
#[derive(Debug)]
pub struct Tombstone {
    pub predicate: Predicate,
    /// IDs of the masked files, in ascending order.
    pub files: Vec<u64>,
    /// Identifies the predicate.
    pub(crate) digest: InputDigest,
    matcher: Rc<TagMatcher>,
    /// The measurement name, escaped as it appears in series keys.
    escaped_measurement: Option<Vec<u8>>,
}

impl Predicate {
    /// Returns what applying this delete adds to a replica's coverage, if it has a version.
    pub(crate) fn span(&self) -> Option<Span> {
        let mut encoded = Vec::new();
        self.put(&mut encoded);
        Some(Span::standalone(self.before?, &encoded))
    }

    /// Appends the encoded predicate to `out`.
    pub fn put(&self, out: &mut Vec<u8>) {
        out.push(
            u8::from(self.measurement.is_some())
                | u8::from(self.before.is_some()) << 1
                | u8::from(self.fields.is_some()) << 2,
        );
        if let Some(name) = &self.measurement {
            put_prefixed(out, name);
        }
        if let Some(Version { timestamp, issuer }) = self.before {
            out.extend_from_slice(&timestamp.to_le_bytes());
            out.extend_from_slice(&issuer.to_le_bytes());
        }
        self.series.is_some().put(out);
        self.series.iter().for_each(|filter| put_filter(out, filter));
        self.time.put(out);
        self.fields.iter().for_each(|fields| fields.put(out));
    }

    /// Decodes a predicate from the front of `bytes` and advances the slice. Returns `None` if it is
    /// malformed.
    pub fn take(bytes: &mut &[u8]) -> Option<Self> {
        let flags = take_byte(bytes).filter(|flags| *flags < 8)?;
        let measurement = if flags & 1 == 0 { None } else { Some(take_prefixed(bytes)?.to_vec()) };
        let before =
            if flags & 2 == 0 { None } else { Some(Version::new(take_u64(bytes)?, take_u64(bytes)?)) };
        let series = match take_byte(bytes)? {
            0 => None,
            1 => Some(take_filter(bytes)?),
            _ => return None,
        };
        let time = TimeRange::take(bytes).ok()?;
        let fields = if flags & 4 == 0 { None } else { Some(FieldSet::take(bytes).ok()?) };
        let is_valid =
            fields.is_none() || measurement.is_some() && series.is_none() && time == TimeRange::ALL;
        is_valid.then_some(Self { measurement, series, time, before, fields })
    }
}

pub(crate) fn take_byte(bytes: &mut &[u8]) -> Option<u8> {
    bytes.split_off_first().copied()
}

fn take_u64(bytes: &mut &[u8]) -> Option<u64> {
    let (head, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(u64::from_le_bytes(*head))
}

/// Approximate memory usage of a compiled regular expression with its search cache.
const REGEX_BYTES: usize = 32 << 10;

/// Compiles a filter, unless another tombstone of this core has it. One delete can reach thousands of shards.
fn shared_matcher(filter: Option<&TagFilter>) -> Result<Rc<TagMatcher>> {
    thread_local! {
        static MATCHERS: RefCell<BTreeMap<Vec<u8>, Weak<TagMatcher>>> = RefCell::default();
    }
    let mut encoded = Vec::new();
    filter.into_iter().for_each(|filter| put_filter(&mut encoded, filter));
    MATCHERS.with_borrow_mut(|matchers| {
        if let Some(matcher) = matchers.get(&encoded).and_then(Weak::upgrade) {
            return Ok(matcher);
        }
        let matcher = Rc::new(TagMatcher::optional(filter)?);
        if matchers.len().is_power_of_two() {
            matchers.retain(|_, matcher| matcher.strong_count() > 0);
        }
        matchers.insert(encoded, Rc::downgrade(&matcher));
        Ok(matcher)
    })
}

/// Returns the memory usage of a filter, with `regex_bytes` for each regular expression.
fn filter_bytes(filter: &TagFilter, regex_bytes: usize) -> usize {
    use TagFilter::{And, Constant, Equal, Matches, NotEqual, NotMatches, Or};
    let heap_bytes = match filter {
        Equal { name, value } | NotEqual { name, value } => name.len() + value.len(),
        Matches { name, pattern } | NotMatches { name, pattern } => name.len() + pattern.len() + regex_bytes,
        And(parts) | Or(parts) => parts.iter().map(|part| filter_bytes(part, regex_bytes)).sum(),
        Constant(_) => 0,
    };
    size_of::<TagFilter>() + heap_bytes
}

impl Tombstone {
    /// Compiles a predicate. Fails with `Error::Invalid` if its tag filter is invalid.
    pub(crate) fn new(predicate: Predicate, files: Vec<u64>) -> Result<Self> {
        let matcher = shared_matcher(predicate.series.as_ref())?;
        let escaped = predicate.measurement.as_deref().map(series_key::escape_measurement);
        let mut encoded = Vec::new();
        predicate.put(&mut encoded);
        Ok(Self {
            predicate,
            files,
            digest: InputDigest::of(&encoded),
            matcher,
            escaped_measurement: escaped,
        })
    }

    /// Returns the memory usage, including the manifest's copy and a share of the matcher.
    pub(crate) fn memory_bytes(&self) -> usize {
        let matcher = self.predicate.series.as_ref().map_or(0, |filter| filter_bytes(filter, REGEX_BYTES));
        self.unshared_bytes() + matcher / Rc::strong_count(&self.matcher)
    }

    /// Returns the memory that each further shard needs for this tombstone.
    pub(crate) fn unshared_bytes(&self) -> usize {
        let filter = self.predicate.series.as_ref().map_or(0, |filter| 2 * filter_bytes(filter, 0));
        let name = self.escaped_measurement.as_ref().map_or(0, Vec::len);
        2 * (size_of::<Self>() + size_of_val(self.files.as_slice())) + 3 * name + filter
    }

    pub(crate) fn masks_file(&self, file: u64) -> bool {
        self.files.binary_search(&file).is_ok()
    }

    /// Returns false if the predicate matches no series of the measurement, whatever its tags.
    pub(crate) fn may_mask(&self, measurement: &[u8]) -> bool {
        self.predicate.measurement.as_ref().is_none_or(|name| name == measurement)
            && self.matcher.may_match_in(measurement)
    }

    /// Returns whether the predicate matches the series with this canonical key. Ignores the time range.
    pub(crate) fn masks_key(&self, key: &[u8]) -> bool {
        self.escaped_measurement
            .as_ref()
            .is_none_or(|name| series_key::measurement_escaped(key) == name.as_slice())
            && self.matcher.matches_key(key)
    }
}

/// Returns the masks that apply to a series in a file.
pub fn masks<'a>(
    tombstones: &'a [Rc<Tombstone>],
    file: u64,
    key: &'a [u8],
) -> impl Iterator<Item = Mask> + use<'a> {
    tombstones.iter().filter(move |tombstone| tombstone.masks_file(file) && tombstone.masks_key(key)).map(
        |tombstone| Mask {
            time: tombstone.predicate.time,
            before: tombstone.predicate.before,
            fields: tombstone.predicate.fields.clone(),
        },
    )
}

/// Decodes the predicate in a WAL entry's body. The error names no file or offset, because the caller has
/// that information.
pub(crate) fn predicate_from_bytes(mut bytes: &[u8]) -> Result<Predicate> {
    let predicate = Predicate::take(&mut bytes).filter(|_| bytes.is_empty());
    predicate.ok_or_else(|| Error::Invalid("malformed delete predicate".to_owned()))
}

#[cfg(test)]
mod tests {
    use tidemark_model::SeriesKey;

    use super::*;

    fn predicate() -> Predicate {
        Predicate {
            measurement: Some(b"c pu".to_vec()),
            series: Some(TagFilter::Or(vec![
                TagFilter::And(vec![
                    TagFilter::Equal { name: b"host".to_vec(), value: b"a".to_vec() },
                    TagFilter::NotEqual { name: b"rack".to_vec(), value: b"".to_vec() },
                ]),
                TagFilter::Matches { name: b"host".to_vec(), pattern: "^z".into() },
                TagFilter::Constant(false),
            ])),
            time: TimeRange::new(-5, i64::MAX),
            before: Some(Version::new(u64::MAX, 7)),
            fields: None,
        }
    }

    #[test]
    fn field_drop_must_cover_a_whole_measurement() {
        let partial = Predicate { fields: Some(FieldSet::from_iter([b"f".to_vec()])), ..predicate() };
        let whole = Predicate { series: None, time: TimeRange::ALL, ..partial.clone() };
        for (predicate, is_valid) in [(partial, false), (whole, true)] {
            let mut bytes = Vec::new();
            predicate.put(&mut bytes);
            assert_eq!(predicate_from_bytes(&bytes).ok(), is_valid.then_some(predicate));
        }
    }

    #[test]
    fn predicate_round_trips_and_bad_bytes_never_panic() {
        let mut bytes = Vec::new();
        predicate().put(&mut bytes);
        assert_eq!(predicate_from_bytes(&bytes).expect("decode failed"), predicate());
        for length in 0..bytes.len() {
            assert!(predicate_from_bytes(&bytes[..length]).is_err());
            let mut changed = bytes.clone();
            for bit in 0..8 {
                changed[length] ^= 1 << bit;
                let _ = predicate_from_bytes(&changed);
            }
        }
    }

    #[test]
    fn tombstone_masks_only_matching_series_and_files() {
        let tombstones = [Rc::new(Tombstone::new(predicate(), vec![3, 7]).expect("invalid predicate"))];
        let matching_key = SeriesKey::build(b"c pu", &[(b"host", b"zz")]).0;
        let other_key = SeriesKey::build(b"c", &[(b"host", b"zz")]).0;
        assert_eq!(
            masks(&tombstones, 7, &matching_key).collect::<Vec<_>>(),
            [Mask {
                time: TimeRange::new(-5, i64::MAX),
                before: Some(Version::new(u64::MAX, 7)),
                fields: None
            }]
        );
        assert_eq!(
            masks(&tombstones, 6, &matching_key).count() + masks(&tombstones, 7, &other_key).count(),
            0
        );
    }
}
