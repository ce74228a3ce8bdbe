//! The block layouts of an index page. They are stored flat, because a page can have one for each of hundreds
//! of measurements.

use std::ops::Range;

use tidemark_model::FieldType;

use super::block::ColumnLayout;
use super::schema::FieldId;
use crate::codec::DecodeError;
use crate::codec::varint::{take_byte, take_count, take_length};

#[derive(Debug, Default)]
pub(super) struct PageLayouts {
    /// The number of the first layout. Only a slice of a page omits any.
    first: usize,
    /// Layout `first + i` has the groups from `layout_bounds[i]` up to `layout_bounds[i + 1]`.
    layout_bounds: Box<[u32]>,
    /// Divides `columns` into groups in the same way.
    group_bounds: Box<[u32]>,
    columns: Box<[ColumnLayout]>,
}

/// The groups of a block and the columns in each.
#[derive(Clone, Copy)]
pub(crate) struct LayoutRef<'a> {
    group_bounds: &'a [u32],
    columns: &'a [ColumnLayout],
}

impl PageLayouts {
    pub(super) fn take(bytes: &mut &[u8]) -> Result<Self, DecodeError> {
        let (mut layout_bounds, mut group_bounds, mut columns) = (vec![0], vec![0], Vec::new());
        for _ in 0..take_length(bytes)? {
            for _ in 0..take_length(bytes)? {
                for _ in 0..take_length(bytes)? {
                    let field = FieldId(take_count(bytes, u32::MAX as usize)? as u32);
                    let byte = take_byte(bytes)?;
                    let field_type = FieldType::from_byte(byte >> 1)
                        .ok_or(DecodeError("invalid field type in block layout"))?;
                    columns.push(ColumnLayout { field, field_type, is_nullable: byte & 1 == 1 });
                }
                group_bounds.push(columns.len() as u32);
            }
            layout_bounds.push(group_bounds.len() as u32 - 1);
        }
        let (layout_bounds, group_bounds) = (layout_bounds.into(), group_bounds.into());
        Ok(Self { first: 0, layout_bounds, group_bounds, columns: columns.into() })
    }

    /// Returns the number after that of the last layout.
    #[inline]
    pub(super) fn end(&self) -> usize {
        self.first + self.layout_bounds.len().saturating_sub(1)
    }

    #[inline]
    pub(super) fn get(&self, number: usize) -> LayoutRef<'_> {
        let at = number - self.first;
        let (start, end) = (self.layout_bounds[at] as usize, self.layout_bounds[at + 1] as usize);
        LayoutRef { group_bounds: &self.group_bounds[start..end + 1], columns: &self.columns }
    }

    /// Copies some layouts of a whole page. They keep their numbers.
    pub(super) fn slice(&self, numbers: Range<usize>) -> Self {
        if numbers.is_empty() {
            return Self::default();
        }
        let layouts = &self.layout_bounds[numbers.start..=numbers.end];
        let groups = &self.group_bounds[layouts[0] as usize..=layouts[layouts.len() - 1] as usize];
        let rebase = |bounds: &[u32]| bounds.iter().map(|bound| bound - bounds[0]).collect();
        Self {
            first: numbers.start,
            layout_bounds: rebase(layouts),
            group_bounds: rebase(groups),
            columns: self.columns[groups[0] as usize..groups[groups.len() - 1] as usize].into(),
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&*self.layout_bounds) + size_of_val(&*self.group_bounds) + size_of_val(&*self.columns)
    }
}

impl<'a> LayoutRef<'a> {
    #[inline]
    pub(crate) fn groups(self) -> impl ExactSizeIterator<Item = &'a [ColumnLayout]> {
        self.group_bounds.windows(2).map(move |bounds| &self.columns[bounds[0] as usize..bounds[1] as usize])
    }

    /// Returns the columns if they are all in one group.
    #[inline]
    pub(crate) fn only_group(self) -> Option<&'a [ColumnLayout]> {
        let &[start, end] = self.group_bounds else { return None };
        self.columns.get(start as usize..end as usize)
    }

    pub(crate) fn columns(self) -> impl Iterator<Item = &'a ColumnLayout> {
        self.groups().flatten()
    }
}
