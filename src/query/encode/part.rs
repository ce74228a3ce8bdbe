//! The unit that the formats write: the rows of a chunk that belong to one series.

use std::ops::Range;

use tidemark_engine::scan::request::GroupValues;

use super::encoded_rows::EncodedRows;
use crate::result::Series;

pub(crate) struct Part<'a> {
    pub series: &'a Series,
    /// The tag values, if the chunk is a run. The part is then a whole series.
    pub group: Option<GroupValues<'a>>,
    pub rows: Range<usize>,
    /// All rows of the chunk, if they are already encoded.
    pub encoded: Option<&'a EncodedRows>,
}

impl Part<'_> {
    /// Returns the keys and values of the tags.
    #[inline]
    pub(super) fn tags(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let tags = self.series.tags.iter().enumerate();
        tags.map(|(at, (key, value))| {
            (key.as_slice(), self.group.map_or(value.as_slice(), |group| group.get(at)))
        })
    }

    /// Returns the series without its rows.
    pub(super) fn header(&self) -> Series {
        let tags = self.tags().map(|(key, value)| (key.to_vec(), value.to_vec())).collect();
        let Series { name, columns, zone, split, .. } = self.series;
        Series {
            name: name.clone(),
            tags,
            run: None,
            columns: columns.clone(),
            values: Vec::new(),
            zone: *zone,
            split: *split,
        }
    }

    /// Returns whether the rows belong to the series of an earlier part.
    pub(super) fn continues(&self, header: &Series) -> bool {
        self.group.is_none() && self.series.name == header.name && self.series.tags == header.tags
    }
}
