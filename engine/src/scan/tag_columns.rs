//! Builds the tag columns of a chunk of rows from its series keys. Doing this last means that tags are
//! neither buffered nor copied while series are merged, and are never looked up for series that are skipped.

use std::borrow::Cow;

use super::request::{ScanChunk, ScanColumn, ScanOutput, ScanRequest};
use crate::data::{Column, ColumnData, StringColumn, TagNames};

/// With more tags, they are read with the fields, so that they count toward the size limit of a chunk.
const TAGS_MAX: usize = 64;

/// Approximate cost in nanoseconds of a tag value.
const VALUE_NS: u64 = 15;

/// The range of a missing tag.
const ABSENT: (u32, u32) = (0, 0);

#[derive(Default)]
pub(crate) struct TagColumns {
    names: TagNames,
    /// The index of each tag among the requested columns, in ascending order.
    positions: Vec<usize>,
}

impl TagColumns {
    /// Removes the tag columns from a request for rows.
    pub(crate) fn take_from(request: &mut ScanRequest) -> Self {
        let tags = request.columns.iter().enumerate().filter_map(|(at, column)| match column {
            ScanColumn::Tag { name } => Some((at, name.as_slice())),
            ScanColumn::Field { .. } => None,
        });
        let (positions, names): (Vec<usize>, Vec<&[u8]>) = tags.unzip();
        if positions.len() > TAGS_MAX || !matches!(request.output, ScanOutput::Rows { .. }) {
            return Self::default();
        }
        let names = TagNames::new(names);
        request.columns.retain(|column| matches!(column, ScanColumn::Field { .. }));
        Self { names, positions }
    }

    /// Inserts the tag columns into a chunk, and returns the approximate cost in nanoseconds.
    pub(crate) fn insert_into(&self, chunk: &mut ScanChunk) -> u64 {
        let ScanChunk::Rows { columns, series, series_keys, .. } = chunk else { return 0 };
        if self.positions.is_empty() || series_keys.is_empty() {
            return 0;
        }
        let (bytes, ranges) = self.find_values(series_keys);
        let bytes = bytes.as_ref();
        let mut fields = std::mem::take(columns).into_iter();
        columns.reserve_exact(fields.len() + self.positions.len());
        for (position, ranges) in self.positions.iter().zip(ranges.chunks(series_keys.len())) {
            columns.extend(fields.by_ref().take(position - columns.len()));
            let range = |series: &u32| ranges[*series as usize];
            let values = series.iter().map(range).map(|(start, end)| (bytes, (start as usize, end as usize)));
            let present =
                ranges.contains(&ABSENT).then(|| series.iter().map(|at| range(at) != ABSENT).collect());
            columns.push(Column { data: ColumnData::String(StringColumn::from_ranges(values)), present });
        }
        columns.extend(fields);
        VALUE_NS * (self.positions.len() * series.len()) as u64
    }

    /// Returns a buffer and, for each tag and within it for each series, the range of the value there.
    fn find_values<'a>(&self, keys: &'a StringColumn) -> (Cow<'a, [u8]>, Vec<(u32, u32)>) {
        let mut bytes = Cow::Borrowed(keys.bytes.as_slice());
        let mut ranges = vec![ABSENT; self.positions.len() * keys.len()];
        for (series, key) in keys.iter().enumerate() {
            let (base, at) = (keys.range(series).0, |tag: usize| tag * keys.len() + series);
            let set = |tag, (start, end)| ranges[at(tag)] = ((base + start) as u32, (base + end) as u32);
            if !self.names.locate_all(key, set) {
                (0..self.positions.len()).for_each(|tag| ranges[at(tag)] = ABSENT);
                self.names.for_each(key, |tag, value| {
                    if ranges[at(tag)] == ABSENT {
                        ranges[at(tag)] = (bytes.len() as u32, (bytes.len() + value.len()) as u32);
                        bytes.to_mut().extend_from_slice(value);
                    }
                });
            }
        }
        (bytes, ranges)
    }
}
