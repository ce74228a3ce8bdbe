//! Builds the tag columns of a chunk of rows from its series keys. Doing this last means that tags are
//! neither buffered nor copied while series are merged, and are never looked up for series that are skipped.

use super::request::{ScanChunk, ScanColumn, ScanOutput, ScanRequest};
use crate::model::{Column, ColumnData, StringColumn, TagNames};

/// With more tags, they are read with the fields, so that they count toward the size limit of a chunk.
const TAGS_MAX: usize = 64;

/// Approximate cost in nanoseconds of a tag value.
const VALUE_NS: u64 = 15;

#[derive(Default)]
pub(crate) struct TagColumns {
    names: TagNames,
    /// The index of each tag among the requested columns, in ascending order.
    positions: Vec<usize>,
    /// The tag values of the current chunk's series.
    bytes: Vec<u8>,
    /// For each tag, and within it for each series, the value's range in `bytes`.
    ranges: Vec<Option<(usize, usize)>>,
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
        Self { names, positions, ..Self::default() }
    }

    /// Inserts the tag columns into a chunk, and returns the approximate cost in nanoseconds.
    pub(crate) fn insert_into(&mut self, chunk: &mut ScanChunk) -> u64 {
        let ScanChunk::Rows { columns, series, series_keys, .. } = chunk else { return 0 };
        if self.positions.is_empty() || series_keys.is_empty() {
            return 0;
        }
        self.find_values(series_keys);
        let mut fields = std::mem::take(columns).into_iter();
        columns.reserve_exact(fields.len() + self.positions.len());
        for (position, ranges) in self.positions.iter().zip(self.ranges.chunks(series_keys.len())) {
            columns.extend(fields.by_ref().take(position - columns.len()));
            let range = |series: &u32| ranges[*series as usize];
            let values =
                series.iter().map(|series| (self.bytes.as_slice(), range(series).unwrap_or_default()));
            let present =
                ranges.contains(&None).then(|| series.iter().map(|at| range(at).is_some()).collect());
            columns.push(Column { data: ColumnData::String(StringColumn::from_ranges(values)), present });
        }
        columns.extend(fields);
        VALUE_NS * (self.positions.len() * series.len()) as u64
    }

    fn find_values(&mut self, series_keys: &StringColumn) {
        let Self { names, bytes, ranges, .. } = self;
        bytes.clear();
        ranges.clear();
        ranges.resize(self.positions.len() * series_keys.len(), None);
        for (series, key) in series_keys.iter().enumerate() {
            names.for_each(key, |tag, value| {
                ranges[tag * series_keys.len() + series]
                    .get_or_insert((bytes.len(), bytes.len() + value.len()));
                bytes.extend_from_slice(value);
            });
        }
    }
}
