//! The tag sets of a chunk of rows, stored without an allocation for each.

use std::cmp::Ordering;
use std::ops::Range;

use crate::data::StringColumn;

/// Identifies one tag set in a scan's result.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ScanGroup {
    /// The value of each `GROUP BY` tag, in request order. A value is empty if the series do not have that
    /// tag.
    pub values: Vec<Vec<u8>>,
}

/// Consecutive tag sets, and the rows that belong to each.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Groups {
    /// The number of `GROUP BY` tags.
    width: usize,
    /// `width` values for each tag set.
    values: StringColumn,
    ends: Vec<usize>,
}

impl Groups {
    /// Returns a list in which all `rows` belong to one tag set.
    pub fn one(group: &ScanGroup, rows: usize) -> Self {
        Self { width: group.values.len(), values: group.values.iter().collect(), ends: vec![rows] }
    }

    /// Adds a tag set whose rows end before row `end`. All tag sets must have the same number of values.
    #[inline]
    pub fn push<'a>(&mut self, values: impl IntoIterator<Item = &'a [u8]>, end: usize) {
        let before = self.values.len();
        values.into_iter().for_each(|value| self.values.push(value));
        self.width = self.values.len() - before;
        self.ends.push(end);
        debug_assert_eq!(self.values.len(), self.width * self.len());
    }

    /// Like [`push`](Self::push), for a tag set of another list.
    #[inline]
    pub fn push_copy(&mut self, values: GroupValues<'_>, end: usize) {
        self.values.append_range(&values.groups.values, values.range());
        self.width = values.groups.width;
        self.ends.push(end);
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Returns the number of `GROUP BY` tags.
    pub fn width(&self) -> usize {
        self.width
    }

    /// Returns the row at which each tag set ends.
    #[inline]
    pub fn ends(&self) -> &[usize] {
        &self.ends
    }

    pub fn ends_mut(&mut self) -> &mut [usize] {
        &mut self.ends
    }

    #[inline]
    pub fn rows(&self, at: usize) -> Range<usize> {
        at.checked_sub(1).map_or(0, |previous| self.ends[previous])..self.ends[at]
    }

    #[inline]
    pub fn values(&self, at: usize) -> GroupValues<'_> {
        GroupValues { groups: self, at }
    }

    /// Returns a copy of one tag set's values.
    pub fn group(&self, at: usize) -> ScanGroup {
        ScanGroup { values: self.values(at).iter().map(<[u8]>::to_vec).collect() }
    }

    /// Returns the memory usage in bytes.
    pub fn bytes(&self) -> usize {
        self.values.size() + size_of_val(self.ends.as_slice())
    }
}

/// The values of one tag set in [`Groups`]. They sort as those of a [`ScanGroup`] do.
#[derive(Clone, Copy)]
pub struct GroupValues<'a> {
    groups: &'a Groups,
    at: usize,
}

impl<'a> GroupValues<'a> {
    #[inline]
    fn range(self) -> Range<usize> {
        self.at * self.groups.width..(self.at + 1) * self.groups.width
    }

    #[inline]
    pub fn get(self, tag: usize) -> &'a [u8] {
        self.groups.values.get(self.range().start + tag)
    }

    #[inline]
    pub fn iter(self) -> impl Iterator<Item = &'a [u8]> {
        self.range().map(move |at| self.groups.values.get(at))
    }

    /// Returns whether the first values equal `values`.
    pub fn starts_with(self, values: &[Vec<u8>]) -> bool {
        self.iter().take(values.len()).eq(values.iter().map(Vec::as_slice))
    }
}

impl Ord for GroupValues<'_> {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        self.iter().cmp(other.iter())
    }
}

impl PartialOrd for GroupValues<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for GroupValues<'_> {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for GroupValues<'_> {}
