//! Changes columns in place, so that a scan can use the same buffers for all of its series.

use std::ops::Range;

use tidemark_model::FieldType;

use super::{Column, ColumnData, StringColumn};

/// Removes the values outside `rows`.
#[inline]
pub(crate) fn keep_range<T: Copy>(values: &mut Vec<T>, rows: Range<usize>) {
    if rows.start > 0 {
        values.copy_within(rows.clone(), 0);
    }
    values.truncate(rows.len());
}

impl StringColumn {
    #[inline]
    pub(crate) fn clear(&mut self) {
        self.ends.clear();
        self.bytes.clear();
    }
}

impl Column {
    /// Makes this an empty column of the given type.
    #[inline]
    pub(crate) fn reset(&mut self, field_type: FieldType) {
        match (&mut self.data, field_type, &self.present) {
            (ColumnData::Float(values), FieldType::Float, None) => values.clear(),
            (ColumnData::Integer(values), FieldType::Integer, None) => values.clear(),
            (data, ..) if data.field_type() == field_type => self.clear(),
            _ => *self = Self::empty(field_type),
        }
    }

    /// Removes the rows outside `rows`.
    #[inline]
    pub(crate) fn keep(&mut self, rows: Range<usize>) {
        match (&mut self.data, &self.present) {
            (ColumnData::Float(values), None) => keep_range(values, rows),
            (ColumnData::Integer(values), None) => keep_range(values, rows),
            (data, _) if data.len() == rows.len() => {}
            _ => *self = self.slice(rows.start, rows.end),
        }
    }

    /// Reverses the order of the rows.
    pub(crate) fn reverse(&mut self) {
        match (&mut self.data, &self.present) {
            (ColumnData::Float(values), None) => values.reverse(),
            (ColumnData::Integer(values), None) => values.reverse(),
            _ => *self = self.gather(&Vec::from_iter((0..self.len() as u32).rev())),
        }
    }
}
